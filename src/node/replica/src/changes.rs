//! Reads the changelog of a replica, and waits for new changes.
//!
//! ```text
//! changes            one page up to a given timestamp; first waits until the replica has all writes up to it
//! count_changes      the approximate number of changes after a timestamp
//! wait_for_changes   a long poll: checks after entries are applied, until there is a change or the timeout passes
//! ```
//!
//! A replica has all changes up to its *closed timestamp*. A page also ends before the lock of an unfinished
//! transaction, which may still commit. During a long poll, a `ChangeDetector` avoids most reads of the changelog.

use std::time::Duration;

use tokio::time::Instant;

use crate::blocking_reads::{BlockingReads, consume_page_budget};
use crate::reads::ReadSource;
use crate::replica::Replica;
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_multiraft::Leadership;
use kvorum_rows::engine::{ReadTier, View, is_not_cached};
use kvorum_shard::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest, ShardState};
use kvorum_types::{Error, KeyRange, Lock, Result, Timestamp, limits};

/// The maximum number of changelog rows that are examined for one page, including rows outside the requested
/// range.
const MAX_ROWS: usize = 20_000;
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

/// The result of waiting for changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesWait {
    /// The changes after the requested position. Empty with [`WaitContent::Timestamp`], if the changes are too
    /// large, and if there were no new changes before the timeout.
    pub page: ChangesPage,
    /// New changes can be read up to this timestamp. `None` if there were no new changes before the timeout.
    pub available: Option<Timestamp>,
}

/// What a waiting request has found in the changelog.
struct NewChanges {
    /// May be empty even if there are changes.
    page: ChangesPage,
    has_changes: bool,
    /// The lock before which the page has ended.
    blocked_by: Option<Lock>,
    /// Covers the page while it waits for its caller's task.
    memory: Option<Reservation>,
}

impl Replica {
    /// Returns a page of the changes in `range` with timestamps above `after`, up to `up_to`. If an
    /// unfinished transaction holds locks in `range`, the page ends before the changes that this transaction
    /// may still make. Any replica can serve this request.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated past `after`. `Unavailable` if
    /// the replica hasn't applied all commands up to `up_to` before the deadline. `Invalid` if `up_to` is in
    /// the future.
    pub async fn changes(
        &self,
        range: &KeyRange,
        after: Timestamp,
        up_to: Timestamp,
        before_images: bool,
        deadline: Instant,
    ) -> Result<(ChangesPage, ReadSource)> {
        // A timestamp that is not closed may be in the future.
        if up_to > self.closed_ts() {
            self.read_timestamp(up_to).await?;
        }
        let source = self.wait_readable_at(up_to, false, deadline).await?;

        let request = request(range, after, up_to, WaitContent::Changes { before_images });
        let read = move |state: &ShardState, view: &dyn View| {
            let mut plan = ChangesPagePlan::new(view, state, &request)?;
            check_page_size(plan.max_page_bytes(&request), plan.through)?;
            Ok((plan.blocked_by.take(), plan.read_values(view, &request)?))
        };
        let range = range.clone();
        let limit = &self.context.read_limits().pages;
        let (blocked_by, page) = self
            .read_changelog(limit, move |shard| shard.covers(&range), after, read)
            .await?;

        if let Some(lock) = blocked_by {
            self.report_blocking(&lock);
        }
        Ok((page, source))
    }

    /// Returns the approximate number of changes in this shard with timestamps above `after`. Changes that
    /// this replica has not applied yet are not counted.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated past `after`.
    pub async fn count_changes(&self, after: Timestamp) -> Result<u64> {
        let count = move |state: &ShardState, view: &dyn View| {
            shard::count_changes_after(view, state, after)
        };
        self.read_changelog(&self.context.read_limits().pages, |_| true, after, count)
            .await
    }

