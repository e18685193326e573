//! Waits until a replica is *ready* for a read: until it has all writes that the read must see.
//!
//! ```text
//! leader     waits at the barrier for concurrent writes ── confirms its leadership ── ready
//! follower   asks the leader for a read index ──────────── applies its log up to it ── ready
//! ```
//!
//! The *barrier* tracks the leader's batches of writes whose outcome is not known yet.
//!
//! A *read index* is the log position that a follower must apply before a read. This module also computes it on the leader.
//!
//! The *closed timestamp* is the one up to which a replica has all changes. A read at or below it doesn't have to wait.
//! Bounded-staleness reads use such a timestamp, if it is recent enough.
//!
//! A leader may delay entries for the followers that it doesn't need for a majority. That would slow down reads on these
//! followers, so the leader sends all entries up to its *needed index* at once. A request for a read index affects this
//! in two ways:
//!
//! ```text
//! raise(index)         for this read: the entries up to `index` are sent now          after every request
//! note_reader(index)   for later reads: changes in the next entries won't be delayed  except for background work
//! ```

use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::barrier::BarrierWait;
use crate::closed_timestamps::ClosedTimestampUpdate;
use crate::read_index::{MAJORITY_TIMEOUT, ReadRequirement};
use crate::reads::ReadSource;
use crate::replica::Replica;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::{LeaderReply, Leadership};
use kvorum_platform::task;
use kvorum_shard as shard;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, ErrorKind, NodeId, ReplicaRole, Result, ShardId, Timestamp};

/// How long a read waits until a follower has applied its log up to the read index. If the follower is
/// further behind, it is faster to read from another replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

impl Replica {
    /// Waits until this replica can serve a read. The result is valid only for reads that arrived before this
    /// call.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica can't serve the read before the deadline. Another replica may be able to
    /// serve it.
    pub async fn ready(&self, need: ReadRequirement, deadline: Instant) -> Result<ReadSource> {
        self.recent_reads.record(|| need.keys().first());
        let began = Instant::now();
        let _timer = WaitTimer::start(WaitCause::ReadBarrier);
        self.group.mark_used();
        let ready = match self.group.leadership() {
            Leadership::Leading(_) => self.wait_as_leader(need, deadline).await,
            Leadership::Following { leader } => {
                Box::pin(self.wait_as_follower(leader, need, deadline)).await
            }
            Leadership::Stopped { .. } => Err(self.not_ready("has stopped")),
        };

        if ready.as_ref().is_ok_and(|source| source.asked_leader) {
            static WAITS: LazyLock<metrics::Histogram> =
                LazyLock::new(|| metrics::histogram!("kvorum_read_index_wait_seconds"));
            WAITS.record(began.elapsed().as_secs_f64());
        }
        ready
    }

    /// Like [`ready`](Self::ready) for the newest version of a key, but returns `None` instead of waiting. The checks
    /// and their order are those of [`confirm_leadership`](Self::confirm_leadership): this replica leads, no batch at
    /// the barrier must be waited for, and the leadership is still valid.
    pub(crate) fn ready_now(&self, key: &Bytes) -> Option<ReadSource> {
        let token = self.group.leadership().token()?;
        self.group.mark_used();
        let writes = self.barrier().before_latest(std::slice::from_ref(key));
        if !writes.is_empty() || !self.group.can_read_now(token) {
            return None;
        }
        self.recent_reads.record(|| Some(key));
        Some(ReadSource::LEADER)
    }

    async fn wait_as_leader(&self, need: ReadRequirement, deadline: Instant) -> Result<ReadSource> {
        let writes = self.batches_needed_by(&need);
        match self.confirm_leadership(writes, deadline).await {
            Ok(()) => Ok(ReadSource::LEADER),
            // This replica is no longer the leader, so ask the new leader.
            Err(error) if error.kind == ErrorKind::Moved => {
                let leader = self.group.leadership().other_leader();
                Box::pin(self.wait_as_follower(leader, need, deadline)).await
            }
            Err(error) => Err(error),
        }
    }

    async fn wait_as_follower(
        &self,
        leader: Option<NodeId>,
        need: ReadRequirement,
        deadline: Instant,
    ) -> Result<ReadSource> {
        if bugs::on(Bug::FollowerReadWithoutReadIndex) {
            return Ok(ReadSource::CAUGHT_UP_FOLLOWER);
        }

        let leader = leader.ok_or_else(|| self.not_ready("has no known leader"))?;
        let client = &self.context.read_indexes;
        let index = client.fetch(leader, &self.group, need, deadline).await?;
        self.catch_up(index, deadline).await?;
        Ok(ReadSource::CAUGHT_UP_FOLLOWER)
    }

