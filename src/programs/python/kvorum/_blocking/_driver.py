"""Waits for native calls by blocking the thread, or the greenlet under gevent."""

import contextvars
import inspect
import math
import sys
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from .._log import log_warnings
from .._native import Call

T = TypeVar("T")

# Python runs signal handlers only between two waits.
SIGNAL_INTERVAL_MS = 50


def wait(call: Call[T], deadline: float | None = None) -> T:
    """Returns the result of the call. After an interruption or a timeout, the call can be waited for again.

    Raises `TimeoutError` when `time.monotonic` reaches `deadline`.
    """
    while True:
        log_warnings()
        left_s = math.inf if deadline is None else max(deadline - time.monotonic(), 0)
        if (ready := _wait_once(call, left_s)) is not None:
            # The result is in a tuple, because it may be None itself.
            return ready[0]
        if left_s == 0:
            raise TimeoutError


def _wait_once(call: Call[T], left_s: float) -> tuple[T] | None:
    if "gevent" in sys.modules:
        from . import _gevent

        if _gevent.is_active():
            return _gevent.wait_once(call, left_s)
    return call.wait(math.ceil(min(SIGNAL_INTERVAL_MS, left_s * 1000)))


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
