# Generated from aio/_leases.py by scripts/fix. Don't edit.
"""Leases."""

from .. import _convert, _native
from .._types import Lease
from ._calls import finish


class Leases:
    """The calls for leases, from `Client.leases`. When a lease ends, its keys are deleted.

    Attach a key with `put(key, value, lease=lease.id)`.
    """

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    def grant(self, ttl_s: float) -> Lease:
        """Creates a lease, which expires unless it is renewed with `keep_alive` or `hold`.

        Args:
            ttl_s: The time to live in seconds, from 1 to 9e9.

        Raises:
            UndeterminedError: A lease may have been created. Repeating the call is safe: the unused lease expires.
            InvalidError: `ttl_s` is outside its limits, or the cluster has reached its limit of 250,000 leases.
            ValueError: `ttl_s` is negative, NaN or infinite.
        """
        return Lease(*finish(self._native.grant_lease(_convert.ttl_ms(ttl_s))))

    def get(self, id: int) -> Lease | None:
        """Returns a lease without renewing it, or `None` if it has ended or never existed.

        Raises:
            DeniedError: The lease belongs to another user.
            InvalidError: The attached keys have more than 16 MiB in total.
        """
        found = finish(self._native.get_lease(id))
        return None if found is None else Lease(*found)

    def keep_alive(self, id: int) -> bool:
        """Restarts the time to live of a lease once. Returns `False` if it has ended or never existed.

        Raises:
            UnavailableError: The renewal was not confirmed before the deadline. Repeating the call is safe.
            DeniedError: The lease belongs to another user.
        """
        return finish(self._native.keep_lease_alive(id))

    def hold(self, id: int) -> None:
        """Renews a lease three times per time to live. Never returns, so run it in its own thread or task.

        Raises:
            InvalidError: The lease has ended or never existed, or the client was closed.
            UnavailableError: The lease could not be renewed in time, and may have expired.
            DeniedError: The lease belongs to another user.
        """
        finish(self._native.hold_lease(id))

    def revoke(self, id: int) -> int | None:
        """Ends a lease, and deletes its keys. Returns the commit timestamp, or `None` if there was no such lease.

        Raises:
            UndeterminedError: The lease may have been revoked. Repeat the call, which may then return `None`.
            DeniedError: The lease belongs to another user, or the caller may not write one of its keys.
        """
        return finish(self._native.revoke_lease(id))
