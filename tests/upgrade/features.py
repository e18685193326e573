"""Stores data with each of kvorum's own features and with etcd's API, and continues to use this data."""

import json
import threading
import time
from base64 import b64decode, b64encode
from contextlib import contextmanager
from pathlib import Path

import kvorum

from node import DAY_S, FOREVER_S, TIMEOUT_S, WRITTEN_AT, Node, expect, wait_until

PASSWORD = "the password of the fixture"
INDEXES = {
    "by_tag": "value --on '$.tags[*]' --on '$.price desc' --covering $.name --where 'price > 0'",
    "by_name": "unique --on '$.name nocase'",
    "items": "count --on $.room",
    "total": "sum --on $.room --measure $.price",
    "lowest": "min --on $.room --measure $.price",
    "highest": "max --on $.room --measure $.price",
    "words": "text --on $.name --stemming english",
}
# The maximum.
SAGA_RETENTION_S = 3650 * DAY_S
SAGAS = {
    "order": [
        {"name": "reserve", "txn": "reserve", "compensation": {"txn": "release"}},
        {"name": "approval", "signal": "approved"},
        {"name": "ship", "activity": "ship"},
    ],
    "parent": [{"name": "child", "child": {"saga": "order", "version": 1}}],
}

# The idempotency keys that the step `ship` has received.
SHIPMENT_KEYS = []


def write(node):
    """Returns the values that the other functions need."""
    notes = write_etcd(node) | write_keys(node)
    for name, definition in INDEXES.items():
        node.run(f"index create {name} --prefix item/ --kind {definition} --wait")
    node.run("index create broken --prefix plain --kind value --on $.field --wait")
    node.run("user create ada --password-stdin --grant read:keys:item/", stdin=PASSWORD)
    node.run("user set-quota ada --requests-per-s 1234")
    notes |= write_used_name(node)
    notes |= write_unsuitable_row(node)
    notes |= write_audit_trail(node)
    write_sagas(node)
    notes["cursor"] = consume(node)[-1]["cursor"]
    expect(run_sink(node), ["item/1", "item/2"])
    return notes


def write_last_changes(node):
    node.run("txn -", stdin=f"delete item/2\nput item/3 {item('Reading lamps', 30)}\nadd z/counter 2")


def use(node, notes):
    """Uses the data that backups contain too."""
    use_keys(node, notes)
    use_indexes(node)
    if "unsuitable_row" in notes:
        use_unsuitable_row(node, notes["unsuitable_row"])
    if "trail_position" in notes:
        use_audit_trail(node, notes["trail_position"])
    use_sagas(node, notes)
    use_etcd(node, notes)


def use_history(node, notes):
    """Uses the data that only the data directory contains."""
    expect(node.run(f"get plain --at {notes['before_change_ts']}"), "first")
    resumed = node.objects(f"watch --prefix item/ --since {notes['cursor']} --until {node.run('timestamp')}")
    for events in [resumed, consume(node)]:
        expect([change["key"] for event in events for change in event["changes"]], ["item/2", "item/3"])
    expect(run_sink(node), ["item/1", "item/3"])
    node.expect_text("cluster settings", "17m")
    node.expect_text("cluster events", "split")


def item(name, price):
    return json.dumps({"name": name, "price": price, "room": "study", "tags": ["new", name[0]]})


def write_keys(node):
    node.run("cluster settings --grace 17m")
    node.run("put plain first")
    notes = {"before_change_ts": node.run("timestamp"), "lease": node.run(f"lease grant {FOREVER_S}s")}
    node.run("cluster split 0 --at m")
    node.run("txn -", stdin=f"put item/1 {item('Lamp', 10)}\nput item/2 {item('Desk', 200)}\nadd z/counter 5")
    node.run("put plain second")
    node.run(f"put leased value --lease {notes['lease']}")
    node.run(f"put lasting value --ttl {FOREVER_S}s")
    node.run("put expired value --ttl 1d")
    with connect(node) as client:
        client.put(("tuple", -7, 1.5), b"\x00\xff" * 50_000)
    return notes | {"records": {key: node.objects(f"get {key}")[0] for key in ["plain", "leased", "lasting"]}}


