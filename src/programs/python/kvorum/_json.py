"""JSON that never rounds a number.

Stored values, parameters and results all pass through this module, so a parameter matches the value that was stored.
"""

import dataclasses
import json
import secrets
from datetime import date, datetime, timezone
from decimal import Decimal, InvalidOperation
from enum import Enum
from typing import Any, TypeAlias
from uuid import UUID

Scalar: TypeAlias = str | int | float | Decimal | UUID | date | Enum | None
"""A value that an index can store. `bool` is an `int`, and `datetime` is a `date`."""


def simplify(data: object) -> object:
    if isinstance(data, UUID):
        return str(data)
    if isinstance(data, datetime):
        # With one time zone and one length, the strings sort by time.
        if data.utcoffset() is not None:
            data = data.astimezone(timezone.utc)
        return data.isoformat(timespec="microseconds").replace("+00:00", "Z")
    if isinstance(data, date):
        return data.isoformat()
    if isinstance(data, Enum):
        return data.value
    if dataclasses.is_dataclass(data) and not isinstance(data, type):
        return {field.name: getattr(data, field.name) for field in dataclasses.fields(data)}
    raise TypeError(
        "a JSON value must be a dict, list, str, number, bool, UUID, datetime, date, enum, dataclass or None, "
        f"not {type(data).__name__}"
    )


def dumps(data: object) -> str:
    """Returns compact JSON, in which a `Decimal` is a number."""
    # The standard encoder can't write a Decimal as a number. So it writes a string between two random markers, and the
    # markers are then removed together with the quotes.
    marker = ""

    def default(part: object) -> object:
        nonlocal marker
        if not isinstance(part, Decimal):
            return simplify(part)
        if not part.is_finite():
            raise ValueError(f"{part} is not a finite number")
        marker = marker or secrets.token_hex(16)
        return f"{marker}{part}{marker}"

    text = json.dumps(data, separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=default)
    return text.replace(f'"{marker}', "").replace(f'{marker}"', "") if marker else text


def _parse_fraction(text: str) -> float | Decimal:
    nearest = float(text)
    shortest = repr(nearest)
    try:
        return nearest if shortest == text or Decimal(shortest) == Decimal(text) else Decimal(text)
    except InvalidOperation:
        raise ValueError(f"the exponent of the number {text[:40]} is too large for Decimal") from None


def loads(text: str | bytes) -> Any:
    """Parses JSON. A number with a point or an exponent is a `float`, or a `Decimal` if a `float` would lose digits."""
    return json.loads(text, parse_float=_parse_fraction)
