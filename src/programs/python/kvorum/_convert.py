"""Conversions between the public types and those of the native module."""

import dataclasses
import math
from collections.abc import Collection, Iterable, Mapping
from datetime import datetime, timedelta, timezone
from typing import Any, cast

from . import _json, _native
from ._activity_types import HotKey, HotKeys, KeyRange, LockInfo, LockList, ShardInfo
from ._json import Scalar
from ._types import Change, DeadLetter, Event, Expiry, IndexProgress, Key, Payload, QueryItem, Record, Value

MAX_NATIVE_MS = 2**64 - 1


def wrong_type(name: str, expected: str, actual: object) -> TypeError:
    return TypeError(f"{name} must be {expected}, not {type(actual).__name__}")


def value(data: Value, name: str = "a value", expected: str = "str or bytes") -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, (bytes, bytearray, memoryview)):
        return bytes(data)
    raise wrong_type(name, expected, data)


def key(data: Key) -> bytes:
    if isinstance(data, tuple):
        return _native.pack(data)
    return value(data, "a key", "str, bytes or a tuple")


def keys(data: Iterable[Key]) -> list[bytes]:
    # A single key is iterable, too.
    if isinstance(data, (str, bytes, tuple)):
        raise wrong_type("keys", "a list of keys", data)
    return [key(one) for one in data]


def key_range(prefix: Key, start: Key | None = None, end: Key | None = None) -> tuple[bytes, bytes, bytes | None]:
    packed = key(prefix)
    low = b"" if start is None else key(start)
    high = None if end is None else key(end)
    if isinstance(prefix, tuple):
        # As a byte prefix, ("a",) would also match ("a\0b",). So keep both bounds within the tuples that begin with it.
        last = packed + b"\xff"
        low = min(max(low, packed), last)
        high = last if high is None else min(max(high, packed), last)
    return packed, low, high


def strings(data: str | Iterable[str]) -> list[str]:
    return [data] if isinstance(data, str) else list(data)


def expiry(lease: int | None, ttl_s: float | None, when: Expiry | None) -> tuple[bool, int] | None:
    """Returns whether the expiry is a fixed time, and its milliseconds."""
    if sum(given is not None for given in (lease, ttl_s, when)) > 1:
        raise ValueError("a key can have only one of lease, ttl_s and expiry")
    if ttl_s is not None:
        return False, ttl_ms(ttl_s)
    if when is None:
        return None
    if not isinstance(when, (datetime, timedelta)):
        raise wrong_type("expiry", "a datetime or a timedelta", when)
    if isinstance(when, datetime) and when.utcoffset() is None:
        raise ValueError(f"the expiry {when} has no time zone: set its tzinfo, for example to timezone.utc")
    span = when - datetime.fromtimestamp(0, timezone.utc) if isinstance(when, datetime) else when
    if span < timedelta():
        raise ValueError(f"the expiry is {when}, but must be a positive duration, or a time from the year 2025 on")
    return isinstance(when, datetime), math.ceil(span / timedelta(milliseconds=1))


def _check_seconds(name: str, seconds: float) -> None:
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)):
        raise wrong_type(name, "a number of seconds", seconds)


def ttl_ms(ttl_s: float) -> int:
    """Converts the time to live of a key or a lease. The Rust client checks its limits."""
    _check_seconds("ttl_s", ttl_s)
    if not 0 <= ttl_s < math.inf:
        raise ValueError(f"ttl_s is {ttl_s}, but must be a positive, finite number of seconds")
    return math.ceil(min(ttl_s * 1000, MAX_NATIVE_MS))


def milliseconds(name: str, seconds: float) -> int:
    _check_seconds(name, seconds)
    if not 0 <= seconds <= 1e9:
        raise ValueError(f"{name} is {seconds}, but must be from 0 to 1e9 seconds")
    return math.ceil(seconds * 1000)


to_json = _json.dumps


def saga_payload(data: object) -> bytes:
    if data is None:
        return b""
    return data if isinstance(data, bytes) else to_json(data).encode()


def workflow_payload(data: object) -> tuple[str, bytes]:
    if isinstance(data, Payload):
        return data.encoding, value(data.data)
    if data is None:
        return "binary/null", b""
    if isinstance(data, bytes):
        return "binary/plain", data
    return "json/plain", to_json(data).encode()


_UnfrozenRecord = dataclasses.make_dataclass("_UnfrozenRecord", [field.name for field in dataclasses.fields(Record)], slots=True)


def new_record(*native: Any) -> Record:
    """Like `Record(*native)`, in a third of the time: a frozen class needs a call to set each field."""
    record = _UnfrozenRecord(*native)
    record.__class__ = Record
    return cast(Record, record)


def record(native: Any) -> Record | None:
    return None if native is None else new_record(*native)


def index_progress(fields: dict[str, Any]) -> IndexProgress:
    row = fields.pop("halted_at")
    return IndexProgress(**fields, halted_at=None if row is None else DeadLetter(*row))


def _optional_range(fields: dict[str, Any] | None) -> KeyRange | None:
    return None if fields is None else KeyRange(**fields)


def _lock(fields: dict[str, Any]) -> LockInfo:
    locked = _optional_range(fields.pop("range"))
    return LockInfo(**fields, range=locked)


def lock_list(fields: dict[str, Any]) -> LockList:
    locks = [_lock(lock) for lock in fields.pop("locks")]
    return LockList(**fields, locks=locks)


def hot_keys(fields: dict[str, Any]) -> HotKeys:
    reads, writes, conflicts = ([HotKey(**hot) for hot in fields[use]] for use in ("reads", "writes", "conflicts"))
    return HotKeys(reads, writes, conflicts, fields["unreachable_nodes"])


def shard(fields: dict[str, Any]) -> ShardInfo:
    stored = _optional_range(fields.pop("keys"))
    return ShardInfo(**fields, keys=stored)


def event(kind: Any, ts: int, changes: list[Any], cursor: bytes) -> Event:
    return Event(kind, ts, [Change(*change) for change in changes], cursor)


def parameter(given: Scalar | Collection[Scalar]) -> Scalar | list[Scalar]:
    if isinstance(given, Scalar):
        return given
    is_list = isinstance(given, Collection) and not isinstance(given, bytes | bytearray | memoryview | Mapping)
    if is_list and all(isinstance(element, Scalar) for element in given):
        return list(given)
    raise wrong_type("a parameter", "str, a number, bool, UUID, datetime, None or a list of these", given)


def query_item(key: bytes | None, value: bytes | None, text: str) -> QueryItem:
    parts = _json.loads(text)
    score = float(parts.pop("score")) if "score" in parts else None
    highlights = parts.pop("highlights", {})
    fields = parts.pop("covering", {}) | parts.pop("fields", {})
    # The remaining parts are the aggregates of a group, or the measure of a row.
    return QueryItem(key, value, fields, parts, score, highlights)
