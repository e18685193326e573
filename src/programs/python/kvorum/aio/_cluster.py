"""The shards of the cluster."""

from .. import _convert, _native
from .._activity_types import ShardInfo
from .._types import Key
from ._calls import finish


class ClusterInfo:
    """The calls for inspecting the cluster, from `Client.cluster`."""

    def __init__(self, native: _native.Client) -> None:
        self._native = native

    async def shards(self) -> list[ShardInfo]:
        """Returns the shards in key order."""
        return [_convert.shard(fields) for fields in await finish(self._native.shards())]

    async def shard_of(self, key: Key) -> ShardInfo:
        """Returns the shard that contains a key. The key need not exist.

        If the caller may not read the key, the result can be another shard: boundaries among such keys are hidden.

        Raises:
            InvalidError: The key is empty or exceeds 4,096 bytes.
            UnavailableError: The key's shard is being split or merged. Repeat the call.
        """
        return _convert.shard(await finish(self._native.shard_of(_convert.key(key))))