    /// Waits until this replica has a change in `range` with a timestamp above `after`, but not longer than
    /// `timeout`. Unlike [`changes`](Self::changes), this method doesn't wait for concurrent writes, and
    /// returns only changes that this replica has already applied.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated past `after`.
    pub async fn wait_for_changes(
        &self,
        range: &KeyRange,
        after: Timestamp,
        content: WaitContent,
        timeout: Duration,
    ) -> Result<ChangesWait> {
        let until = Instant::now() + timeout;
        let mut applied = self.group.watch_applied();
        let mut detector = ChangeDetector {
            unchanged_through: after,
            last_read: None,
        };
        let mut checked_at = Instant::now();
        loop {
            if let Leadership::Stopped { .. } = self.group.leadership() {
                return Err(self.not_ready("has stopped"));
            }
            applied.borrow_and_update();

            // Read the closed timestamp both before and after the counters (see `ChangeDetector`).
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
            // The replica publishes its state before its closed timestamp, so the counters may already
            // include changes above the closed timestamp.
            let closed_after = self.closed_ts().max(state.closed);

            // Read the changelog only if it may have changed.
            let at_end = Instant::now() >= until;
            if let Some(up_to) = detector.next_read(closed_before, counters, closed_after, at_end) {
                checked_at = Instant::now();
                let request = request(range, detector.unchanged_through, up_to, content);
                let NewChanges {
                    mut page,
                    has_changes,
                    ..
                } = self.read_new_changes(request, content).await?;
                if has_changes {
                    let available = Some(page.through);
                    // If the changes were omitted, the caller's position must not move past them.
                    if page.transactions.is_empty() {
                        page = empty_page(detector.unchanged_through);
                    }
                    return Ok(ChangesWait { page, available });
                }
                if detector.record_read(counters, up_to, page.through) && !at_end {
                    continue;
                }
            }
            if at_end {
                return Ok(ChangesWait {
                    page: empty_page(detector.unchanged_through),
                    available: None,
                });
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

    /// Returns a page for a waiting request. One change can wake thousands of
    /// requests. So the page is empty if it is large, or if the caller has no memory for it. The caller then requests
    /// the changes separately, and waits for the memory.
    async fn read_new_changes(
        &self,
        request: ChangesRequest,
        content: WaitContent,
    ) -> Result<NewChanges> {
        consume_page_budget().await;
        let range = request.range.clone();
        let after = request.after;
        let call = CallMemory::current();
        let read = move |state: &ShardState, view: &dyn View| {
            let mut plan = ChangesPagePlan::new(view, state, &request)?;
            let blocked_by = plan.blocked_by.take();
            let max_bytes = plan.max_page_bytes(&request);
            let has_changes = !plan.is_empty();
            let is_wanted = has_changes
                && plan.rest.is_none()
                && content != WaitContent::Timestamp
                && max_bytes <= MAX_WAKING_PAGE_BYTES;
            // Encoding copies the page.
            let memory = if is_wanted {
                call.reserve(Purpose::Results, 2 * max_bytes).ok()
            } else {
                None
            };
            let page = match memory {
                Some(_) => plan.read_values(view, &request)?,
                None => empty_page(plan.through),
            };
            Ok(NewChanges {
                page,
                has_changes,
                blocked_by,
                memory,
            })
        };

        // Try this thread first, and the disk only if necessary.
        let mut found = match self.read_few_changes(&range, after, &read) {
            Ok(Some(found)) => found,
            Err(error) if !is_not_cached(&error) => return Err(error),
            Ok(None) | Err(_) => {
                let limit = &self.context.read_limits().awaited_changes;
                self.read_changelog(limit, move |shard| shard.covers(&range), after, read)
                    .await?
            }
        };

        if let Some(lock) = &found.blocked_by {
            self.report_blocking(lock);
        }

        // The page has reached its caller's task, which reserves the reply itself.
        drop(found.memory.take());
        Ok(found)
    }

    /// Like [`read_changelog`](Self::read_changelog), but on this thread, and without the disk. Returns `None` if the shard
    /// has locks, or more than a few changes after `after`.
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

    /// Runs `read` on the changelog, if no changes with timestamps above `after` have been truncated. The
    /// versions that these changes refer to are protected from garbage collection until `read` returns.
    /// `contains_keys` must return whether a range contains all keys that `read` needs.
    async fn read_changelog<T: Send + 'static>(
        &self,
        limit: &BlockingReads,
        contains_keys: impl Fn(&KeyRange) -> bool + Send + 'static,
        after: Timestamp,
        read: impl FnOnce(&ShardState, &dyn View) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let replica = self.group.replica();
        check_not_truncated(&replica.state(), after)?;
        let hold = match self.context.gc_watermarks.protect(self.group.id(), after) {
            Ok(hold) => hold,
            Err(error) => {
                // If the changelog has just been truncated, prefer the error that says where it now begins.
                check_not_truncated(&replica.state(), after)?;
                return Err(error);
            }
        };
        let read = limit.run(move || {
            let _hold = hold;
            let (state, view) = replica.state_and_view(contains_keys)?;
            // Check again, since a snapshot from the leader may have replaced the data in between.
            check_not_truncated(&replica.state(), after)?;
            read(&state, &*view)
        });
        read.await
    }
}

/// Counters that show whether a replica may have new changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ChangeCounters {
    entries: u64,
    locks: u64,
}

/// Decides whether a wait for changes must read the changelog.
///
/// The changelog is read if its [`ChangeCounters`] have changed since the last read, and once more after the
/// timeout. It is read up to `closed_after`: the closed timestamp *after* the counters were read. The read
/// must include all changes that the counters include. Otherwise, a change could be missed, because the
/// changelog is not read again while the counters stay the same.
///
/// If the counters are the same and the shard has no locks, there are no new changes. This is certain only up
/// to `closed_before`: the closed timestamp *before* the counters were read. A later change may have been
/// applied just after the counters were read.
struct ChangeDetector {
    /// The timestamp up to which there are certainly no new changes.
    unchanged_through: Timestamp,
    /// The counters at the time when the changelog was last read.
    last_read: Option<ChangeCounters>,
}

impl ChangeDetector {
    /// Returns the timestamp up to which the changelog must be read now, or `None` if it need not be read.
    /// `closed_before` and `closed_after` are the closed timestamps before and after `counters` were read.
    /// `at_end` is true for the last check, after the timeout.
    fn next_read(
        &mut self,
        closed_before: Timestamp,
        counters: ChangeCounters,
        closed_after: Timestamp,
        at_end: bool,
    ) -> Option<Timestamp> {
        // If the changelog has no new rows and the shard has no locks, there are no new changes.
        let is_same = self.last_read == Some(counters);
        if is_same && counters.locks == 0 {
            self.unchanged_through = self.unchanged_through.max(closed_before);
        }
        let has_new_time = closed_after > self.unchanged_through;
        let is_due = at_end || !is_same;
        (has_new_time && is_due).then_some(closed_after)
    }

