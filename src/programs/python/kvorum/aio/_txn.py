"""Transactions."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeVar

from .. import _convert, _native
from .._json import Scalar
from .._table import K, Table, V
from .._types import Committed, Expiry, Key, Record, Value
from ._calls import Stream, finish
from ._driver import invoke
from ._tables import TableSnapshot, TableTxn

T = TypeVar("T")


class Txn:
    """One attempt of a transaction, from `Client.transact`. Reads see one snapshot, and the attempt's own writes.

    Writes are buffered until the commit, so they return at once and never raise `UndeterminedError`: `Client.transact`
    raises the errors of the commit. After the attempt has ended, all calls raise `InvalidError`.

    A transaction that writes is limited to 10,000 different keys that it reads or writes, 1,000 scanned or deleted
    ranges, 16 MiB of keys and values, and 100 operations on sagas and workflows. Beyond a limit, the call or the commit
    raises `InvalidError`.
    """

    def __init__(self, native: _native.Txn) -> None:
        self._native = native

    def table(self, table: Table[K, V]) -> TableTxn[K, V]:
        """Returns this transaction's view of a typed table."""
        return TableTxn(self, table)

    def snapshot(self) -> "TxnSnapshot":
        """Returns a view for reads that the commit doesn't validate. Use it for values that may be outdated by then."""
        return TxnSnapshot(self._native.snapshot())

    async def get(self, key: Key) -> Record | None:
        """Reads a key. If another transaction changes it before this one commits its writes, this one is retried.

        Returns:
            The record, or `None` if the key doesn't exist. If this transaction has written the key, the record's
            timestamps and version are 0.

        Raises:
            InvalidError: The key is empty or exceeds 4,096 bytes, or `add` was applied to a value that is not a
                counter.
            ConflictError: The value from an earlier `get_for_update` has changed. Let it propagate: the transaction is
                retried.
            UnavailableError: No node could serve the request before the deadline.
        """
        return (await self.get_many([key]))[0]

    async def get_for_update(self, key: Key) -> Record | None:
        """Locks a key until the attempt ends, and reads it. Use it for keys that many clients change.

        Other writes and locking reads of the key wait for the lock, but ordinary reads don't.

        Returns:
            The record, or `None` if the key doesn't exist. It has the lease and the expiry, but its timestamps and
            version are 0. To get these, call `get` afterwards.

        Raises:
            ConflictError: There is a deadlock, or a locked key has changed since the earlier reads. Let it propagate:
                the transaction is retried.
            InvalidError: The transaction is read-only, or has already locked 256 keys.
            DeniedError: The caller may not write the key, or the transaction was cancelled.
            Error: As for `get`.
        """
        return (await self.get_many_for_update([key]))[0]

    async def get_many_for_update(self, keys: Iterable[Key]) -> list[Record | None]:
        """Like `get_for_update`, for several keys, with one request for each shard.

        The keys are locked in ascending order, so transactions that take all their locks with one call never deadlock.

        Args:
            keys: 1 to 256 keys, of at most 16 MiB together with their values. Pass a list: a tuple is a single key, and
                raises `TypeError`.

        Returns:
            A record for each key in the same order, with `None` for a missing key.

        Raises:
            Error: As for `get_for_update`.
        """
        found = await finish(self._native.get_many_for_update(_convert.keys(keys)))
        return [_convert.record(fields) for fields in found]

    async def get_json(self, key: Key) -> Any:
        """Like `get`, but returns the value parsed as JSON. Both a missing key and JSON's `null` give `None`.

        Raises:
            ValueError: The value is not JSON.
            Error: As for `get`.
        """
        record = await self.get(key)
        return None if record is None else record.json()

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Like `get`, for several keys.

        Args:
            keys: 1 to 10,000 keys, of at most 16 MiB together with their values. Pass a list: a tuple is a single key,
                and raises `TypeError`.

        Returns:
            A record for each key in the same order, with `None` for a missing key.

        Raises:
            InvalidError: The keys or their values are outside the limits.
            Error: As for `get`.
        """
        return [_convert.record(found) for found in await finish(self._native.get_many(_convert.keys(keys)))]

    async def lookup(self, index: str, *values: Scalar) -> Record | None:
        """Like `Client.lookup`, including the transaction's own writes.

        The transaction is retried if the row changes before the commit, or if there is none and a key takes the value.

        Raises:
            TooOldError: The index was built after the first read. Let it propagate: the transaction is retried.
            Error: As for `Client.lookup` and `get`.
        """
        return _convert.record(await finish(self._native.lookup(index, _convert.to_json(values))))

    async def counter(self, key: Key) -> int:
        """Returns the value of a counter, including this transaction's additions. A missing key counts as 0.

        Raises:
            CorruptError: The value is not a signed 64-bit integer in decimal text.
            Error: As for `get`.
        """
        return await finish(self._native.counter(_convert.key(key)))

    def scan(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Stream[Record]:
        """Like `Client.scan`, including the transaction's earlier writes. Read the stream before the attempt ends.

        Another transaction's write in the scanned part of the range is a conflict, even if it inserts a key. Rows are
        read ahead, so set `limit` to avoid conflicts on rows that you don't need.

        Raises:
            Error: From the stream, as for `Client.scan` and `get`.
        """
        return Stream(self._native.scan(_convert.key_range(prefix, start, end), reverse, limit), _convert.new_record)

    async def scan_skip_locked(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        limit: int = 1,
    ) -> list[Record]:
        """Locks and returns the first rows that no other transaction has locked, so that workers get different jobs.

        The range is selected as in `scan`, and `limit` is from 1 to 256. Only the returned rows can cause conflicts.
        Keys that this transaction has created are left out. If a leader fails, two attempts can get the same row, but
        only one of them can commit a change to it.

        Raises:
            ConflictError: A row has changed since the earlier reads. Let it propagate: the transaction is retried. To
                avoid this, make the scan the first read.
            InvalidError: The transaction is read-only or would hold more than 256 locks, or the rows exceed 16 MiB.
            DeniedError: The caller may not write the whole range.
            Error: As for `get`.
        """
        rows = await finish(self._native.scan_skip_locked(_convert.key_range(prefix, start, end), reverse, limit))
        return [Record(*row) for row in rows]

    def put(
        self,
        key: Key,
        value: Value,
        *,
        lease: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> None:
        """Writes a key when the transaction commits.

        Args:
            key: A string, bytes or a tuple, of 1 to 4,096 bytes when encoded.
            value: A string or bytes, of at most 2 MiB. A string is encoded as UTF-8.
            lease: The id of a lease that was granted before the transaction's first read. The key is deleted when the
                lease ends. The commit raises `InvalidError` if the lease doesn't exist.
            ttl_s: The time to live in seconds, from 0.001 s to 100 years, counted from the commit. An expired key is
                absent for every read and condition. `add` keeps the time; other writes replace it.
            expiry: When the key expires. Pass `Record.expiry` to keep a key's time.

        Raises:
            ValueError: More than one of `lease`, `ttl_s` and `expiry` is given, or `expiry` has no time zone.
            InvalidError: The key or the value is outside the limits, or the transaction is read-only or too large.
        """
        self._native.put(_convert.key(key), _convert.value(value), lease, _convert.expiry(lease, ttl_s, expiry))

    def put_json(
        self,
        key: Key,
        value: object,
        *,
        lease: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> None:
        """Like `put`, but writes the value as JSON of at most 2 MiB. Dataclasses become objects.

        Raises:
            TypeError, ValueError: The value can't be encoded as JSON, such as a set or NaN.
            InvalidError: As for `put`.
        """
        self.put(key, _convert.to_json(value), lease=lease, ttl_s=ttl_s, expiry=expiry)

    def delete(self, key: Key) -> None:
        """Deletes a key when the transaction commits. The key need not exist.

        Raises:
            InvalidError: The key is empty or exceeds 4,096 bytes, or the transaction is read-only or too large.
        """
        self._native.delete(_convert.key(key))

    def delete_prefix(self, prefix: Key) -> None:
        """Like `delete_range`, for the keys that `scan` would return for a prefix. `b""` selects all keys."""
        packed, start, end = _convert.key_range(prefix)
        if isinstance(prefix, tuple):
            self._native.delete_range(start, end)
        else:
            self._native.delete_prefix(packed)

    def delete_range(self, start: Key, end: Key | None) -> None:
        """Deletes all keys that are in a range when the transaction commits, however many there are.

        The range is not read, so changes in it cause no conflict. The deletion replaces the transaction's earlier
        writes in the range. Later writes are kept, and later reads see only these. Each key that is written into a
        deleted range divides it in two, and both parts count towards the limit of 1,000 ranges.

        Args:
            start: The inclusive lower bound.
            end: The exclusive upper bound, or `None` for all keys from `start` on.

        Raises:
            InvalidError: The range is reversed, a bound exceeds 4,097 bytes, or the transaction is read-only.
            DeniedError: From the commit, if the caller may not write the whole range.
        """
        self._native.delete_range(_convert.key(start), None if end is None else _convert.key(end))

    def add(
        self,
        key: Key,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> None:
        """Adds to a counter when the transaction commits. It doesn't read the key, so additions don't conflict.

        Args:
            key: The key of a counter: a signed 64-bit integer, stored as decimal text. A missing key counts as 0.
            delta: A signed 64-bit integer.
            min, max: The inclusive bounds of the sum, which the commit checks against the newest value. They still apply
                if the transaction later puts or deletes the key, or adds to it again.
            ttl_s, expiry: As for `put`, but they apply only if the counter has no expiry yet.

        Raises:
            OutOfBoundsError: From this call or the commit, if the sum would be below `min` or above `max`. The
                transaction is not retried.
            InvalidError: As for `put`, or `min` is above `max`. Also, from this call or the commit, if the value is not
                a counter or the sum overflows.
            OverflowError: `delta` or a bound doesn't fit into 64 bits.
        """
        self._native.add(_convert.key(key), delta, min, max, _convert.expiry(None, ttl_s, expiry))

    def start_saga(
        self, name: str, id: str, input: object = None, *, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Starts a saga when the transaction commits. The arguments and limits are those of `Sagas.start`.

        The commit raises `InvalidError` if an argument is invalid, the definition doesn't exist, or another saga has
        this id.

        Raises:
            InvalidError: The transaction is read-only or too large.
            TypeError, ValueError: `input` can't be encoded as JSON.
        """
        self._native.start_saga((name, id, _convert.saga_payload(input), dict(attributes or {})))

    def start_workflow(
        self, workflow: str, *args: object, id: str, task_queue: str, namespace: str = "default", options: bytes = b""
    ) -> None:
        """Starts a Temporal workflow when the transaction commits.

        The commit raises `InvalidError` if a workflow with this id is running.

        Args:
            workflow: The name of the workflow's type.
            *args: The workflow's arguments. Sent as JSON, except for `bytes`, `None` and `Payload`.
            id: The workflow's id.
            task_queue: The queue that the workflow's workers poll.
            namespace: The workflow's Temporal namespace.
            options: A serialized `StartWorkflowExecutionRequest` with timeouts, policies, a memo or search attributes.

        Raises:
            InvalidError: The operation exceeds 256 KiB, or the transaction is read-only or too large.
            TypeError, ValueError: An argument can't be encoded as JSON.
        """
        payloads = [_convert.workflow_payload(arg) for arg in args]
        self._native.start_workflow(namespace, id, workflow, task_queue, _convert.value(options), payloads)

    def signal_workflow(self, id: str, signal: str, *args: object, namespace: str = "default") -> None:
        """Signals a Temporal workflow when the transaction commits.

        The commit raises `DeniedError` if the workflow is not running.

        Args:
            id: The workflow's id.
            signal: The signal's name.
            *args: The signal's arguments. Sent as JSON, except for `bytes`, `None` and `Payload`.
            namespace: The workflow's Temporal namespace.

        Raises:
            InvalidError: The operation exceeds 256 KiB, or the transaction is read-only or too large.
            TypeError, ValueError: An argument can't be encoded as JSON.
        """
        self._native.signal_workflow(namespace, id, signal, [_convert.workflow_payload(arg) for arg in args])

    def complete_activity(
        self, workflow_id: str, task_token: bytes, result: object = None, *, namespace: str = "default"
    ) -> None:
        """Completes a Temporal activity when the transaction commits. `kvorum.temporal.transactional` calls this.

        The commit raises `DeniedError` if the activity's attempt is no longer running, so at most one transaction
        commits for each activity.

        Args:
            workflow_id: The id of the activity's workflow.
            task_token: The attempt's token, from `temporalio.activity.info()`.
            result: The activity's result. Sent as JSON, except for `bytes`, `None` and `Payload`.
            namespace: The workflow's Temporal namespace.

        Raises:
            InvalidError: The operation exceeds 256 KiB, or the transaction is read-only or too large.
            TypeError, ValueError: `result` can't be encoded as JSON.
        """
        payloads = [_convert.workflow_payload(result)]
        self._native.complete_activity(namespace, workflow_id, _convert.value(task_token), payloads)


