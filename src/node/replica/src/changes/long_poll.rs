//! Waits until a replica has new changes.
//!
//! ```text
//! observe the counters ── read the changelog if they have changed ── changes: return them
//!        ^                                                        └─ none: wait for an entry with its keys ─┐
//!        └──────────────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The *counters* are the numbers of the replica's changelog rows and of its locks. They are cheap to read, and a
//! [`ChangeDetector`] uses them to decide whether the changelog must be read. The *closed timestamp* is that of the last
//! applied command. A page's `through` is the timestamp up to which it is complete, where the next read continues.
//!
//! A request that has read everything, and has found no lock, is *quiet*: it sleeps until an entry touches its
//! [range](RangeWatch), and never reads the changes in between. Any other request checks after each entry.

use std::time::Duration;

use tokio::time::Instant;

use super::detector::{ChangeCounters, ChangeDetector, Observation};
use super::{check_not_truncated, page_request};
use crate::blocking_reads::consume_page_budget;
use crate::replica::Replica;
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_multiraft::{Leadership, RangeWatch};
use kvorum_rows::engine::{ReadTier, View, is_not_cached};
use kvorum_shard::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest, ShardState};
use kvorum_types::{KeyRange, Lock, Result, Timestamp, limits};

/// The minimum time between two checks for changes while a request waits. It limits the number of checks if a
/// shard is busy, but has no changes in the requested range.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

/// Up to this many new changes are read without a switch to another thread, which costs more than reading them.
const MAX_INLINE_CHANGES: u64 = 16;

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

/// The result of waiting for changes. There are three cases:
///
/// ```text
///                                                     page                  available
/// no changes before the timeout                       empty                 None
/// changes, which are included                         has the changes       Some
/// changes, which the caller must request separately   empty                 Some
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesWait {
    /// The changes after the requested position. Empty with [`WaitContent::Timestamp`], if the changes are too
    /// large, and if there were no new changes before the timeout.
    pub page: ChangesPage,
    /// New changes can be read up to this timestamp. `None` if there were no new changes before the timeout.
    pub available: Option<Timestamp>,
}

impl ChangesWait {
    /// Returns the result of a wait that has found changes after `position`.
    fn with_changes(mut page: ChangesPage, position: Timestamp) -> Self {
        let available = Some(page.through);
        // If the changes were omitted, the caller's position must not move past them.
        if page.transactions.is_empty() {
            page = empty_page(position);
        }
        Self { page, available }
    }
}

/// The result of one read of the changelog.
struct NewChanges {
    /// Empty if there are no changes, but also if `read_page` has omitted them. `has_changes` tells these cases apart.
    page: ChangesPage,
    has_changes: bool,
    /// The lock before which the page has ended.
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
                let position = detector.unchanged_through;
                let request = page_request(ranges, position, up_to, content);
                let new = self.read_new_changes(request, content).await?;
                if new.has_changes {
                    return Ok(ChangesWait::with_changes(new.page, position));
                }

                is_unlocked |= new.blocked_by.is_none();
                let must_read_again =
                    detector.record_read(observed.counters, up_to, new.page.through);
                if must_read_again && !is_last_check {
                    continue;
                }
            }
            if is_last_check {
                return Ok(ChangesWait {
                    page: empty_page(detector.unchanged_through),
                    available: None,
                });
            }

            let is_quiet = is_unlocked
                && observed.closed_after <= detector.unchanged_through
                && applied_index >= watch.after_index
                && watch.touched_after().is_none();
            if is_quiet {
                let untouched_through = self.wait_quietly(&watch, until).await;
                detector.unchanged_through = detector.unchanged_through.max(untouched_through);
                continue;
            }

            // Wait for the next applied entry, but check at most once in each `CHECK_INTERVAL`.
            let next_apply = async {
                if applied.changed().await.is_err() {
                    // The Raft group was restarted, so this channel reports no more progress. Wait for the
                    // timeout.
                    std::future::pending::<()>().await;
                }
                self.announce_subscribers();
                tokio::time::sleep_until(checked_at + CHECK_INTERVAL).await;
            };
            // Check once more after the timeout.
            let _ = tokio::time::timeout_at(until, next_apply).await;
        }
    }

    /// Waits until an entry touches the range of a quiet request, or until `until`. Returns a timestamp up to which the range
    /// has no changes.
    async fn wait_quietly(&self, watch: &RangeWatch, until: Instant) -> Timestamp {
        // One of the quiet requests wakes up for each entry, to tell the leader about all of them.
        let announce = async {
            let _turn = self.announcer.lock().await;
            let mut applied = self.group.watch_applied();
            while applied.changed().await.is_ok() {
                self.announce_subscribers();
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = watch.touched() => self.announce_subscribers(),
            () = tokio::time::sleep_until(until) => {}
            () = announce => {}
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
    ) -> Result<NewChanges> {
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

/// Reads the changes of a waiting request. One change can wake thousands of requests. So the page is left empty if it is
/// large, or if `call` has no memory for it. The caller then requests the changes separately, and waits for the memory.
fn read_page(
    state: &ShardState,
    view: &dyn View,
    request: &ChangesRequest,
    content: WaitContent,
    call: &CallMemory,
) -> Result<NewChanges> {
    let mut plan = ChangesPagePlan::new(view, state, request)?;
    let blocked_by = plan.blocked_by.take();
    let max_bytes = plan.max_page_bytes(request);
    let has_changes = !plan.is_empty();
    let wants_values = has_changes && content != WaitContent::Timestamp;
    let is_small = plan.rest.is_none() && max_bytes <= MAX_WAKING_PAGE_BYTES;

    // The values are read only if memory has been reserved for them. Reserve twice their size, because encoding copies
    // the page.
    let mut memory = None;
    if wants_values && is_small {
        memory = call.reserve(Purpose::Results, 2 * max_bytes).ok();
    }
    let page = match memory {
        Some(_) => plan.read_values(view, request)?,
        None => empty_page(plan.through),
    };
    Ok(NewChanges {
        page,
        has_changes,
        blocked_by,
        memory,
    })
}

fn empty_page(through: Timestamp) -> ChangesPage {
    ChangesPage {
        transactions: Vec::new(),
        through,
        rest: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::barrier::ReadWriteSet;
    use crate::single_replica::SingleReplica;
    use kvorum_types::codec::keyspace;

    /// Waits for changes to user keys after a timestamp. Returns the timestamps of the changes, and the
    /// result of the wait.
    async fn next_changes(replica: &Replica, after: Timestamp) -> (Vec<Timestamp>, ChangesWait) {
        let content = WaitContent::Changes {
            before_images: false,
        };
        let range = keyspace::user_range(&KeyRange::all());
        let waited = replica
            .wait_for_changes(&[range], after, content, Duration::from_secs(60))
            .await;
        let waited = waited.expect("changes");
        (
            waited
                .page
                .transactions
                .iter()
                .map(|changes| changes.commit_ts)
                .collect(),
            waited,
        )
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn new_changes_are_returned_without_waiting_for_concurrent_writes() {
        let store = SingleReplica::start().await;
        let replica = &store.replica;
        let start = store.timestamp().await;
        let first = store.put("a").await;
        // This batch has no timestamps yet, so it blocks all reads at new timestamps.
        let batch = replica.barrier().open(ReadWriteSet::default());
        let (found, waited) = next_changes(replica, start).await;
        assert_eq!(
            (found, waited.available),
            (vec![first], Some(waited.page.through))
        );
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
        let ((found, _), second) = tokio::join!(next_changes(replica, first), store.put("b"));
        assert_eq!(found, [second]);
        store.stop().await;
    }
}
