//! The long polls with which a subscription waits for changes, one at each shard.
//!
//! A long poll that ends without changes is started again. With many shards, each one waits longer, so that the rate of
//! requests of an idle subscription hardly depends on the number of shards. The ranges in one shard share a long poll, but each of them
//! costs the replica some work, so they count as several shards. They also wait longer in a process with very many subscriptions.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep};

use super::pages::page_from_proto;
use super::shard_request::ShardRequest;
use crate::Client;
use crate::tuning;
use kvorum_changelog::ChangelogPage;
use kvorum_pacing::Backoff;
use kvorum_protocol::v1;
use kvorum_types::{KeyRange, Result, Timestamp};

/// The number of [`LongPolls`] in this process.
static SUBSCRIPTIONS: AtomicU32 = AtomicU32::new(0);

/// A page of changes, and the timestamp up to which changes are available. If the subscribed keys are in several shards,
/// the page contains no changes: the next round reads them from all shards.
type PollResult = Result<(ChangelogPage, Timestamp)>;

pub(super) struct LongPolls {
    in_progress: FuturesUnordered<BoxFuture<'static, (KeyRange, PollResult)>>,
    /// The key ranges of the long polls in progress.
    waiting_ranges: HashSet<KeyRange>,
    /// The number of shards and further ranges at the last start.
    shards: u32,
    restart_at: Option<Instant>,
    /// When the long polls last advanced the subscription.
    advanced_at: Instant,
}

impl Drop for LongPolls {
    fn drop(&mut self) {
        SUBSCRIPTIONS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl LongPolls {
    pub fn new() -> Self {
        SUBSCRIPTIONS.fetch_add(1, Ordering::Relaxed);
        Self {
            in_progress: FuturesUnordered::new(),
            waiting_ranges: HashSet::new(),
            shards: 0,
            restart_at: None,
            advanced_at: Instant::now(),
        }
    }

    pub fn record_progress(&mut self) {
        self.advanced_at = Instant::now();
    }

    /// Whether the long polls should have advanced the subscription by now.
    pub fn are_stalled(&self) -> bool {
        self.advanced_at.elapsed() > self.wait() + tuning::MIN_POLL_WAIT / 2
    }

    /// Returns how long a long poll lasts if there are no changes.
    fn wait(&self) -> Duration {
        wait_for(self.shards, SUBSCRIPTIONS.load(Ordering::Relaxed))
    }

    /// Returns when to call [`start`](Self::start) again, or `None` if no long poll has ended since the last call.
    pub fn restart_at(&self) -> Option<Instant> {
        self.restart_at
    }

    /// Starts a long poll for each request that doesn't have one in progress. There must be one request for each shard.
    pub fn start(&mut self, client: &Client, requests: Vec<ShardRequest>, before_images: bool) {
        let ranges: usize = requests.iter().map(ShardRequest::range_count).sum();
        self.shards = u32::try_from(ranges).unwrap_or(u32::MAX);
        let is_one_shard = requests.len() == 1;
        self.restart_at = None;
        for request in requests {
            let span = request.span();
            if self.waiting_ranges.insert(span.clone()) {
                let wait = v1::ChangesPageRequest {
                    wait_ms: self.wait().as_millis() as u32,
                    new_changes: is_one_shard,
                    before_images,
                    ..request.into_proto()
                };
                self.in_progress
                    .push(Box::pin(poll(client.clone(), span, wait)));
            }
        }
    }

    /// Waits until a long poll ends. This method is cancel-safe.
    pub async fn next(&mut self) -> PollResult {
        let Some((range, result)) = self.in_progress.next().await else {
            return std::future::pending().await;
        };
        self.waiting_ranges.remove(&range);
        let pause = Duration::from_millis((self.shards / tuning::SHARDS_PER_RESTART_MS).into());
        self.restart_at.get_or_insert(Instant::now() + pause);
        result
    }
}

fn wait_for(shards: u32, subscriptions: u32) -> Duration {
    let min_wait = (tuning::POLL_WAIT_PER_SUBSCRIPTION * subscriptions)
        .clamp(tuning::MIN_POLL_WAIT, tuning::MAX_SHARED_POLL_WAIT);
    (tuning::POLL_WAIT_PER_SHARD * shards).clamp(min_wait, tuning::MAX_POLL_WAIT)
}

async fn poll(
    client: Client,
    span: KeyRange,
    wait: v1::ChangesPageRequest,
) -> (KeyRange, PollResult) {
    let after = Timestamp(wait.after_ts);
    let waited = async {
        let reply = client.connection.changes_page(wait).await?;
        if reply
            .range
            .as_ref()
            .is_some_and(|covered| covered.end != span.end)
        {
            // The shard was split, and no long poll waits at the new shard yet.
            client.connection.shared.refresh_map(None);
        }
        let available_ts = Timestamp(reply.available_ts);
        Ok((page_from_proto(after, reply)?, available_ts))
    };
    let waited = waited.await;
    if waited.is_err() {
        sleep(Backoff::URGENT.steady_delay()).await;
    }
    (span, waited)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::MAX_POLL_WAIT;

    #[test]
    fn many_idle_subscriptions_poll_less_often() {
        let polls_per_s = |count| u128::from(count) * 1000 / wait_for(1, count).as_millis();
        assert_eq!([1, 250, 750, 1000].map(polls_per_s), [2, 500, 500, 666]);
        assert_eq!(wait_for(1000, 1000), MAX_POLL_WAIT);
    }
}
