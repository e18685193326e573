//! Waits until a replica has new changes. For example, a request waits for changes of `a..m` after the timestamp 10:
//!
//! ```text
//! the replica applies   the request
//!                       reads the changelog up to 12, and finds nothing
//! put x at 15           keeps sleeping
//! put b at 17           wakes up, reads the changelog after 15, and returns the change of b
//! ```
//!
//! The request may sleep through other keys' entries because it is *quiet*: it has read everything, and has found no lock.
//! A [`RangeWatch`] wakes it. Any other request checks after each entry, and its [`ChangeDetector`] decides whether the
//! changelog must be read again.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::detector::{ChangeCounters, ChangeDetector, Observation};
use super::{check_not_truncated, page_request};
use crate::blocking_reads::consume_page_budget;
use crate::replica::Replica;
use crate::tuning::{CHANGES_CHECK_INTERVAL, MAX_INLINE_CHANGES};
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_multiraft::{ApplyProgress, Leadership, RangeWatch};
use kvorum_rows::engine::{ReadTier, View, is_not_cached};
use kvorum_shard::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest, ShardState};
use kvorum_types::{KeyRange, Lock, Result, Timestamp, limits};

/// The maximum size of the page in the reply to a waiting request. A page with several transactions always fits.
const MAX_WAKING_PAGE_BYTES: usize = 2 * limits::MAX_PAGE_BYTES + limits::MAX_BEFORE_IMAGE_BYTES;

/// The contents of the reply to a request that has waited for changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitContent {
    /// Only the timestamp up to which the changes can be read.
    Timestamp,
    /// The changes.
    Changes { before_images: bool },
}

/// The result of waiting for changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChangesWait {
    /// There are no changes up to `through`.
    Unchanged { through: Timestamp },
    /// The next changes. The page has at least one transaction.
    Changes(ChangesPage),
    /// There are changes in `after < timestamp <= through`, and none before. The caller must request them separately,
    /// because it has asked only for their timestamp, or because they are too large.
    Omitted {
        after: Timestamp,
        through: Timestamp,
    },
}

impl ChangesWait {
    /// Returns the result for the page of a plan with changes. The page can still be empty.
    fn from_page(after: Timestamp, page: ChangesPage) -> Self {
        if page.transactions.is_empty() {
            let through = page.through;
            return Self::Omitted { after, through };
        }
        Self::Changes(page)
    }
}

/// The result of one read of the changelog.
struct ChangelogRead {
    found: ChangesWait,
    /// The lock before which the read has ended.
    blocked_by: Option<Lock>,
    /// Covers the page while it waits for its caller's task.
    memory: Option<Reservation>,
}

impl Replica {
    /// Waits until this replica has a change in the sorted `ranges` with a timestamp above `after`, but not longer than
    /// `timeout`. Unlike [`changes`](Self::changes), this method doesn't wait for concurrent writes, and
    /// returns only changes that this replica has already applied.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](kvorum_types::Error::oldest) if the changelog was truncated past `after`.
    pub async fn wait_for_changes(
        &self,
        ranges: &[KeyRange],
        after: Timestamp,
        content: WaitContent,
        timeout: Duration,
    ) -> Result<ChangesWait> {
        let until = Instant::now() + timeout;
        let span = shard::span_of(ranges);
        let (mut applied, watch) = {
            let data = self.group.replica();
            (data.watch(), data.range_watchers.watch(ranges))
        };
        let mut detector = ChangeDetector::new(after);
        let mut checked_at = Instant::now();
        loop {
            if let Leadership::Stopped { .. } = self.group.leadership() {
                return Err(self.not_ready("has stopped"));
            }
            // Mark the progress as seen before observing, so that each later entry ends the wait below.
            let applied_index = applied.borrow_and_update().index;
            let observed = self.observe(&span, after)?;
            let mut is_unlocked = observed.counters.locks == 0;

            // Read the changelog only if it may have changed.
            let is_last_check = Instant::now() >= until;
            if let Some(up_to) = detector.next_read(observed, is_last_check) {
                checked_at = Instant::now();
                let request = page_request(ranges, detector.unchanged_through, up_to, content);
                let new = self.read_new_changes(request, content).await?;
                let ChangesWait::Unchanged { through } = new.found else {
                    return Ok(new.found);
                };

                is_unlocked |= new.blocked_by.is_none();
                let must_read_again = detector.record_read(observed.counters, up_to, through);
                if must_read_again && !is_last_check {
                    continue;
                }
            }
            if is_last_check {
                let through = detector.unchanged_through;
                return Ok(ChangesWait::Unchanged { through });
            }

            let is_quiet = is_unlocked
                && observed.closed_after <= detector.unchanged_through
                && applied_index >= watch.after_index
                && watch.touched_after().is_none();
            if is_quiet {
                let untouched_through = self.wait_quietly(&watch, until).await;
                detector.unchanged_through = detector.unchanged_through.max(untouched_through);
            } else {
                let next_entry =
                    self.wait_for_entry(&mut applied, checked_at + CHANGES_CHECK_INTERVAL);
                // After the timeout, the loop checks once more.
                let _ = tokio::time::timeout_at(until, next_entry).await;
            }
        }
    }

