//! Waits until a replica is *ready* for a read: until it has all writes that the read must see.
//!
//! For example, a read of `k` arrives while a put of `k` is being replicated as log entry 81:
//!
//! ```text
//! on the leader   waits at the barrier for the put ── confirms its leadership ── ready
//! on a follower   asks the leader, which does the same and returns 81 ── applies its log up to 81 ── ready
//! ```
//!
//! The [barrier](crate::barrier) knows the writes in flight, and 81 is the [read index](crate::read_index). A read at a
//! [closed timestamp](crate::staleness) needs neither.

use std::sync::LazyLock;

use bytes::Bytes;
use tokio::time::Instant;

use crate::barrier::BarrierWait;
use crate::read_index::ReadRequirement;
use crate::reads::ReadSource;
use crate::replica::Replica;
use crate::tuning::CATCH_UP_TIMEOUT;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::Leadership;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, ErrorKind, NodeId, ReplicaRole, Result, Timestamp};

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

    /// Returns the concurrent batches of writes that a read must see.
    pub(crate) fn batches_needed_by(&self, need: &ReadRequirement) -> BarrierWait {
        match need {
            ReadRequirement::Latest(keys) => self.barrier().before_latest(keys),
            ReadRequirement::Snapshot(at) => self.barrier().before_snapshot(*at),
            ReadRequirement::Keys(query) => self.barrier().before_keys_at(&query.keys, query.at),
        }
    }

    pub(crate) fn not_ready(&self, why: &str) -> Error {
        let shard = self.group.id();
        let node = self.group.node();
        Error::unavailable(format!(
            "the replica of shard {shard} on node {node} {why}; use another replica"
        ))
    }
}
