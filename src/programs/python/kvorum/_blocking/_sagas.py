# Generated from aio/_sagas.py by scripts/fix. Don't edit.
"""Sagas and their workers."""

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from .. import _convert, _native
from .._log import log
from .._types import Saga, Task
from ..errors import CorruptError, Error, InvalidError, StepFailure
from ._calls import finish
from ._driver import invoke, spawn, wait
from ._txn import Txn

ActivityHandler = TypeVar("ActivityHandler", bound=Callable[[Task], object])
TxnHandler = TypeVar("TxnHandler", bound=Callable[[Task, Txn], object])

MAX_CONCURRENCY = 1024


class Sagas:
    """The calls for sagas, from `Client.sagas`. A saga is a durable sequence of steps with compensations.

    Inputs, outputs and signals are sent as JSON, except that `bytes` are unchanged and `None` is empty. Each has at
    most 256 KiB, and those of one saga at most 2 MiB together. Names have 1 to 64 ASCII letters, digits, `-`, `_` and
    `.`.
    """

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    def define(self, definition: Mapping[str, object]) -> None:
        """Stores a version of a saga's definition. Storing the same definition again has no effect.

        Args:
            definition: A mapping with `name`, `version` and `steps`, like a file for `kvorum saga define`. At most 256
                steps, and 256 KiB as JSON.

        Raises:
            UndeterminedError: The definition may have been stored. Repeating the call is safe.
            InvalidError: The definition is invalid, or this version exists with another definition.
        """
        if not isinstance(definition, Mapping):
            raise _convert.wrong_type("the definition", "a dict", definition)
        finish(self._native.define_saga(_convert.to_json(dict(definition))))

    def start(
        self, name: str, id: str, input: object = None, *, attributes: Mapping[str, str] | None = None
    ) -> None:
        """Starts a saga. Starting an existing saga with the same definition and input has no effect.

        Args:
            name: The name of a definition. The saga uses its latest version.
            id: The saga's unique id: 1 to 200 bytes without control characters.
            input: The `Task.input` of all steps. Sent as JSON, except for `bytes` and `None`. At most 256 KiB.
            attributes: Up to 16 search attributes, with values of at most 256 bytes.

        Raises:
            UndeterminedError: The saga may have started. Repeating the call with the same arguments is safe.
            InvalidError: An argument is invalid, the definition doesn't exist, or another saga has this id.
            TypeError, ValueError: `input` can't be encoded as JSON.
        """
        finish(self._native.start_saga((name, id, _convert.saga_payload(input), dict(attributes or {}))))

    def get(self, id: str) -> Saga:
        """Returns the current state of a saga.

        Raises:
            InvalidError: The saga doesn't exist.
            UnavailableError: No node could serve the request before the deadline.
        """
        return Saga(*finish(self._native.get_saga(id)))

    def wait(self, id: str) -> Saga:
        """Waits until a saga has ended, or until the client's deadline (10 seconds by default, at most 300).

        Returns:
            The last known state. Check its `status`: the saga may still be running.

        Raises:
            InvalidError: The saga doesn't exist.
            UnavailableError: The state could not be read even once before the deadline.
        """
        return Saga(*finish(self._native.wait_for_saga(id)))

    def signal(self, id: str, name: str, payload: object = None) -> None:
        """Sends a signal to a saga, which stores it until a step waits for it.

        Args:
            id: The saga's id.
            name: The signal's name, as in the `signal` field of a step.
            payload: The signal's data. Sent as JSON, except for `bytes` and `None`. At most 256 KiB.

        Raises:
            UndeterminedError: The signal may have been stored. Repeat the call only if the saga tolerates receiving the
                signal twice.
            InvalidError: The saga doesn't exist or has ended, no remaining step waits for this signal, or the signals
                for later steps would exceed 256 KiB.
            TypeError, ValueError: `payload` can't be encoded as JSON.
        """
        finish(self._native.signal_saga(id, name, _convert.saga_payload(payload)))

    def cancel(self, id: str, reason: str = "") -> bool:
        """Cancels a saga. Its completed steps are compensated in the background; `wait` waits for that.

        Args:
            id: The saga's id.
            reason: An explanation, for `Saga.reason`.

        Returns:
            `False` if the saga was already cancelled, or all its completed steps were already being compensated.

        Raises:
            UndeterminedError: The saga may have been cancelled. Repeat the call, which may then return `False`.
            InvalidError: The saga doesn't exist, has ended in another way, or has passed its pivot.
        """
        return finish(self._native.cancel_saga(id, reason))

    def worker(self, queue: str, *, concurrency: int = 16, grace_s: float = 10) -> "SagaWorker":
        """Returns a worker for a queue. Register its handlers, and then call `SagaWorker.run`.

        Args:
            queue: The queue's name. Unless a definition sets `queue`, its tasks use the definition's name.
            concurrency: The maximum number of handlers that run at a time, from 1 to 1,024.
            grace_s: How long a stopping worker waits for running handlers, in seconds from 0 to 1e9.

        Raises:
            ValueError: `concurrency` or `grace_s` is out of range.
        """
        if not 1 <= concurrency <= MAX_CONCURRENCY:
            raise ValueError(f"concurrency is {concurrency}, but must be from 1 to {MAX_CONCURRENCY}")
        grace_ms = _convert.milliseconds("grace_s", grace_s)
        return SagaWorker(self._native.saga_worker(queue, concurrency, grace_ms), concurrency)


