"""Runs the Helm chart with the image, on Kubernetes' API server, controllers and scheduler, with CoreDNS and runc.

`scripts/test compat pods` starts these tests as root, in their own network and mount namespaces.
"""

import json
import os
import re
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_network
from pathlib import Path

import pytest

from chart import MANIFEST, ROOT, helm, kubectl, use_cluster
from kube import ApiServer, create_certificates
from kubelet import Kubelet
from sandbox import connect, eventually, send
from stores import Etcd

# The networks of the pods and of the services.
IPV4 = ip_network("10.244.0.0/24"), "10.96.0.0/16"
IPV6 = ip_network("fd00:244::/64"), "fd00:96::/112"
MACHINES = {f"machine-{zone}{number}": zone for zone in "abc" for number in (1, 2)}
DOMAIN = "kvorum.kvorum.svc"


def start_control_plane(sandbox, network, services):
    gateway = network[1]
    sandbox.hosts[1:] = [str(gateway)]
    create_certificates(sandbox)
    sandbox.hosts.pop()
    flags = f"""--bind-address=:: --advertise-address={gateway} --service-cluster-ip-range={services}
        --disable-admission-plugins=TaintNodesByCondition"""
    api = ApiServer(sandbox, Etcd(sandbox).urls, *flags.split())
    use_cluster(sandbox, api)
    config = sandbox.environment["KUBECONFIG"]
    api.start_controller_manager("controllers", "--leader-elect=false", "--controllers=*,-node-lifecycle-controller")
    sandbox.spawn("scheduler", "kube-scheduler", f"--kubeconfig={config}", "--secure-port=0", "--leader-elect=false")
    sandbox.write("Corefile", f". {{\nkubernetes cluster.local {{\nkubeconfig {config} test\n}}\n}}\n")
    sandbox.spawn("coredns", "coredns")
    for name, zone in MACHINES.items():
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
        status = {"capacity": {"cpu": "8", "memory": "16Gi", "pods": "10"}}
        api.create("/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})
    for number in range(12):
        spec = {"capacity": {"storage": "50Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        api.create("/api/v1/persistentvolumes", {"metadata": {"name": f"volume-{number}"}, "spec": spec})
    return api


@pytest.fixture
def cluster(request, sandbox):
    image, (network, services) = Path(os.environ["COMPAT_IMAGE"]), getattr(request, "param", IPV4)
    with ExitStack() as cleanup:
        sandbox.run("ip", "link", "set", "lo", "up")
        # By default, the hardware address of a bridge changes with its ports.
        sandbox.run(*"ip link add pods up address 02:00:00:00:00:01 type bridge".split())
        cleanup.callback(sandbox.run, "ip", "link", "delete", "pods")
        sandbox.run("ip", "address", "add", f"{network[1]}/{network.prefixlen}", "dev", "pods", "nodad")
        search = "kvorum.svc.cluster.local svc.cluster.local cluster.local"
        resolver = sandbox.write("resolv.conf", f"nameserver {network[1]}\nsearch {search}\noptions ndots:5\n")
        sandbox.run("mount", "--bind", resolver, "/etc/resolv.conf")
        cleanup.callback(sandbox.run, "umount", "/etc/resolv.conf")
        api = start_control_plane(sandbox, network, services)
        guide = (ROOT / "docs/guides/helm.md").read_text()
        sandbox.run("sh", "-ec", re.search(r"```sh\n(kvorum cert create-ca\n.*?)```", guide, re.DOTALL)[1])
        yield Cluster(sandbox, cleanup.enter_context(closing(Kubelet(sandbox, api, image, network))))


class Cluster:
    def __init__(self, sandbox, kubelet):
        self.sandbox, self.kubelet, self.values, self.keys = sandbox, kubelet, {"minReadySeconds": 0}, []

    def kubectl(self, *arguments):
        return kubectl(self.sandbox, *arguments)

    def helm(self, *options, **values):
        self.values |= values
        helm(self.sandbox, "upgrade", self.values, "--install", *options)

    def kvorum(self, *arguments):
        """Runs a command outside the pods, and returns its lines of JSON."""
        tls = ["--tls-ca=certs/ca.crt", "--tls-cert=certs/root.crt", "--tls-key=certs/root.key"]
        options = [f"--endpoints={DOMAIN}:7400", "--deadline=60s", "--output=json", *tls]
        return [json.loads(line) for line in self.sandbox.run("kvorum", *options, *arguments).splitlines()]

    def https(self, port, user, *request):
        certs = self.sandbox.directory / "certs"
        tls = ssl.create_default_context(cafile=certs / "ca.crt")
        tls.load_cert_chain(certs / f"{user}.crt", certs / f"{user}.key")
        with closing(connect(f"{DOMAIN}:{port}", tls)) as connection:
            return send(connection, *request).read()

    def until(self, what, probe):
        def checked():
            self.kubelet.check()
            return probe()

        return eventually(what, checked)

    def pods(self, component="node"):
        pods = sorted(self.kubelet.pods.values(), key=lambda pod: pod.name)
        label = "app.kubernetes.io/component"
        return [pod for pod in pods if pod.item["metadata"]["labels"][label] == component and not pod.is_gone]

    def wait_for_pods(self, count, replacing=()):
        def are_ready():
            return [pod.is_ready and not pod.is_deleted and pod not in replacing for pod in self.pods()]

        self.until(f"{count} pods are ready", lambda: are_ready() == [True] * count)

    def wait_for_members(self, count):
        """Returns the ID of each pod's node."""
        self.wait_for_pods(count)
        self.until(f"there are {count} members", lambda: [node["state"] for node in self.nodes()] == ["active"] * count)
        return [node["id"] for node in self.nodes()]

    def nodes(self):
        return sorted(self.kvorum("cluster", "nodes")[0]["nodes"], key=lambda node: node["grpc"])

    def replace_volumes(self, *ordinals):
        self.kubectl("delete", "--wait=false", *(f"pvc/data-kvorum-{ordinal}" for ordinal in ordinals))
        self.kubectl("delete", *(f"pod/kvorum-{ordinal}" for ordinal in ordinals))

    def repeat_bootstrap(self):
        """Runs the job again, as the next upgrade would. Returns its last line."""
        self.kubectl("delete", "jobs", "--all")
        self.until("the job is deleted", lambda: not self.pods("bootstrap"))
        self.helm()
        self.until("the job ends", lambda: [pod.phase for pod in self.pods("bootstrap")] == ["Succeeded"])
        return self.pods("bootstrap")[0].process.log.read_text().splitlines()[-1]

    def write(self):
        """Successive keys belong to different shards."""
        key = f"{'0aku'[len(self.keys) % 4]}/{len(self.keys)}"
        self.kvorum("put", key, "value")
        self.keys.append(key)

    def check_keys(self):
        assert [row["key"] for row in self.kvorum("scan") if "key" in row] == sorted(self.keys) != []

    @contextmanager
    def writing(self):
        """Checks that no write fails or is lost."""
        stop = threading.Event()

        def repeat():
            while not stop.wait(0.5):
                self.write()

        with ThreadPoolExecutor() as threads:
            writer = threads.submit(repeat)
            try:
                yield
            finally:
                stop.set()
            writer.result()
        self.check_keys()


def test_three_nodes_survive_a_rolling_update_replaced_volumes_and_a_pause(cluster):
    cluster.helm("--wait", "--wait-for-jobs")
    first = cluster.wait_for_members(3)
    assert '"memory_mib":3072' in cluster.pods()[0].process.log.read_text()
    with pytest.raises(ChildProcessError, match="Read-only file system"):
        cluster.pods()[0].execute("kvorum", "backup", "create-key", "/tmp/key")
    with cluster.writing():
        old = cluster.pods()
        cluster.helm(extraArgs=["--slow-request=2s"])
        cluster.wait_for_pods(3, replacing=old)
        assert cluster.wait_for_members(3) == first
        for ordinal, pod in enumerate(cluster.pods()):
            cluster.replace_volumes(ordinal)
            assert "nothing was done" in cluster.repeat_bootstrap()
            cluster.wait_for_pods(3, replacing=[pod])
        second = cluster.wait_for_members(3)
        assert not set(first) & set(second)
    # These pods are too few for three replicas, so all nodes remain members.
    for count in (2, 0, 3):
        cluster.helm(replicas=count)
        cluster.wait_for_pods(count)
    assert cluster.wait_for_members(3) == second
    cluster.check_keys()


def test_an_update_waits_for_a_pod_that_is_down(cluster: Cluster) -> None:
    cluster.helm("--wait")
    members = cluster.wait_for_members(3)
    old = cluster.pods()
    cluster.kubelet.powered_off = {old[0].spec["nodeName"]}
    cluster.until("a node is down", lambda: cluster.nodes()[0]["down_ms"] is not None)

    cluster.helm(extraArgs=["--slow-request=2s"])
    cluster.until("Kubernetes deletes the last pod", lambda: old[2].is_deleted)
    for _ in range(20):
        cluster.write()
    assert old[2].process.child.poll() is None

    cluster.kubelet.powered_off = set()
    cluster.wait_for_pods(3, replacing=old)
    assert cluster.wait_for_members(3) == members
    cluster.check_keys()

    # Pods that are deleted with their StatefulSet never return, so none waits for another.
    cluster.kubelet.may_hooks_fail = True
    cluster.kubelet.powered_off = {cluster.pods()[0].spec["nodeName"]}
    cluster.until("a node is down", lambda: cluster.nodes()[0]["down_ms"] is not None)
    running = cluster.pods()[1:]
    cluster.kubectl("delete", "statefulset/kvorum", "--cascade=foreground", "--wait=false")
    cluster.until("the other pods have stopped", lambda: all(pod.is_gone for pod in running))


@pytest.mark.parametrize("cluster", [IPV6], ids=["ipv6"], indirect=True)
def test_six_nodes_survive_a_lost_zone_and_scaling_down_and_up(cluster):
    enabled = {"enabled": True}
    cluster.helm(
        replicas=6, zones={"required": True}, bootstrap={"extraArgs": ["--shards=2"]}, etcd=enabled, temporal=enabled
    )
    first = cluster.wait_for_members(6)
    zones = {node["id"]: node["zone"] for node in cluster.nodes()}
    assert list(zones.values()) == [MACHINES[pod.spec["nodeName"]] for pod in cluster.pods()]
    for shard in cluster.kvorum("cluster", "shards"):
        assert {zones[node] for node in shard["replicas"]} == set("abc")

    cluster.pods()[0].execute(*"kvorum user create prometheus --no-password --grant read:cluster".split())
    cluster.sandbox.run("kvorum", "cert", "create-client", "prometheus")
    assert b"kvorum_ready" in cluster.until(
        "it is scraped", lambda: cluster.https(7480, "prometheus", "GET", "/metrics")
    )
    assert b"revision" in cluster.https(2379, "root", "POST", "/v3/kv/range", {"key": "YQ=="})
    assert b"capabilities" in cluster.https(7233, "root", "GET", "/api/v1/system-info")

    cluster.kubelet.powered_off = {name for name, zone in MACHINES.items() if zone == "a"}
    cluster.until("two nodes are down", lambda: sum(node["down_ms"] is not None for node in cluster.nodes()) == 2)
    for _ in range(4):
        cluster.write()
    cluster.kubelet.powered_off = set()
    cluster.wait_for_pods(6)

    # The last pod restarts during its decommissioning, as after a scale-down that took too long.
    cluster.kvorum("cluster", "settings", "--max-moves=0")
    cluster.kvorum("cluster", "decommission", "--no-wait", str(first[5]))
    restarted = cluster.pods()[5]
    cluster.kubectl("delete", "pod/kvorum-5")
    cluster.wait_for_pods(6, replacing=[restarted])

    with cluster.writing():
        cluster.helm(replicas=3)
        cluster.until("the hooks run", lambda: all(node["state"] != "active" for node in cluster.nodes()[3:]))
        cluster.kvorum("cluster", "settings", "--max-moves=2")
        assert cluster.wait_for_members(3) == first[:3]
        assert len(cluster.kubectl("get", "pvc", "--output=name").split()) == 6
        cluster.helm(replicas=6)
        assert set(cluster.wait_for_members(6)) & set(first) == set(first[:3])


def test_lost_volumes_get_no_second_cluster_and_a_backup_restores_them(cluster):
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claims = "/api/v1/namespaces/kvorum/persistentvolumeclaims"
    cluster.kubelet.api.create(claims, {"metadata": {"name": "backups"}, "spec": claim})
    cluster.sandbox.run("kvorum", "backup", "create-key", "backup.key")
    cluster.kubectl("create", "secret", "generic", "key", "--from-file=backup.key")

    def back_up(location):
        cluster.helm(backup={"enabled": True, "claimName": "backups", "keySecretName": "key", "location": location})
        (pod,) = cluster.until("the pod runs", lambda: [pod for pod in cluster.pods("backup") if pod.is_ready])
        cluster.until("there is a backup", lambda: "full" in pod.process.log.read_text())
        return pod

    cluster.helm(replicas=1)
    cluster.wait_for_members(1)
    cluster.write()
    back_up("/backups/first")

    cluster.helm(backup={})
    cluster.replace_volumes(0)
    cluster.helm(replicas=3)
    cluster.until("three pods run", lambda: [pod.passes("livenessProbe") for pod in cluster.pods()] == [True] * 3)
    assert "records an earlier bootstrap" in cluster.repeat_bootstrap()

    # This would be refused if any node belonged to a cluster.
    cluster.until("a new cluster exists", lambda: cluster.pods()[0].execute("kvorum", "cluster", "init"))
    cluster.wait_for_members(3)
    back_up("/backups/second").execute("kvorum", "backup", "restore", "/backups/first")
    cluster.check_keys()


def test_helm_test_checks_the_cluster_as_a_user_of_one_prefix(cluster):
    cluster.helm("--wait", test={"seconds": 5, "tlsSecretName": "tester"})
    cluster.wait_for_members(3)
    cluster.write()
    cluster.kvorum("user", "create", "tester", "--no-password", "--grant=write:keys:kvorum-jepsen/")
    cluster.sandbox.run("kvorum", "cert", "create-client", "tester")
    files = ["certs/ca.crt", "tls.crt=certs/tester.crt", "tls.key=certs/tester.key"]
    cluster.kubectl("create", "secret", "generic", "tester", *(f"--from-file={file}" for file in files))

    cluster.sandbox.run("helm", "test", "kvorum", "--namespace=kvorum")
    (pod,) = cluster.pods("test")
    assert "append: valid" in pod.process.log.read_text()
    cluster.check_keys()


def test_the_plain_manifest_creates_a_cluster_that_outlives_it(cluster):
    cluster.kubectl("apply", "-f", MANIFEST)
    members = cluster.wait_for_members(3)
    cluster.write()
    cluster.kubectl("apply", "-f", MANIFEST)
    assert cluster.kubectl("get", "configmap/kvorum-bootstrap", "--output=jsonpath={.data.founder}")
    # The hooks lose their permissions.
    cluster.kubelet.may_hooks_fail = True
    cluster.kubectl("delete", "-f", MANIFEST)
    cluster.wait_for_pods(0)
    cluster.kubectl("apply", "-f", MANIFEST)
    assert cluster.wait_for_members(3) == members
    cluster.check_keys()
