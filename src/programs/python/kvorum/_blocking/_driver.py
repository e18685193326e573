"""Waits for native calls by blocking the thread, or the greenlet under gevent."""

import contextvars
import inspect
import sys
import threading
from collections.abc import Callable
from typing import TypeVar

from .._log import log_warnings
from .._native import Call

T = TypeVar("T")

# Python runs signal handlers only between two waits.
SIGNAL_INTERVAL_MS = 50


def wait(call: Call[T]) -> T:
    """Returns the result of the call. After an interruption, the call can be waited for again."""
    while True:
        log_warnings()
        if (ready := _wait_once(call)) is not None:
            # The result is in a tuple, because it may be None itself.
            return ready[0]


def _wait_once(call: Call[T]) -> tuple[T] | None:
    if "gevent" in sys.modules:
        from . import _gevent

        if _gevent.is_active():
            return _gevent.wait_once(call)
    return call.wait(SIGNAL_INTERVAL_MS)


def invoke(function: Callable[..., T], *arguments: object) -> T:
    """Calls a function of the application."""
    result = function(*arguments)
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError(f"{function!r} must not be a coroutine or a generator; for `async def`, use kvorum.aio.Client")
    return result


def spawn(function: Callable[[], None]) -> Callable[[], object]:
    """Runs the function in the background. Threads can't be cancelled, so the returned function does nothing."""
    threading.Thread(target=contextvars.copy_context().run, args=[function], daemon=True).start()
    return lambda: None
