"""Two API servers share a cluster. One has the watch cache, and the other sends every list and watch to the store."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import islice

import pytest

from kube import ApiServer, config_map, name_of, version_of
from sandbox import UNAVAILABLE, HttpError, Sandbox, eventually
from stores import Kvorum

MIB = 1 << 20
# The first two keys are inside collections that the tests list and watch.
SPLIT_KEYS = ["/registry/configmaps/load/writer-2", "/registry/configmaps/pages/item-050", "/registry/leases"]


@pytest.fixture(scope="module")
def store():
    with Sandbox("test_kubernetes") as sandbox:
        yield Kvorum(sandbox, init=[f"--split-key={key}" for key in SPLIT_KEYS])


@pytest.fixture(scope="module")
def cached(store):
    return ApiServer(store.sandbox, store.urls, "--etcd-compaction-interval=0")


@pytest.fixture(scope="module")
def direct(store):
    flags = ["--etcd-compaction-interval=0", "--watch-cache=false", "--event-ttl=5s"]
    return ApiServer(store.sandbox, store.urls, *flags, host=1)


def assert_expired(api, path, version):
    kind, status = next(api.watch(path, version))
    assert (kind, status.get("code")) == ("ERROR", 410), status
    assert api.status("GET", path, resourceVersion=version, resourceVersionMatch="Exact") == 410


def test_create_read_update_delete(cached, direct):
    path = cached.create_namespace("crud")
    created = cached.create(path, config_map("a", "1"))
    assert direct.get(f"{path}/a") == created
    assert direct.status("POST", path, config_map("a")) == 409
    updated = direct.call("PUT", f"{path}/a", created | {"data": {"value": "2"}})
    assert version_of(updated) > version_of(created)
    assert cached.status("PUT", f"{path}/a", created | {"data": {"value": "3"}}) == 409
    assert cached.get(f"{path}/a") == updated
    cached.call("DELETE", f"{path}/a")
    assert direct.status("GET", f"{path}/a") == 404


def test_consistent_lists_include_the_writes_of_another_server(cached, direct):
    path = direct.create_namespace("lists")
    for count in range(1, 31):
        direct.create(path, config_map(f"item-{count}"))
        assert len(cached.get(path)["items"]) == count
    direct.call("DELETE", path)
    assert cached.get(path)["items"] == []


def test_custom_resources(cached, direct):
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"text": {"type": "string"}}}}
    spec = {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "notes", "kind": "Note"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    definitions, path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "/apis/example.com/v1/notes"
    cached.create(definitions, {"metadata": {"name": "notes.example.com"}, "spec": spec})
    before = version_of(eventually("the resource is served", lambda: direct.get(path) and cached.get(path)))
    note = {"apiVersion": "example.com/v1", "kind": "Note", "metadata": {"name": "a"}, "text": "x" * int(1.4 * MIB)}
    created = cached.create(path, note)
    updated = direct.call("PUT", f"{path}/a", created | {"text": note["text"].upper()})
    assert list(islice(cached.watch(path, before), 2)) == [("ADDED", created), ("MODIFIED", updated)]
    with pytest.raises(HttpError, match="etcdserver: request is too large"):
        direct.call("PUT", f"{path}/a", updated | {"text": "x" * int(1.6 * MIB)})
    cached.call("DELETE", f"{definitions}/notes.example.com")
    eventually("the definition is deleted", lambda: not direct.get(definitions)["items"])


def test_pages_come_from_one_snapshot(cached, direct):
    path = direct.create_namespace("pages")
    for api in (cached, direct):
        names = [name_of(api.create(path, config_map(f"item-{number:03}"))) for number in range(100)]
        pages = api.pages(path, limit=30)
        first = next(pages)
        api.call("DELETE", path)
        pages = [first, *pages]
        assert [name_of(item) for page in pages for item in page["items"]] == names
        assert [page["metadata"].get("remainingItemCount") for page in pages] == [70, 40, 10, None]


def test_watches_from_old_and_compacted_revisions(store, cached, direct):
    path = cached.create_namespace("watches")
    before = version_of(cached.get(path))
    created = cached.create(path, config_map("a", "1"))
    updated = cached.call("PUT", f"{path}/a", config_map("a", "2"))
    cached.call("DELETE", f"{path}/a")
    for api in (cached, direct):
        events = [(kind, item["data"]["value"]) for kind, item in islice(api.watch(path, before), 3)]
        assert events == [("ADDED", "1"), ("MODIFIED", "2"), ("DELETED", "2")]
        assert next(api.watch(path, version_of(created))) == ("MODIFIED", updated)
    exact = {"resourceVersion": version_of(created), "resourceVersionMatch": "Exact"}
    assert [item["data"] for item in direct.get(path, **exact)["items"]] == [created["data"]]

    compactor = ApiServer(store.sandbox, store.urls, "--etcd-compaction-interval=5s", "--watch-cache=false", host=2)
    eventually("the API server has compacted the store", lambda: direct.status("GET", path, **exact) == 410)
    compactor.process.kill()
    assert_expired(direct, path, before)


def test_events_expire(direct):
    direct.create_namespace("events")
    path = "/api/v1/namespaces/events/events"
    event = {"metadata": {"name": "a"}, "involvedObject": {"kind": "Pod", "namespace": "events", "name": "a"}}
    kind, deleted = next(direct.watch(path, version_of(direct.create(path, event))))
    assert (kind, name_of(deleted)) == ("DELETED", "a")
    assert direct.get(path)["items"] == []


def test_killed_nodes_under_load(store, cached, direct):
    path = cached.create_namespace("load")
    before, stop = version_of(cached.get(path)), threading.Event()
    names = [name_of(cached.create(path, config_map(f"writer-{number}", "0"))) for number in range(4)]
    acknowledged = {name: [] for name in names}

    def increment(api, name):
        while not stop.wait(0.05):
            # A write with an unknown outcome may or may not appear among the events.
            with suppress(*UNAVAILABLE):
                item = api.get(f"{path}/{name}")
                assert all(version_of(item) >= version_of(last) for last in acknowledged[name][-1:])
                item["data"]["value"] = str(int(item["data"]["value"]) + 1)
                acknowledged[name].append(api.call("PUT", f"{path}/{name}", item))

    def follow(api):
        items = []
        for kind, item in api.watch(path, before):
            assert kind != "ERROR", item
            if name_of(item) == "end":
                return items
            items.append(item)
        raise AssertionError("the watch has ended early")

    def wait_for_writes():
        goals = {name: len(items) + 20 for name, items in acknowledged.items()}
        eventually("all writers advance", lambda: all(len(acknowledged[name]) >= goals[name] for name in names))

    with ThreadPoolExecutor(6) as pool:
        watchers = [pool.submit(follow, api) for api in (cached, direct)]
        writers = [pool.submit(increment, api, name) for api, name in zip([cached, direct] * 2, names)]
        try:
            wait_for_writes()
            for _ in store.each_node_killed():
                wait_for_writes()
        finally:
            stop.set()
            for writer in writers:
                writer.result()
        eventually("the last object exists", lambda: direct.status("POST", path, config_map("end")) in (200, 409))
    events = watchers[0].result()
    assert events == watchers[1].result()
    for name in names:
        own = [item for item in events if name_of(item) == name]
        assert [int(item["data"]["value"]) for item in own] == list(range(len(own)))
        assert [item for item in acknowledged[name] if item not in own] == []
        assert direct.get(f"{path}/{name}") == own[-1]


def test_controllers_and_their_leader_election(request, cached):
    def holder():
        path = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"
        return cached.get(path)["spec"]["holderIdentity"]

    def count(resource):
        return len(cached.get(f"/api/v1/namespaces/shop/{resource}")["items"])

    first = cached.start_controller_manager("controller-manager-0")
    request.addfinalizer(first.kill)
    leader = first.until("a leader is elected", holder)
    second = cached.start_controller_manager("controller-manager-1")
    request.addfinalizer(second.kill)

    cached.create_namespace("shop")
    labels, path = {"app": "web"}, "/apis/apps/v1/namespaces/shop/deployments"
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    spec = {"replicas": 3, "selector": {"matchLabels": labels}, "template": pod}
    cached.create(path, {"metadata": {"name": "web"}, "spec": spec})
    first.until("the deployment has pods and events", lambda: count("pods") == 3 and count("events") > 0)
    assert holder() == leader

    first.kill()
    second.until("the other controller manager leads", lambda: holder() != leader)
    cached.call("DELETE", f"{path}/web")
    second.until("the garbage collector has deleted the pods", lambda: count("pods") == 0)
    cached.call("DELETE", "/api/v1/namespaces/shop")
    second.until("the namespace is deleted", lambda: cached.status("GET", "/api/v1/namespaces/shop") == 404)


def test_restore(store, cached, direct):
    path = cached.create_namespace("restore")
    cached.create(path, config_map("kept"))
    saved = direct.get(path)["items"]
    store.command("backup", "create", "backups")
    lost = version_of(cached.create(path, config_map("lost")))
    for api in (cached, direct):
        api.process.kill()
    store.replace()
    store.command("backup", "restore", "backups")
    for api in (cached, direct):
        api.restart()
        assert api.get(path)["items"] == saved
        # A controller that has seen the lost object must list again.
        assert_expired(api, path, lost)
    assert version_of(cached.call("PUT", f"{path}/kept", saved[0] | {"data": {}})) > lost


def test_the_watch_cache_loads_more_than_one_response_can_hold(cached, direct):
    path = direct.create_namespace("large")
    value = "x" * MIB
    for number in range(60):
        direct.create(path, config_map(f"item-{number}", value))
    cached.restart()
    items = eventually("the cache is filled", lambda: cached.get(path, resourceVersion=0))["items"]
    assert [item["data"]["value"] == value for item in items] == [True] * 60
