"""Deletions of ranges in transactions."""

import asyncio

import kvorum
import pytest


def contents(client: kvorum.Client) -> dict[bytes, bytes]:
    return {record.key: record.value for record in client.scan()}


def test_a_deletion_replaces_earlier_writes_and_keeps_later_ones(client: kvorum.Client) -> None:
    for key in ["a", "b/1", "b/2", "c"]:
        client.put(key, "10")

    def body(txn: kvorum.Txn) -> dict[bytes, bytes]:
        txn.put("b/3", "1")
        txn.delete_prefix("b/")
        txn.add("b/2", 5)
        assert txn.get("b/1") is None
        return {record.key: record.value for record in txn.scan()}

    assert client.transact(body).value == contents(client) == {b"a": b"10", b"b/2": b"5", b"c": b"10"}


def test_tuples_select_whole_elements(client: kvorum.Client, aio_client: kvorum.aio.Client) -> None:
    for key in [("a",), ("a", 1), ("a\0b", 1), ("b", 1), ("b", 2), ("b", 3), ("c", 1)]:
        client.put(key, "")

    async def body(txn: kvorum.aio.Txn) -> None:
        txn.delete_prefix(("a",))
        txn.delete_range(("b", 1), ("b", 3))
        txn.delete_range(("c",), None)

    asyncio.run(aio_client.transact(body))
    assert [kvorum.tuples.unpack(key) for key in contents(client)] == [("a\0b", 1), ("b", 3)]


def test_a_table_deletes_only_the_selected_rows(client: kvorum.Client) -> None:
    table = kvorum.Table("orders", tuple[str, int], int)
    client.put(("other", 1), "")
    for key in [("ada", 1), ("ada", 2), ("alan", 1), ("grace", 1)]:
        client.table(table).put(key, 0)

    client.transact(lambda txn: txn.table(table).delete_range(("ada",), start=("ada", 2), end=("grace",)))
    assert [key for key, _ in client.table(table).scan()] == [("ada", 1), ("alan", 1), ("grace", 1)]
    client.transact(lambda txn: txn.table(table).delete_range())
    assert list(contents(client)) == [kvorum.tuples.pack(("other", 1))]


def test_invalid_deletions_delete_nothing(client: kvorum.Client) -> None:
    client.put("a", "1")
    with pytest.raises(kvorum.InvalidError, match="reversed"):
        client.transact(lambda txn: txn.delete_range("b", "a"))
    with pytest.raises(kvorum.InvalidError, match="read-only"):
        client.transact(lambda txn: txn.delete_prefix(""), read_only=True)
    assert contents(client) == {b"a": b"1"}
