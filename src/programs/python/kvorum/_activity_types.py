"""The results of the calls for locks, hot keys, sizes and shards."""

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class KeyRange:
    """The keys from `start` (inclusive) to `end` (exclusive)."""

    start: bytes
    end: bytes | None
    """`None` if the range has no end."""


@dataclass(frozen=True, slots=True)
class LockInfo:
    """A lock, or a wait for one. Only administrators see the `user`, `client` and `label` of other users."""

    state: Literal["held", "waiting", "committing"]
    """For a transaction that is `committing` over several shards, only its first key in each shard is listed."""
    key: bytes
    """The key, or the start of `range`."""
    range: KeyRange | None
    """The keys, if the lock covers more than one."""
    age_s: float
    """The seconds since the lock was requested."""
    transaction: str
    """The id of the transaction or the single write, for `Activity.cancel`. Each attempt can have another one."""
    user: str | None
    """The user, if the cluster has TLS."""
    client: str | None
    """The address and port of the client's connection, unless a node has forwarded the request."""
    label: str | None
    """The `label` of `Client.transact`."""
    blocked_by: str | None
    """The id of the transaction for which this one waits."""
    shard: int
    """The id of the key's shard."""


@dataclass(frozen=True, slots=True)
class LockList:
    """The result of `Activity.locks` and `Activity.cancel`."""

    locks: list[LockInfo]
    """The oldest locks and waits, at most 1,000."""
    more: bool
    """Whether newer locks were omitted."""
    unreachable_nodes: list[int]
    """The nodes that didn't reply, and whose locks are missing."""


@dataclass(frozen=True, slots=True)
class HotKey:
    """A key, and how often it was used."""

    key: bytes
    """Keys that agree in their first 256 bytes are counted together, under these bytes."""
    count: int
    """The estimated number of uses."""


@dataclass(frozen=True, slots=True)
class HotKeys:
    """The result of `Activity.hot_keys`. Each list begins with its hottest key."""

    reads: list[HotKey]
    """The keys with the most gets and locking reads. Scans are not counted."""
    writes: list[HotKey]
    """The keys with the most writes, including those of aborted commits."""
    conflicts: list[HotKey]
    """The keys with the most aborted commits and waits for a lock."""
    unreachable_nodes: list[int]
    """The nodes that didn't reply, and whose requests are missing."""


@dataclass(frozen=True, slots=True)
class SizeEstimate:
    """The result of `Activity.estimate_size`."""

    keys: int
    """The number of keys."""
    size_bytes: int
    """The size of the keys and their current values, before compression."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard and its replicas."""

    id: int
    keyspace: str
    """What the shard stores: `system`, `user-keys`, `indexes`, `sagas`, several of these with commas, or `all`."""
    keys: KeyRange | None
    """The shard's range of user keys. `None` if it stores only metadata, indexes, sagas or workflows."""
    replicas: list[int]
    """The ids of the nodes that have a replica."""
    leader: int | None
    """The id of the leader's node, if it is known."""
