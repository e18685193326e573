"""Locks, hot keys and sizes."""

from .. import _convert, _native
from .._activity_types import HotKeys, LockList, SizeEstimate
from .._types import Key
from ._calls import finish


class Activity:
    """The calls for finding out who uses which keys, from `Client.activity`.

    `prefix`, `start` and `end` select keys as in `Client.scan`. The results have only keys that the caller may read.
    The calls raise `UnavailableError` while the system shard has no leader.
    """

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    async def locks(self, prefix: Key = b"", *, start: Key | None = None, end: Key | None = None) -> LockList:
        """Lists who holds locks in a range, and who waits for them.

        Raises:
            DeniedError: The caller may read no keys.
        """
        return _convert.lock_list(await finish(self._native.locks(_convert.key_range(prefix, start, end))))

    async def cancel(self, transaction: str) -> LockList:
        """Releases the locks of a transaction, and makes it raise `DeniedError` at its next lock or its commit.

        A commit that has already been sent is not affected.

        Args:
            transaction: The `LockInfo.transaction` of one of its locks.

        Returns:
            The released locks, which are none if the transaction has ended.

        Raises:
            InvalidError: `transaction` is not an id.
            DeniedError: The transaction has locked a key that the caller may not write.
        """
        return _convert.lock_list(await finish(self._native.cancel_transaction(transaction)))

    async def hot_keys(
        self, prefix: Key = b"", *, start: Key | None = None, end: Key | None = None, limit: int = 10
    ) -> HotKeys:
        """Returns the `limit` keys of a range with the most reads, writes and conflicts.

        The counts cover the last four to five minutes, and are estimated from a sample.

        Raises:
            InvalidError: `limit` is not from 1 to 1,000.
            DeniedError: The caller may read no keys.
        """
        return _convert.hot_keys(await finish(self._native.hot_keys(_convert.key_range(prefix, start, end), limit)))

    async def estimate_size(
        self, prefix: Key = b"", *, start: Key | None = None, end: Key | None = None
    ) -> SizeEstimate:
        """Estimates the size of a range without scanning it. `Client.count` returns the exact number of keys.

        Raises:
            DeniedError: The caller may not read the whole range.
            UnavailableError: A shard has no running replica.
        """
        return SizeEstimate(*await finish(self._native.estimate_size(_convert.key_range(prefix, start, end))))