    /// Records that the changelog was read up to `through`, and that no changes were found. Returns true if
    /// the read made progress but stopped before `up_to`, for example at the row limit. The caller must then
    /// read again immediately.
    fn record_read(
        &mut self,
        counters: ChangeCounters,
        up_to: Timestamp,
        through: Timestamp,
    ) -> bool {
        let advanced = through > self.unchanged_through;
        self.unchanged_through = self.unchanged_through.max(through);
        if advanced && through < up_to {
            return true;
        }
        self.last_read = Some(counters);
        false
    }
}

/// Returns the request for a page of changes after `after`, up to `up_to`. With [`WaitContent::Timestamp`],
/// the page is as small as possible, because it only shows whether there are any changes.
fn request(
    range: &KeyRange,
    after: Timestamp,
    up_to: Timestamp,
    content: WaitContent,
) -> ChangesRequest {
    let (before_images, max_bytes) = match content {
        WaitContent::Timestamp => (false, 1),
        WaitContent::Changes { before_images } => (before_images, limits::MAX_PAGE_BYTES),
    };
    ChangesRequest {
        range: range.clone(),
        after,
        up_to,
        before_images,
        max_bytes,
        max_rows: MAX_ROWS,
        max_before_bytes: limits::MAX_BEFORE_IMAGE_BYTES,
    }
}

/// Fails permanently if a page doesn't fit into a message. Sending it would break the session, and the subscriber
/// would retry for ever. `ChangesPagePlan` prevents such pages.
fn check_page_size(size_bytes: usize, through: Timestamp) -> Result<()> {
    if size_bytes <= limits::MAX_CHANGES_PAGE_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the changes up to {through} need {size_bytes} bytes, but a page is limited to {}; subscribe to fewer \
         keys, or start again with a scan",
        limits::MAX_CHANGES_PAGE_BYTES
    )))
}

fn empty_page(through: Timestamp) -> ChangesPage {
    ChangesPage {
        transactions: Vec::new(),
        through,
        rest: None,
    }
}

