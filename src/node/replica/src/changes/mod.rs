//! Reads the changelog of a replica, and waits for new changes.
//!
//! ```text
//! changes            one page up to a given timestamp; first waits until the replica has all writes up to it
//! count_changes      the approximate number of changes to some keys after a timestamp
//! wait_for_changes   a long poll: checks after entries are applied, until there is a change or the timeout passes
//! ```
//!
//! A replica has all changes up to its *closed timestamp*. A page also ends before the lock of an unfinished
//! transaction, which may still commit. The wait is in `long_poll`.

mod announcements;
mod detector;
mod long_poll;
#[cfg(test)]
mod long_poll_tests;

use tokio::time::Instant;

use crate::blocking_reads::BlockingReads;
use crate::reads::ReadSource;
use crate::replica::Replica;
use crate::tuning::{MAX_CHANGELOG_ROWS, MAX_COUNTED_ROWS};
use kvorum_rows::engine::View;
use kvorum_shard::{self as shard, ChangesPage, ChangesPagePlan, ChangesRequest, ShardState};
use kvorum_types::{Error, KeyRange, Result, Timestamp, limits};
pub use long_poll::{ChangesWait, WaitContent};

impl Replica {
    /// Returns a page of the changes in the sorted `ranges` with timestamps above `after`, up to `up_to`. If an
    /// unfinished transaction holds locks in them, the page ends before the changes that this transaction
    /// may still make. Any replica can serve this request.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated past `after`. `Unavailable` if
    /// the replica hasn't applied all commands up to `up_to` before the deadline. `Invalid` if `up_to` is in
    /// the future.
    pub async fn changes(
        &self,
        ranges: &[KeyRange],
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

        let request = page_request(ranges, after, up_to, WaitContent::Changes { before_images });
        let read = move |state: &ShardState, view: &dyn View| {
            let mut plan = ChangesPagePlan::new(view, state, &request)?;
            check_page_size(plan.max_page_bytes(&request), plan.through)?;
            let blocked_by = plan.blocked_by.take();
            let page = plan.read_values(view, &request)?;
            Ok((page, blocked_by))
        };
        let span = shard::span_of(ranges);
        let limit = &self.context.read_limits().pages;
        let contains_keys = move |shard_range: &KeyRange| shard_range.covers(&span);
        let (page, blocked_by) = self
            .read_changelog(limit, contains_keys, after, read)
            .await?;

        // The page has ended before a lock, so ask for its release.
        if let Some(lock) = blocked_by {
            self.report_blocking(&lock);
        }
        Ok((page, source))
    }

    /// Returns the number of changes in the sorted `ranges` with timestamps above `after`. It is an estimate if the shard
    /// has more than 10,000 changes since then. Changes that this replica has not applied yet are not counted.
    ///
    /// # Errors
    ///
    /// `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated past `after`.
    pub async fn count_changes(&self, ranges: Vec<KeyRange>, after: Timestamp) -> Result<u64> {
        let count = move |state: &ShardState, view: &dyn View| {
            shard::count_changes_in(view, state, &ranges, after, MAX_COUNTED_ROWS)
        };
        self.read_changelog(&self.context.read_limits().pages, |_| true, after, count)
            .await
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

        let read_with_hold = move || {
            let _hold = hold;
            let (state, view) = replica.state_and_view(contains_keys)?;
            // Check again, since a snapshot from the leader may have replaced the data in between.
            check_not_truncated(&replica.state(), after)?;
            read(&state, &*view)
        };
        limit.run(read_with_hold).await
    }
}

/// Returns the request for a page of changes after `after`, up to `up_to`. With [`WaitContent::Timestamp`],
/// the page is as small as possible, because it only shows whether there are any changes.
fn page_request(
    ranges: &[KeyRange],
    after: Timestamp,
    up_to: Timestamp,
    content: WaitContent,
) -> ChangesRequest {
    let (before_images, max_bytes) = match content {
        WaitContent::Timestamp => (false, 1),
        WaitContent::Changes { before_images } => (before_images, limits::MAX_PAGE_BYTES),
    };
    ChangesRequest {
        ranges: ranges.to_vec(),
        after,
        up_to,
        before_images,
        max_bytes,
        max_rows: MAX_CHANGELOG_ROWS,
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

    #[test]
    fn a_page_that_fits_into_no_message_is_a_permanent_error() {
        assert_eq!(
            check_page_size(limits::MAX_CHANGES_PAGE_BYTES, Timestamp(1)),
            Ok(())
        );
        let error =
            check_page_size(limits::MAX_MESSAGE_BYTES, Timestamp(1)).expect_err("too large");
        assert_eq!(error.kind, kvorum_types::ErrorKind::Invalid);
    }
}
