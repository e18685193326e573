"""The exceptions of kvorum. The class tells a program what to do next."""

from typing import Any, ClassVar, Literal

from . import _json


class Error(Exception):
    """The base class of all errors that the store or the client reports."""

    kind: ClassVar[str] = "unknown"
    """The name that the command line and the protocol use for this kind of error."""


class ConflictError(Error):
    """The transaction conflicted with others in all its attempts. Nothing was written."""

    kind = "conflict"
    key: bytes | None = None
    """The key of the last conflict, or the start of a locked range. `None` if no single key has caused the conflict."""
    reason: Literal["changed", "locked", "deadlock", "rolled_back", "other"] = "other"
    """The reason for the last conflict: a key that was read has `changed`, a key stayed `locked`, a locking read would
    have caused a `deadlock`, or the commit took so long that it was `rolled_back`."""


class UnavailableError(Error):
    """The call could not be served before its deadline, or a disk is full. Nothing was written, so a retry is safe."""

    kind = "unavailable"


class UndeterminedError(Error):
    """A write may have taken effect, or may still do so. Repeat it only if it is idempotent.

    The client's own retries could not determine the outcome. Each method that raises this says how to recover.
    """

    kind = "undetermined"


class InvalidError(Error):
    """The request is wrong or exceeds a limit. Nothing was written."""

    kind = "invalid"


class DuplicateError(InvalidError):
    """A unique index already has this value for another key. Nothing was written."""

    index: str
    """The name of the index."""
    value: Any
    """The value as the index compares it, or a list of values for an index with several fields. `None` if it has more
    than 2 KiB as JSON, or if the error is from `Indexes.ensure`."""
    other_key: bytes | None
    """The key that has the value. `None` if the caller may not read it, or if the error is from `Indexes.ensure`."""


class OutOfBoundsError(InvalidError):
    """An addition would have passed its `min` or `max`. Nothing was written, and a transaction is not retried."""

    key: bytes
    """The key of the counter."""


class TooOldError(Error):
    """The requested versions or changes are no longer stored. Read at a later timestamp, or subscribe with a scan."""

    kind = "too_old"
    oldest: int | None = None
    """For the changelog: the oldest timestamp from which a subscription can start."""


class DeniedError(Error):
    """The credentials are wrong, a permission is missing, or the caller no longer owns the consumer or task.

    A transaction also raises this after `Activity.cancel`, or if its workflow or activity is not running.
    """

    kind = "denied"


class CorruptError(Error):
    """Stored or received data is damaged, a value is not a counter, or a row doesn't have the types of its table."""

    kind = "corrupt"


class IncompleteResultsWarning(UserWarning):
    """A query with `allow_incomplete` reads an index that has halted, or that has rows in `Indexes.dead_letters`."""


class StepFailure(Exception):
    """Raised by the handler of a saga step, to describe its failure.

    Args:
        message: A human-readable description.
        kind: A category. The step is not retried if its retry policy lists the category in `final_kinds`.
        final: Whether the failure is permanent, so that the step is not retried.
        did_nothing: Whether this attempt certainly had no effect. The step is then compensated only if another attempt
            may have taken effect.
    """

    def __init__(self, message: str, *, kind: str = "", final: bool = False, did_nothing: bool = False) -> None:
        super().__init__(message)
        self.kind, self.final, self.did_nothing = str(kind), bool(final), bool(did_nothing)


_BY_KIND = {cls.kind: cls for cls in Error.__subclasses__()} | {"moved": UnavailableError}


def _from_native(kind: str, message: str, attributes: dict[str, Any]) -> Error:
    """Creates the exception for an error of the Rust client. The native module calls this."""
    error_class = _BY_KIND.get(kind, Error)
    if "other_key" in attributes:
        error_class = DuplicateError
    elif attributes.get("reason") == "out_of_bounds":
        error_class = OutOfBoundsError
    error = error_class(message)
    if attributes.get("value") is not None:
        attributes["value"] = _json.loads(attributes["value"])
    vars(error).update(attributes)
    return error
