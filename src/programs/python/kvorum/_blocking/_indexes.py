# Generated from aio/_indexes.py by scripts/fix. Don't edit.
"""Query indexes."""

from collections.abc import Iterable
from typing import Literal

from .. import _convert, _native
from .._types import Key, QueryItem, QueryPage
from ._calls import Stream, finish


class Indexes:
    """The calls that create and delete indexes, from `Client.indexes`. `Client.query` reads an index."""

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    def ensure(
        self,
        name: str,
        kind: Literal["value", "unique", "text", "count", "sum", "min", "max"],
        *,
        prefix: Key,
        on: str | Iterable[str],
        measure: str | None = None,
        covering: str | Iterable[str] = (),
        missing: Literal["skip", "null"] = "skip",
        on_error: Literal["dead-letter", "halt", "skip"] | None = None,
    ) -> None:
        """Creates an index, or rebuilds it if its definition differs, and waits until it is ready.

        Programs can call this whenever they start, even concurrently. During a rebuild, queries use the old definition.

        Args:
            name: 1 to 64 characters from a-z, 0-9, `_` and `-`.
            kind: `value` finds rows by their fields, `unique` also rejects duplicates, and `text` finds words. The
                other kinds aggregate the rows that have the same fields.
            prefix: The prefix of the keys to index.
            on: 1 to 8 fields as `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`, such as `$.email` or `$.score:number desc`.
            measure: The field to aggregate. Required for `sum`, `min` and `max`, and not allowed otherwise.
            covering: Up to 16 more fields to store in the index. Not allowed for `count` and `sum`.
            missing: Whether a row that lacks a field of `on` is skipped, or indexed with null.
            on_error: Whether a row that can't be indexed is recorded as a dead letter, halts the index, or is skipped.
                `None` matches any policy of an existing index, and means `dead-letter` for a new one.

        Raises:
            UndeterminedError: The build may have started. Repeating the call is safe.
            UnavailableError: The index was not ready by the deadline. A started build continues: repeat the call.
            DuplicateError: Existing rows violate the unique index. Correct them, and repeat the call.
            InvalidError: The definition is invalid, the build has halted at a row, or another version is waiting for
                `kvorum index swap`.
            ValueError: `kind`, `missing` or `on_error` is unknown.
        """
        spec = {
            "name": name,
            "kind": kind,
            "prefix": _convert.key(prefix),
            "on": _convert.strings(on),
            "measure": measure,
            "covering": _convert.strings(covering),
            "missing": missing,
            "on_error": on_error,
        }
        finish(self._native.ensure_index(spec))

    def delete(self, name: str) -> bool:
        """Deletes an index, and returns whether it existed. The indexed keys remain.

        Raises:
            UndeterminedError: The index may have been deleted. Repeat the call, which may then return `False`.
        """
        return finish(self._native.delete_index(name))


class Query:
    """A query of an index, from `Client.query`.

    Each iteration executes the query, and returns the items of all pages at one timestamp. It raises the errors of
    `all`.
    """

    def __init__(self, native: _native.Query) -> None:
        self._native = native

    def __iter__(self) -> Stream[QueryItem]:
        return Stream(self._native.stream(), _convert.query_item)

    def all(self) -> list[QueryItem]:
        """Returns the items of all pages, read at one timestamp. The deadline applies to each page.

        Raises:
            InvalidError: The index has halted, so its results could be arbitrarily old.
            Error: As for `page`.
        """
        return [item for item in self]

    def page(self, token: bytes | None = None) -> QueryPage:
        """Returns a page of up to `page_size` items, even if the index has halted; see `QueryPage.halted`.

        Args:
            token: The `next_token` of the previous page, or `None` for the first page.

        Raises:
            InvalidError: The query or the token is invalid, or the index doesn't exist or can't serve the query.
            UnavailableError: The index is still being built, or didn't reach `at_least` before the deadline.
            TooOldError: The versions at the token's timestamp have been garbage-collected. Start at the first page.
        """
        items, *rest = finish(self._native.page(token))
        return QueryPage([_convert.query_item(*item) for item in items], *rest)
