"""The arguments and results that the blocking and the asyncio interface share.

Timestamps are integers that increase in commit order.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Any, Generic, Literal, TypeAlias, TypeVar

from . import _json, _native
from .tuples import Element

T = TypeVar("T")

Value: TypeAlias = str | bytes | bytearray | memoryview
"""A value of at most 2 MiB. A string is encoded as UTF-8."""
Key: TypeAlias = Value | tuple[Element, ...]
"""A key of 1 to 4,096 bytes. A string is encoded as UTF-8, and a tuple is packed with `kvorum.tuples.pack`."""
Expiry: TypeAlias = datetime | timedelta
"""When a key expires: a time with a time zone, from the year 2025 on, or a time after the commit."""
Since: TypeAlias = Literal["now", "scan", "oldest"] | int | bytes
"""The start of a subscription: a named position, a timestamp or an `Event.cursor`. See `Client.subscribe`."""


@dataclass(frozen=True, slots=True)
class Record:
    """A key and its value. The timestamps and the version are 0 for a transaction's own writes and `get_for_update`."""

    key: bytes
    """The stored key. `kvorum.tuples.unpack` decodes a tuple."""
    value: bytes
    commit_ts: int
    """The commit timestamp of this version."""
    create_ts: int
    """The commit timestamp of the write that created the key."""
    version: int
    """The number of writes since the key was created, starting at 1."""
    lease: int | None
    """The id of the key's lease, if it has one."""
    expiry: Expiry | None = None
    """When the key expires, in UTC. It is a `timedelta` only for a transaction's own write with a time to live."""

    def text(self) -> str:
        """Decodes the value as UTF-8.

        Raises:
            UnicodeDecodeError: The value is not UTF-8.
        """
        return self.value.decode()

    def json(self) -> Any:
        """Parses the value as JSON. A number that a `float` would round becomes a `Decimal`.

        Raises:
            ValueError: The value is not JSON.
        """
        return _json.loads(self.value)


@dataclass(frozen=True)
class Written(Generic[T]):
    """The result of a write, and its timestamp. It is true if `value` is, as in `if client.delete(key):`."""

    value: T
    """The result, as the call describes it."""
    commit_ts: int
    """The commit timestamp of the call's last write. If nothing was written, a timestamp during the call."""

    def __bool__(self) -> bool:
        return bool(self.value)


@dataclass(frozen=True)
class Committed(Generic[T]):
    """The result of a transaction."""

    value: T
    """What the function returned in the committed attempt."""
    commit_ts: int
    """The timestamp of all writes. Without writes, the timestamp of the reads, or 0 if there were none."""
    attempts: int
    """How many times the function ran, at least 1."""


@dataclass(frozen=True, slots=True)
class Change:
    """A write to one key."""

    key: bytes
    value: bytes | None
    """`None` if the key was deleted, or has expired."""
    lease: int | None = None
    """The id of the new value's lease, if it has one."""
    expiry: datetime | None = None
    """When the new value expires, or when a deleted one has expired, in UTC."""

    @property
    def is_expiry(self) -> bool:
        """Whether the key was deleted because it has expired."""
        return self.value is None and self.expiry is not None

    def json(self) -> Any:
        """Parses the value like `Record.json`. Returns `None` if there is no value."""
        return None if self.value is None else _json.loads(self.value)


@dataclass(frozen=True, slots=True)
class Event:
    """A committed transaction, a row of the initial scan, or progress without any changes."""

    kind: Literal["transaction", "row", "progress"]
    ts: int
    """The commit timestamp. For progress: all changes up to this timestamp have been delivered."""
    changes: list[Change]
    """A transaction's writes to the subscribed keys. A row has one change, and progress has none."""
    cursor: bytes
    """Pass this as `since` to continue after this event."""


@dataclass(frozen=True, slots=True)
class QueryItem:
    """A row or a group in the result of a query."""

    key: bytes | None
    """`None` for a group."""
    value: bytes | None
    """The value of the row, if the query has `with_rows`."""
    fields: dict[str, Any]
    """The indexed and the covering fields, by name. A number that a `float` would round is a `Decimal`."""
    aggregates: dict[str, Any]
    """The `count`, `sum`, `min` and `max` of a group, or the `measure` of a row."""
    score: float | None
    """The BM25 score in a search. Higher is better."""
    highlights: dict[str, str]
    """With `highlight_words`: an excerpt of each matching field, as escaped HTML with the matches in `<mark>`."""

    def json(self) -> Any:
        """Parses the value like `Record.json`. Returns `None` if there is no value."""
        return None if self.value is None else _json.loads(self.value)


