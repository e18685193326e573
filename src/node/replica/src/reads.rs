//! Reads from one replica on this node, which may be the leader or a follower. A read first waits until the
//! replica can serve it, and then reads the rows.
//!
//! ```text
//! leader     waits at the barrier for concurrent writes ── confirms its leadership ── reads
//! follower   asks the leader for a read index ──────────── applies its log up to it ── reads
//! ```
//!
//! At a closed timestamp, neither has to wait. A *hold* keeps garbage collection from removing the versions that a read needs.
//!
//! The *closed timestamp* is the one up to which a replica has all changes. A *read index* is the log position that a
//! follower must apply before a read. This module also computes it on the leader, and finds the timestamp and the age
//! for a bounded-staleness read. Locks are only returned here: the caller resolves them, and passes the outcomes of
//! their transactions to the next attempt as `resolved`.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::barrier::BarrierWait;
use crate::blocking_reads::consume_page_budget;
use crate::blocking_reads::key_reads::ReadKeys;
use crate::blocking_reads::views::{ReadViews, ReplicaKey};
use crate::closed_timestamps::ClosedTimestampUpdate;
use crate::read_index::{MAJORITY_TIMEOUT, ReadRequirement};
use crate::replica::Replica;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::{LeaderReply, Leadership, ReplicaData};
use kvorum_platform::task;
use kvorum_rows::engine::{ReadTier, View, is_not_cached};
use kvorum_shard::{
    self as shard, CountPage, KeyCounter, PageRequest, ReadAttempt, ResolvedTxns, ScanPage,
    TxnCounts,
};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    Error, ErrorKind, KeyRange, NodeId, Record, ReplicaRole, Result, ShardId, Timestamp, limits,
};

/// How long a read waits until a follower has applied its log up to the read index. If the follower is
/// further behind, it is faster to read from another replica.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// Which replica served a read, and whether it needed the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadSource {
    pub role: ReplicaRole,
    /// Whether the replica asked the leader for a read index.
    pub asked_leader: bool,
}

impl ReadSource {
    pub(crate) const LEADER: Self = Self {
        role: ReplicaRole::Leader,
        asked_leader: false,
    };
    /// A follower that has got a read index.
    pub(crate) const CAUGHT_UP_FOLLOWER: Self = Self {
        role: ReplicaRole::Follower,
        asked_leader: true,
    };
}