def use_keys(node, notes):
    for key, old in notes["records"].items():
        new = node.objects(f"get {key}")[0]
        expect({field: new[field] for field in old}, old)
    wait_until("the expired key is deleted", lambda: node.run("scan --prefix expired --keys-only") == "")
    expect(node.run("add z/counter 1"), "8")
    with connect(node) as client:
        assert client.get(("tuple", -7, 1.5)).value == b"\x00\xff" * 50_000
    node.run(f"lease revoke {notes['lease']}")
    node.run("get leased", exit_code=1)


def use_indexes(node):
    node.expect_text("index list", *INDEXES)
    # After a restore, this waits until the indexes are built.
    for name, definition in INDEXES.items():
        node.run(f"index create {name} --prefix item/ --kind {definition} --if-changed --wait")
    node.run(f"put item/4 '{item('LAMP', 1)}'", exit_code=2)
    node.run(f"put item/4 '{item('Desk', 5)}'")
    node.expect_text("lookup by_name lamp", "item/1")

    def keys(query):
        return [row["key"] for row in node.objects(f"query {query}")[:-1]]

    expect(keys("""by_tag --where 'tags = "new"'"""), ["item/3", "item/1", "item/4"])
    expect(keys("words --search lamp"), ["item/1", "item/3"])
    for name, field, value in [
        ("items", "count", 3),
        ("total", "sum", 45),
        ("lowest", "min", 5),
        ("highest", "max", 30),
    ]:
        expect(node.objects(f"query {name} --aggregates {field}")[0][field], value)
    for name in INDEXES:
        node.run(f"index verify {name}")
    wait_until("the dead letter is listed", lambda: "plain" in node.run("index dead-letters broken"))


def write_unsuitable_row(node):
    node.run("txn -", stdin='''put sale/1 {"who": "ada", "amount": 10}\nput sale/2 {"who": "bob", "amount": "12.50"}''')
    node.run("index create spent --prefix sale/ --kind sum --on $.who --measure $.amount --wait")
    return {"unsuitable_row": "sale/2"}


def use_unsuitable_row(node, key):
    node.run("index create spent --prefix sale/ --kind sum --on $.who --measure $.amount --if-changed --wait")
    expect(node.objects("""query spent --where 'who = "ada"'""")[0]["sum"], 10)
    node.run("query spent", exit_code=2)
    node.expect_text("index dead-letters spent", key)


def write_audit_trail(node):
    node.run("index create trail --prefix trail/ --kind value --on commit-ts --wait")
    for key in ["trail/c", "trail/b"]:
        node.run(f"put {key} entry")
    return {"trail_position": node.objects("query trail --limit 1")[-1]["position"]}


def use_audit_trail(node, position):
    node.run("index create trail --prefix trail/ --kind value --on commit-ts --if-changed --wait")
    node.run("put trail/a entry")
    expect([row["key"] for row in node.objects(f"query trail --after {position}")[:-1]], ["trail/b", "trail/a"])
    node.run("index verify trail")


def consume(node):
    return node.objects(
        f"watch --consumer mail --prefix item/ --since oldest --ack printed --until {node.run('timestamp')}"
    )


def run_sink(node):
    """Lets a sink to a second cluster catch up, and returns the keys in that cluster."""
    with Node(node.program, "standby", node.environment) as standby:
        standby.start()
        node.run(f"sink run standby --prefix item/ --to kvorum://{standby.grpc} --once")
        return standby.run("scan --prefix item/ --keys-only").split()


def connect(node):
    return kvorum.connect(node.grpc, deadline_s=TIMEOUT_S)


@contextmanager
def saga_worker(node):
    with connect(node) as client:
        worker = client.sagas.worker("order")
        worker.txn("reserve")(lambda task, txn: txn.add("reserved", 1))
        worker.txn("release")(lambda task, txn: txn.add("reserved", -1))
        worker.activity("ship")(lambda task: SHIPMENT_KEYS.append(task.idempotency_key) or task.input_json())
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        yield client.sagas
        worker.stop()
        thread.join()


