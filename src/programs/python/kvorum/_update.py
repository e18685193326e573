"""Finds the fields of a stored value that a table's type doesn't have, so that an update can keep them.

Three JSON values are compared: `stored`, `known` (the stored value, decoded and encoded again), and `changed`.

    stored    {"name": "Ada", "age": 36}    the type has no field `age`
    known     {"name": "Ada"}
    changed   {"name": "Eve"}               after the application's change
    result    {"name": "Eve", "age": 36}
"""

import copy
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

Path = tuple[str, ...]


class KeptPart(NamedTuple):
    """A part of the stored value that the new value must contain."""

    path: Path
    value: Any
    is_required: bool = False
    """Whether it is a list whose elements have unknown fields."""


def unknown_parts(stored: Any, known: Any, changed: Any, path: Path = ()) -> Iterator[KeptPart]:
    """Yields the parts of `stored` that the new value must contain.

    Raises:
        ValueError: The elements of a list have unknown fields, and the change does more than append to it or empty it.
    """
    if stored == known:
        return
    if all(isinstance(value, dict) for value in (stored, known, changed)):
        for name, value in stored.items():
            if name not in known and name not in changed:
                yield KeptPart((*path, name), value)
            elif name in known and name in changed:
                yield from unknown_parts(value, known[name], changed[name], (*path, name))
    elif all(isinstance(value, list) for value in (stored, known, changed)) and changed:
        is_required = _has_unknown(stored, known)
        if changed[: len(known)] == known:
            yield KeptPart(path, stored + changed[len(known) :], is_required)
        elif is_required:
            raise _would_lose(path)
    elif changed == known:
        # The type can't represent this untouched value exactly: it rounds a number or a time, for example.
        yield KeptPart(path, stored)


def merge(target: Any, parts: list[KeptPart], is_intended: Callable[[Any], bool]) -> Any:
    """Returns `target` with the parts, except those that change its decoded value, such as the old name of a field.

    It finds these by bisection, because each test decodes the whole value.

    Raises:
        ValueError: A required part changes the decoded value.
    """
    if not parts:
        return target
    candidate = copy.deepcopy(target)
    for part in parts:
        candidate = _write(candidate, part.path, part.value)
    if is_intended(candidate):
        return candidate
    if len(parts) > 1:
        middle = len(parts) // 2
        target = merge(target, parts[:middle], is_intended)
        return merge(target, parts[middle:], is_intended)
    if parts[0].is_required:
        raise _would_lose(parts[0].path)
    return target


def is_set_by_validator(part: KeptPart, changed: Any, reread: Any) -> bool:
    """Whether the part is a known field that gets another value each time `changed` is read."""
    for name in part.path:
        if name not in changed or not isinstance(reread, dict):
            return False
        changed = changed[name]
        reread = reread.get(name)
    return not part.is_required and changed != reread


def agrees(value: Any, before: Any, after: Any) -> bool:
    """Whether `value` equals two readings of the same JSON, wherever these are equal.

    They differ where a validator sets a field on each read, for example to the current time.
    """
    if all(isinstance(one, dict) and one.keys() == value.keys() for one in (value, before, after)):
        return all(agrees(value[name], before[name], after[name]) for name in value)
    # Unlike `==`, this distinguishes 1 from `True`, and 1.5 from 1.50.
    return repr(before) != repr(after) or repr(value) == repr(before)


def _write(target: Any, path: Path, value: Any) -> Any:
    if not path:
        return value
    target[path[0]] = _write(target.get(path[0]), path[1:], value)
    return target


def _would_lose(path: Path) -> ValueError:
    return ValueError(f"the list {'.'.join(('$', *path))} has elements with fields that the type lacks")


def _has_unknown(stored: Any, known: Any) -> bool:
    if isinstance(stored, dict) and isinstance(known, dict):
        return any(name not in known or _has_unknown(value, known[name]) for name, value in stored.items())
    if isinstance(stored, list) and isinstance(known, list):
        return any(map(_has_unknown, stored, known))
    return False
