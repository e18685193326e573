# Generated from aio/_indexes.py by scripts/fix. Don't edit.
"""Query indexes."""

import time
from collections.abc import Callable, Iterable
from typing import Literal

from .. import _convert, _native
from .._log import log
from .._types import DeadLetter, IndexProgress, IndexStatus, Key, QueryItem, QueryPage
from ._calls import Stream, finish

PROGRESS_LOG_INTERVAL_S = 10


class Indexes:
    """The calls that create, inspect and delete indexes, from `Client.indexes`. `Client.query` reads an index."""

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    def ensure(
        self,
        name: str,
        kind: Literal["value", "unique", "text", "count", "sum", "min", "max"],
        *,
        prefix: Key,
        on: str | Iterable[str],
        filter: str = "",
        measure: str | None = None,
        covering: str | Iterable[str] = (),
        stemming: str | None = None,
        missing: Literal["skip", "null"] = "null",
        on_error: Literal["dead-letter", "halt"] | None = None,
        progress: Callable[[IndexProgress], object] | None = None,
    ) -> None:
        """Creates an index, or rebuilds it if its definition differs, and waits until it is ready.

        Programs can call this whenever they start, even concurrently. During a rebuild, queries use the old definition.
        The build may take longer than the client's deadline, and continues if this call is interrupted.

        Args:
            name: 1 to 64 characters from a-z, 0-9, `_` and `-`.
            kind: `value` finds rows by their fields, `unique` also rejects duplicates, and `text` finds words. The
                other kinds aggregate the rows that have the same fields.
            prefix: The prefix of the keys to index. A tuple selects whole elements.
            on: 1 to 8 fields as `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`, such as `$.email nocase` or
                `$.score:number desc`. One of them can be a list of up to 1,000 elements, such as `$.tags[*]`. The
                source `commit-ts` is the row's commit timestamp, and has the name `commit_ts`.
            filter: Makes the index partial: it contains only the rows that match, such as `deleted_at = null`. Besides
                the index's fields, the filter can use other top-level members and JSON paths. At most 2 KiB.
            measure: The field to aggregate. Required for `sum`, `min` and `max`, and not allowed otherwise.
            covering: Up to 16 more fields to store in the index. Not allowed for `count` and `sum`.
            stemming: The language whose words a `text` index reduces to their stems, such as `"english"`.
            missing: Whether a row that lacks a field of `on` is skipped, or indexed with null.
            on_error: Whether a row that can't be indexed is recorded as a dead letter, or halts the index.
                `None` matches any policy of an existing index, and means `dead-letter` for a new one.
            progress: A plain function that is called up to ten times per second during the build. Its exception ends
                the wait. By default, the logger `kvorum` receives a warning with the progress every 10 seconds.

        Raises:
            UndeterminedError: The build may have started. Repeating the call is safe.
            UnavailableError: The cluster was unreachable or the build kept failing for as long as the deadline, or
                there was no progress for at least five minutes. A started build continues: repeat the call.
            DuplicateError: Existing rows violate the unique index. Correct them, and repeat the call.
            InvalidError: The definition is invalid, the build has halted at a row, or another version is waiting for
                `kvorum index swap`.
            ValueError: `kind`, `stemming`, `missing` or `on_error` is unknown.
        """
        spec = {
            "name": name,
            "kind": kind,
            "prefix": _convert.key(prefix),
            "prefix_is_tuple": isinstance(prefix, tuple),
            "on": _convert.strings(on),
            "filter": filter,
            "measure": measure,
            "covering": _convert.strings(covering),
            "stemming": stemming,
            "missing": missing,
            "on_error": on_error,
        }
        if progress is not None and not callable(progress):
            raise _convert.wrong_type("progress", "a function", progress)
        progress = progress or _progress_logger(name)
        reports, built = self._native.ensure_index(spec)
        try:
            while reported := finish(reports.next(1)):
                progress(_convert.index_progress(*reported))
            finish(built)
        finally:
            built.cancel()

    def names(self) -> list[str]:
        """Returns the sorted names of all indexes, including deleted ones whose rows are still being removed."""
        return finish(self._native.index_names())

    def status(self, name: str) -> IndexStatus | None:
        """Returns the progress of each version of an index, or `None` if the index doesn't exist."""
        found = finish(self._native.index_status(name))
        if found is None:
            return None
        active_fields, building_fields, dropped = found
        active = None if active_fields is None else _convert.index_progress(active_fields)
        building = None if building_fields is None else _convert.index_progress(building_fields)
        return IndexStatus(name, active, building, dropped)

    def cancel_build(self, name: str) -> None:
        """Cancels a rebuild, and keeps the active version. A call of `ensure` that is still waiting starts it again.

        Raises:
            UndeterminedError: The build may have been cancelled. Check `status`.
            InvalidError: No version is being built, or it is the first one. `delete` ends a first build.
        """
        finish(self._native.cancel_index_build(name))

    def dead_letters(self, name: str) -> Stream[DeadLetter]:
        """Returns a stream of the rows that could not be indexed, sorted by key.

        Raises:
            InvalidError: From the stream, if the index doesn't exist.
        """
        return Stream(self._native.dead_letters(name), DeadLetter)

    def delete(self, name: str) -> bool:
        """Deletes an index, and returns whether it existed. The indexed keys remain.

        Raises:
            UndeterminedError: The index may have been deleted. Repeat the call, which may then return `False`.
        """
        return finish(self._native.delete_index(name))


def _progress_logger(name: str) -> Callable[[IndexProgress], None]:
    logged_at = time.monotonic()

    def report(progress: IndexProgress) -> None:
        nonlocal logged_at
        if time.monotonic() - logged_at >= PROGRESS_LOG_INTERVAL_S:
            logged_at = time.monotonic()
            log.warning("waiting for index %s: %d rows read", name, progress.scanned_rows + progress.changed_rows)

    return report


class Query:
    """A query of an index, from `Client.query`.

    Each iteration executes the query, and returns the items of all pages at one timestamp. It raises the errors of
    `all`. With `allow_incomplete`, it issues an `IncompleteResultsWarning` if the index has halted or has dead letters.
    """

    def __init__(self, prepare: Callable[[], _native.Query]) -> None:
        # Each execution prepares the query again, because the client may have been closed, or the process forked.
        self._prepare = prepare
        prepare()

    def __iter__(self) -> Stream[QueryItem]:
        return Stream(self._prepare().stream(), _convert.query_item)

    def all(self) -> list[QueryItem]:
        """Returns the items of all pages, read at one timestamp. The deadline applies to each page.

        Raises:
            Error: As for `page`.
        """
        return [item for item in self]

    def page(self, token: bytes | None = None) -> QueryPage:
        """Returns a page of up to `page_size` items.

        Args:
            token: The `next_token` of the previous page, or `None` for the first page.

        Raises:
            InvalidError: The query or the token is invalid, or the index doesn't exist or can't serve the query.
                Without `allow_incomplete`, also if it has halted, or a row that it can't index could change the page.
            UnavailableError: The index is still being built, or lacked the awaited writes at the deadline.
            TooOldError: The versions at the token's timestamp have been garbage-collected. Start at the first page.
        """
        items, *rest = finish(self._prepare().page(token))
        return QueryPage([_convert.query_item(*item) for item in items], *rest)