class SagaWorker:
    """Executes the tasks of a queue, and sends their heartbeats. Created by `Sagas.worker`.

    Handlers are coroutine functions in `kvorum.aio`, and otherwise plain functions that run in threads. A handler
    returns the step's output: `bytes`, `None` or a value for JSON, of at most 256 KiB.

    An exception in a handler fails the attempt, and the step's retry policy applies. `InvalidError`, `CorruptError` and
    a final `StepFailure` are not retried. A timeout doesn't interrupt a handler: check `Task.cancelled`. Until the
    handler returns, this worker doesn't compensate its saga or check its step.
    """

    def __init__(self, native: _native.Worker, concurrency: int) -> None:
        self._native, self._concurrency = native, concurrency
        self._handlers: dict[tuple[str, bool], Callable[..., object]] = {}

    def activity(self, name: str) -> Callable[[ActivityHandler], ActivityHandler]:
        """Returns a decorator that registers `handler(task)` for the steps with `"activity": name`.

        The handler may run more than once for a step, so pass `Task.idempotency_key` to other services.

        Raises:
            ValueError: From the decorator, if the worker already has a handler with this name.
        """
        return self._decorator(name, is_txn=False)

    def txn(self, name: str) -> Callable[[TxnHandler], TxnHandler]:
        """Returns a decorator that registers `handler(task, txn)` for the steps with `"txn": name`.

        The handler may run more than once. Its writes commit together with the step's completion, so they take effect
        exactly once, even after an undetermined commit.

        Raises:
            ValueError: From the decorator, if the worker already has a handler with this name.
        """
        return self._decorator(name, is_txn=True)

    def run(self) -> None:
        """Executes tasks until `stop`, `Client.close`, Ctrl-C or a cancellation. Register all handlers before this call.

        The worker then waits up to `grace_s` seconds for running handlers, and reports the unfinished attempts as
        failed. Failed polls are retried. If they are denied, the logger `kvorum` also receives a warning.

        Raises:
            InvalidError: The queue's name is invalid.
        """
        tasks, running = self._native.run(list(self._handlers))
        cancellers: list[Callable[[], object]] = [running.cancel, tasks.close]
        try:
            cancellers.extend(spawn(lambda: self._execute_all(tasks)) for _ in range(self._concurrency))
            wait(running)
        except Error:
            raise
        except BaseException:
            # After Ctrl-C or a cancellation, let the running handlers finish first.
            self.stop()
            wait(running)
            raise
        finally:
            for cancel in cancellers:
                cancel()

    def stop(self) -> None:
        """Stops the worker permanently, without waiting for `run`. Any thread or signal handler may call this."""
        self._native.stop()

    def _decorator(self, name: str, is_txn: bool) -> Callable[[Any], Any]:
        if not isinstance(name, str):
            raise _convert.wrong_type("the name of a handler", "str", name)

        def register(handler: Any) -> Any:
            if not callable(handler):
                raise _convert.wrong_type("a handler", "a function", handler)
            if any(name == other for other, _ in self._handlers):
                raise ValueError(f"the worker already has a handler called {name!r}")
            self._handlers[name, is_txn] = handler
            return handler

        return register

    def _execute_all(self, tasks: _native.Stream) -> None:
        try:
            while requested := finish(tasks.next(1)):
                [(arguments, responder)] = requested
                name, fields, txn = arguments
                try:
                    # The attempt may have timed out while all handlers were busy.
                    if responder.is_awaited():
                        self._execute(name, Task(**fields, _responder=responder), txn)
                finally:
                    responder.abandon()
        finally:
            # After an exception such as SystemExit, don't accept tasks that nobody would execute.
            self.stop()

    def _execute(self, name: str, task: Task, txn: _native.Txn | None) -> None:
        arguments = [task] if txn is None else [task, Txn(txn)]
        try:
            output = invoke(self._handlers[name, txn is not None], *arguments)
            task._responder.succeed(_convert.saga_payload(output))
            return
        except StepFailure as error:
            failure = error
        except Error as error:
            failure = StepFailure(str(error), kind=error.kind, final=isinstance(error, (InvalidError, CorruptError)))
        except Exception as error:
            log.exception("step %s of saga %s failed in attempt %d", task.step, task.saga_id, task.attempt)
            failure = StepFailure(str(error), kind=type(error).__name__)
        except BaseException as error:
            log.warning("step %s of saga %s was interrupted by %r, so the worker stops", task.step, task.saga_id, error)
            raise
        # Rust needs valid UTF-8, so replace lone surrogates.
        message = str(failure).encode(errors="replace").decode()
        task._responder.fail(message, failure.kind, failure.final, failure.did_nothing)
