//! Reads rows from one replica on this node, which may be the leader or a follower. Before a read, the replica must be
//! [ready](crate::readiness) for it.
//!
//! If a read finds locks, it only returns them. The caller resolves them, and passes the outcomes of their transactions to the
//! next attempt as `resolved`. While a read runs, its *hold* keeps garbage collection from removing the versions that it needs.
//!
//! A read at a timestamp checks the safe point in two states, because a Raft snapshot can replace the data meanwhile:
//!
//! ```text
//! 1. the read at 20 takes the shard's state    its safe point is 10, so this state allows the read
//! 2. a Raft snapshot is installed              its safe point is 30, so it may lack the versions at 20
//! 3. the read creates its view of the rows     the view has the rows of the snapshot
//! 4. the read takes the current state          20 is below its safe point, so the read fails with `TooOld`
//! ```

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::blocking_reads::consume_page_budget;
use crate::blocking_reads::key_reads::ReadKeys;
use crate::blocking_reads::views::{ReadViews, ReplicaKey};
use crate::read_index::ReadRequirement;
use crate::replica::Replica;
use kvorum_multiraft::ReplicaData;
use kvorum_rows::engine::{ReadTier, View, is_not_cached};
use kvorum_shard::tuning::{MAX_SHORT_PAGE_ROWS, SPAN_KEYS};
use kvorum_shard::{
    self as shard, CountPage, KeyCounter, PageRequest, ReadAttempt, ResolvedTxns, ScanPage,
    TxnCounts,
};
use kvorum_types::{Error, KeyRange, PageRows, Record, ReplicaRole, Result, Timestamp, limits};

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
    /// Reads the newest version of a key. The read is linearizable: it sees every write that was acknowledged
    /// before the read arrived, and every write that an earlier snapshot read may have seen (rule R1).
    ///
    /// # Errors
    ///
    /// The errors of [`ready`](Self::ready); `Moved` if the key doesn't belong to the shard; `Unavailable` if the key is
    /// offline.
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

        // Read the key, on another thread if its row is not in memory.
        let key = ReplicaKey {
            replica: self.group.replica(),
            key: key.clone(),
        };
        let target = key.clone();
        let read = move |views: &ReadViews<'_>| {
            // The read searches for locks only if `state.counts` shows any. So the state must be from after the wait above.
            views.read(&target, |state, view| {
                let contains_key = |range: &KeyRange| range.contains(&target.key);
                if state.constraints.is_offline(Timestamp::MAX, contains_key) {
                    return Err(Error::offline());
                }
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
    pub async fn scan_page<R: PageRows + Default + Send + 'static>(
        &self,
        request: PageRequest,
        resolved: ResolvedTxns,
    ) -> Result<ReadAttempt<ScanPage<R>>> {
        consume_page_budget().await;
        let replica = self.group.replica();
        let hold = self
            .context
            .gc_watermarks
            .protect(self.group.id(), request.at)?;

        // As with gets, a switch of threads would cost more than a short read from memory.
        if request.max_rows <= MAX_SHORT_PAGE_ROWS {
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
        let scan = move || {
            let _hold = hold;
            let (counts, view) = view_for_page(&replica, tier, &request)?;
            shard::scan_page_as(&*view, counts, &request, &resolved)
        };
        self.context.read_limits().pages.run(scan).await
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

            // A *span* is a part of the range whose keys an earlier call has counted. Its count is brought up to date from
            // the changelog, so the history since the oldest count needs a hold too.
            let known = spans.lock().within(&range);
            let mut oldest_count = at;
            for span in &known {
                oldest_count = oldest_count.min(span.at);
            }

            // The changelog up to `truncated` is gone already, so the hold needn't begin earlier.
            let history_start = oldest_count.max(replica.state().truncated);
            // If this hold is refused, the count still succeeds; see `complete_after`.
            let history_hold = watermarks.protect(replica.group(), history_start);

            let (state, view) = replica.state_and_view(|shard| shard.covers(&range))?;
            // A Raft snapshot may have replaced the data since `state` was taken; see the module's header.
            let current = replica.state();
            shard::check_readable(&current, at)?;

            // The changelog has all changes after `complete_after`, so only spans that were counted since then can be
            // brought up to date. Without `history_hold`, garbage collection may delete any of these changes.
            // `Timestamp::MAX` then rules out every span, and all are counted again.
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
                span_keys: SPAN_KEYS,
            };
            let (page, counted) = counter.count(&range, known)?;

            // Remember the spans for the next call.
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
    // A Raft snapshot may have replaced the data since `state` was taken; see the module's header.
    shard::check_readable(&replica.state(), request.at)?;
    Ok((state.counts, view))
}

pub(crate) fn value_bytes<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    records.into_iter().map(|record| record.value.len()).sum()
}

/// Returns the records of the first `keys`, up to the size of a page. If keys are locked, returns the locks
/// instead.
pub(crate) fn read_keys(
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
    // A Raft snapshot may have replaced the data since `state` was taken; see the module's header.
    shard::check_readable(&replica.state(), at)?;

    // Continue after a lock, so that the caller can resolve all locks of the page at once.
    let mut size_bytes = 0;
    let mut records = Vec::with_capacity(keys.len());
    let mut locks = Vec::new();
    for key in keys {
        let record = match shard::read_key(&*view, state.counts, key, at, resolved)? {
            ReadAttempt::Read(record) => record,
            ReadAttempt::Locked(key_locks) => {
                locks.extend(key_locks);
                continue;
            }
        };
        size_bytes += record.as_ref().map_or(0, |record| record.value.len());
        records.push(record);
        if size_bytes >= limits::MAX_PAGE_BYTES {
            break;
        }
    }

    if !locks.is_empty() {
        return Ok(ReadAttempt::Locked(locks));
    }
    Ok(ReadAttempt::Read(records))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use kvorum_rows::engine::not_cached;
    use kvorum_rows::mvcc;
    use kvorum_types::codec::keyspace;
    use kvorum_types::{ErrorKind, Operation, RequestId, ShardId};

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
                .scan_page::<Vec<_>>(request.clone(), ResolvedTxns::new())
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
