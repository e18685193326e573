//! The read barrier of a shard: reads wait for concurrent batches of writes that they must see (rule R1 in
//! docs/architecture/rules.md).
//!
//! A batch is registered *before* its timestamps are requested. Otherwise, a read could get a later timestamp
//! without waiting for the batch, and miss its writes. The batch stays registered until its outcome is known.
//!
//! ```text
//! batch with keys a, b   register ─── timestamps 11-12 ─── propose ─── applied
//! read newest value of a      wait ──────────────────────────────────> read
//! read newest value of c      read
//! read at timestamp 10        wait ───────> read
//! read only c at 20           read
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, KeyRange, Operation, Result, Timestamp};

/// The outcome of a batch of writes. It determines whether the reads that wait for the batch can continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BatchOutcome {
    /// The reads can continue, because the batch was either applied or never proposed to Raft.
    Known,
    /// The reads fail, because another leader may still apply the batch.
    Unknown,
}

/// The keys and ranges that a batch of writes uses (see [`Operation::keys`] and [`Operation::spans`]).
#[derive(Default)]
pub struct ReadWriteSet {
    /// Sorted when the batch is registered. A collision only makes a read wait unnecessarily.
    key_hashes: Vec<u64>,
    spans: Vec<KeyRange>,
}

impl ReadWriteSet {
    pub fn add(&mut self, operation: &Operation) {
        self.key_hashes
            .extend(operation.keys().into_iter().map(|key| xxh3_64(key)));
        self.spans.extend(operation.spans());
    }

    fn touches(&self, key: &[u8]) -> bool {
        self.key_hashes.binary_search(&xxh3_64(key)).is_ok()
            || self.spans.iter().any(|span| span.contains(key))
    }
}

struct OpenBatch {
    read_write_set: ReadWriteSet,
    /// The first timestamp of the batch. `None` until the timestamp oracle has replied.
    first: Option<Timestamp>,
    shared_outcome: Arc<SetOnce<BatchOutcome>>,
}

impl OpenBatch {
    fn touches_any(&self, keys: &[Bytes]) -> bool {
        keys.iter().any(|key| self.read_write_set.touches(key))
    }

    fn may_be_at_or_below(&self, ts: Timestamp) -> bool {
        self.first.is_none_or(|first| first <= ts)
    }
}

/// The open batches of one shard: batches of writes whose outcome is not known yet.
#[derive(Default)]
pub struct ReadBarrier {
    /// See [`newest_read`](Self::newest_read).
    newest_read: AtomicU64,
    open: Arc<Mutex<Vec<OpenBatch>>>,
}

impl ReadBarrier {
    /// Registers a batch of writes. Must be called before the timestamps of the batch are requested.
    pub fn open(&self, mut read_write_set: ReadWriteSet) -> BarrierGuard {
        read_write_set.key_hashes.sort_unstable();
        let shared_outcome = Arc::new(SetOnce::new());
        self.open.lock().push(OpenBatch {
            read_write_set,
            first: None,
            shared_outcome: shared_outcome.clone(),
        });
        BarrierGuard {
            open: self.open.clone(),
            shared_outcome,
            outcome: BatchOutcome::Known,
        }
    }

    /// Returns the open batches that touch one of `keys`. Reads of the newest value of one of these keys, and
    /// queries about locks on one of these keys, must wait for these batches.
    pub fn before_latest(&self, keys: &[Bytes]) -> BarrierWait {
        self.collect(|batch| batch.touches_any(keys))
    }

    /// Returns the open batches whose timestamps may be at or below `ts`. A read at `ts` must wait for these
    /// batches. `ts` must have been issued.
    pub fn before_snapshot(&self, ts: Timestamp) -> BarrierWait {
        self.newest_read.fetch_max(ts.0, Ordering::SeqCst);
        self.collect(|batch| batch.may_be_at_or_below(ts))
    }

    /// Like [`before_snapshot`](Self::before_snapshot), for a read of nothing but `keys`.
    pub fn before_keys_at(&self, keys: &[Bytes], ts: Timestamp) -> BarrierWait {
        self.newest_read.fetch_max(ts.0, Ordering::SeqCst);
        self.collect(|batch| {
            batch.may_be_at_or_below(ts)
                && batch.touches_any(keys)
                && !bugs::on(Bug::KeyReadIgnoresBatches)
        })
    }

    /// Returns the oldest open batch whose timestamps are at or above `ts`, if any. Once the log entry of that batch is
    /// applied, `ts` is *closed*: the replica has all changes up to `ts`. A caller that needs such a state can wait for
    /// this batch, instead of asking a majority.
    pub fn closing(&self, ts: Timestamp) -> BarrierWait {
        let open = self.open.lock();
        let at_or_above = open
            .iter()
            .filter(|batch| batch.first.is_some_and(|first| first >= ts));
        match at_or_above.min_by_key(|batch| batch.first) {
            Some(batch) => BarrierWait(vec![batch.shared_outcome.clone()]),
            None => BarrierWait::default(),
        }
    }

    /// Returns the newest timestamp that a read has passed to this barrier. All later batches must be above it.
    ///
    /// The oracle ensures this, unless the system shard takes timestamps without confirming its leadership: a read may
    /// have brought a larger timestamp from a newer leader. So the sequencer compares such timestamps with this one.
    pub fn newest_read(&self) -> Timestamp {
        Timestamp(self.newest_read.load(Ordering::SeqCst))
    }

    fn collect(&self, mut filter: impl FnMut(&OpenBatch) -> bool) -> BarrierWait {
        let open = self.open.lock();
        let selected = open.iter().filter(|batch| filter(batch));
        BarrierWait(selected.map(|batch| batch.shared_outcome.clone()).collect())
    }
}

