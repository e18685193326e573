"""Runs Python's column of docs/reference/libraries.md. tests/cluster/requests/library_table.rs runs the other one."""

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
    call: str
    input: str
    empty: str
    limit: str


def rows() -> Iterator[Row]:
    for line in PAGE.read_text("utf-8").splitlines():
        if line.startswith("| `"):
            _rust, *cells = (cell.strip(" `") for cell in line.strip("|").split("|"))
            yield Row(*cells)


def start(source: Any, row: Row, size: int, now: int) -> Any:
    """Makes the call of a row on a client or a transaction, with an input of this size."""
    _, *views, method = row.call.removesuffix("(at=…)").split(".")
    for view in views:
        source = source.table(TABLE) if view == "table(T)" else source.snapshot()
    arguments = {
        "bytes of the key": ["k" * size],
        "bytes of the prefix": ["k" * size],
        "bytes of the end": ["", "k" * size],
        "keys": [[number if "table(T)" in views else f"k{number}" for number in range(size)]],
        "prefixes": [f"k{number}" for number in range(size)],
        "selection": [()],
    }[row.input]
    further = {"put": ["1"], "add": [1], "compare_and_swap": [None, "1"], "wait_for_change": [now]}
    keywords = {"scan_skip_locked": {"limit": 10}, "subscribe": {"since": "scan"}, "wait_for_change": {"timeout_s": 60}}
    options = {"at": now} if row.call.endswith("(at=…)") else keywords.get(method, {})
    return getattr(source, method)(*arguments, *further.get(method, []), **options)


def is_row(item: object) -> bool:
    return not isinstance(item, kvorum.Event) or item.kind == "row"


def run_blocking(client: kvorum.Client, row: Row, size: int, now: int) -> Any:
    def call(source: Any) -> Any:
        result = start(source, row, size, now)
        if not isinstance(result, kvorum.Stream):
            return result
        items = []
        while (item := result.next(timeout_s=60)) and is_row(item):
            items.append(item)
        return items

    return call(client) if row.call.startswith("client.") else client.transact(call).value


def run_async(client: kvorum.aio.Client, row: Row, size: int, now: int) -> Any:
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

    return asyncio.run(call(client)) if row.call.startswith("client.") else asyncio.run(client.transact(call)).value


@pytest.fixture(params=["blocking", "asyncio"])
def count_keys(
    request: pytest.FixtureRequest, client: kvorum.Client, aio_client: kvorum.aio.Client
) -> Callable[[Row, int], Any]:
    """A function that resets the store, and makes a call. It returns the number of returned or deleted keys."""

    def reset(txn: kvorum.Txn) -> None:
        txn.delete_prefix("")
        for number in range(STORED):
            txn.table(TABLE).put(number, 1)

    def run(row: Row, size: int) -> Any:
        now = client.transact(reset).commit_ts
        if request.param == "blocking":
            result = run_blocking(client, row, size, now)
        else:
            result = run_async(aio_client, row, size, now)
        if "delete" in row.call:
            return STORED - client.table(TABLE).count()
        return len(result) if isinstance(result, list) else result

    return run


def test_each_call_treats_empty_input_and_limits_as_documented(count_keys: Callable[[Row, int], Any]) -> None:
    def outcome(row: Row, size: int) -> Any:
        try:
            return count_keys(row, size)
        except kvorum.InvalidError:
            return "invalid"

    assert list(rows())
    for row in rows():
        assert outcome(row, 0) == {"invalid": "invalid", "no keys": 0, "all keys": STORED}[row.empty], row
        if row.limit != "none":
            limit = int(row.limit.replace(",", ""))
            assert outcome(row, limit) != "invalid", row
            assert outcome(row, limit + 1) == "invalid", row
