//! The background task of a subscription: reads the changelog of every shard and delivers complete
//! transactions.
//!
//! If all subscribed keys are in one shard, the task sends one long poll after another. Each long poll
//! returns new changes as soon as the replica has applied them:
//!
//! ```text
//!            long poll             long poll
//! shard 1  |------ 2 changes -|  |--- 1 change -|
//! ```
//!
//! With several shards, a transaction is complete only when all shards have reached its timestamp. So the
//! task works in rounds while there are changes. Each round takes a new timestamp, and reads all changes up
//! to this timestamp from every shard. When a round finds nothing, the task waits with one long poll at each
//! shard. The first long poll that reports changes starts the next round:
//!
//! ```text
//!            up to 50            up to 62            long polls           up to 75
//! shard 1  |- 2 changes -|     |- nothing -|     |--- changes at 75 |   |- 1 change -|
//! shard 2  |- 1 change --|     |- nothing -|     |------------------    |- nothing --|
//! ```
//!
//! The *merger* buffers the pages of the shards, and joins the parts of each transaction. Its *watermark* is the
//! timestamp up to which it knows the changes of all shards.
//!
//! The merger returns a transaction once the watermark has reached its timestamp. A *page* has the changes of one shard
//! in an interval of time. A *batch* is a list of events that is sent to the application together.
//!
//! The application can *request progress* up to a timestamp, which is then the `progress_target`. It wants to learn
//! soon that it has all changes up to there, so the task starts a round without waiting for its long polls.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::StreamExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::long_polls::LongPolls;
use super::shard_request::ShardRequest;
use super::{ChangeEvent, Delivery, Oversized, Since};
use crate::tuning;
use crate::{Client, ScanOptions};
use kvorum_changelog::{ChangelogMerger, ChangelogRequest, Cursor, CursorState};
use kvorum_pacing::Backoff;
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, KeyRange, ReadAt, Result, Timestamp, key_after};

pub(super) struct Subscriber {
    pub(super) client: Client,
    pub(super) origin: Arc<Cursor>,
    pub(super) key_ranges: Vec<KeyRange>,
    pub(super) before_images: bool,
    /// The limit for [`ChangelogMerger::with_max_changes`], and what happens to a larger transaction.
    pub(super) limit: Option<(usize, Oversized)>,
    pub(super) sender: mpsc::Sender<Result<Vec<Delivery>>>,
    /// The timestamp up to which the application has requested progress. A request interrupts the wait for long polls.
    pub(super) progress_target: watch::Receiver<Timestamp>,
    /// The value of `progress_target` if it was still in the future when the last round began, and zero otherwise. A
    /// round can't reach such a target. If it interrupted the wait, rounds would follow each other without a pause.
    pub(super) future_target: Timestamp,
}

/// The result of reading one page from each shard.
#[derive(Default)]
struct FetchedPages {
    /// Whether at least one shard has made progress.
    has_advanced: bool,
    /// The last error that a retry may avoid.
    transient_error: Option<Error>,
}

enum WaitOutcome {
    /// A shard has new changes up to this timestamp. If all subscribed keys are in this shard, the long poll
    /// has already returned these changes.
    NewChanges(Timestamp),
    ProgressRequested,
    TimedOut,
}

impl Subscriber {
    pub(super) async fn run(mut self, since: Since) {
        if let Err(error) = self.stream_from(since).await {
            // The send fails only if the application has dropped the stream.
            let _ = self.sender.send(Err(error)).await;
        }
    }

