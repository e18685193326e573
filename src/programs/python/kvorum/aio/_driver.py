"""Waits for native calls in an event loop.

Rust's threads never run Python code. They report a finished call through a socket that the loop watches.
"""

import asyncio
import inspect
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from .._log import WARNING_INTERVAL_S, log_warnings
from .._native import Call, Notifier

T = TypeVar("T")


class Waiters:
    """The futures of one event loop that wait for native calls."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.notifier = Notifier()
        self.futures: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.notifier.fileno(), self.wake)
        self.has_timer = False

    def watch_warnings(self) -> None:
        """Logs warnings periodically, for as long as any call is waiting."""
        log_warnings()
        self.has_timer = bool(self.futures)
        if self.has_timer:
            asyncio.get_running_loop().call_later(WARNING_INTERVAL_S, self.watch_warnings)

    def wake(self) -> None:
        log_warnings()
        for token in self.notifier.take_ready():
            future = self.futures.get(token)
            if future is not None and not future.done():
                future.set_result(None)


_waiters: weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Waiters] = weakref.WeakKeyDictionary()


async def wait(call: Call[T], deadline: float | None = None) -> T:
    """Returns the result of the call. After a cancellation or a timeout, the call continues.

    Raises `TimeoutError` when `time.monotonic` reaches `deadline`.
    """
    loop = asyncio.get_running_loop()
    waiters = _waiters.get(loop) or _waiters.setdefault(loop, Waiters(loop))
    # Let other tasks run even if all calls of this task finish at once.
    await asyncio.sleep(0)
    token = id(call)
    while (ready := call.poll(waiters.notifier, token)) is None:
        if deadline is not None and time.monotonic() >= deadline:
            raise TimeoutError
        waiters.futures[token] = loop.create_future()
        try:
            if not waiters.has_timer:
                waiters.watch_warnings()
            if deadline is None:
                await waiters.futures[token]
            else:
                await asyncio.wait([waiters.futures[token]], timeout=deadline - time.monotonic())
        finally:
            del waiters.futures[token]
    # The result is in a tuple, because it may be None itself.
    return ready[0]


async def invoke(function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    """Calls a function of the application."""
    result = function(*arguments)
    if not inspect.isawaitable(result):
        raise TypeError(f"{function!r} must be defined with `async def`; for blocking code, use kvorum.Client")
    return await result


def spawn(function: Callable[[], Coroutine[Any, Any, None]]) -> Callable[[], object]:
    """Runs the function in the background. Returns a function that cancels it."""
    return asyncio.create_task(function()).cancel
