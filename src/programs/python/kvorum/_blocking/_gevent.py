"""Waits for native calls in gevent's event loop. It is imported only if the application has imported gevent."""

# mypy: disable-error-code="import-untyped"

import os
import weakref
from typing import Any, TypeVar

import gevent
import gevent.event
import gevent.monkey

from .._log import WARNING_INTERVAL_S
from .._native import Call, Notifier

T = TypeVar("T")

READABLE = 1


class Waiters:
    """The greenlets of one thread that wait for native calls."""

    def __init__(self, loop: Any) -> None:
        self.pid, self.notifier = os.getpid(), Notifier()
        self.events: dict[int, gevent.event.Event] = {}
        self.watcher = loop.io(self.notifier.fileno(), READABLE, ref=False)
        self.watcher.start(self.wake)

    def wake(self) -> None:
        # The loop continues after a fork, but the notifications are for the parent.
        if self.pid != os.getpid():
            self.watcher.stop()
            return
        for token in self.notifier.take_ready():
            if token in self.events:
                self.events[token].set()


_waiters: weakref.WeakKeyDictionary[object, Waiters] = weakref.WeakKeyDictionary()


def is_active() -> bool:
    """Returns whether the caller must yield to other greenlets. The event loop's own callbacks can't do that."""
    current = gevent.getcurrent()
    if isinstance(current, gevent.Greenlet):
        return True
    return gevent.monkey.is_module_patched("socket") and current is not gevent.get_hub()


def wait_once(call: Call[T], timeout_s: float) -> tuple[T] | None:
    """Like `Call.wait`, but lets other greenlets run."""
    # Let them run even if all calls of this greenlet finish at once.
    gevent.sleep(0)
    hub = gevent.get_hub()
    waiters = _waiters.get(hub)
    if waiters is None or waiters.pid != os.getpid():
        waiters = _waiters[hub] = Waiters(hub.loop)
    token = id(call)
    waiters.events[token] = ended = gevent.event.Event()
    try:
        if (ready := call.poll(waiters.notifier, token)) is None:
            ended.wait(min(timeout_s, WARNING_INTERVAL_S))
        return ready
    finally:
        del waiters.events[token]