    async fn stream_from(&mut self, since: Since) -> Result<()> {
        let is_oldest = since == Since::Oldest;
        let position = self
            .retry(|| self.client.resolve_start(&self.key_ranges, &since))
            .await?;
        let mut after = match position {
            CursorState::Streaming { after } => after,
            CursorState::Scanning { at, next } => self.scan(at, next).await?,
        };
        loop {
            let mut merger = ChangelogMerger::new(self.key_ranges.clone(), after)?
                .with_max_changes(self.limit.map(|(max_changes, _)| max_changes));
            match self.stream_changes(&mut merger, after).await {
                // The changelog was truncated before any change was delivered. Continue with the oldest
                // change that is left.
                Err(Error {
                    oldest: Some(oldest),
                    ..
                }) if is_oldest && merger.watermark() == after => {
                    after = oldest;
                }
                ended => return ended,
            }
        }
    }

    async fn stream_changes(
        &mut self,
        merger: &mut ChangelogMerger,
        after: Timestamp,
    ) -> Result<()> {
        let mut long_polls = LongPolls::new();
        loop {
            let now = self.retry(|| self.client.timestamp()).await?;
            if after > now {
                return Err(Error::invalid(format!(
                    "timestamp {after} is in the future; the newest one is {now}. Start at \
                     {now} or an earlier timestamp"
                )));
            }

            let round_end = self.begin_round(merger.watermark(), now);
            let has_changes = self.fetch_up_to(merger, round_end).await?;

            // While several shards have changes, one round follows another.
            let shards = self.request_for_each_shard(merger).len();
            if has_changes && shards > 1 {
                let shards = u32::try_from(shards).unwrap_or(u32::MAX);
                sleep(tuning::ROUND_PAUSE.max(tuning::ROUND_PAUSE_PER_SHARD * shards)).await;
                continue;
            }

            self.follow_long_polls(merger, &mut long_polls).await?;
        }
    }

    /// Updates `future_target`, and returns the timestamp up to which the new round reads.
    fn begin_round(&mut self, watermark: Timestamp, now: Timestamp) -> Timestamp {
        let requested_ts = *self.progress_target.borrow();
        if requested_ts > now {
            // No round can reach this target yet. The regular progress events will reach it later.
            self.future_target = requested_ts;
            return now;
        }

        self.future_target = Timestamp::ZERO;
        if requested_ts > watermark {
            // The application waits for this timestamp. End there, so as not to wait for writes with later ones.
            return requested_ts;
        }
        now
    }

    /// Delivers the results of long polls. Returns when the next round must start.
    async fn follow_long_polls(
        &mut self,
        merger: &mut ChangelogMerger,
        long_polls: &mut LongPolls,
    ) -> Result<()> {
        loop {
            let before = merger.watermark();
            match self.wait_for_long_polls(merger, long_polls).await? {
                // The long poll has returned the changes itself.
                WaitOutcome::NewChanges(available_ts) if available_ts <= merger.watermark() => {
                    self.deliver(merger).await?;
                    self.send_progress(merger.position()).await?;
                }
                // Read the changes of the other shards up to the reported timestamp. Requesting a new
                // timestamp would cost another round trip.
                WaitOutcome::NewChanges(available_ts) => {
                    self.fetch_up_to(merger, available_ts).await?;
                    return Ok(());
                }
                WaitOutcome::ProgressRequested => return Ok(()),
                WaitOutcome::TimedOut => self.send_progress(merger.position()).await?,
            }

            if merger.watermark() > before {
                long_polls.record_progress();
            } else if long_polls.are_stalled() {
                // Each long poll advances the watermark, even if there are no changes. So the replicas may be cut off
                // from their leaders. Start a round, which tries other replicas.
                return Ok(());
            }
        }
    }

