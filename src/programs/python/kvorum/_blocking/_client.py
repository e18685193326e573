# Generated from aio/_client.py by scripts/fix. Don't edit.
"""The client."""

import os
from collections.abc import Callable, Collection, Iterable, Mapping
from os import PathLike
from typing import Any, Literal, TypeVar

from .. import _convert, _native
from .._json import Scalar
from .._table import K, Table, V
from .._types import Committed, Event, Expiry, Key, Record, Since, Value, Written
from ._activity import Activity
from ._calls import Stream, finish
from ._cluster import ClusterInfo
from ._consumer import Consumer
from ._indexes import Indexes, Query
from ._leases import Leases
from ._sagas import Sagas
from ._tables import TableClient
from ._txn import Txn, run_attempts

T = TypeVar("T")


def connect(
    endpoints: str | Iterable[str] | None = None,
    *,
    deadline_s: float | None = None,
    zone: str | None = None,
    tls_ca: str | PathLike[str] | None = None,
    tls_cert: str | PathLike[str] | None = None,
    tls_key: str | PathLike[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | None = None,
) -> "Client":
    """Connects to a cluster. One reachable node is enough: the client learns the other addresses from it.

    Args:
        endpoints: gRPC addresses as `host:port`, in a list or separated by commas. With `None`, the defaults come from
            the environment variables of the `kvorum` command, such as `KVORUM_ENDPOINTS` (`127.0.0.1:7400` if unset).
            Each other argument then replaces only its own variable. With addresses, the variables are ignored.
        deadline_s: The time limit in seconds for connecting, and for each later call; see `Client.with_deadline`. The
            default is 10.
        zone: The client's zone, as in the `--zone` option of the nodes. Reads prefer the replicas in this zone.
        tls_ca: The path of the CA's certificate. Enables TLS.
        tls_cert: The path of the client's certificate. Requires `tls_ca` and `tls_key`.
        tls_key: The path of the client's private key.
        user: The user to authenticate as. Requires TLS and `password`.
        password: The password of `user`.
        token: A token to authenticate with, instead of a password. Requires TLS.

    Raises:
        UnavailableError: No node replied before the deadline, or the nodes don't belong to a cluster yet.
        DeniedError: A certificate or the credentials were rejected, or the nodes belong to another cluster.
        InvalidError: An endpoint, a TLS option or an environment variable is invalid.
        TypeError: Only one of `user` and `password` is given, or they are combined with `token`.
        ValueError: `deadline_s` is not from 0 to 1e9.
    """
    variables = {
        name: value
        for name, value in os.environ.items()
        if endpoints is None and name.startswith("KVORUM_") and value.strip()
    }

    def option(variable: str, argument: T | None) -> T | str | None:
        default = variables.pop(variable, None)
        return default if argument is None else argument

    def path(variable: str, argument: str | PathLike[str] | None) -> str | None:
        # Each new connection reads the files, possibly after the process has changed its directory.
        found = option(variable, argument)
        return None if found is None else os.path.abspath(found)

    if token is not None:
        variables.pop("KVORUM_USER", None)
    elif user is not None or password is not None:
        user, password = option("KVORUM_USER", user), option("KVORUM_PASSWORD", password)
    if (user is None) != (password is None) or (user is not None and token is not None):
        raise TypeError("pass either both user and password, or a token")
    options = {
        "endpoints": None if endpoints is None else _convert.strings(endpoints),
        "deadline_ms": None if deadline_s is None else _convert.milliseconds("deadline_s", deadline_s),
        "zone": option("KVORUM_ZONE", zone),
        "tls_ca": path("KVORUM_TLS_CA", tls_ca),
        "tls_cert": path("KVORUM_TLS_CERT", tls_cert),
        "tls_key": path("KVORUM_TLS_KEY", tls_key),
        "user": user,
        "password": password,
        "token": token,
        "variables": variables,
    }
    return Client(finish(_native.connect(options)))


class Client:
    """A client of a cluster, from `connect`. It is a context manager that calls `close`.

    Share it between threads, tasks and gevent's greenlets. After a fork, it opens new connections in the child. Running
    calls, transactions, streams and consumers stay with the parent, and raise `RuntimeError` in the child.

    A key has 1 to 4,096 bytes, and a value at most 2 MiB. Strings are encoded as UTF-8, and tuples are packed with
    `kvorum.tuples.pack`. Timestamps are integers that increase in commit order.

    Calls are retried until the deadline, and a write takes effect at most once per call. A write that is interrupted by
    Ctrl-C or a cancellation may still take effect.

    Besides the exceptions that it lists, any request can raise `UnavailableError` at the deadline, `DeniedError` for a
    missing permission, and `CorruptError` for damaged data. An argument of the wrong type raises `TypeError`, and an
    integer that doesn't fit its native type, such as a negative timestamp, raises `OverflowError`.

    Attributes:
        activity: The calls for locks, hot keys and sizes.
        cluster: The calls for shards.
        indexes: The calls that create, inspect and delete indexes.
        leases: The calls for keys with a time to live.
        sagas: The calls for sagas and their workers.
    """

    def __init__(self, native: _native.Client) -> None:
        if not isinstance(native, _native.Client):
            raise TypeError("call kvorum.connect() or kvorum.aio.connect() to create a client")
        self._native = native
        self.activity, self.cluster = Activity(native), ClusterInfo(native)
        self.indexes, self.leases, self.sagas = Indexes(native), Leases(native), Sagas(native)

    def close(self) -> None:
        """Closes this client, and those that share its connections through `with_deadline`. It may be called twice.

        Later calls raise `InvalidError`, and so do a waiting `Leases.hold` and `Indexes.ensure`. Subscriptions end, and
        workers stop. Other running calls, scans and transactions may finish, and a consumer may still acknowledge. The
        connections are closed as soon as none of these remains; this call doesn't wait for that.
        """
        self._native.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def table(self, table: Table[K, V]) -> TableClient[K, V]:
        """Returns the calls for a typed table."""
        return TableClient(self, table)

    def with_deadline(self, deadline_s: float) -> "Client":
        """Returns a client with the same connections and another time limit.

        Args:
            deadline_s: The limit in seconds for each call or transaction, including its retries. More than 300 counts
                as 300. With 0, calls raise `UnavailableError` before anything is sent.

        Raises:
            ValueError: `deadline_s` is not from 0 to 1e9.
        """
        return Client(self._native.with_deadline(_convert.milliseconds("deadline_s", deadline_s)))

    def timestamp(self) -> int:
        """Returns a timestamp that is later than all acknowledged writes. Pass it as `at` to read a snapshot.

        Raises:
            UnavailableError: No node could serve the request before the deadline.
        """
        return finish(self._native.timestamp())

    def get(self, key: Key, *, at: int | None = None) -> Record | None:
        """Reads a key. Returns `None` if it doesn't exist.

        Args:
            key: A string, bytes or a tuple, of 1 to 4,096 bytes when encoded.
            at: The timestamp to read at. By default, the read sees all acknowledged writes. Old versions are kept for
                at least ten minutes.

        Raises:
            InvalidError: The key is empty or too long, or `at` is 0 or in the future.
            TooOldError: The versions at `at` have been garbage-collected.
            UnavailableError: No node could serve the request before the deadline.
        """
        return _convert.record(finish(self._native.get(_convert.key(key), at)))

    def get_json(self, key: Key, *, at: int | None = None) -> Any:
        """Like `get`, but returns the value parsed as JSON. Both a missing key and JSON's `null` give `None`.

        Raises:
            ValueError: The value is not JSON.
            Error: As for `get`.
        """
        record = self.get(key, at=at)
        return None if record is None else record.json()

    def get_many(self, keys: Iterable[Key], *, at: int | None = None) -> list[Record | None]:
        """Reads several keys at one timestamp.

        Args:
            keys: 1 to 10,000 keys, of at most 16 MiB together with their values. Pass a list: a tuple is a single key,
                and raises `TypeError`.
            at: The timestamp to read at, as in `get`.

        Returns:
            A record for each key in the same order, with `None` for a missing key.

        Raises:
            InvalidError: The keys or their values are outside the limits, or `at` is 0 or in the future.
            TooOldError: The versions at `at` have been garbage-collected.
            UnavailableError: No node could serve the request before the deadline.
        """
        return [_convert.record(found) for found in finish(self._native.get_many(_convert.keys(keys), at))]

    def lookup(self, index: str, *values: Scalar) -> Record | None:
        """Returns the row that has a value in a unique index, or `None`. Like `get`, it sees all acknowledged writes.

        Args:
            index: The name of an index of the kind `unique`.
            *values: A value for each field of the index, which is converted as in `put_json`. For a field that is a
                list, one element. At most 64 KiB in total.

        Raises:
            InvalidError: The index doesn't exist or is not unique, or a value is `None` or doesn't match its field.
            UnavailableError: The index is still being built, or no node replied before the deadline.
        """
        return _convert.record(finish(self._native.lookup(index, _convert.to_json(values))))

    def counter(self, key: Key) -> int:
        """Returns the value of a counter (see `add`), or 0 if the key doesn't exist.

        Raises:
            CorruptError: The value is not a signed 64-bit integer in decimal text.
            InvalidError: The key is empty or exceeds 4,096 bytes.
            UnavailableError: No node could serve the request before the deadline.
        """
        return finish(self._native.counter(_convert.key(key)))

    def scan(
        self,
        prefix: Key = b"",
        *,
        start: Key | None = None,
        end: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        at: int | None = None,
    ) -> Stream[Record]:
        """Returns a stream of the records in a range, sorted by key and read at one timestamp.

        The deadline applies to each page of about 1 MiB, not to the whole scan. The stream raises the errors below.

        Args:
            prefix: The prefix of the keys. A tuple selects all tuples that begin with its elements, including itself.
            start: The inclusive lower bound: a whole key, including the prefix.
            end: The exclusive upper bound: a whole key, including the prefix.
            reverse: Whether to return the largest key first. The bounds keep their meaning.
            limit: The maximum number of records, at least 1.
            at: The timestamp to read at, as in `get`.

        Raises:
            InvalidError: The range is reversed, a bound is too long, `limit` is 0, or `at` is 0 or in the future.
            TooOldError: The versions at the scan's timestamp have been garbage-collected.
            UnavailableError: A page could not be read before the deadline.
        """
        return Stream(self._native.scan(_convert.key_range(prefix, start, end), reverse, limit, at), _convert.new_record)

    def count(self, prefix: Key = b"", *, start: Key | None = None, end: Key | None = None) -> int:
        """Returns the exact number of keys that `scan` would return for these arguments, without fetching them.

        Raises:
            InvalidError: The range is reversed, or a bound is too long.
            UnavailableError: No node could serve the request before the deadline.
        """
        return finish(self._native.count(_convert.key_range(prefix, start, end)))

    def put(
        self,
        key: Key,
        value: Value,
        *,
        lease: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> int:
        """Writes a key, and returns the commit timestamp.

        Args:
            key: A string, bytes or a tuple, of 1 to 4,096 bytes when encoded.
            value: A string or bytes, of at most 2 MiB. A string is encoded as UTF-8.
            lease: The id of a lease. The key is deleted when the lease ends. Any put without a lease detaches the key
                from its lease.
            ttl_s: The time to live in seconds, from 0.001 s to 100 years, counted from the commit. An expired key is
                absent for every read and condition. `add` keeps the time; other writes replace it.
            expiry: When the key expires. Pass `Record.expiry` to keep a key's time.

        Raises:
            ValueError: More than one of `lease`, `ttl_s` and `expiry` is given, or `expiry` has no time zone.
            UndeterminedError: The write may have taken effect, or may still do so. Read the key before you write again:
                repeating the call could overwrite another client's later write.
            UnavailableError, ConflictError: The shard was unavailable, or the key stayed locked. Nothing was written.
            DuplicateError: The write would violate a unique index.
            InvalidError: The key or the value is outside the limits, or the lease doesn't exist.
        """
        return finish(
            self._native.put(_convert.key(key), _convert.value(value), lease, _convert.expiry(lease, ttl_s, expiry))
        )

    def put_json(
        self,
        key: Key,
        value: object,
        *,
        lease: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> int:
        """Like `put`, but writes the value as JSON of at most 2 MiB.

        A dataclass becomes an object, a `Decimal` a number with all its digits, and an enum its value. `UUID`, `date`
        and `datetime` become strings. A `datetime` with a time zone is converted to UTC.

        Raises:
            UndeterminedError: The write may have taken effect, or may still do so. Read the key before you write again:
                repeating the call could overwrite another client's later write.
            TypeError, ValueError: The value can't be encoded as JSON, such as a set or NaN.
            Error: As for `put`.
        """
        return self.put(key, _convert.to_json(value), lease=lease, ttl_s=ttl_s, expiry=expiry)

    def delete(self, key: Key) -> Written[bool]:
        """Deletes a key, and returns whether it existed.

        Raises:
            UndeterminedError: The key may have been deleted, or may still be. Repeat the call only if it is acceptable
                to delete a value that was written in the meantime.
            UnavailableError, ConflictError: The shard was unavailable, or the key stayed locked. Nothing was written.
            InvalidError: The key is empty or exceeds 4,096 bytes.
        """
        return Written(*finish(self._native.delete(_convert.key(key))))

    def delete_prefix(self, prefix: Key) -> Written[int]:
        """Deletes the keys that `scan` would return for a prefix, and returns their number. `b""` selects all keys.

        This is not a transaction: it deletes up to 1,000 keys at a time, and the deadline applies to each step. Keys
        that are created after the call began are kept. `Txn.delete_prefix` deletes keys atomically.

        Raises:
            DeniedError: The user may not write all possible keys with the prefix. Nothing was deleted.
            Error: As for `scan` and `delete`. Some keys may have been deleted: repeat the call to delete the rest.
        """
        packed, start, end = _convert.key_range(prefix)
        if isinstance(prefix, tuple):
            return self.delete_range(start, end)
        return Written(*finish(self._native.delete_prefix(packed)))

    def delete_range(self, start: Key, end: Key | None) -> Written[int]:
        """Like `delete_prefix`, for the keys from `start` (inclusive) to `end` (exclusive). `None` means no end."""
        high = None if end is None else _convert.key(end)
        return Written(*finish(self._native.delete_range(_convert.key(start), high)))

    def add(
        self,
        key: Key,
        delta: int,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> Written[int]:
        """Atomically adds to a counter, and returns the sum.

        Args:
            key: The key of a counter: a signed 64-bit integer, stored as decimal text. A missing key counts as 0.
            delta: A signed 64-bit integer.
            min, max: The inclusive bounds of the sum.
            ttl_s, expiry: As for `put`, but they apply only if the counter has no expiry yet.

        Raises:
            UndeterminedError: The addition may have taken effect, or may still do so. Repeating it could add twice. If
                you need safe retries, add in a transaction with a marker key; see `transact`.
            UnavailableError, ConflictError: The shard was unavailable, or the key stayed locked. Nothing was written.
            OutOfBoundsError: The sum would be below `min` or above `max`. Nothing was written.
            InvalidError: The value is not a counter, the sum overflows, `min` is above `max`, or the key is invalid.
            OverflowError: `delta` or a bound doesn't fit into 64 bits.
        """
        when = _convert.expiry(None, ttl_s, expiry)
        return Written(*finish(self._native.add(_convert.key(key), delta, min, max, when)))

    def compare_and_swap(
        self,
        key: Key,
        expected: Value | None,
        value: Value | None,
        *,
        ttl_s: float | None = None,
        expiry: Expiry | None = None,
    ) -> Written[bool]:
        """Atomically changes a key if it has the expected value, and returns whether it did.

        Args:
            key: A string, bytes or a tuple, of 1 to 4,096 bytes when encoded.
            expected: The value that the key must have, or `None` if the key must not exist.
            value: The new value of at most 2 MiB, or `None` to delete the key.
            ttl_s, expiry: When the new value expires, as for `put`. With `expected=None`, this makes the key a lock.

        Raises:
            UndeterminedError: The swap may have taken effect, or may still do so. If a repeated call has no effect,
                the first one may have succeeded: read the key.
            UnavailableError, ConflictError: The shard was unavailable, or the key stayed locked. Nothing was written.
            DuplicateError: The write would violate a unique index.
            InvalidError: The key or a value is outside the limits.
        """
        old, new = (None if data is None else _convert.value(data) for data in (expected, value))
        when = _convert.expiry(None, ttl_s, expiry)
        if new is None and when is not None:
            raise ValueError("a deletion can't have an expiry")
        return Written(*finish(self._native.compare_and_swap(_convert.key(key), old, new, when)))

    def transact(
        self,
        body: Callable[[Txn], T],
        *,
        read_only: bool = False,
        max_attempts: int | None = None,
        label: str | None = None,
    ) -> Committed[T]:
        """Runs `body` as a strictly serializable transaction over any keys. `Txn` lists the limits.

        After a conflict or a deadlock, `body` runs again, so it should have no other effects. If it raises an
        exception, nothing is written, and the exception propagates. The deadline covers all attempts. It doesn't
        interrupt `body`, but prevents the commit.

        Args:
            body: A function that takes a `Txn`. It is a coroutine function in `kvorum.aio`, and a plain one otherwise.
            read_only: Whether to reject writes and locks with `InvalidError`. Such a transaction never conflicts.
            max_attempts: The maximum number of attempts, at least 1. By default, only the deadline limits them.
            label: A name that appears in errors, in the logs of nodes, and in `Activity.locks`. Nodes keep 128 bytes.

        Returns:
            The result of `body`, the commit timestamp and the number of attempts.

        Raises:
            UndeterminedError: The whole transaction may have committed, or may still do so. Repeat it only if it is
                idempotent: for example, `body` writes a unique marker key, and does nothing if that key exists.
            ConflictError: All attempts conflicted with other transactions. Nothing was written.
            UnavailableError: The transaction could not commit before the deadline. Nothing was written.
            DuplicateError: The write would violate a unique index.
            InvalidError, DeniedError: The commit was rejected, as described at the methods of `Txn`.
            DeniedError: The transaction was cancelled with `Activity.cancel`. Nothing was written.
        """
        if not callable(body):
            raise _convert.wrong_type("the body of a transaction", "a function", body)
        return run_attempts(body, *self._native.transact(read_only, max_attempts, label))

    def query(
        self,
        index: str,
        filter: str = "",
        *parameters: Scalar | Collection[Scalar],
        search: str | None = None,
        weights: Mapping[str, float] | None = None,
        highlight_words: int = 0,
        order_by: str | Iterable[str] = (),
        group_by: str | Iterable[str] | None = None,
        aggregates: Iterable[Literal["count", "sum", "min", "max"]] = (),
        with_rows: bool = False,
        freshness: Literal["own-writes", "latest", "stale"] = "latest",
        allow_incomplete: bool = False,
        at_least: int = 0,
        page_size: int = 100,
        after: bytes | None = None,
    ) -> Query:
        """Returns a query, such as `query("players", "team = ? and score >= ?", team, 10)`.

        Nothing is sent until the query is read. `Query.page` lists the errors, including those for an invalid filter.

        Args:
            index: The name of the index.
            filter: Up to 32 conditions in the syntax of `kvorum query --where`, with `and`, `or` and `not`. At most
                2,000 values and 256 KiB with the parameters.
            *parameters: A value for each `?` in the filter, which is converted as in `put_json`. For `id in ?`, it is a
                list, a set or another collection.
            search: The words, `prefixes*` and `"phrases"` that a row of a `text` index must all contain, and the
                `-words` that it must not: up to 32, in 2 KiB. The items are ranked by BM25, the best first.
            weights: How much a match in each field counts, from 0 to 1,000,000. The default is 1.
            highlight_words: The maximum number of words in each of the `QueryItem.highlights`, up to 1,000.
            order_by: The fields to sort by; `"-score"` is descending. Must match the index's order or its reverse.
            group_by: The fields to group by. With an empty list, all rows form one group.
            aggregates: The aggregates to return for each group.
            with_rows: Whether to return the value of each row, in `QueryItem.value`.
            freshness: Indexes lag behind writes. The query waits for the acknowledged writes of all clients
                (`latest`), only for those of this client (`own-writes`), or for none (`stale`).
            allow_incomplete: Whether to return results even if a row that can't be indexed could change them, or if
                the index has halted. Otherwise, such a query raises an `InvalidError` that names the row.
            at_least: A commit timestamp, such as that of another process's write, for which the query also waits.
            page_size: The maximum number of items in a page, from 1 to 10,000. It doesn't limit the whole result.
            after: A `QueryPage.position`, which never expires. Only later rows are returned. The index needs an
                ascending field `commit-ts`, and the filter one value for each field before it.

        Raises:
            ValueError: An aggregate or `freshness` is unknown, or a parameter is NaN or infinite.
        """
        options = {
            "filter": filter,
            "parameters": _convert.to_json([_convert.parameter(value) for value in parameters]),
            "search": search,
            "weights": list(dict(weights or {}).items()),
            "highlight_words": highlight_words,
            "order_by": _convert.strings(order_by),
            "group_by": None if group_by is None else _convert.strings(group_by),
            "aggregates": _convert.strings(aggregates),
            "with_rows": with_rows,
            "freshness": freshness,
            "allow_incomplete": allow_incomplete,
            "at_least": at_least,
            "page_size": page_size,
            "after": b"" if after is None else after,
        }
        return Query(lambda: self._native.query(index, options))

    def subscribe(self, *prefixes: Key, since: Since = "now") -> Stream[Event]:
        """Returns an endless stream of changes: each transaction once, as a whole and in commit order.

        The stream has no deadline, and retries while a shard is unavailable. To limit a wait, use `Stream.next`. Either
        this call or the stream raises the errors below.

        Args:
            *prefixes: Up to 100 key prefixes, as in `scan`. Without any, all keys are selected.
            since: `"now"`, `"scan"` (the existing rows first), `"oldest"` (all retained changes), or the timestamp or
                `Event.cursor` after which to start.

        Raises:
            TooOldError: The changes or the rows of the scan are no longer stored, or the cursor is from another
                cluster. Start again with `since="scan"`.
            InvalidError: There are too many prefixes, or `since` is in the future or is not a valid cursor.
            ValueError: `since` is an unknown string.
        """
        ranges = [_convert.key_range(prefix) for prefix in prefixes]
        # The stream starts in the background. With a timestamp, it includes all writes after this call.
        start = self.timestamp() if since == "now" else since
        return Stream(self._native.subscribe(ranges, start), _convert.event)

    def wait_for_change(self, key: Key, seen: int | None, *, timeout_s: float) -> Record | None:
        """Waits until a key no longer has the version that the caller has seen, and returns its current record.

        If the key has already changed, the call returns after one read. It can skip versions that are quickly replaced
        or deleted: to receive every change, use `subscribe`.

        Args:
            key: A string, bytes or a tuple, of 1 to 4,096 bytes when encoded.
            seen: The `Record.commit_ts` of that version, or `None` to wait until the key exists.
            timeout_s: The time limit in seconds, which replaces the client's deadline, and includes the first read.
                Until then, the call retries while the cluster is unavailable.

        Returns:
            The record, or `None` if the key no longer exists.

        Raises:
            TimeoutError: No other version was seen in time. During an outage, the key may still have changed.
            InvalidError: The key is empty or too long, or the client was closed.
            ValueError: `timeout_s` is not from 0 to 1e9.
        """
        timeout_ms = _convert.milliseconds("timeout_s", timeout_s)
        has_changed, record = finish(self._native.wait_for_change(_convert.key(key), seen, timeout_ms))
        if not has_changed:
            raise TimeoutError(f"no change of the key {key!r} was seen within {timeout_s} s: call again to keep waiting")
        return _convert.record(record)

    def consumer(self, name: str, *prefixes: Key, since: Since = "now", reset: bool = False) -> Consumer:
        """Opens or creates a named subscription whose cursor the cluster stores.

        Programs that opened the same consumer earlier can no longer acknowledge events.

        Args:
            name: 1 to 64 characters from a-z, 0-9, `_` and `-`. A cluster has at most 1,000 consumers.
            *prefixes: Up to 100 key prefixes, as in `subscribe`, of about 4 KiB in total.
            since: The starting point, as in `subscribe`. Applies only to a new consumer, or with `reset`.
            reset: Whether to discard the stored cursor and prefixes.

        Raises:
            UndeterminedError: The consumer may have been opened or reset. Repeat the call.
            InvalidError: The consumer exists with other prefixes, an argument is invalid, or a limit is exceeded.
            TooOldError: `since` is a cursor from another cluster. Or the consumer is new, but may have existed
                before a restore: use `since="scan"` or `reset`.
            ValueError: `since` is an unknown string.
        """
        ranges = [_convert.key_range(prefix) for prefix in prefixes]
        return Consumer(finish(self._native.consumer(name, ranges, since, reset)))
