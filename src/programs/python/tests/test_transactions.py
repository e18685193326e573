"""Retries, exceptions and locks in transactions."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvorum


def test_a_conflict_is_retried(client):
    def body(txn):
        seen = txn.counter("n")
        if seen < 2:
            client.add("n", 1)
        txn.put_json("copy", seen)
        return [record.json() for record in txn.scan("copy")]

    with pytest.raises(kvorum.ConflictError):
        client.transact(body, max_attempts=1)
    committed = client.transact(body)
    assert (committed.value, committed.attempts, committed.commit_ts) == ([2], 2, client.get("copy").commit_ts)


@pytest.mark.parametrize("error", [LookupError("mine"), KeyboardInterrupt()])
def test_an_exception_discards_the_writes_and_releases_the_locks(client, error):
    def body(txn):
        txn.get_for_update("k")
        txn.put("k", "v")
        raise error

    with pytest.raises(type(error)) as caught:
        client.with_deadline(600).transact(body)
    assert caught.value is error
    assert client.transact(lambda txn: txn.get_for_update("k")).value is None


def test_misuse_writes_nothing(client, aio_client):
    async def coroutine(txn):
        txn.put("k", "v")

    def outlast_the_deadline(txn):
        while True:
            txn.put("k", "v")
            time.sleep(0.01)

    with pytest.raises(TypeError, match="kvorum.aio"):
        client.transact(coroutine)
    with pytest.raises(TypeError, match="async def"):
        asyncio.run(aio_client.transact(lambda txn: txn.put("k", "v")))
    with pytest.raises(kvorum.InvalidError):
        client.transact(lambda txn: txn.put("k", "v"), read_only=True)
    with pytest.raises(kvorum.InvalidError):
        client.transact(lambda txn: txn).value.put("k", "v")
    with pytest.raises(kvorum.UnavailableError):
        client.with_deadline(0.05).transact(outlast_the_deadline)
    assert client.get("k") is None


def test_threads_and_event_loops_share_a_client(client, aio_client):
    async def increment(txn):
        txn.put_json("n", await txn.counter("n") + 1)

    async def tasks():
        await asyncio.gather(*(aio_client.transact(increment) for _ in range(5)))

    def thread(_):
        client.transact(lambda txn: txn.put_json("n", txn.counter("n") + 1))
        asyncio.run(tasks())

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(thread, range(8)))
    assert client.counter("n") == 48


def test_a_deadlock_is_retried(client, aio_client):
    locked = {"a": asyncio.Event(), "b": asyncio.Event()}

    async def lock_both(first, second):
        async def body(txn):
            await txn.get_for_update(first)
            locked[first].set()
            await locked[second].wait()
            await txn.get_for_update(second)
            txn.add("a", 1)
            txn.add("b", 1)

        return (await aio_client.transact(body)).attempts

    async def main():
        return await asyncio.gather(lock_both("a", "b"), lock_both("b", "a"))

    assert max(asyncio.run(main())) > 1
    assert client.counter("a") == client.counter("b") == 2


def test_one_call_locks_and_reads_several_keys(client):
    client.put("b", "1")
    records = client.transact(lambda txn: txn.get_many_for_update(["b", "a", "b"])).value
    assert [record and record.value for record in records] == [b"1", None, b"1"]


def test_a_conflict_has_its_key_and_reason(client: kvorum.Client, aio_client: kvorum.aio.Client) -> None:
    def body(txn: kvorum.Txn) -> None:
        txn.get("hot")
        client.put("hot", "1")
        txn.put("other", "1")

    async def scanning_body(txn: kvorum.aio.Txn) -> None:
        await txn.scan(("row",)).all()
        await aio_client.put(("row", 7), "1")
        txn.put("other", "1")

    with pytest.raises(kvorum.ConflictError) as caught:
        client.transact(body, max_attempts=1)
    assert (caught.value.key, caught.value.reason) == (b"hot", "changed")
    with pytest.raises(kvorum.ConflictError) as caught:
        asyncio.run(aio_client.transact(scanning_body, max_attempts=1))
    assert (caught.value.key, caught.value.reason) == (kvorum.tuples.pack(("row", 7)), "changed")


def test_snapshot_reads_see_own_writes_and_never_conflict(client: kvorum.Client, aio_client: kvorum.aio.Client) -> None:
    stock = kvorum.Table("stock", str, int)

    def body(txn: kvorum.Txn) -> object:
        txn.add("used", 1)
        snapshot = txn.snapshot()
        seen = (snapshot.counter("used"), snapshot.get_json("used"), snapshot.table(stock).get("lamp"))
        client.add("used", 10)
        client.table(stock).put("lamp", 3)
        return seen

    async def scanning_body(txn: kvorum.aio.Txn) -> object:
        rows = await txn.snapshot().table(stock).scan().all()
        await aio_client.table(stock).put("desk", 1)
        txn.put("copy", "")
        return rows

    assert client.transact(body, max_attempts=1).value == (1, 1, None)
    assert client.counter("used") == 11
    assert asyncio.run(aio_client.transact(scanning_body, max_attempts=1)).value == [("lamp", 3)]
