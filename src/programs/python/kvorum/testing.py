"""An in-memory store for the tests of applications."""

from . import _native, aio
from ._blocking._calls import finish
from ._blocking._client import Client


class TestStore:
    """A complete, empty node in this process, with its data in memory. Its sagas and workflows skip waiting times.

    Use it in a `with` statement, or call `close`. The constructor and the methods block, even in an event loop.

    Raises:
        UnavailableError: The node's temporary directory can't be created.
    """

    __test__ = False  # Tells pytest that this class contains no tests.

    def __init__(self) -> None:
        self._native, self._client = finish(_native.open_test_store())

    def client(self) -> Client:
        """Returns a blocking client."""
        return Client(self._client.duplicate())

    def aio_client(self) -> aio.Client:
        """Returns a client for asyncio."""
        return aio.Client(self._client.duplicate())

    def serve_temporal(self) -> str:
        """Serves Temporal's API on a free local port, and returns its address as `host:port`.

        Raises:
            InvalidError: The store is closed.
            UnavailableError: There is no free port.
        """
        return finish(self._native.serve_temporal())

    def close(self) -> None:
        """Stops the node, and deletes its data. Closing it again has no effect.

        Raises:
            UnavailableError: The store is still in use, or its temporary directory can't be deleted.
        """
        finish(self._native.close())

    def __enter__(self) -> "TestStore":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