@dataclass(frozen=True, slots=True)
class QueryPage:
    """A part of the result of a query."""

    items: list[QueryItem]
    watermark: int
    """The result includes all writes up to this timestamp."""
    next_token: bytes | None
    """Pass this to `Query.page` for the next page. `None` on the last page."""
    halted: str | None
    """Why the index is no longer updated, if it has halted."""
    dead_letters: int
    """The number of rows that could not be indexed. They affect the page only with `allow_incomplete`."""
    total_hits: int | None
    """The exact number of items on all pages, if the query is a search."""
    position: bytes | None = None
    """Pass this as `after` to a later query, to continue without missing a row. `None` unless the items are rows in
    commit order. If a page with a token has none, that of the previous page still applies."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A row that could not be indexed."""

    key: bytes
    commit_ts: int
    """The row's commit timestamp. If the initial scan found the row: the scan's timestamp, or 0."""
    reason: str


@dataclass(frozen=True, slots=True)
class IndexProgress:
    """The progress of one version of an index."""

    version: int
    """The version's number, starting at 1."""
    phase: Literal["building", "ready", "halted"]
    watermark: int | None
    """The index includes all writes up to this timestamp. `None` while it is being built."""
    scanned_rows: int
    """The number of rows that the initial scan has read."""
    changed_rows: int
    """The number of changed rows that were processed after the initial scan."""
    dead_letters: int
    """The number of rows that could not be indexed. `Indexes.dead_letters` lists them."""
    halted_at: DeadLetter | None
    """The row at which the index has halted. For duplicates, the key is empty, and the reason names them."""
    lag_ms: int | None
    """How far the watermark is behind the current time. `None` if unknown."""
    failing: str | None
    """The error that currently prevents progress. The cluster keeps retrying."""


@dataclass(frozen=True, slots=True)
class IndexStatus:
    """An index and the progress of its versions."""

    name: str
    active: IndexProgress | None
    """The version that serves queries. `None` until the first version is built."""
    building: IndexProgress | None
    """The version that is being built, or that waits for `kvorum index swap`."""
    dropped: bool
    """Whether the index was deleted, and its rows are still being removed."""


@dataclass(frozen=True, slots=True)
class Lease:
    """A time to live for a set of keys."""

    id: int
    ttl_s: float
    """The granted time to live, in seconds."""
    remaining_s: float
    """The seconds that were left until expiry when the cluster replied."""


@dataclass(frozen=True, slots=True)
class Saga:
    """The state of a saga."""

    id: str
    name: str
    """The name of the definition."""
    version: int
    """The version of the definition."""
    status: Literal["running", "paused", "compensating", "completed", "compensated", "cancelled", "terminated"]
    """The saga has ended unless this is `running`, `paused` or `compensating`."""
    reason: str
    """Why the saga is compensating, is paused or has ended."""
    active_steps: list[str]
    """The names of the steps that are ready, running or waiting."""


@dataclass(frozen=True, slots=True)
class Task:
    """One attempt at a step of a saga, or at its compensation."""

    saga_id: str
    step: str
    attempt: int
    """The number of the attempt, starting at 1."""
    idempotency_key: str
    """The same for all attempts. Pass it to other services, so that they recognise repeated requests."""
    fencing_token: int
    """Increases with each attempt. Pass it to other services, so that they can reject outdated requests."""
    input: bytes
    """The saga's input, at most 256 KiB."""
    outputs: dict[str, bytes]
    """The outputs of the completed steps, by their names."""
    _responder: _native.Responder = field(repr=False)

    def input_json(self) -> Any:
        """Parses the saga's input as JSON. Returns `None` if the saga has no input.

        Raises:
            ValueError: The input is not JSON.
        """
        return _json.loads(self.input) if self.input else None

    @property
    def cancelled(self) -> bool:
        """Whether the handler should stop, because the saga is being undone or the attempt has timed out."""
        return self._responder.is_cancelled()


@dataclass(frozen=True, slots=True)
class Payload:
    """An encoded argument or result for Temporal. `encoding` is a name such as `json/plain`."""

    encoding: str
    data: bytes
