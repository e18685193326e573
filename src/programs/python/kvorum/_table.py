"""The name and the types of a table, and the encoding of its rows."""

import copy
import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import TYPE_CHECKING, Any, Generic, TypeVar, get_args, get_origin

from . import _convert, _json, _update, tuples
from ._process import with_gate
from ._types import QueryItem, Record
from .errors import CorruptError, InvalidError

if TYPE_CHECKING:
    from pydantic import TypeAdapter

K = TypeVar("K")
V = TypeVar("V")


@dataclass(frozen=True)
class TableRecord(Generic[V]):
    """A decoded value, and the stored record with its version and timestamps."""

    value: V
    record: Record


@dataclass(frozen=True)
class TableItem(Generic[K, V]):
    """A row in the result of a table's query."""

    key: K
    value: V
    fields: dict[str, Any]
    """The indexed and the covering fields, as in `QueryItem`."""
    score: float | None
    highlights: dict[str, str]


@dataclass(frozen=True)
class TablePage(Generic[K, V]):
    """A part of the result of a table's query. `QueryPage` describes the fields."""

    items: list[TableItem[K, V]]
    watermark: int
    next_token: bytes | None
    halted: str | None
    dead_letters: int
    total_hits: int | None
    position: bytes | None = None


class Table(Generic[K, V]):
    """A set of rows with typed keys and values, for `Client.table` and `Txn.table`. It need not be created.

        ORDERS = kvorum.Table("orders", tuple[str, int], Order)

    A row is an ordinary key, such as `("orders", "ada", 17)`, and its value is JSON, as in Rust's tables. Fields are
    stored under their names, not their aliases. A `Decimal` is stored as an exact number. A `datetime` is stored as a
    string that sorts by time, and is converted to UTC if it has a time zone.

    Args:
        name: The first element of all keys.
        key_type: `str`, `bytes`, `int`, `float`, `bool`, `UUID`, `datetime`, `date`, an enum, or a tuple of these.
        value_type: A dataclass, a pydantic model, or another type that pydantic can validate, such as `list[str]`.
            Its validators run for each read and each write.

    Raises:
        ValueError: The name contains a zero byte.
        TypeError: `key_type` is a tuple without a fixed length.

    Attributes:
        name: The table's name.
        prefix: The tuple with which all keys begin, for indexes and subscriptions.
    """

    def __init__(self, name: str, key_type: type[K], value_type: type[V]) -> None:
        if not isinstance(name, str):
            raise _convert.wrong_type("the name of a table", "str", name)
        if "\0" in name:
            raise ValueError(f"the name of a table must not contain a zero byte, but is {name!r}")
        self.name = name
        self.prefix: tuple[tuples.Element, ...] = (name,)
        self._is_composite = tuple in (key_type, get_origin(key_type))
        self._key_types = get_args(key_type) if self._is_composite else (key_type,)
        if not self._key_types or ... in self._key_types or isinstance(key_type, tuple):
            raise TypeError(f"the key type of table {name!r} must name each element, as in tuple[str, int]")
        self._value_type = value_type

    def __repr__(self) -> str:
        outer = self.prefix[:-1]
        return f"Table({self.name!r}).under({outer!r})" if outer else f"Table({self.name!r})"

    def under(self, prefix: tuple[object, ...]) -> "Table[K, V]":
        """Returns this table under a prefix, such as `("tenants", 7)`. Its keys begin with the elements of `prefix`.

        Raises:
            TypeError: `prefix` is not a tuple, or one of its elements can't be part of a key.
        """
        if not isinstance(prefix, tuple):
            raise _convert.wrong_type("a prefix", 'a tuple, such as ("tenants", 7)', prefix)
        table = copy.copy(self)
        table.prefix = (*map(_key_element, prefix), *self.prefix)
        # Reject unsuitable elements now, and not at the first use.
        tuples.pack(table.prefix)
        return table

    def key(self, key: K) -> tuple[tuples.Element, ...]:
        """Returns the stored key of a row, for the calls without types.

        Raises:
            TypeError: The key doesn't have the table's key type.
        """
        elements = key if self._is_composite else (key,)
        if not isinstance(elements, tuple) or len(elements) != len(self._key_types):
            raise self._wrong_key(key)
        return self._select(elements)

    @with_gate
    def decode_key(self, key: bytes) -> K:
        """The inverse of `key`, for the keys in changes and errors.

        Raises:
            CorruptError: The key belongs to another table, or has other types.
        """
        stored: Any = key
        try:
            stored = tuples.unpack(key)
            pairs = zip(self._key_adapters, stored[len(self.prefix) :], strict=True)
            elements: Any = tuple(adapter.validate_python(element) for adapter, element in pairs)
            # The validation converts types, so "1" would be mistaken for the key 1.
            if tuples.pack((*self.prefix, *map(_key_element, elements))) != key:
                raise ValueError("the key has another prefix, another name or other types")
        except (InvalidError, ValueError) as error:
            raise CorruptError(str(self._wrong_key(stored))) from error
        decoded: K = elements if self._is_composite else elements[0]
        return decoded

    @with_gate
    def encode_value(self, value: V) -> str:
        """Returns the JSON that is stored for a value.

        Raises:
            ValueError: The value doesn't match the table's type, or can't be represented as JSON, such as NaN.
        """
        try:
            fields = self._value_adapter.dump_python(value, by_alias=False, round_trip=True, warnings="error")
            text = _json.dumps(_plain(fields))
            # Never store a row that can't be read.
            self._parse(text)
        except ValueError as error:
            raise ValueError(f"the value can't be stored in table {self.name!r}: {error}") from error
        return text

    @with_gate
    def decode_value(self, key: bytes, value: bytes) -> V:
        """The inverse of `encode_value`, for the values in changes.

        Raises:
            CorruptError: The value doesn't match the table's type. The message names the key.
        """
        try:
            return self._parse(value)
        except (ValueError, ArithmeticError) as error:
            row = self.decode_key(key)
            raise CorruptError(f"row {row!r} doesn't match the type of table {self.name!r}: {error}") from error

    @cached_property
    def _key_adapters(self) -> "list[TypeAdapter[Any]]":
        return [_adapter(element) for element in self._key_types]

    @cached_property
    def _value_adapter(self) -> "TypeAdapter[V]":
        return _adapter(self._value_type)

    def _parse(self, text: str | bytes) -> V:
        # pydantic's own parser would round the numbers to floats.
        fields = _load_fields(text)
        return self._value_adapter.validate_python(fields, strict=False, by_alias=False, by_name=True)

    @with_gate
    def _keep_unknown(self, old: Record, known: str, changed: str) -> str:
        """Returns the new JSON `changed`, with the fields of the stored row that the table's type doesn't have.

        `known` is the stored value after decoding and encoding it again. The module `_update` has an example.
        """
        if known.encode() == old.value:
            return changed
        stored_fields = _load_fields(old.value)
        known_fields = _load_fields(known)
        merged = _load_fields(changed)

        def reread(text: str) -> Any:
            """Returns the fields that remain after decoding and encoding with the table's type."""
            return _load_fields(self.encode_value(self._parse(text)))

        intended = reread(changed)

        def is_intended(candidate: object) -> bool:
            """Whether a candidate with unknown fields still decodes to the value that the application has set."""
            try:
                return _update.agrees(reread(_json.dumps(candidate)), intended, reread(changed))
            except ValueError:
                return False

        try:
            parts = list(_update.unknown_parts(stored_fields, known_fields, merged))
            parts = [part for part in parts if not _update.is_set_by_validator(part, merged, intended)]
            merged = _update.merge(merged, parts, is_intended)
        except ValueError as error:
            raise InvalidError(
                f"in row {self.decode_key(old.key)!r} of table {self.name!r}, {error}, so changing it could lose them. "
                "Nothing was written: add these fields to the type, or replace the value with `put`"
            ) from error
        return _json.dumps(merged)

    def _wrong_key(self, key: object) -> TypeError:
        types = ", ".join(getattr(element, "__name__", str(element)) for element in self._key_types)
        outer = self.prefix[:-1]
        table = f"{self.name!r} under {outer!r}" if outer else repr(self.name)
        return TypeError(f"{key!r} doesn't match the keys of table {table}, which consist of ({types})")

    @with_gate
    def _select(self, elements: tuple[object, ...]) -> tuple[tuples.Element, ...]:
        """Returns the stored tuple for the first elements of a key."""
        if not isinstance(elements, tuple):
            raise _convert.wrong_type("a prefix", 'a tuple, such as ("ada",)', elements)
        try:
            pairs = zip(self._key_adapters[: len(elements)], elements, strict=True)
            checked = [adapter.validate_python(one, strict=True) for adapter, one in pairs]
            return *self.prefix, *map(_key_element, checked)
        except ValueError as error:
            raise self._wrong_key(elements) from error

    def _range(self, prefix: tuple[object, ...], start: object, end: object) -> dict[str, Any]:
        """Returns the arguments of a scan without types."""
        bounds = {
            name: self._select(bound if isinstance(bound, tuple) else (bound,))
            for name, bound in [("start", start), ("end", end)]
            if bound is not None
        }
        return {"prefix": self._select(prefix), **bounds}

    def _value(self, record: Record | None) -> V | None:
        return None if record is None else self.decode_value(record.key, record.value)

    def _row(self, record: Record) -> tuple[K, V]:
        return self.decode_key(record.key), self.decode_value(record.key, record.value)

    def _item(self, item: QueryItem) -> TableItem[K, V]:
        if item.key is None or item.value is None:
            raise InvalidError("the query returns groups instead of rows: use Client.query")
        key, value = self.decode_key(item.key), self.decode_value(item.key, item.value)
        return TableItem(key, value, item.fields, item.score, item.highlights)