    /// Reads all changes up to `round_end` and delivers complete transactions. Returns whether any transaction
    /// was delivered.
    async fn fetch_up_to(
        &self,
        merger: &mut ChangelogMerger,
        round_end: Timestamp,
    ) -> Result<bool> {
        let mut sent_any = false;
        let mut last_warning_at = Instant::now();
        let mut lock_backoff = tuning::LOCKED_BACKOFF;
        let mut deadline = tuning::CHANGES_CALL_DEADLINE;
        while merger.watermark() < round_end {
            let before = merger.watermark();
            let FetchedPages {
                has_advanced,
                transient_error,
            } = self.fetch_pages(merger, round_end, deadline).await?;
            sent_any |= self.deliver(merger).await?;

            if let Some(error) = transient_error {
                // On a narrow link, a page with a large transaction needs longer.
                deadline = (2 * deadline).min(tuning::MAX_CHANGES_CALL_DEADLINE);
                warn_occasionally(&mut last_warning_at, &error);
                sleep(Backoff::REQUEST.steady_delay()).await;
            } else if has_advanced {
                lock_backoff.reset();
            } else {
                // No shard has made progress, because running transactions hold locks. Wait for these
                // transactions to end.
                lock_backoff.wait().await;
            }
            if merger.watermark() > before {
                self.send_progress(merger.position()).await?;
            }
        }
        Ok(sent_any)
    }