impl Replica {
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
        match need {
            ReadRequirement::Latest(keys) => {
                for key in keys {
                    self.recent_reads.record(|| Some(key));
                }
            }
            // The commit of the reading transaction then needs no check of its start timestamp.
            ReadRequirement::Snapshot(at) => self.context.timestamps.note_issued(*at),
        }
        self.group.mark_used();
        let reply = self.read_index_in_background(from, need, deadline).await?;
        Ok(reply.inspect(|index| self.group.replica().needed_index.note_reader(*index)))
    }

    /// Tells the leader that this follower has subscribers, so that the leader doesn't delay their changes.
    pub(crate) fn announce_subscribers(&self) {
        let applied_index = self.group.applied_index();
        let Some(leader) = self.group.leadership().other_leader() else {
            return;
        };
        let data = self.group.replica();
        if !data.needed_index.begin_announcement(leader, applied_index) {
            return;
        }

        // A request for a read index serves as the announcement.
        let read_indexes = self.context.read_indexes.clone();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let group = self.group.clone();
        task::spawn(async move {
            let need = ReadRequirement::Latest(Vec::new());
            // An error affects only latency: the leader may delay changes until the next announcement.
            let _ = read_indexes.fetch(leader, &group, need, deadline).await;
        });
    }

    /// Like [`read_index`](Self::read_index), but keeps the shard awake only briefly.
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
        let token = self.leader_token()?;
        self.batches_needed_by(need).wait(deadline).await?;

        // Determine the index after the wait, so that it includes the batches that were waited for. Limit the time,
        // because the reply shares a message with those of other shards.
        let deadline = deadline + MAJORITY_TIMEOUT;
        let reply =
            tokio::time::timeout_at(deadline, self.group.read_index(token, Some(from))).await;
        let reply = reply.map_err(|_| self.not_ready("has not heard from a majority in time"))?;
        let reply = reply.map_err(|error| self.with_hint(error))?;
        Ok(reply.inspect(|index| self.group.replica().needed_index.raise(*index)))
    }

    /// Returns the concurrent batches of writes that a read must see.
    fn batches_needed_by(&self, need: &ReadRequirement) -> BarrierWait {
        match need {
            ReadRequirement::Latest(keys) => self.barrier().before_latest(keys),
            ReadRequirement::Snapshot(at) => self.barrier().before_snapshot(*at),
        }
    }

    /// Waits until this replica can serve a read. The result is valid only for reads that arrived before this
    /// call.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica can't serve the read before the deadline. Another replica may be able to
    /// serve it.
    pub async fn ready(&self, need: ReadRequirement, deadline: Instant) -> Result<ReadSource> {
        self.recent_reads.record(|| match &need {
            ReadRequirement::Latest(keys) => keys.first(),
            ReadRequirement::Snapshot(_) => None,
        });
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
    /// and their order are those of [`confirm_leadership`](Self::confirm_leadership).
    fn ready_now(&self, key: &Bytes) -> Option<ReadSource> {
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

        let is_issued = at <= self.context.timestamps.newest_seen();
        let source = self.ready(ReadRequirement::Snapshot(at), deadline).await?;
        if is_issued {
            // These were the steps of a closed-timestamp update. Further reads at `at` then need no message.
            self.closed_timestamp_tracker.lock().close(at);
        }
        Ok(source)
    }

    pub(crate) fn not_ready(&self, why: &str) -> Error {
        let shard: ShardId = self.group.id();
        let node: NodeId = self.group.node();
        Error::unavailable(format!(
            "the replica of shard {shard} on node {node} {why}; use another replica"
        ))
    }

    /// Reads the newest version of a key. The read is linearizable: it sees every write that was acknowledged
    /// before the read arrived, and every write that an earlier snapshot read may have seen (rule R1).
    ///
    /// # Errors
    ///
    /// The errors of [`ready`](Self::ready); `Moved` if the key doesn't belong to the shard.
    pub async fn get_latest(
        &self,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<(ReadAttempt<Option<Record>>, ReadSource)> {
        // A leader without a concurrent write of the key usually needn't wait at all.
        let source = match self.ready_now(key) {
            Some(source) => source,
            None => {
                let need = ReadRequirement::Latest(vec![key.clone()]);
                Box::pin(self.ready(need, deadline)).await?
            }
        };

        let key = ReplicaKey {
            replica: self.group.replica(),
            key: key.clone(),
        };
        let target = key.clone();
        let read = move |views: &ReadViews<'_>| {
            // Get the number of locks only after the wait. If the number is 0, the read does not search for
            // locks. With an outdated number, it could miss a lock.
            views.read(&target, |state, view| {
                let resolved = ResolvedTxns::new();
                shard::read_key(view, state.counts, &target.key, Timestamp::MAX, &resolved)
            })
        };
        let size_bytes = |attempt: &ReadAttempt<Option<Record>>| match attempt {
            ReadAttempt::Read(record) => value_bytes(record),
            ReadAttempt::Locked(_) => 0,
        };
        let key_reads = &self.context.key_reads;
        let attempt = key_reads
            .run(ReadKeys::Latest(&key), size_bytes, read)
            .await?;
        Ok((attempt, source))
    }

    /// Reads several keys at a timestamp. Like a page of a scan, the result ends after the record with which
    /// the values reach [`limits::MAX_PAGE_BYTES`]. The caller must then request the remaining keys.
    ///
    /// The limit is small because callers read many shards concurrently, and can check the total size only
    /// afterwards. The replica must be [readable](Self::wait_readable_at) at `at`.
    ///
    /// # Errors
    ///
    /// `Moved` if a key doesn't belong to the shard; `TooOld` for a timestamp below the safe point.
    pub async fn get_at(
        &self,
        keys: &[Bytes],
        at: Timestamp,
        resolved: ResolvedTxns,
    ) -> Result<ReadAttempt<Vec<Option<Record>>>> {
        let replica = self.group.replica();
        let watermarks = self.context.gc_watermarks.clone();
        let key_count = keys.len();
        let keys = keys.to_vec();
        let read = move |views: &ReadViews<'_>| {
            // The closure must not own the hold: a stalled caller keeps the closure, and would block garbage collection.
            let _hold = watermarks.protect(replica.group(), at)?;
            read_keys(&replica, views.tier, &keys, at, &resolved)
        };
        let size_bytes = |attempt: &ReadAttempt<Vec<Option<Record>>>| match attempt {
            ReadAttempt::Read(records) => value_bytes(records.iter().flatten()),
            ReadAttempt::Locked(_) => 0,
        };
        self.context
            .key_reads
            .run(ReadKeys::Counted(key_count), size_bytes, read)
            .await
    }

    /// Reads one page of rows. The replica must be [readable](Self::wait_readable_at) at `request.at`.
    ///
    /// # Errors
    ///
    /// The errors of [`get_at`](Self::get_at).
    pub async fn scan_page(
        &self,
        request: PageRequest,
        resolved: ResolvedTxns,
    ) -> Result<ReadAttempt<ScanPage>> {
        consume_page_budget().await;
        let replica = self.group.replica();
        let hold = self
            .context
            .gc_watermarks
            .protect(self.group.id(), request.at)?;
        // As with gets, a switch of threads would cost more than a short read from memory.
        if request.max_rows <= shard::MAX_SHORT_PAGE_ROWS {
            let (counts, view) = view_for_page(&replica, ReadTier::Memory, &request)?;
            match shard::scan_short_page(&*view, counts, &request, &resolved) {
                Ok(Some(attempt)) => return Ok(attempt),
                Err(error) if !is_not_cached(&error) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }

        let tier = if request.is_bulk {
            ReadTier::Bulk
        } else {
            ReadTier::Disk
        };
        // A page can cause many disk reads, which would block other tasks on this thread.
        let seen = self.context.read_limits().pages.run(move || {
            let _hold = hold;
            let (counts, view) = view_for_page(&replica, tier, &request)?;
            shard::scan_page(&*view, counts, &request, &resolved)
        });
        seen.await
    }

    /// Counts the user keys in the first part of a range. The replica must be [readable](Self::wait_readable_at) at `at`.
    ///
    /// # Errors
    ///
    /// `Moved` if the range doesn't belong to the shard; `TooOld` for a timestamp below the safe point.
    pub async fn count_page(
        &self,
        range: KeyRange,
        at: Timestamp,
        resolved: ResolvedTxns,
    ) -> Result<CountPage> {
        let replica = self.group.replica();
        let spans = self.counted_spans.clone();
        let watermarks = self.context.gc_watermarks.clone();
        let count = move || {
            let _hold = watermarks.protect(replica.group(), at)?;

            // The replica remembers the counts of parts of the range, its spans. They are brought up to date from the
            // changelog, so the versions since the oldest count need a hold too.
            let known = spans.lock().within(&range);
            let oldest_count = known.iter().map(|span| span.at).fold(at, Timestamp::min);
            let oldest = oldest_count.max(replica.state().truncated);
            let history_hold = watermarks.protect(replica.group(), oldest);

            let (state, view) = replica.state_and_view(|shard| shard.covers(&range))?;
            // A snapshot from the leader may have replaced the data before the view was created.
            let current = replica.state();
            shard::check_readable(&current, at)?;

            // Without that hold, the changelog can't be used, and all spans are counted again.
            let complete_after = if history_hold.is_ok() {
                current.truncated
            } else {
                Timestamp::MAX
            };
            let counter = KeyCounter {
                view: &*view,
                state: &state,
                complete_after,
                at,
                resolved: &resolved,
                span_keys: shard::SPAN_KEYS,
            };
            let (page, counted) = counter.count(&range, known)?;

            let mut spans = spans.lock();
            for span in counted {
                spans.insert(span);
            }
            Ok(page)
        };
        self.context.read_limits().pages.run(count).await
    }
}