/// A registered batch of writes. Call [`complete`](Self::complete) to report its outcome to the waiting reads. If
/// the guard is dropped without this call, the reads continue only if the batch was never proposed to Raft.
/// Otherwise, they fail, because the batch may still be applied.
pub struct BarrierGuard {
    open: Arc<Mutex<Vec<OpenBatch>>>,
    /// Shared with the batch in `open`, and identifies it.
    shared_outcome: Arc<SetOnce<BatchOutcome>>,
    /// The outcome that the waiting reads get when the guard is dropped.
    outcome: BatchOutcome,
}

impl BarrierGuard {
    /// Records the first timestamp of the batch. New reads below it then don't wait for the batch.
    pub fn set_timestamp(&self, first: Timestamp) {
        let mut open = self.open.lock();
        if let Some(batch) = open.iter_mut().find(|batch| self.is_for(batch)) {
            batch.first = Some(first);
        }
    }

    fn is_for(&self, batch: &OpenBatch) -> bool {
        Arc::ptr_eq(&batch.shared_outcome, &self.shared_outcome)
    }

    /// Records that the batch is being proposed to Raft. If the guard is then dropped without a call of
    /// [`complete`](Self::complete), the waiting reads fail.
    pub fn mark_proposed(&mut self) {
        self.outcome = BatchOutcome::Unknown;
    }

    /// Reports the outcome of the batch to the waiting reads.
    pub fn complete(mut self, outcome: BatchOutcome) {
        // The guard is dropped here, which wakes the reads.
        self.outcome = outcome;
    }
}

impl Drop for BarrierGuard {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if let Some(position) = open.iter().position(|batch| self.is_for(batch)) {
            let batch = open.swap_remove(position);
            // Can't fail: only this guard sets the outcome.
            let _ = batch.shared_outcome.set(self.outcome);
        }
    }
}

/// The open batches that a read must wait for.
#[derive(Default)]
pub struct BarrierWait(Vec<Arc<SetOnce<BatchOutcome>>>);

impl BarrierWait {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Waits until all batches are completed.
    ///
    /// # Errors
    ///
    /// `Unavailable` if another leader may still apply one of the batches, or if the deadline is reached.
    pub async fn wait(self, deadline: Instant) -> Result<()> {
        for batch in self.0 {
            let outcome = tokio::time::timeout_at(deadline, batch.wait())
                .await
                .map_err(|_| {
                    Error::unavailable(
                        "the read reached its deadline while waiting for a concurrent write: retry",
                    )
                })?;
            if *outcome != BatchOutcome::Known {
                return Err(Error::unavailable(
                    "the outcome of a concurrent write is unknown, because the leader of the shard has \
                     changed: retry",
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;
    use kvorum_types::{Decision, TxnCommand};

    fn keys(list: &[&'static str]) -> ReadWriteSet {
        let key_hashes = list.iter().map(|key| xxh3_64(key.as_bytes())).collect();
        ReadWriteSet {
            key_hashes,
            spans: Vec::new(),
        }
    }

    #[test]
    fn ending_a_transaction_touches_all_keys_of_its_span() {
        let mut read_write_set = ReadWriteSet::default();
        read_write_set.add(&Operation::Txn(TxnCommand::ResolveLocks {
            span: KeyRange::new("b", Some("d".into())),
            decision: Decision::Aborted,
        }));
        assert!(read_write_set.touches(b"b") && read_write_set.touches(b"c"));
        assert!(!read_write_set.touches(b"a") && !read_write_set.touches(b"d"));
    }

    #[test]
    fn every_key_of_a_batch_is_found() {
        let barrier = ReadBarrier::default();
        let all = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let _guard = barrier.open(keys(&all));
        assert!(
            all.into_iter()
                .all(|key| !barrier.before_latest(&[key.into()]).is_empty())
        );
    }

    fn deadline() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn a_latest_read_waits_only_for_batches_on_its_key() {
        let barrier = ReadBarrier::default();
        let guard = barrier.open(keys(&["a", "b"]));
        assert!(
            barrier
                .before_latest(&["c".into()])
                .wait(deadline())
                .now_or_never()
                .is_some()
        );
        let mut waiting = Box::pin(barrier.before_latest(&["a".into()]).wait(deadline()));
        assert!(waiting.as_mut().now_or_never().is_none());
        guard.complete(BatchOutcome::Known);
        waiting.await.expect("completed");
        assert!(
            barrier
                .before_latest(&["a".into()])
                .wait(deadline())
                .now_or_never()
                .is_some()
        );
    }

    #[tokio::test]
    async fn a_snapshot_read_waits_for_a_batch_without_timestamps() {
        let barrier = ReadBarrier::default();
        let guard = barrier.open(keys(&["a"]));
        let at = Timestamp(10);
        assert!(
            barrier
                .before_snapshot(at)
                .wait(deadline())
                .now_or_never()
                .is_none()
        );
        guard.set_timestamp(Timestamp(11));
        assert!(
            barrier
                .before_snapshot(at)
                .wait(deadline())
                .now_or_never()
                .is_some()
        );
        assert!(
            barrier
                .before_snapshot(Timestamp(11))
                .wait(deadline())
                .now_or_never()
                .is_none()
        );
    }

    #[tokio::test]
    async fn an_unknown_outcome_fails_the_read_but_an_unproposed_batch_does_not() {
        let barrier = ReadBarrier::default();
        let mut guard = barrier.open(keys(&["a"]));
        guard.mark_proposed();
        let waiting = barrier.before_latest(&["a".into()]);
        drop(guard);
        assert!(waiting.wait(deadline()).await.is_err());

        let guard = barrier.open(keys(&["a"]));
        let waiting = barrier.before_latest(&["a".into()]);
        drop(guard);
        waiting.wait(deadline()).await.expect("never proposed");
    }
}
