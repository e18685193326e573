# Generated from aio/_tables.py by scripts/fix. Don't edit.
"""Reads, writes and queries of typed tables."""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Generic

from .. import _convert
from .._json import Scalar
from .._table import K, Table, TableItem, TablePage, TableRecord, V
from .._types import Expiry, Written
from ._calls import Stream
from ._indexes import Query

if TYPE_CHECKING:
    from ._client import Client
    from ._txn import Txn, TxnSnapshot


class _TableReader(Generic[K, V]):
    """The reads that are the same inside and outside a transaction."""

    def __init__(self, source: "Client | Txn | TxnSnapshot", table: Table[K, V]) -> None:
        if not isinstance(table, Table):
            raise _convert.wrong_type("a table", "a kvorum.Table", table)
        self._source, self._table = source, table

    def get(self, key: K) -> V | None:
        """Reads a value. Returns `None` if the row doesn't exist."""
        return self._table._value(self._source.get(self._table.key(key)))

    def get_record(self, key: K) -> TableRecord[V] | None:
        """Like `get`, but also returns the version and the timestamps."""
        record = self._source.get(self._table.key(key))
        return None if record is None else TableRecord(self._table.decode_value(record.key, record.value), record)

    def get_many(self, keys: Iterable[K]) -> list[V | None]:
        """Reads up to 10,000 values at one timestamp, and returns them in the order of the keys."""
        if isinstance(keys, (str, bytes)):
            raise _convert.wrong_type("keys", "a list of keys", keys)
        stored = [self._table.key(key) for key in keys]
        return [self._table._value(record) for record in self._source.get_many(stored)] if stored else []

    def scan(
        self,
        prefix: tuple[object, ...] = (),
        *,
        start: K | tuple[object, ...] | None = None,
        end: K | tuple[object, ...] | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Stream[tuple[K, V]]:
        """Returns a stream of keys and values, sorted by key and read at one timestamp.

        Args:
            prefix: The first elements of the keys, such as `("ada",)`. By default, all rows are selected.
            start: The inclusive lower bound: a key, or its first elements.
            end: The exclusive upper bound: a key, or its first elements.
            reverse: Whether to return the largest key first. The bounds keep their meaning.
            limit: The maximum number of rows, at least 1.
        """
        records = self._source.scan(**self._table._range(prefix, start, end), reverse=reverse, limit=limit)
        return records._map(self._table._row)


class TableSnapshot(_TableReader[K, V]):
    """The reads of `TableTxn` without a conflict check, from `TxnSnapshot.table`."""


class _IndexedTableReader(_TableReader[K, V]):
    """The reads of a source that can also use unique indexes."""

    _source: "Client | Txn"

    def lookup(self, index: str, *values: Scalar) -> tuple[K, V] | None:
        """Returns the key and the value of the row with a unique value, like `Client.lookup`."""
        record = self._source.lookup(index, *values)
        return None if record is None else self._table._row(record)


class TableClient(_IndexedTableReader[K, V]):
    """The calls for one table, from `Client.table`. They have the limits and errors of the calls of `Client`.

    In addition, a key of another type raises `TypeError`, and a value of another type `ValueError`. Reading a row that
    doesn't match the table's types raises `CorruptError`.
    """

    _source: "Client"

    def count(
        self,
        prefix: tuple[object, ...] = (),
        *,
        start: K | tuple[object, ...] | None = None,
        end: K | tuple[object, ...] | None = None,
    ) -> int:
        """Returns the number of rows that `scan` would return, without fetching them."""
        return self._source.count(**self._table._range(prefix, start, end))

    def query(self, index: str, filter: str = "", *parameters: Any, **options: Any) -> "TableQuery[K, V]":
        """Like `Client.query` with `with_rows=True`, for an index of this table. Its items have typed rows."""
        return TableQuery(self._source.query(index, filter, *parameters, **options, with_rows=True), self._table)

    def put(
        self, key: K, value: V, *, lease: int | None = None, ttl_s: float | None = None, expiry: Expiry | None = None
    ) -> int:
        """Writes a row like `Client.put`, and returns the commit timestamp."""
        return self._source.put(
            self._table.key(key), self._table.encode_value(value), lease=lease, ttl_s=ttl_s, expiry=expiry
        )

    def insert(
        self, key: K, value: V, *, ttl_s: float | None = None, expiry: Expiry | None = None
    ) -> Written[bool]:
        """Writes a row unless it exists, like `Client.compare_and_swap`. The result is true if it was written."""
        return self._source.compare_and_swap(
            self._table.key(key), None, self._table.encode_value(value), ttl_s=ttl_s, expiry=expiry
        )

    def update(self, key: K, change: Callable[[V | None], V]) -> Written[V]:
        """Runs `TableTxn.update` in its own transaction. `change` may be called several times."""
        committed = self._source.transact(lambda txn: txn.table(self._table).update(key, change))
        return Written(committed.value, committed.commit_ts)

    def add(
        self: "TableClient[K, int]",
        key: K,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> Written[int]:
        """Adds to a value in a table of integers, like `Client.add`."""
        return self._source.add(self._table.key(key), delta, min=min, max=max, ttl_s=ttl_s, expiry=expiry)

    def delete(self, key: K) -> Written[bool]:
        """Deletes a row, like `Client.delete`. The result is true if it existed."""
        return self._source.delete(self._table.key(key))

    def delete_prefix(self, prefix: tuple[object, ...]) -> Written[int]:
        """Deletes the rows whose keys begin with these elements, like `Client.delete_prefix`. `()` selects all rows."""
        return self._source.delete_prefix(self._table._select(prefix))


class TableTxn(_IndexedTableReader[K, V]):
    """A transaction's view of one table, from `Txn.table`. Its calls fail like those of `Txn` and `TableClient`."""

    _source: "Txn"

    def count(
        self,
        prefix: tuple[object, ...] = (),
        *,
        start: K | tuple[object, ...] | None = None,
        end: K | tuple[object, ...] | None = None,
    ) -> int:
        """Returns the number of rows that `scan` would return. This reads them, and conflicts like a scan."""
        count = 0
        for _ in self._source.scan(**self._table._range(prefix, start, end)):
            count += 1
        return count

    def get_for_update(self, key: K) -> V | None:
        """Locks a row and reads its value, like `Txn.get_for_update`."""
        return self._table._value(self._source.get_for_update(self._table.key(key)))

    def scan_skip_locked(
        self,
        prefix: tuple[object, ...] = (),
        *,
        start: K | tuple[object, ...] | None = None,
        end: K | tuple[object, ...] | None = None,
        reverse: bool = False,
        limit: int = 1,
    ) -> list[tuple[K, V]]:
        """Locks and returns the first rows of `scan` that others have not locked, like `Txn.scan_skip_locked`."""
        selection = self._table._range(prefix, start, end)
        records = self._source.scan_skip_locked(**selection, reverse=reverse, limit=limit)
        return [self._table._row(record) for record in records]

    def put(
        self, key: K, value: V, *, lease: int | None = None, ttl_s: float | None = None, expiry: Expiry | None = None
    ) -> None:
        """Writes a row when the transaction commits, like `Txn.put`."""
        self._source.put(self._table.key(key), self._table.encode_value(value), lease=lease, ttl_s=ttl_s, expiry=expiry)

    def insert(self, key: K, value: V, *, ttl_s: float | None = None, expiry: Expiry | None = None) -> bool:
        """Writes a row unless it exists, and returns whether it was written."""
        is_new = self._source.get(self._table.key(key)) is None
        if is_new:
            self.put(key, value, ttl_s=ttl_s, expiry=expiry)
        return is_new

    def update(self, key: K, change: Callable[[V | None], V]) -> V:
        """Locks a row, replaces its value, and returns the new value. The row keeps its lease or its expiry.

        It also keeps the fields that the table's type doesn't have. If these are in the elements of a list, `change`
        may only append to this list or empty it; otherwise, the call raises `InvalidError`.

        Args:
            key: The row's key.
            change: A plain function that takes the old value, or `None` for a missing row, and returns the new one.
        """
        record = self._source.get_for_update(self._table.key(key))
        if record is None:
            value = change(None)
            self.put(key, value)
            return value

        old = self._table.decode_value(record.key, record.value)
        # Encode the old value first, because `change` may modify it.
        known = self._table.encode_value(old)
        value = change(old)
        text = self._table._keep_unknown(record, known, self._table.encode_value(value))
        self._source.put(record.key, text, lease=record.lease, expiry=record.expiry)
        return value

    def add(
        self: "TableTxn[K, int]",
        key: K,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> None:
        """Adds to a value in a table of integers without reading it, like `Txn.add`."""
        self._source.add(self._table.key(key), delta, min=min, max=max, ttl_s=ttl_s, expiry=expiry)

    def delete(self, key: K) -> None:
        """Deletes a row when the transaction commits. The row need not exist."""
        self._source.delete(self._table.key(key))

    def delete_prefix(self, prefix: tuple[object, ...]) -> int:
        """Deletes the rows whose keys begin with these elements when the transaction commits. Returns their number.

        Each row is read, and counts towards the size of the transaction. `delete_range` has no such limit.
        """
        count = 0
        for record in self._source.scan(self._table._select(prefix)):
            self._source.delete(record.key)
            count += 1
        return count

    def delete_range(
        self,
        prefix: tuple[object, ...] = (),
        *,
        start: K | tuple[object, ...] | None = None,
        end: K | tuple[object, ...] | None = None,
    ) -> None:
        """Deletes the rows that `scan` would select without reading them, like `Txn.delete_range`."""
        _, low, high = _convert.key_range(**self._table._range(prefix, start, end))
        self._source.delete_range(low, high)


class TableQuery(Generic[K, V]):
    """A `Query` with typed rows, from `TableClient.query`. It also raises `CorruptError` for a row of another type."""

    def __init__(self, query: Query, table: Table[K, V]) -> None:
        self._query, self._table = query, table

    def __iter__(self) -> Stream[TableItem[K, V]]:
        return self._query.__iter__()._map(self._table._item)

    def all(self) -> list[TableItem[K, V]]:
        """Returns the items of all pages, like `Query.all`."""
        return [item for item in self]

    def page(self, token: bytes | None = None) -> TablePage[K, V]:
        """Returns one page, like `Query.page`."""
        page = self._query.page(token)
        items = [self._table._item(item) for item in page.items]
        return TablePage(
            items, page.watermark, page.next_token, page.halted, page.dead_letters, page.total_hits, page.position
        )
