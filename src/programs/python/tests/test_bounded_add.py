"""Additions with a minimum or a maximum."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import kvorum
import pytest


def test_both_bounds_are_inclusive(client: kvorum.Client) -> None:
    assert client.add("n", 5, max=5).value == 5
    assert client.add("n", -5, min=0).value == 0
    for delta, bounds in [(6, {"max": 5}), (-1, {"min": 0}), (1, {"max": 0}), (1, {"min": 2, "max": 3})]:
        with pytest.raises(kvorum.OutOfBoundsError, match="nothing was written") as caught:
            client.add("n", delta, **bounds)
        assert isinstance(caught.value, kvorum.InvalidError)
        assert (caught.value.key, caught.value.kind) == (b"n", "invalid")
    assert client.counter("n") == 0


def test_other_failures_are_not_out_of_bounds(client: kvorum.Client) -> None:
    client.put("text", "lamp")
    for add in [client.add, lambda *args, **bounds: client.transact(lambda txn: txn.add(*args, **bounds))]:
        for key, bounds in [("text", {"max": 5}), ("n", {"min": 2, "max": 1})]:
            with pytest.raises(kvorum.InvalidError) as caught:
                add(key, 1, **bounds)
            assert type(caught.value) is kvorum.InvalidError
        with pytest.raises(OverflowError):
            add("n", 1, max=2**63)
    assert client.get("n") is None


def test_a_bounded_addition_sets_the_expiry(client: kvorum.Client) -> None:
    client.add("a", 1, max=1, ttl_s=600)
    client.transact(lambda txn: txn.add("b", 1, max=1, ttl_s=600))
    assert all(record.expiry for record in client.get_many(["a", "b"]))


@pytest.mark.parametrize("has_own_value", [False, True])
def test_a_transaction_beyond_a_bound_writes_nothing_and_is_not_retried(
    client: kvorum.Client, has_own_value: bool
) -> None:
    attempts = []

    def upload(txn: kvorum.Txn) -> None:
        attempts.append(txn)
        txn.put("file", "text")
        if has_own_value:
            txn.put(("used", 7), "0")
        txn.add(("used", 7), 4, max=3)

    with pytest.raises(kvorum.OutOfBoundsError) as caught:
        client.transact(upload, label="upload")
    assert caught.value.key == kvorum.tuples.pack(("used", 7))
    assert len(attempts) == 1 and client.count() == 0


def test_concurrent_transactions_fill_a_quota_exactly_without_conflicts(client: kvorum.Client) -> None:
    def upload(number: int) -> bool:
        def body(txn: kvorum.Txn) -> None:
            txn.put(("file", number), "")
            txn.add("used", 1, max=20)

        try:
            client.transact(body, max_attempts=1)
        except kvorum.OutOfBoundsError:
            return False
        return True

    with ThreadPoolExecutor(8) as pool:
        accepted = sum(pool.map(upload, range(50)))
    assert accepted == client.counter("used") == client.count(("file",)) == 20


def test_tables_have_bounds_in_asyncio(aio_client: kvorum.aio.Client) -> None:
    stock = kvorum.Table("stock", str, int)

    async def sell(txn: kvorum.aio.Txn) -> None:
        txn.table(stock).add("lamp", -1, min=0)

    async def main() -> None:
        await aio_client.table(stock).add("lamp", 1, max=1)
        with pytest.raises(kvorum.OutOfBoundsError):
            await aio_client.table(stock).add("lamp", 1, max=1)
        await aio_client.transact(sell)
        with pytest.raises(kvorum.OutOfBoundsError) as caught:
            await aio_client.transact(sell)
        assert stock.decode_key(caught.value.key) == "lamp"
        assert await aio_client.table(stock).get("lamp") == 0

    asyncio.run(main())
