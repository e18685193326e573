"""Uses the etcd API at the address in the first argument with two Python clients: etcd3gw (JSON) and aetcd (gRPC)."""

import asyncio
import sys

import aetcd
import etcd3gw

HOST, PORT = sys.argv[1].rsplit(":", 1)


def use_json():
    client = etcd3gw.client(HOST, int(PORT))
    assert client.status()["version"].startswith("3.")
    assert len(client.members()) == 3
    events, cancel = client.watch_prefix("gw/", start_revision=client.status()["header"]["revision"])
    assert client.create("gw/a", "one") and not client.create("gw/a", "two")
    assert client.replace("gw/a", "one", "two") and not client.replace("gw/a", "one", "three")
    lease = client.lease(60)
    assert client.put("gw/b", "leased", lease=lease)
    assert lease.keys() == [b"gw/b"] and 0 < lease.ttl() <= 60 and lease.refresh() == 60
    assert [(kv["key"], value) for value, kv in client.get_prefix("gw/", sort_order="descend")] == [
        (b"gw/b", b"leased"),
        (b"gw/a", b"two"),
    ]
    assert lease.revoke() and client.get("gw/b") == []
    assert client.delete("gw/a") and not client.delete("gw/a")
    seen = [(event.get("type", "PUT"), event["kv"]["key"]) for event, _ in zip(events, range(4))]
    assert seen == [("PUT", b"gw/a"), ("PUT", b"gw/a"), ("PUT", b"gw/b"), ("DELETE", b"gw/b")], seen
    cancel()
    with client.lock("job") as lock:
        assert lock.is_acquired() and not client.lock("job").acquire()
    assert client.lock("job").acquire()


async def use_grpc():
    async with aetcd.Client(HOST, int(PORT)) as client:
        watch = await client.watch_prefix(b"py/", prev_kv=True)
        await client.put(b"py/a", b"one")
        assert await client.replace(b"py/a", b"one", b"two")
        txn = client.transactions
        succeeded, results = await client.transaction([txn.version(b"py/a") == 1], [], [txn.get(b"py/a")])
        assert not succeeded and results[0][0][0] == b"two"
        lease = await client.lease(60)
        await client.put(b"py/b", b"leased", lease=lease)
        assert (await client.get(b"py/b")).lease == lease.id and (await lease.refresh()).TTL == 60
        assert (await client.delete_prefix(b"py/")).deleted == 2
        seen = []
        async for event in watch:
            seen.append((event.kv.key, event.kv.value, event.prev_kv.value))
            if len(seen) == 3:
                break
        assert seen == [(b"py/a", b"one", b""), (b"py/a", b"two", b"one"), (b"py/b", b"leased", b"")], seen
        async with client.lock(b"grpc-job"):
            assert len([member async for member in client.members()]) == 3
        assert (await client.status()).leader is not None


use_json()
asyncio.run(use_grpc())
print("ok")
