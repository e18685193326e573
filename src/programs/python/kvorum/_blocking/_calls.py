# Generated from aio/_calls.py by scripts/fix. Don't edit.
"""Calls and streams of the native module."""

import threading
import time
import warnings
from collections import deque
from collections.abc import Callable
from typing import Any, Generic, TypeVar

from .. import _convert, _native
from ..errors import Error, IncompleteResultsWarning
from ._driver import wait

T = TypeVar("T")
U = TypeVar("U")

BATCH_ITEMS = 256


def finish(call: _native.Call[T]) -> T:
    """Returns the result of the call. Ctrl-C or a cancellation cancels the call."""
    try:
        return wait(call)
    finally:
        call.cancel()


class Stream(Generic[T]):
    """An iterator that fetches its items as they are needed. An interrupted wait loses no items.

    Iterating raises the errors of the scan, query or subscription. After an `Error`, each further read raises it again.
    A read raises `RuntimeError` while another thread or task is waiting for items.
    """

    def __init__(self, native: _native.Stream, convert: Callable[..., T]) -> None:
        self._native, self._convert = native, convert
        self._items: deque[Any] = deque()
        self._fetch: _native.Call[list[Any]] | None = None
        self._fetching = threading.Lock()
        self._error: Error | None = None

    def _map(self, function: Callable[[T], U]) -> "Stream[U]":
        """Returns a stream that replaces this one, which must not have been read."""
        return Stream(self._native, lambda *fields: function(self._convert(*fields)))

    def __iter__(self) -> "Stream[T]":
        return self

    def __next__(self) -> T:
        if self._error is not None:
            raise self._error
        try:
            while not self._items:
                self._fetch_items()
            return self._convert(*self._items.popleft())
        except Error as error:
            self._error = error
            raise

    def next(self, *, timeout_s: float) -> T | None:
        """Returns the next item, or `None` at the end of the stream. Waits at most `timeout_s`, even during an outage.

        Raises:
            TimeoutError: No item has arrived in time. The stream can still be read, and has lost no items.
            ValueError: `timeout_s` is not from 0 to 1e9.
            Error: The scan, query or subscription failed.
        """
        deadline = time.monotonic() + _convert.milliseconds("timeout_s", timeout_s) / 1000
        try:
            while not self._items and self._error is None:
                self._fetch_items(deadline)
            return self.__next__()
        except StopIteration:
            return None
        except TimeoutError:
            raise TimeoutError(f"no item has arrived within {timeout_s} s: call again to keep waiting") from None
        except Error as error:
            self._error = error
            raise

    def _fetch_items(self, deadline: float | None = None) -> None:
        if not self._fetching.acquire(blocking=False):
            raise RuntimeError("another task or thread is already reading from this stream")
        try:
            # After an interruption, continue the same fetch, so that its items are not lost.
            self._fetch = self._fetch or self._native.next(BATCH_ITEMS)
            items = wait(self._fetch, deadline)
            self._fetch = None
            if not items:
                raise StopIteration
            # A query can send a warning before its first item.
            warning = items.pop(0) if isinstance(items[0], str) else None
            self._items.extend(items)
        finally:
            self._fetching.release()
        if warning is not None:
            warnings.warn(warning, IncompleteResultsWarning, stacklevel=3)

    def all(self) -> list[T]:
        """Returns all remaining items. A subscription has no last item until it is closed.

        Raises:
            Error: The scan, query or subscription failed. The items that this call has collected are discarded.
        """
        return [item for item in self]

    def close(self) -> None:
        """Ends the stream after the items that have already been fetched. Any thread may call this."""
        self._native.close()