def _adapter(annotation: type[V]) -> "TypeAdapter[V]":
    # Programs without tables start faster if they don't import pydantic.
    from pydantic import TypeAdapter

    return TypeAdapter(annotation)


def _key_element(element: Any) -> Any:
    if isinstance(element, tuple):
        return tuple(map(_key_element, element))
    return _json.simplify(element) if isinstance(element, (date, Enum)) else element


def _load_fields(text: str | bytes) -> Any:
    return json.loads(text, parse_float=_parse_fraction)


def _parse_fraction(text: str) -> float | Decimal:
    # Unlike in `_json.loads`, 19.90 keeps its last digit. pydantic converts either result to the field's type.
    return float(text) if repr(float(text)) == text else Decimal(text)


def _plain(data: Any) -> Any:
    """Converts the types that only pydantic knows. The others must be encoded like the parameters of queries."""
    if isinstance(data, _json.Scalar):
        return data
    if isinstance(data, (list, tuple, set, frozenset)):
        return [_plain(element) for element in data]
    if isinstance(data, dict):
        return {name if isinstance(name, str) else _jsonable(name): _plain(value) for name, value in data.items()}
    # pydantic would store asterisks instead of a secret.
    return _plain(data.get_secret_value()) if hasattr(data, "get_secret_value") else _jsonable(data)


def _jsonable(data: object) -> Any:
    from pydantic_core import to_jsonable_python

    return to_jsonable_python(data)