    /// Reads one page from each shard that is behind `round_end`, and passes the pages to the merger.
    async fn fetch_pages(
        &self,
        merger: &mut ChangelogMerger,
        round_end: Timestamp,
        deadline: Duration,
    ) -> Result<FetchedPages> {
        let client = self.client.with_deadline(deadline);
        let share_bytes = tuning::CHANGES_BUFFER_BYTES / merger.ranges().len().max(1);
        let mut requests = merger.next_requests(share_bytes);
        requests.retain(|request| request.after < round_end);
        let requests = self.split_by_shard(requests.into_iter());

        // `up_to` is the timestamp up to which changes are requested. It falls below `round_end` when arriving pages fill
        // the buffer. So each request reads it only when it is about to be sent, and is skipped if its shard has
        // already reached it.
        let up_to = AtomicU64::new(read_ahead_limit(merger, round_end).0);
        let mut pages = futures::stream::iter(requests)
            .map(|request| (request, Timestamp(up_to.load(Ordering::Relaxed))))
            .filter(|(request, up_to)| std::future::ready(request.after < *up_to))
            .map(|(request, up_to)| client.changes_up_to(request, up_to, self.before_images))
            .buffer_unordered(tuning::CHANGES_CONCURRENT_SHARDS);

        let mut fetched = FetchedPages::default();
        while let Some(page) = pages.next().await {
            match page {
                Ok(page) => {
                    // A page that ends where it starts covers no time, because a transaction's lock holds the shard back.
                    let is_locked = page.after == page.through;
                    let is_new = merger.accept(page)?;
                    fetched.has_advanced |= is_new && !is_locked;
                    up_to.store(read_ahead_limit(merger, round_end).0, Ordering::Relaxed);
                }
                Err(error) if is_transient(&error) => fetched.transient_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        Ok(fetched)
    }

    /// Delivers all complete transactions. Returns whether any transaction was delivered.
    async fn deliver(&self, merger: &mut ChangelogMerger) -> Result<bool> {
        let mut sent_any = false;
        loop {
            let mut batch = Vec::new();
            let mut size_bytes = 0;
            while batch.len() < tuning::MAX_CHANGES_BATCH_EVENTS
                && size_bytes < tuning::MAX_CHANGES_BATCH_BYTES
                && let Some(changes) = merger.next()
            {
                // The merger returns a transaction without changes in place of one that is too large.
                if let Some((max_changes, Oversized::Fail)) = self.limit
                    && changes.changes.is_empty()
                {
                    self.send(batch).await?;
                    return Err(too_large(changes.commit_ts, max_changes));
                }
                size_bytes += changes.encoded_bytes();
                let position = CursorState::Streaming {
                    after: changes.commit_ts,
                };
                batch.push(self.delivery(ChangeEvent::Changes(changes), position));
            }

            if batch.is_empty() {
                return Ok(sent_any);
            }
            sent_any = true;
            self.send(batch).await?;
        }
    }

    async fn send_progress(&self, after: Timestamp) -> Result<()> {
        let progress = self.delivery(
            ChangeEvent::Progress(after),
            CursorState::Streaming { after },
        );
        self.send(vec![progress]).await
    }

    fn delivery(&self, event: ChangeEvent, position: CursorState) -> Delivery {
        Delivery {
            event,
            position,
            origin: Arc::clone(&self.origin),
        }
    }

    async fn send(&self, batch: Vec<Delivery>) -> Result<()> {
        self.sender
            .send(Ok(batch))
            .await
            .map_err(|_| stream_dropped())
    }

    /// Waits until a shard has changes, progress is requested, or `PROGRESS_INTERVAL` has passed. Long
    /// polls that have not ended are kept for the next call, because they can't be cancelled at the node.
    async fn wait_for_long_polls(
        &mut self,
        merger: &mut ChangelogMerger,
        long_polls: &mut LongPolls,
    ) -> Result<WaitOutcome> {
        // Return after this time even if nothing has happened. The caller then reports its progress or, if a
        // shard was unreachable, tries other replicas.
        let until = Instant::now() + tuning::PROGRESS_INTERVAL;
        let future_target = self.future_target;
        self.start_long_polls(merger, long_polls);
        loop {
            // Restart the long polls that have ended without changes.
            let restart_at = long_polls.restart_at();
            if restart_at.is_some_and(|at| at <= Instant::now()) {
                self.start_long_polls(merger, long_polls);
                continue;
            }
            tokio::select! {
                waited = long_polls.next() => {
                    match waited {
                        Ok((page, available_ts)) => {
                            // Changes up to the watermark have already been read by an earlier round.
                            let is_new = available_ts > merger.watermark();
                            merger.accept(page)?;
                            if is_new {
                                return Ok(WaitOutcome::NewChanges(available_ts));
                            }
                        }
                        // Some of the changes that this long poll requested have been truncated. The
                        // subscriber has already read the truncated changes, so nothing is missing.
                        Err(Error { oldest: Some(oldest), .. }) if oldest <= merger.watermark() => {}
                        Err(error) if is_transient(&error) => {
                            tracing::debug!(%error, "waiting for changes of a shard failed; retrying");
                        }
                        Err(error) => return Err(error),
                    }
                }
                changed = self
                    .progress_target
                    .wait_for(|target| *target > merger.watermark() && *target != future_target) =>
                {
                    return changed.map(|_| WaitOutcome::ProgressRequested).map_err(|_| stream_dropped());
                }
                () = sleep_until(restart_at.map_or(until, |at| at.min(until))) => {
                    if Instant::now() >= until {
                        return Ok(WaitOutcome::TimedOut);
                    }
                }
            }
        }
    }

    /// Starts a long poll for every key range that doesn't have one in progress.
    fn start_long_polls(&self, merger: &ChangelogMerger, long_polls: &mut LongPolls) {
        let requests = self.request_for_each_shard(merger);
        long_polls.start(&self.client, requests, self.before_images);
    }

    /// Returns the next request for each shard, however many of its changes are already buffered.
    fn request_for_each_shard(&self, merger: &ChangelogMerger) -> Vec<ShardRequest> {
        let no_buffer_limit = usize::MAX;
        self.split_by_shard(merger.next_requests(no_buffer_limit).into_iter())
    }

    /// Splits requests at the shard boundaries in the cached map, and joins those of one shard. If the map is outdated, a reply may cover
    /// only a part of the range. The rest is then requested again.
    fn split_by_shard(
        &self,
        requests: impl Iterator<Item = ChangelogRequest>,
    ) -> Vec<ShardRequest> {
        let router = self.client.connection.shared.map.router();
        let mut parts = Vec::new();
        for ChangelogRequest { range, after } in requests {
            for range in router.split_by_shard(&range) {
                parts.push(ChangelogRequest { range, after });
            }
        }
        ShardRequest::group(parts, &self.key_ranges, |key| router.shard_of(key))
    }

    /// Repeats an operation until it succeeds or fails permanently.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        operation: impl Fn() -> F,
    ) -> Result<T> {
        let mut last_warning_at = Instant::now();
        loop {
            match operation().await {
                Err(error) if is_transient(&error) => {
                    warn_occasionally(&mut last_warning_at, &error);
                    sleep(Backoff::REQUEST.steady_delay()).await;
                }
                result => return result,
            }
        }
    }

    /// Delivers all rows at the timestamp `at`, starting with the key `next`. Returns `at`, so that the
    /// caller continues with the changes after this timestamp.
    async fn scan(&self, at: Timestamp, mut next: Bytes) -> Result<Timestamp> {
        for range in &self.key_ranges {
            if range.end.as_ref().is_some_and(|end| *end <= next) {
                continue;
            }
            next = next.max(range.start.clone());
            // After an error, continue after the last delivered row.
            while let Err(error) = self.scan_range(at, &mut next, range.end.clone()).await {
                if !is_transient(&error) {
                    return Err(error);
                }
                sleep(Backoff::REQUEST.steady_delay()).await;
            }
        }
        self.send_progress(at).await?;
        Ok(at)
    }

    async fn scan_range(&self, at: Timestamp, start: &mut Bytes, end: Option<Bytes>) -> Result<()> {
        let options = ScanOptions {
            start: start.clone(),
            end,
            with_expired: true,
            ..ScanOptions::default()
        };
        let mut scan = self.client.scan_as_of(options, ReadAt::Snapshot(at));
        let mut batch = Vec::new();
        let mut size_bytes = 0;
        while let Some(row) = scan.next().await {
            let row = match row {
                Ok(row) => row,
                Err(error) => {
                    self.send(batch).await?;
                    return Err(error);
                }
            };
            *start = key_after(&row.key);
            let position = CursorState::Scanning {
                at,
                next: start.clone(),
            };
            size_bytes += row.key.len() + row.record.value.len();
            batch.push(self.delivery(ChangeEvent::Row(row), position));
            if batch.len() >= tuning::MAX_CHANGES_BATCH_EVENTS
                || size_bytes >= tuning::MAX_CHANGES_BATCH_BYTES
            {
                size_bytes = 0;
                self.send(std::mem::take(&mut batch)).await?;
            }
        }
        self.send(batch).await
    }
}

/// Returns the timestamp up to which to request changes. This is `round_end` while the buffer has room.
///
/// Buffered changes can only be delivered once all shards have reached their timestamp, so reading must continue when
/// the buffer is full. But if it continued up to `round_end`, a page of every shard would be buffered. The limit is then
/// the lowest position of any range with buffered changes: that is just enough to deliver the changes of that range.
fn read_ahead_limit(merger: &ChangelogMerger, round_end: Timestamp) -> Timestamp {
    if merger.buffered() <= tuning::CHANGES_BUFFER_BYTES {
        return round_end;
    }
    let buffering = merger.ranges().iter().filter(|range| range.buffered > 0);
    buffering
        .map(|range| range.position)
        .fold(round_end, Timestamp::min)
}

fn too_large(commit_ts: Timestamp, max_changes: usize) -> Error {
    let message = format!(
        "the transaction at {commit_ts} has more than {max_changes} changes or 16 MiB, which is the limit of this \
         subscription; start again with a scan"
    );
    Error::truncated(message, commit_ts)
}

/// Returns the error that ends the task if it notices the drop before it is aborted. Nobody receives this error.
fn stream_dropped() -> Error {
    Error::denied("the stream of changes was dropped")
}

/// Logs a warning about a transient error, but at most once in `CHANGES_WARN_INTERVAL`.
pub(super) fn warn_occasionally(last_warning_at: &mut Instant, error: &Error) {
    if last_warning_at.elapsed() >= tuning::CHANGES_WARN_INTERVAL {
        tracing::warn!(%error, "changes can't be read at the moment; retrying");
        *last_warning_at = Instant::now();
    }
}