/// Returns an error if changes after the timestamp `after` have been deleted from the changelog.
fn check_not_truncated(state: &ShardState, after: Timestamp) -> Result<()> {
    if after >= state.truncated {
        return Ok(());
    }
    Err(Error::truncated(
        format!(
            "the changes after {after} no longer exist: the changelog of shard {} was truncated up to {}; \
             start again with a scan, and subscribe from its timestamp",
            state.descriptor.id, state.truncated
        ),
        state.truncated,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::barrier::ReadWriteSet;
    use crate::single_replica::SingleReplica;
    use kvorum_types::codec::keyspace;

    fn ts(ts: u64) -> Timestamp {
        Timestamp(ts)
    }

    /// Waits for changes to user keys after a timestamp. Returns the timestamps of the changes, and the
    /// result of the wait.
    async fn next_changes(replica: &Replica, after: Timestamp) -> (Vec<Timestamp>, ChangesWait) {
        let content = WaitContent::Changes {
            before_images: false,
        };
        let range = keyspace::user_range(&KeyRange::all());
        let waited = replica
            .wait_for_changes(&range, after, content, Duration::from_secs(60))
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
        let blocked = replica.changes(&range, start, now, false, soon).await;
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

    #[test]
    fn a_page_that_fits_into_no_message_is_a_permanent_error() {
        assert_eq!(
            check_page_size(limits::MAX_CHANGES_PAGE_BYTES, ts(1)),
            Ok(())
        );
        let error = check_page_size(limits::MAX_MESSAGE_BYTES, ts(1)).expect_err("too large");
        assert_eq!(error.kind, kvorum_types::ErrorKind::Invalid);
    }

    #[test]
    fn changes_between_two_checks_are_never_skipped() {
        let empty = ChangeCounters {
            entries: 5,
            locks: 0,
        };
        let changed = ChangeCounters {
            entries: 6,
            locks: 0,
        };
        let mut detector = ChangeDetector {
            unchanged_through: ts(10),
            last_read: None,
        };
        assert_eq!(
            detector.next_read(ts(20), empty, ts(20), false),
            Some(ts(20)),
            "the first check always reads"
        );
        assert!(!detector.record_read(empty, ts(20), ts(20)));
        // The change at 25 is applied right after the counters were read. Its timestamp is closed, but the
        // counters don't include the change yet.
        assert_eq!(detector.next_read(ts(20), empty, ts(25), false), None);
        assert_eq!(detector.unchanged_through, ts(20), "25 was not checked");
        assert_eq!(
            detector.next_read(ts(25), changed, ts(25), false),
            Some(ts(25)),
            "the next check finds it"
        );
        // The last check, after the timeout, reads the changelog even if the counters are unchanged.
        let mut detector = ChangeDetector {
            unchanged_through: ts(20),
            last_read: Some(empty),
        };
        assert_eq!(
            detector.next_read(ts(20), empty, ts(25), true),
            Some(ts(25))
        );
    }

    #[test]
    fn an_idle_shard_needs_no_reads() {
        let idle = ChangeCounters {
            entries: 5,
            locks: 0,
        };
        let mut detector = ChangeDetector {
            unchanged_through: ts(20),
            last_read: Some(idle),
        };
        assert_eq!(detector.next_read(ts(30), idle, ts(30), false), None);
        assert_eq!(
            (
                detector.unchanged_through,
                detector.next_read(ts(31), idle, ts(31), true)
            ),
            (ts(30), None)
        );
        // The shard has a lock. The transaction that holds it may still be committed at or below the closed
        // timestamp, so the changelog must be read.
        let locked = ChangeCounters {
            entries: 5,
            locks: 1,
        };
        assert_eq!(
            detector.next_read(ts(40), locked, ts(40), false),
            Some(ts(40))
        );
        assert!(
            detector.record_read(locked, ts(40), ts(35)),
            "either a row limit or a lock: read again"
        );
        assert_eq!(
            detector.next_read(ts(40), locked, ts(40), false),
            Some(ts(40))
        );
        assert!(
            !detector.record_read(locked, ts(40), ts(35)),
            "a lock: wait until it is released"
        );
        assert_eq!(
            (
                detector.next_read(ts(50), locked, ts(50), false),
                detector.unchanged_through
            ),
            (None, ts(35))
        );
        assert_eq!(
            detector.next_read(
                ts(50),
                ChangeCounters {
                    entries: 6,
                    locks: 0
                },
                ts(50),
                false
            ),
            Some(ts(50))
        );
    }

    #[test]
    fn a_read_that_ended_early_is_continued_at_once() {
        let counters = ChangeCounters {
            entries: 9,
            locks: 0,
        };
        let mut detector = ChangeDetector {
            unchanged_through: ts(10),
            last_read: None,
        };
        assert_eq!(
            detector.next_read(ts(20), counters, ts(20), false),
            Some(ts(20))
        );
        assert!(detector.record_read(counters, ts(20), ts(15)));
        assert_eq!(
            detector.next_read(ts(20), counters, ts(20), false),
            Some(ts(20)),
            "the first read didn't cover everything"
        );
    }
}