    /// Waits until this replica has applied its log up to `index`.
    pub(crate) async fn catch_up(&self, index: u64, deadline: Instant) -> Result<()> {
        if self.group.applied_index() < index {
            let left = deadline.saturating_duration_since(Instant::now());
            self.group
                .wait_applied(index, left.min(CATCH_UP_TIMEOUT))
                .await?;
        }
        Ok(())
    }

    /// Waits until this replica can be read at `at`, which must not be in the future. If the timestamp is closed, no
    /// other node is contacted, unless `confirm` is set. That is necessary if the read has found a lock that the
    /// leader may already have released (rule R6 in docs/architecture/rules.md).
    pub async fn wait_readable_at(
        &self,
        at: Timestamp,
        confirm: bool,
        deadline: Instant,
    ) -> Result<ReadSource> {
        if !confirm && at <= self.closed_ts() {
            self.group.mark_used();
            let role = if self.is_leader() {
                ReplicaRole::Leader
            } else {
                ReplicaRole::Follower
            };
            return Ok(ReadSource {
                role,
                asked_leader: false,
            });
        }

        // Closing `at` affects other reads too, so don't rely on the caller's promise that it is not in the future.
        // If this node has seen a timestamp at or above `at`, no later write can get one at or below it. Check this
        // before the wait, which covers only the writes that began before it.
        let is_issued = at <= self.context.timestamps.newest_seen();
        let source = self.ready(ReadRequirement::Snapshot(at), deadline).await?;
        if is_issued {
            // The replica now has all changes up to `at`, so further reads at `at` need no message.
            self.closed_timestamp_tracker.lock().close(at);
        }
        Ok(source)
    }

    /// Returns the read index for the requirement `need`: a replica that has applied its log up to this index
    /// can serve the read. The index is valid only for reads that arrived before this call. `from` is the node of
    /// that replica. If further replicas must confirm the leadership, this can exceed the deadline by [`MAJORITY_TIMEOUT`].
    ///
    /// # Errors
    ///
    /// `Moved` or `Unavailable` if this node doesn't lead the shard. `Unavailable` if the read must wait for
    /// a concurrent write whose outcome isn't known before the deadline.
    pub async fn read_index(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        self.note_follower_read(need);
        let reply = self.read_index_in_background(from, need, deadline).await?;

        // The call above has raised the needed index for this read. More reads are likely to follow, so also keep the
        // changes in the entries after `index` from being delayed.
        Ok(reply.inspect(|index| self.group.replica().needed_index.note_reader(from, *index)))
    }

    /// Counts the read for which a follower asks.
    pub(crate) fn note_follower_read(&self, need: &ReadRequirement) {
        match need {
            ReadRequirement::Latest(keys) => {
                for key in keys {
                    self.recent_reads.record(|| Some(key));
                }
            }
            // Remember that `at` was issued. If the reading transaction commits here, the oracle needn't confirm that.
            ReadRequirement::Snapshot(at) => self.context.timestamps.note_issued(*at),
            ReadRequirement::Keys(query) => {
                self.recent_reads.record(|| query.keys.first());
                self.context.timestamps.note_issued(query.at);
            }
        }
        self.group.mark_used();
    }

    /// Tells the leader that this follower has subscribers, so that the leader doesn't delay their changes.
    pub(crate) fn announce_subscribers(&self) {
        let applied_index = self.group.applied_index();
        let Some(leader) = self.group.leadership().other_leader() else {
            return;
        };
        let data = self.group.replica();

        // An announcement covers a number of entries. This records a new one if the last one is about to run out, or
        // went to another leader.
        let must_announce = data.needed_index.begin_announcement(leader, applied_index);
        if !must_announce {
            return;
        }

        // There is no separate message for an announcement. The follower requests a read index for no keys and ignores the
        // result, because each such request makes the leader call `note_reader`.
        let read_indexes = self.context.read_indexes.clone();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let group = self.group.clone();
        task::spawn(async move {
            let need = ReadRequirement::Latest(Vec::new());
            // An error affects only latency: the leader may delay changes until the next announcement.
            let _ = read_indexes.fetch(leader, &group, need, deadline).await;
        });
    }

    /// Like [`read_index`](Self::read_index), but for background work: it doesn't count as a use of the shard, so an idle
    /// shard soon hibernates again. Entries after the returned index may still be delayed.
    ///
    /// # Errors
    ///
    /// The same as for [`read_index`](Self::read_index).
    pub async fn read_index_in_background(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        let reply = self.confirm_for(from, need, deadline).await?;

        // The follower will wait until it has applied `index`, so send the entries up to it without delay.
        Ok(reply.inspect(|index| self.group.replica().needed_index.raise(*index)))
    }

