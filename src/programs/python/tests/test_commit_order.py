"""Audit trails: indexes in commit order, and queries that continue at a position."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import kvorum
import pytest
from kvorum.tuples import pack


def test_a_reader_sees_each_event_of_its_tenant_once_and_in_commit_order(client: kvorum.Client) -> None:
    client.indexes.ensure("trail", "value", prefix=("audit",), on=["tenant=key-element:0", "commit-ts"])

    def write(number: int) -> list[tuple[int, bytes]]:
        # One commit has several rows, so pages also end within a commit.
        keys = [("audit", "acme", uuid4()) for _ in range(2)]

        def body(txn: kvorum.Txn) -> None:
            for key in [*keys, ("audit", "other", number)]:
                txn.put_json(key, {"number": number})

        commit_ts = client.transact(body).commit_ts
        return [(commit_ts, pack(key)) for key in keys]

    seen, position = [], None
    with ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(write, number) for number in range(60)]
        while True:
            have_writes_ended = all(future.done() for future in writes)
            page = client.query("trail", "tenant = ?", "acme", after=position, page_size=7).page()
            seen.extend((item.fields["commit_ts"], item.key) for item in page.items)
            position = page.position
            if have_writes_ended and page.next_token is None:
                break
    assert seen == sorted(event for future in writes for event in future.result())


def test_a_table_continues_with_the_rows_that_were_committed_later(aio_client: kvorum.aio.Client) -> None:
    table = kvorum.Table("events", str, dict[str, int])
    events = aio_client.table(table)

    async def main() -> None:
        await aio_client.indexes.ensure("trail", "value", prefix=table.prefix, on="commit-ts")
        await events.put("z", {})
        first = await events.query("trail").page()
        idle = await events.query("trail", after=first.position).page()
        await events.put("b", {})
        await events.put("a", {})
        assert [item.key for item in first.items] == ["z"] and idle.items == []
        for position in [first.position, idle.position]:
            assert [item.key async for item in events.query("trail", after=position, page_size=1)] == ["b", "a"]

    asyncio.run(main())


def test_only_an_index_in_commit_order_has_positions(client: kvorum.Client) -> None:
    client.put_json("row/1", {"a": 1})
    client.indexes.ensure("trail", "value", prefix="row/", on="commit-ts")
    client.indexes.ensure("plain", "value", prefix="row/", on="$.a")
    assert client.query("plain").page().position is None
    with pytest.raises(kvorum.InvalidError):
        client.query("plain", after=client.query("trail").page().position).page()
