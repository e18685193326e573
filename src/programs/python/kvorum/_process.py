"""Protects the native module during forks, and when the interpreter exits.

Before version 3.14, an exiting interpreter ends a daemon thread with `pthread_exit` when the thread asks for the GIL. If
Rust code is on that thread's stack, the process aborts. Any native function can lose the GIL: it may convert an
argument, create an exception, or start the garbage collector. So each one is called through a gate:

    atexit functions run -> the gate closes -> threads leave the native module -> the interpreter is finalized
"""

import atexit
import functools
import inspect
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import FrameType
from typing import ParamSpec, TypeVar

from . import _native

P = ParamSpec("P")
T = TypeVar("T")

# Limits the wait for a thread that the application's own code blocks inside the native module, such as in `__del__`.
EXIT_TIMEOUT_S = 5
EXIT_POLL_INTERVAL_S = 0.002

# Once this is set, only this thread passes the gate.
_exiting_thread: int | None = None
# One item for each fork that is in progress.
_pauses: list[_native.Pause | None] = []


def with_gate(function: Callable[P, T]) -> Callable[P, T]:
    """Wraps a function that runs Rust code, either ours or pydantic's."""

    @functools.wraps(function)
    def call_native(*arguments: P.args, **keywords: P.kwargs) -> T:
        is_closed = _exiting_thread and _exiting_thread != threading.get_native_id()
        # Only stop the outermost call: a thread that is already inside must be able to leave.
        if is_closed and _depth(sys._getframe()) == 1:
            _stop_thread()
        return function(*arguments, **keywords)

    return call_native


# All wrappers share this code object, so it identifies them on a stack.
_GATE_CODE = with_gate(print).__code__


def _stop_thread() -> None:
    while True:
        time.sleep(3600)


def _depth(top: FrameType) -> int:
    """Returns the number of native calls on a stack, except for one that has stopped at the gate."""
    stack = [frame.f_code for frame, _ in traceback.walk_stack(top)]
    return stack.count(_GATE_CODE) - stack.count(_stop_thread.__code__)


class _GateCloser:
    """Closes the gate when `atexit` releases it. By then, all exit functions have run: they may need daemon threads."""

    # In a child process, `multiprocessing` releases the exit functions without running them.
    is_exiting = False

    def __call__(self) -> None:
        self.is_exiting = True

    def __del__(self) -> None:
        global _exiting_thread
        if self.is_exiting:
            _exiting_thread = threading.get_native_id()
            until = time.monotonic() + EXIT_TIMEOUT_S
            # Wait until no thread is inside a native call.
            while any(map(_depth, sys._current_frames().values())) and time.monotonic() < until:
                time.sleep(EXIT_POLL_INTERVAL_S)


def _start_child() -> None:
    _pauses.clear()
    # The parent logs these warnings.
    _native.take_warnings()


def install() -> None:
    """Registers the handlers for forks and for the exit."""
    os.register_at_fork(
        before=lambda: _pauses.append(_native.pause()), after_in_parent=_pauses.pop, after_in_child=_start_child
    )
    if sys.version_info < (3, 14):
        # Put the gate in front of each public function of the native module, and each public method of its classes.
        for owner in [_native, *filter(inspect.isclass, vars(_native).values())]:
            for name, member in list(vars(owner).items()):
                if inspect.isroutine(member) and not name.startswith("_"):
                    setattr(owner, name, with_gate(member))
        atexit.register(_GateCloser())