    /// Waits for the next applied entry, and at least until `not_before`.
    async fn wait_for_entry(
        &self,
        applied: &mut watch::Receiver<ApplyProgress>,
        not_before: Instant,
    ) {
        if applied.changed().await.is_err() {
            // The Raft group was restarted, so this channel reports no more progress.
            std::future::pending::<()>().await;
        }
        self.announce_subscribers();
        tokio::time::sleep_until(not_before).await;
    }

    /// Waits until an entry touches the range of a quiet request, or until `until`. Returns a timestamp up to which the range
    /// has no changes.
    async fn wait_quietly(&self, watch: &RangeWatch, until: Instant) -> Timestamp {
        tokio::select! {
            biased;
            () = watch.touched() => self.announce_subscribers(),
            () = tokio::time::sleep_until(until) => {}
            () = self.keep_announcing() => {}
        }

        // Read the closed timestamp first: the entries up to it have reported their keys by then.
        let closed = self.closed_ts();
        match watch.touched_after() {
            Some(closed_before_touch) => closed_before_touch,
            None if watch.belongs_to(&self.group.replica().range_watchers) => closed,
            None => Timestamp::ZERO,
        }
    }

    /// Reads the counters of the replica. Fails if it can no longer return the changes in `range` after `after`.
    fn observe(&self, range: &KeyRange, after: Timestamp) -> Result<Observation> {
        let closed_before = self.closed_ts();
        let state = self.group.state();
        if !state.descriptor.range.covers(range) {
            return Err(self.moved(None));
        }
        // Discarding the history changes no counter, so the detector wouldn't notice it.
        if after < state.history_start {
            check_not_truncated(&state, after)?;
        }
        let counters = ChangeCounters {
            entries: state.changes.entries,
            locks: state.counts.locks,
            epoch: state.descriptor.epoch,
        };

        // The replica publishes its state before its closed timestamp, so the counters may already include changes
        // above `closed_ts()`. The state has its own closed timestamp, which covers these changes, so use the later
        // one.
        let closed_after = self.closed_ts().max(state.closed);
        Ok(Observation {
            closed_before,
            counters,
            closed_after,
        })
    }

    /// Runs [`read_page`] on a suitable thread.
    async fn read_new_changes(
        &self,
        request: ChangesRequest,
        content: WaitContent,
    ) -> Result<ChangelogRead> {
        consume_page_budget().await;
        kvorum_platform::count_work("changelog_reads", 1);
        let range = shard::span_of(&request.ranges);
        let after = request.after;
        let call = CallMemory::current();
        let read = move |state: &ShardState, view: &dyn View| {
            read_page(state, view, &request, content, &call)
        };

        // Try this thread first, which must not wait for the disk. Switch to a thread that may block if the read is too
        // long (`Ok(None)`), or if it needs a row that is not in memory (the error `not_cached`).
        let mut new = match self.read_few_changes(&range, after, &read) {
            Ok(Some(new)) => new,
            Err(error) if !is_not_cached(&error) => return Err(error),
            Ok(None) | Err(_) => {
                let limit = &self.context.read_limits().awaited_changes;
                self.read_changelog(limit, move |shard| shard.covers(&range), after, read)
                    .await?
            }
        };

        if let Some(lock) = &new.blocked_by {
            self.report_blocking(lock);
        }

        // The page has reached its caller's task, which reserves the reply itself.
        drop(new.memory.take());
        Ok(new)
    }