class TxnSnapshot:
    """The reads of a transaction that never cause a conflict, from `Txn.snapshot`.

    They have the same results and errors as the reads of `Txn`, and include the transaction's own writes. But the
    commit doesn't check whether the keys have changed, so these reads are not serializable with the transaction's
    writes. They don't count towards the limits of the transaction.
    """

    def __init__(self, native: _native.TxnSnapshot) -> None:
        self._native = native

    def table(self, table: Table[K, V]) -> TableSnapshot[K, V]:
        """Returns a view of a typed table for reads that the commit doesn't validate."""
        return TableSnapshot(self, table)

    async def get(self, key: Key) -> Record | None:
        """Like `Txn.get`, without a conflict check."""
        return (await self.get_many([key]))[0]

    async def get_json(self, key: Key) -> Any:
        """Like `Txn.get_json`, without a conflict check."""
        record = await self.get(key)
        return None if record is None else record.json()

    async def get_many(self, keys: Iterable[Key]) -> list[Record | None]:
        """Like `Txn.get_many`, without a conflict check."""
        return [_convert.record(found) for found in await finish(self._native.get_many(_convert.keys(keys)))]

    async def counter(self, key: Key) -> int:
        """Like `Txn.counter`, without a conflict check."""
        return await finish(self._native.counter(_convert.key(key)))

    def scan(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Stream[Record]:
        """Like `Txn.scan`, without a conflict check."""
        return Stream(self._native.scan(_convert.key_range(prefix, start, end), reverse, limit), _convert.new_record)


async def run_attempts(
    body: Callable[[Txn], Awaitable[T]], attempts: _native.Stream, commit: _native.Call[tuple[int, int] | None]
) -> Committed[T]:
    """Executes the attempts of a transaction. The Rust client commits them, and decides whether to retry."""
    try:
        # The stream has one item for each attempt. The responder tells the Rust client whether to commit it.
        while requested := await finish(attempts.next(1)):
            [(txn, responder)] = requested
            try:
                value = await invoke(body, Txn(txn))
                responder.succeed(b"")
            except Exception as error:
                # There may still be another attempt, for example after a deadlock.
                failure = error
            finally:
                responder.abandon()
        committed = await finish(commit)
    finally:
        attempts.close()
    # Without a commit or an error of its own, the transaction has ended with the exception of the last attempt.
    if committed is None:
        raise failure
    return Committed(value, *committed)
