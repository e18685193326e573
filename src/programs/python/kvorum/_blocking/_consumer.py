# Generated from aio/_consumer.py by scripts/fix. Don't edit.
"""Named consumers of the changelog."""

from .. import _convert, _native
from .._types import Event
from ._calls import Stream, finish


class Consumer:
    """A named position in the changelog, from `Client.consumer`.

    Each iteration starts after the last acknowledged event, so unacknowledged events are delivered again. Iterating
    raises the errors of `Client.subscribe`. After `TooOldError`, reopen it with `since="scan"` and `reset=True`.
    """

    def __init__(self, native: _native.Consumer) -> None:
        self._native = native

    def __iter__(self) -> Stream[Event]:
        return Stream(self._native.subscribe(), _convert.event)

    def acknowledge(self, cursor: bytes) -> None:
        """Durably records that an event and all earlier ones have been processed.

        Args:
            cursor: The `Event.cursor` of that event.

        Raises:
            UndeterminedError: The cursor may have been stored. It is safe to continue, and acknowledge a later event.
            DeniedError: The consumer has been opened again, for example by another program. Stop processing.
            InvalidError: The cursor is malformed or precedes the last acknowledged one, or the consumer was deleted.
            TooOldError: The cursor is from another cluster.
        """
        finish(self._native.acknowledge(cursor))