fn view_for_page<'r>(
    replica: &'r ReplicaData,
    tier: ReadTier,
    request: &PageRequest,
) -> Result<(TxnCounts, Box<dyn View + 'r>)> {
    let (state, view) = replica.state_and_view_of(tier, |range| range.covers(&request.range))?;
    shard::check_readable(&state, request.at)?;
    // Check the current state as well: a snapshot from the leader may have replaced the data before the view
    // was created.
    shard::check_readable(&replica.state(), request.at)?;
    Ok((state.counts, view))
}

fn value_bytes<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    records.into_iter().map(|record| record.value.len()).sum()
}

/// Returns the records of the first `keys`, up to the size of a page. If keys are locked, returns the locks
/// instead.
fn read_keys(
    replica: &Arc<ReplicaData>,
    tier: ReadTier,
    keys: &[Bytes],
    at: Timestamp,
    resolved: &ResolvedTxns,
) -> Result<ReadAttempt<Vec<Option<Record>>>> {
    // The caller has waited until the replica is ready, so the number of locks in this state is not outdated.
    // If the number is 0, the reads below do not search for locks.
    let (state, view) =
        replica.state_and_view_of(tier, |range| keys.iter().all(|key| range.contains(key)))?;
    shard::check_readable(&state, at)?;
    // Check the current state as well: a snapshot from the leader may have replaced the data before the view
    // was created.
    shard::check_readable(&replica.state(), at)?;

    // Continue after a lock, so that the caller can resolve all locks of the page at once.
    let mut size_bytes = 0;
    let mut records = Vec::with_capacity(keys.len());
    let mut locks = Vec::new();
    for key in keys {
        let record = match shard::read_key(&*view, state.counts, key, at, resolved)? {
            ReadAttempt::Read(record) => record,
            ReadAttempt::Locked(found) => {
                locks.extend(found);
                continue;
            }
        };
        size_bytes += record.as_ref().map_or(0, |record| record.value.len());
        records.push(record);
        if size_bytes >= limits::MAX_PAGE_BYTES {
            break;
        }
    }
    Ok(if locks.is_empty() {
        ReadAttempt::Read(records)
    } else {
        ReadAttempt::Locked(locks)
    })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use kvorum_rows::engine::not_cached;
    use kvorum_rows::mvcc;
    use kvorum_types::codec::keyspace;
    use kvorum_types::{Operation, RequestId};

    use super::*;
    use crate::single_replica::SingleReplica;

    #[tokio::test]
    async fn a_split_fails_only_the_gets_of_a_shared_view_whose_keys_have_moved() {
        let single = SingleReplica::start().await;
        let written_at = single.put("a").await;
        let [kept, moved] = ["a", "x"].map(|key| ReplicaKey {
            replica: single.replica.group.replica(),
            key: keyspace::user_key(key.as_bytes()),
        });
        let commit_ts = |views: &ReadViews<'_>, of: &ReplicaKey| {
            let row = views
                .read(of, |_, view| mvcc::latest(view, &of.key))
                .map_err(|error| error.kind)?;
            Ok(row.map(|row| row.version.commit_ts))
        };
        let before = ReadViews::shared([&kept, &moved]);
        let overwritten_at = single.put("a").await;
        let split = Operation::Split {
            at: keyspace::user_key(b"m"),
            child: ShardId(2),
            by_operator: true,
        };
        let id = RequestId {
            seen_ts: single.timestamp().await,
            unique: 1,
        };
        single
            .replica
            .execute(id, &split, Instant::now() + Duration::from_secs(60))
            .await
            .expect("splits");
        let after = ReadViews::shared([&kept, &moved]);
        assert_eq!(
            [&kept, &moved].map(|key| commit_ts(&before, key)),
            [Ok(Some(written_at)), Ok(None)]
        );
        let expected = [Ok(Some(overwritten_at)), Err(ErrorKind::Moved)];
        assert_eq!([&kept, &moved].map(|key| commit_ts(&after, key)), expected);
        single.stop().await;
    }

    #[tokio::test]
    async fn a_loop_over_short_pages_yields_after_eight_of_them() {
        let single = SingleReplica::start().await;
        let request = PageRequest {
            max_rows: 1,
            ..PageRequest::new(KeyRange::all(), single.put("a").await)
        };
        tokio::task::yield_now().await;
        let page = || {
            single
                .replica
                .scan_page(request.clone(), ResolvedTxns::new())
                .now_or_never()
        };
        assert_eq!(std::iter::from_fn(page).take(1000).flatten().count(), 8);
        single.stop().await;
    }

    #[tokio::test]
    async fn a_waiting_cold_get_does_not_block_garbage_collection() {
        let single = SingleReplica::start().await;
        let replica = &single.replica;
        let watermarks = &single.replica.context.gc_watermarks;
        let at = single.put("a").await;
        let mut retention = replica.group.state().retention();
        retention.watermark.safe_point = single.put("a").await;
        // After these misses, the next get doesn't try the memory.
        for _ in 0..17 {
            let miss = replica.context.key_reads.run(
                ReadKeys::Counted(1),
                |_: &()| 0,
                |_| Err(not_cached()),
            );
            miss.await.expect_err("misses");
        }
        let keys = [keyspace::user_key(b"a")];
        let resolved = ResolvedTxns::new();
        let mut get = replica.get_at(&keys, at, resolved).boxed();
        assert!((&mut get).now_or_never().is_none());
        watermarks.publish(replica.group.id(), retention);
        let deletable = watermarks.deletable();
        assert_eq!(
            get.await.err().map(|error| error.kind),
            Some(ErrorKind::TooOld)
        );
        assert_eq!(watermarks.deletable(), deletable);
        single.stop().await;
    }
}
