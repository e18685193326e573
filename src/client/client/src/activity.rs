//! Locks, hot keys and sizes: what clients are doing to the cluster.

use std::time::Duration;

use bytes::Bytes;

use crate::Client;
use crate::decode::if_set;
use kvorum_protocol::v1;
use kvorum_types::{KeyRange, NodeId, Result, ShardId};

kvorum_types::named_enum! {
    /// What a transaction does with a lock.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    #[non_exhaustive]
    pub enum LockState {
        /// It holds the lock of a locking read.
        Held = "held",
        /// It waits for the lock.
        Waiting = "waiting",
        /// Its commit over several shards is in progress. Only its first key in each shard is listed.
        Committing = "committing",
    }
}

/// A lock, or a wait for one. Only administrators see the `user`, `client` and `label` of other users' transactions.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct LockInfo {
    /// Whether the lock is held or awaited.
    pub state: LockState,
    /// The key, or the start of `range`.
    pub key: Bytes,
    /// The keys, if the lock covers more than one.
    pub range: Option<KeyRange>,
    /// The time since the lock was requested.
    pub age: Duration,
    /// The id of the transaction or the single write, for [`Activity::cancel`]. Each attempt can have another one.
    pub transaction: String,
    /// The user, if the cluster has TLS.
    pub user: Option<String>,
    /// The address and port of the client's connection, unless a node has forwarded the request.
    pub client: Option<String>,
    /// The transaction's [label](crate::TransactionBuilder::label).
    pub label: Option<String>,
    /// The id of the transaction for which this one waits.
    pub blocked_by: Option<String>,
    /// The shard of the key.
    pub shard: ShardId,
}

/// The result of [`Activity::locks`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct LockList {
    /// The oldest locks and waits, at most 1,000.
    pub locks: Vec<LockInfo>,
    /// Whether newer ones were omitted.
    pub more: bool,
    /// The nodes that didn't reply, and whose locks are missing.
    pub unreachable_nodes: Vec<NodeId>,
}

/// A key, and how often it was used.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct HotKey {
    /// Keys that agree in their first 256 bytes are counted together, under these bytes.
    pub key: Bytes,
    /// The estimated number of uses.
    pub count: u64,
}

/// The result of [`Activity::hot_keys`]. Each list begins with its hottest key.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct HotKeys {
    /// By gets and locking reads. Scans are not counted.
    pub reads: Vec<HotKey>,
    /// By writes, including those of aborted commits.
    pub writes: Vec<HotKey>,
    /// By aborted commits and waits for a lock.
    pub conflicts: Vec<HotKey>,
    /// The nodes that didn't reply, and whose requests are missing.
    pub unreachable_nodes: Vec<NodeId>,
}

/// The result of [`Activity::estimate_size`].
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub struct SizeEstimate {
    /// The number of keys.
    pub keys: u64,
    /// The size of the keys and their current values, before compression.
    pub size_bytes: u64,
}

/// The calls for finding out who uses which keys. Created by [`Client::activity`]. They show only the keys that the user
/// may read, and fail with `Unavailable` while the system shard has no leader.
#[derive(Clone, Copy, Debug)]
pub struct Activity<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for locks, hot keys and sizes.
    pub fn activity(&self) -> Activity<'_> {
        Activity { client: self }
    }
}

impl Activity<'_> {
    /// Lists who holds locks in a range, and who waits for them.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// for lock in client.activity().locks(kvorum::types::KeyRange::all()).await?.locks {
    ///     println!("{} {:?} {:?}", lock.transaction, lock.key, lock.age);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Denied` if the user may read no keys.
    pub async fn locks(self, range: KeyRange) -> Result<LockList> {
        Ok(lock_list(self.client.connection.list_locks(range).await?))
    }

    /// Releases the locks of a transaction's locking reads, and makes it fail with `Denied` at its next lock or its commit.
    /// A commit that has already been sent is not affected. Returns the released locks, which are none if the transaction has
    /// ended.
    ///
    /// # Errors
    /// `Invalid` if `transaction` is not an id. `Denied` unless the user may write all keys that it has locked.
    pub async fn cancel(self, transaction: &str) -> Result<LockList> {
        let connection = &self.client.connection;
        Ok(lock_list(
            connection.cancel_transaction(transaction.into()).await?,
        ))
    }

    /// Returns the `limit` keys of a range with the most reads, writes and conflicts in the last four to five minutes. The
    /// counts are estimated from a sample.
    ///
    /// # Errors
    /// `Invalid` unless `limit` is between 1 and 1,000. `Denied` if the user may read no keys.
    pub async fn hot_keys(self, range: KeyRange, limit: u32) -> Result<HotKeys> {
        let reply = self.client.connection.hot_keys(range, limit).await?;
        let convert = |keys: Vec<v1::HotKey>| {
            let hot_key = |v1::HotKey { key, count }| HotKey { key, count };
            keys.into_iter().map(hot_key).collect()
        };
        Ok(HotKeys {
            reads: convert(reply.reads),
            writes: convert(reply.writes),
            conflicts: convert(reply.conflicts),
            unreachable_nodes: reply.unreachable_nodes.into_iter().map(NodeId).collect(),
        })
    }

    /// Estimates the size of a range from its first rows in each shard, and from the size of its files. For the exact
    /// number of keys, use [`Client::count`].
    ///
    /// # Errors
    /// `Denied` unless the user may read the whole range. `Unavailable` if a shard has no running replica.
    pub async fn estimate_size(self, range: KeyRange) -> Result<SizeEstimate> {
        let v1::SizeEstimate { keys, size_bytes } =
            self.client.connection.estimate_size(range).await?;
        Ok(SizeEstimate { keys, size_bytes })
    }
}

fn lock_list(reply: v1::ListLocksReply) -> LockList {
    LockList {
        locks: reply.locks.into_iter().map(lock).collect(),
        more: reply.more,
        unreachable_nodes: reply.unreachable_nodes.into_iter().map(NodeId).collect(),
    }
}

fn lock(lock: v1::LockInfo) -> LockInfo {
    use v1::lock_info::State;
    let state = match lock.state() {
        State::Held | State::Unspecified => LockState::Held,
        State::Waiting => LockState::Waiting,
        State::Committing => LockState::Committing,
    };
    let transaction = lock.transaction.unwrap_or_default();
    LockInfo {
        state,
        key: lock.key,
        range: lock
            .range
            .map(|range| KeyRange::new(range.start, range.end)),
        age: Duration::from_millis(lock.age_ms),
        transaction: transaction.id,
        user: if_set(transaction.user),
        client: if_set(transaction.client),
        label: if_set(transaction.label),
        blocked_by: if_set(lock.blocked_by),
        shard: ShardId(lock.shard),
    }
}