def write_sagas(node):
    with saga_worker(node) as sagas:
        for name, steps in SAGAS.items():
            sagas.define({"name": name, "version": 1, "steps": steps, "retention_ms": SAGA_RETENTION_S * 1000})
        for saga in ["order done", "order waiting", "parent family"]:
            node.run(f"saga start {saga} --input 7 --attribute customer=ada")
        node.run("saga signal done approved true")
        node.run("saga wait done")
        wait_until("all sagas have reserved", lambda: node.run("get reserved") == "3")
    node.run("saga start order queued --input 7")
    node.run("saga signal queued approved true")
    node.run("saga queue set order --rate 4321")
    node.run(
        "saga define -",
        stdin=json.dumps({"name": "nap", "version": 1, "steps": [{"name": "nap", "sleep_ms": DAY_S * 1000}]}),
    )
    node.run("saga start nap sleeping")
    node.run("saga schedule put yearly --saga nap --cron '0 0 1 1 *' --time-zone Europe/Berlin")


def use_sagas(node, notes):
    node.expect_text("saga list --attribute customer=ada", "waiting", "family")
    if time.time() < WRITTEN_AT.timestamp() + SAGA_RETENTION_S - DAY_S:
        node.expect_text("saga history done", "reserve", "approved", "ship")
    node.expect_text("saga schedule list", "yearly", "Europe/Berlin")
    node.expect_text("saga queue list", "4321")
    with saga_worker(node) as sagas:
        node.run("saga signal waiting approved true")
        node.run("saga cancel family")
        expect({sagas.wait(saga).status for saga in ["waiting", "queued", "sleeping"]}, {"completed"})
        expect(sagas.wait("family").status, "cancelled")
    expect(node.run("get reserved"), "3")

    # The sagas have the keys that the program of the fixture has given them.
    def shipment_key(saga):
        if notes["is_prerelease"]:
            return f"{saga}/ship/action"
        return f"{saga}/{node.objects(f'saga show {saga}')[0]['created_unix_ms']:x}-0/ship/action"

    expect(set(SHIPMENT_KEYS), {shipment_key("waiting"), shipment_key("queued")})


ETCD_KEY = b64encode(b"etcd/key").decode()


def write_etcd(node):
    node.run("put etcd/key first")
    node.call_etcd("lease/grant", ID=77, TTL=FOREVER_S)
    revision = node.call_etcd("kv/put", key=ETCD_KEY, value=ETCD_KEY, lease=77)[0]["header"]["revision"]
    node.call_etcd("kv/compaction", revision=revision)
    parts = [b64decode(reply["result"]["blob"]) for reply in node.call_etcd("maintenance/snapshot")]
    Path("etcd.snapshot").write_bytes(b"".join(parts))
    return {"etcd": node.call_etcd("kv/range", key=ETCD_KEY)[0]["kvs"]}


def use_etcd(node, notes):
    expect(node.call_etcd("kv/range", key=ETCD_KEY)[0]["kvs"], notes["etcd"])
    node.call_etcd("lease/revoke", ID=77)
    node.run("get etcd/key", exit_code=1)


def write_used_name(node):
    """Creates a user with the name of a dropped one."""
    node.run("user create alex --no-password")
    node.run("user drop alex")
    node.run("user create alex --password-stdin --role ada", stdin=PASSWORD)
    return {"used_name": "alex"}


def use_access(node, notes):
    """Starts the stopped node with TLS, without which it doesn't check users."""
    node.run("cert create-ca")
    node.run("cert create-node 127.0.0.1 --name node")
    node.environment.update(KVORUM_TLS_CA="certs/ca.crt", KVORUM_PASSWORD=PASSWORD)
    node.start("--tls-cert certs/node.crt --tls-key certs/node.key")
    node.expect_text("--user ada get item/1", "Lamp")
    node.run("--user ada get plain", exit_code=7)
    if name := notes.get("used_name"):
        node.expect_text(f"--user {name} get item/1", "Lamp")
        node.run(f"cert create-client {name}")
        node.run(f"--tls-cert certs/{name}.crt --tls-key certs/{name}.key get item/1", exit_code=7)