    /// Waits for the batches that a follower's read needs, confirms the leadership, and returns the read index.
    pub(crate) async fn confirm_for(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        let token = self.leader_token()?;
        // The follower may not know of the dispute yet.
        self.group.replica().check_undisputed()?;
        self.batches_needed_by(need).wait(deadline).await?;

        // Determine the index after the wait, so that it includes the batches that were waited for. Allow some
        // additional time for other replicas to confirm the leadership. It is limited, because the reply shares a
        // message with those of other shards, and would delay them.
        let deadline = deadline + MAJORITY_TIMEOUT;
        let read_index = self.group.read_index(token, Some(from));
        match tokio::time::timeout_at(deadline, read_index).await {
            Ok(reply) => reply.map_err(|error| self.with_hint(error)),
            Err(_) => Err(self.not_ready("has not heard from a majority in time")),
        }
    }

    /// Returns the concurrent batches of writes that a read must see.
    fn batches_needed_by(&self, need: &ReadRequirement) -> BarrierWait {
        match need {
            ReadRequirement::Latest(keys) => self.barrier().before_latest(keys),
            ReadRequirement::Snapshot(at) => self.barrier().before_snapshot(*at),
            ReadRequirement::Keys(query) => self.barrier().before_keys_at(&query.keys, query.at),
        }
    }

    /// Applies a closed-timestamp update from the leader.
    pub fn apply_closed_timestamp_update(&self, update: ClosedTimestampUpdate) {
        self.closed_timestamp_tracker.lock().receive(update);
    }

    /// The closed timestamp: this replica has all changes up to this timestamp, and all later changes have
    /// larger timestamps.
    pub fn closed_ts(&self) -> Timestamp {
        let applied = self.group.replica().progress();
        self.closed_timestamp_tracker.lock().closed(applied)
    }

    /// Returns whether this replica has applied all commands that were acknowledged before `ts` was issued. Unless `ts` is
    /// also closed, it may lack commands with lower timestamps that are still in flight.
    pub fn is_current_as_of(&self, ts: Timestamp) -> bool {
        ts.0 <= self.confirmed_ts.load(Ordering::Acquire) || ts <= self.closed_ts()
    }

    /// Returns an upper bound for the age of the data at the timestamp `at`, in milliseconds, or `None` if
    /// the age is unknown.
    pub fn age_ms(&self, at: Timestamp) -> Option<u64> {
        // Read the clock before calling `awake_for`. If the machine is suspended between the two calls,
        // `awake_for` detects this.
        let now = Instant::now();
        let awake = self.group.awake_for();
        let ages = self.context.closed_timestamps.ages.lock();
        let age = ages.age(at, now, awake)?;
        // Round up, because this is an upper bound.
        Some(age.as_millis() as u64 + 1)
    }

    /// The resolved timestamp: the newest timestamp at which this replica can be read without finding the
    /// lock of an unfinished transaction.
    ///
    /// # Errors
    ///
    /// `Corrupt` or `Unavailable` if the locks can't be read.
    pub fn resolved_ts(&self) -> Result<Timestamp> {
        // Take the closed timestamp before reading the locks. Otherwise, a new lock at or below it could be
        // missed.
        let closed = self.closed_ts();
        let replica = self.group.replica();
        let state = replica.state();
        shard::resolved_ts(&*replica.view()?, &state, closed)
    }

    /// Returns a closed timestamp that is at most `max_staleness_ms` old, and its age in milliseconds.
    /// Prefers the timestamp at which all replicas on this node can be read without finding locks.
    pub fn closed_within(&self, max_staleness_ms: u64) -> Option<(Timestamp, u64)> {
        let node_wide = self.context.closed_timestamps.node_wide();
        let closed = self.closed_ts();
        for at in [node_wide, closed] {
            let is_closed = at > Timestamp::ZERO && at <= closed;
            if is_closed
                && let Some(age_ms) = self.age_ms(at)
                && age_ms <= max_staleness_ms
            {
                return Some((at, age_ms));
            }
        }
        None
    }

    pub(crate) fn not_ready(&self, why: &str) -> Error {
        let shard: ShardId = self.group.id();
        let node: NodeId = self.group.node();
        Error::unavailable(format!(
            "the replica of shard {shard} on node {node} {why}; use another replica"
        ))
    }
}