    /// Like [`read_changelog`](Self::read_changelog), but on this thread, and without the disk. Returns `None` without
    /// calling `read` if the shard has locks, if it has more than `MAX_INLINE_CHANGES` changes after `after`, or if
    /// these can't be protected from garbage collection.
    fn read_few_changes<T>(
        &self,
        range: &KeyRange,
        after: Timestamp,
        read: impl Fn(&ShardState, &dyn View) -> Result<T>,
    ) -> Result<Option<T>> {
        let replica = self.group.replica();
        let Ok(_hold) = self.context.gc_watermarks.protect(self.group.id(), after) else {
            return Ok(None);
        };
        let (state, view) =
            replica.state_and_view_of(ReadTier::Memory, |shard| shard.covers(range))?;
        check_not_truncated(&replica.state(), after)?;
        let is_short = state.counts.locks == 0
            && shard::count_changes_after(&*view, &state, after)? <= MAX_INLINE_CHANGES;
        if !is_short {
            return Ok(None);
        }
        read(&state, &*view).map(Some)
    }
}

/// Reads the changes of a waiting request. One change can wake thousands of requests. So the page is omitted if it is
/// large, or if `call` has no memory for it. The caller then requests the changes separately, and waits for the memory.
fn read_page(
    state: &ShardState,
    view: &dyn View,
    request: &ChangesRequest,
    content: WaitContent,
    call: &CallMemory,
) -> Result<ChangelogRead> {
    let mut plan = ChangesPagePlan::new(view, state, request)?;
    let blocked_by = plan.blocked_by.take();
    let max_bytes = plan.max_page_bytes(request);
    let wants_values = !plan.is_empty() && content != WaitContent::Timestamp;
    let is_small = plan.rest.is_none() && max_bytes <= MAX_WAKING_PAGE_BYTES;

    // The values are read only if memory has been reserved for them. Reserve twice their size, because encoding copies
    // the page.
    let mut memory = None;
    if wants_values && is_small {
        memory = call.reserve(Purpose::Results, 2 * max_bytes).ok();
    }

    let after = request.after;
    let through = plan.through;
    let found = if plan.is_empty() {
        ChangesWait::Unchanged { through }
    } else if memory.is_none() {
        ChangesWait::Omitted { after, through }
    } else {
        ChangesWait::from_page(after, plan.read_values(view, request)?)
    };
    Ok(ChangelogRead {
        found,
        blocked_by,
        memory,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::barrier::ReadWriteSet;
    use crate::single_replica::SingleReplica;
    use kvorum_types::codec::keyspace;

    /// Waits for changes to user keys after a timestamp. Returns the timestamps of the changes.
    async fn next_changes(replica: &Replica, after: Timestamp) -> Vec<Timestamp> {
        let content = WaitContent::Changes {
            before_images: false,
        };
        let range = keyspace::user_range(&KeyRange::all());
        let waited = replica
            .wait_for_changes(&[range], after, content, Duration::from_secs(60))
            .await;
        let Ok(ChangesWait::Changes(page)) = waited else {
            panic!("expected changes: {waited:?}")
        };
        let transactions = page.transactions.iter();
        transactions.map(|changes| changes.commit_ts).collect()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_changes_are_returned_without_waiting_for_concurrent_writes() {
        let store = SingleReplica::start().await;
        let replica = &store.replica;
        let start = store.timestamp().await;
        let first = store.put("a").await;
        // This batch has no timestamps yet, so it blocks all reads at new timestamps.
        let batch = replica.barrier().open(ReadWriteSet::default());
        assert_eq!(next_changes(replica, start).await, [first]);
        let now = store.timestamp().await;
        let range = keyspace::user_range(&KeyRange::all());
        let soon = Instant::now() + Duration::from_millis(10);
        let blocked = replica.changes(&[range], start, now, false, soon).await;
        assert!(
            blocked.is_err(),
            "a page up to a given timestamp is complete, so it waits for the batch"
        );
        drop(batch);
        // A request that is already waiting returns the next change.
        let (found, second) = tokio::join!(next_changes(replica, first), store.put("b"));
        assert_eq!(found, [second]);
        store.stop().await;
    }
}
