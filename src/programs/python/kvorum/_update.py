"""Finds the fields of a stored value that a table's type doesn't have, so that an update can keep them.

Three JSON values are compared: `stored`, `known` (the stored value, decoded and encoded again), and `changed`.
"""

from collections.abc import Iterator
from typing import Any

Path = tuple[str, ...]


def unknown_parts(stored: Any, known: Any, changed: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yields the parts of `stored` that the new value must contain, each with the names that lead to it.

    Raises:
        ValueError: The elements of a list have unknown fields, and the change does more than append to it or empty it.
    """
    if all(isinstance(value, dict) for value in (stored, known, changed)):
        for name, value in stored.items():
            if name not in known and name not in changed:
                yield (*path, name), value
            elif name in known and name in changed:
                yield from unknown_parts(value, known[name], changed[name], (*path, name))
    elif isinstance(changed, list) and changed and isinstance(stored, list) and _has_unknown(stored, known):
        if changed[: len(known)] != known:
            raise ValueError(f"the list {'.'.join(('$', *path))} has elements with fields that the type lacks")
        yield path, stored + changed[len(known) :]


def with_part(target: Any, path: Path, value: Any) -> Any:
    """Returns a copy of `target` that has `value` at `path`."""
    if not path:
        return value
    return {**target, path[0]: with_part(target.get(path[0]), path[1:], value)}


def _has_unknown(stored: Any, known: Any) -> bool:
    if isinstance(stored, dict) and isinstance(known, dict):
        return any(name not in known or _has_unknown(value, known[name]) for name, value in stored.items())
    if isinstance(stored, list) and isinstance(known, list):
        return any(map(_has_unknown, stored, known))
    return False
