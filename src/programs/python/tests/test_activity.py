"""Locks, labels, hot keys, sizes and shards."""

import asyncio

import kvorum
import pytest
from kvorum.tuples import pack


def test_the_list_of_locks_has_the_holder_and_the_waiter(aio_client: kvorum.aio.Client) -> None:
    async def wait(txn: kvorum.aio.Txn) -> None:
        await txn.get_for_update(("quota", "acme"))

    async def hold(txn: kvorum.aio.Txn) -> tuple[kvorum.LockList, asyncio.Task[object]]:
        await txn.get_many_for_update([("quota", "acme"), ("other",)])
        waiting = asyncio.create_task(aio_client.transact(wait, label="waiter"))
        while len((listed := await aio_client.activity.locks(("quota",))).locks) < 2:
            await asyncio.sleep(0.01)
        return listed, waiting

    async def main() -> None:
        listed, waiting = (await aio_client.transact(hold, label="holder")).value
        await waiting
        holder, waiter = sorted(listed.locks, key=lambda lock: lock.state)
        assert (holder.state, holder.label, holder.blocked_by) == ("held", "holder", None)
        assert (waiter.state, waiter.label, waiter.blocked_by) == ("waiting", "waiter", holder.transaction)
        assert holder.key == waiter.key == pack(("quota", "acme")) and holder.range is None
        assert 0 <= waiter.age_s <= holder.age_s < 60
        assert holder.shard == (await aio_client.cluster.shard_of(holder.key)).id
        assert not listed.more and listed.unreachable_nodes == []

    asyncio.run(asyncio.wait_for(main(), 60))


def test_the_timeout_of_a_waiter_names_the_key_and_the_holder(client: kvorum.Client) -> None:
    def hold(txn: kvorum.Txn) -> None:
        txn.get_for_update("quota")
        # The locking read and its transaction have the same deadline, and either can notice it first.
        for _ in range(3):
            with pytest.raises(kvorum.UnavailableError, match="lock on key.*quota.*nightly-report"):
                client.with_deadline(2).transact(lambda waiter: waiter.get_for_update("quota"))

    client.transact(hold, label="nightly-report")


@pytest.mark.parametrize("locks_again", [False, True])
def test_a_cancelled_transaction_is_denied_and_not_retried(client: kvorum.Client, locks_again: bool) -> None:
    attempts = []

    def body(txn: kvorum.Txn) -> None:
        attempts.append(txn)
        txn.get_for_update("k")
        txn.put("k", "cancelled")
        [held] = client.activity.locks().locks
        [released] = client.activity.cancel(held.transaction).locks
        assert (released.key, released.transaction) == (b"k", held.transaction)
        if locks_again:
            txn.get_for_update("k")
            txn.get_for_update("other")

    with pytest.raises(kvorum.DeniedError, match="cancelled"):
        client.transact(body)
    assert len(attempts) == 1 and client.get("k") is None


def test_the_hottest_keys_of_a_prefix_come_first(client: kvorum.Client) -> None:
    for _ in range(30):
        client.put(("page", "edited"), "")
        client.get(("page", "popular"))
        client.put("other", "")
        client.put("other", "")
    client.put(("page", "popular"), "")
    hot = client.activity.hot_keys(("page",), limit=1)
    assert [key.key for key in hot.reads] == [pack(("page", "popular"))]
    assert [key.key for key in hot.writes] == [pack(("page", "edited"))]
    assert hot.writes[0].count > 1 and hot.conflicts == [] and hot.unreachable_nodes == []


def test_an_estimate_selects_the_keys_of_a_count(client: kvorum.Client) -> None:
    for key in ["a/1", "a/2", "a/3", "b/1"]:
        client.put(key, "value")
    assert client.activity.estimate_size("a/") == kvorum.SizeEstimate(keys=3, size_bytes=3 * len("a/1value"))
    for selection in [{}, {"start": "a/2"}, {"prefix": "a/", "start": "a/2", "end": "c"}, {"prefix": "c"}]:
        assert client.activity.estimate_size(**selection).keys == client.count(**selection)


def test_an_empty_range_has_the_size_zero(client: kvorum.Client) -> None:
    client.put("b", "value")
    assert client.activity.estimate_size("a", start="b") == kvorum.SizeEstimate(keys=0, size_bytes=0)


def test_the_shard_of_a_key_contains_the_key(client: kvorum.Client) -> None:
    shard = client.cluster.shard_of(("user", 9))
    assert shard.id in [listed.id for listed in client.cluster.shards()]
    assert shard.keys == kvorum.KeyRange(b"", None) and len(shard.replicas) == 1
