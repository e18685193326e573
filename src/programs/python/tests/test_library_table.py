"""Runs Python's column of docs/reference/libraries.md. tests/cluster/requests/library_table runs the other one."""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import kvorum
import pytest

PAGE = Path(__file__).parents[4] / "docs/reference/libraries.md"
TABLE = kvorum.Table("t", int, int)
# The number of rows in the store before each call.
STORED = 2


@dataclass(frozen=True)
class Row:
    section: str
    call: str
    input: str
    empty: str
    limit: str


def rows() -> Iterator[Row]:
    section = ""
    for line in PAGE.read_text("utf-8").splitlines():
        if line.startswith("## "):
            section = line.removeprefix("## ")
        if line.startswith("| `"):
            _rust, *cells = (cell.strip(" `") for cell in line.strip("|").split("|"))
            yield Row(section, *cells)


def numbered(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def definition(name: str, step_count: int) -> dict[str, object]:
    """Returns a saga whose steps each wait for the signal with their name."""
    steps = [{"name": step, "signal": step} for step in numbered("step", step_count)]
    return {"name": name, "version": 1, "steps": steps}


def run_stopped(worker: Any) -> Any:
    worker.stop()
    return worker.run()


def call_with_input(method: Callable[..., Any], row: Row, size: int, now: int) -> Any:
    """Calls the method of a row with an input of this size."""
    name = row.call.split(".", 1)[1]
    match name, row.input:
        case "get(at=…)", _:
            return method("k" * size, at=now)
        case "put", _:
            return method("k" * size, "1")
        case "put(ttl_s=…)", _:
            return method("k", "1", ttl_s=size)
        case "put(lease=…)", _:
            return method("k", "1", lease=size)
        case "add", _:
            return method("k" * size, 1)
        case "add(min=…, max=…)", _:
            return method("k" * size, 1, min=0, max=1)
        case "compare_and_swap", _:
            return method("k" * size, None, "1")
        case "scan_skip_locked", _:
            return method("k" * size, limit=10)
        case "subscribe", _:
            return method(*numbered("k", size), since="scan")
        case "wait_for_change", _:
            return method("k" * size, now, timeout_s=60)
        case "activity.hot_keys", _:
            return method(limit=size)
        case "indexes.ensure", "characters of the name":
            return method("k" * size, "value", prefix="doc/", on="$.a")
        case "indexes.ensure", "fields":
            return method("fields", "value", prefix="doc/", on=numbered("$.f", size))
        case "indexes.ensure", "covering fields":
            return method("covering", "value", prefix="doc/", on="$.a", covering=numbered("$.f", size))
        case "query(filter=…)", "conditions":
            return method("value", filter=" and ".join(["a != 1"] * size)).all()
        case "query(filter=…)", "values in a list":
            return method("value", "a in ?", range(size)).all()
        case "query(search=…)", _:
            return method("text", search=" ".join(numbered("word", size))).all()
        case "query(page_size=…)", _:
            return method("value", page_size=size).all()
        case "query(after=…)", _:
            return method("trail", after=b"k" * size).all()
        case "lookup", _:
            return method("unique", "k" * size)
        case "sagas.define", "characters of the name":
            return method(definition("k" * size, 1))
        case "sagas.define", "steps":
            return method(definition(f"steps{size}", size))
        case "sagas.start", "bytes of the id":
            return method("waiting", "k" * size)
        case "start_saga", _:
            return method("waiting", "t" * size)
        case "sagas.start", "bytes of the input":
            return method("waiting", f"input{size}", b"k" * size)
        case "sagas.start", "attributes":
            return method("waiting", f"attributes{size}", attributes=dict.fromkeys(numbered("a", size), "1"))
        case "sagas.get" | "sagas.wait" | "sagas.cancel", _:
            return method("e" * size)
        case "sagas.signal", _:
            return method(f"running{size}", "step0", b"k" * size)
        case "sagas.worker", _:
            return run_stopped(method("k" * size))
        case _, "bytes of the key" | "bytes of the prefix" | "characters of the name" | "digits of the id":
            return method("a" * size)
        case _, "bytes of the end":
            return method("", "k" * size)
        case _, "keys":
            return method(list(range(size)) if "table(T)" in name else numbered("k", size))
        case _, "selection":
            return method(())
        case _, "id" | "seconds to live":
            return method(size)
        case _, "none":
            return method()
    raise NotImplementedError(f"add a test for {row}")


def start(source: Any, row: Row, size: int, now: int) -> Any:
    """Makes the call of a row on a client or a transaction."""
    _, *views, method = row.call.split(".")
    for view in views:
        if view == "table(T)":
            source = source.table(TABLE)
        elif view == "snapshot()":
            source = source.snapshot()
        else:
            source = getattr(source, view)
    return call_with_input(getattr(source, method.partition("(")[0]), row, size, now)


def is_row(item: object) -> bool:
    return not isinstance(item, kvorum.Event) or item.kind == "row"


def run_blocking(store: kvorum.testing.TestStore, row: Row, size: int, now: int) -> Any:
    def call(source: Any) -> Any:
        result = start(source, row, size, now)
        if not isinstance(result, kvorum.Stream):
            return result
        items = []
        while (item := result.next(timeout_s=60)) and is_row(item):
            items.append(item)
        return items

    with store.client().with_deadline(60) as client:
        return call(client) if row.call.startswith("client.") else client.transact(call).value


def run_async(store: kvorum.testing.TestStore, row: Row, size: int, now: int) -> Any:
    async def call(source: Any) -> Any:
        result = start(source, row, size, now)
        if inspect.isawaitable(result):
            result = await result
        if not isinstance(result, kvorum.aio.Stream):
            return result
        items = []
        while (item := await result.next(timeout_s=60)) and is_row(item):
            items.append(item)
        return items

    async def main() -> Any:
        async with store.aio_client().with_deadline(60) as client:
            return await call(client) if row.call.startswith("client.") else (await client.transact(call)).value

    return asyncio.run(main())


def prepare(client: kvorum.Client, section: str, size: int) -> int:
    """Replaces all keys with those that the calls of a section need. Returns a timestamp after these writes."""

    def reset(txn: kvorum.Txn) -> None:
        txn.delete_prefix("")
        for number in range(STORED):
            txn.table(TABLE).put(number, 1)

    client.transact(reset)
    if section == "Indexes":
        for key in numbered("doc/", STORED):
            client.put_json(key, {"a": key})
        for kind in ("value", "text", "unique"):
            client.indexes.ensure(kind, kind, prefix="doc/", on="$.a")
        client.indexes.ensure("trail", "value", prefix="doc/", on="commit-ts")
    if section == "Sagas":
        client.sagas.define(definition("waiting", 1))
        client.sagas.start("waiting", f"running{size}")
        client.sagas.start("waiting", "e" * 200)
        client.sagas.cancel("e" * 200)
    return client.timestamp()


def make_call(store: kvorum.testing.TestStore, run: Callable[..., Any], row: Row, size: int) -> Any:
    """Returns "invalid", the number of returned or deleted keys, or the call's result."""
    with store.client().with_deadline(60) as client:
        now = prepare(client, row.section, size)

        def list_locks(txn: kvorum.Txn) -> int:
            txn.get_many_for_update([TABLE.key(number) for number in range(STORED)])
            return len(run(store, row, size, now).locks)

        if row.call == "client.activity.locks":
            return client.transact(list_locks).value
        try:
            result = run(store, row, size, now)
        except kvorum.InvalidError:
            return "invalid"
        if "delete" in row.call and row.section != "Indexes":
            return STORED - client.table(TABLE).count()
    if isinstance(result, kvorum.SizeEstimate):
        return result.keys
    return len(result) if isinstance(result, list) else result


@pytest.fixture(scope="module", params=[run_blocking, run_async])
def outcome(request: pytest.FixtureRequest) -> Iterator[Callable[[Row, int], Any]]:
    """`make_call` for one interface. All rows share a store, because opening one takes longer than their calls."""
    with kvorum.testing.TestStore() as store:
        yield lambda row, size: make_call(store, request.param, row, size)


@pytest.mark.parametrize("row", list(rows()), ids=lambda row: f"{row.call}: {row.input}")
def test_each_call_treats_empty_input_and_limits_as_documented(outcome: Callable[[Row, int], Any], row: Row) -> None:
    result = outcome(row, 0)
    if row.empty == "accepted":
        assert result != "invalid"
    elif row.empty == "not found":
        assert result is None or result is False
    else:
        assert result == {"invalid": "invalid", "no keys": 0, "all keys": STORED}[row.empty]
    if row.limit != "none":
        limit = int(row.limit.replace(",", ""))
        assert outcome(row, limit) != "invalid"
        assert outcome(row, limit + 1) == "invalid"


@pytest.mark.parametrize("group", ["activity", "cluster", "indexes", "leases", "sagas"])
def test_the_table_has_all_calls_of_a_group(client: kvorum.Client, group: str) -> None:
    methods = {f"client.{group}.{name}" for name in dir(getattr(client, group)) if not name.startswith("_")}
    assert methods == {row.call for row in rows() if row.call.startswith(f"client.{group}.")}
