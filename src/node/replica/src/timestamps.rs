//! Combines a node's requests for timestamps, so that at most one request to the oracle is pending at a time.
//!
//! ```text
//! take(2)  ──> request for 2 ──> timestamps 1-2
//! take(1)      wait ────────────────────────────> request for 3 ──> timestamps 3-5
//! take(2)           wait ───────────────────────>
//! ```
//!
//! A call that arrives after a request was sent is served by the next request. So a call always gets
//! timestamps that are larger than all timestamps that were allocated before the call. For the same reason,
//! unused timestamps and late replies are discarded.
//!
//! The batcher also remembers the newest reply, and estimates the oracle's clock from it. Timestamps can be ahead of
//! this clock, by their *lead*: a new oracle starts above the *ceiling*, the limit that the previous one has stored.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::tuning::{ORACLE_QUEUE_LENGTH, ORACLE_REQUEST_TIMEOUT};
use kvorum_multiraft::{LeaderReply, LeaderToken};
use kvorum_oracle::tuning::CEILING_AHEAD_MS;
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result, Timestamp};

/// The maximum number of timestamps that one request to the oracle can allocate.
pub const MAX_COUNT: u64 = 65_536;

/// The oracle's reply to a request for consecutive timestamps.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Allocation {
    pub first: Timestamp,
    /// How far `first` was ahead of the oracle's clock. A new oracle begins at the old ceiling, up to five seconds ahead.
    pub lead_ms: u64,
}

/// Allocates timestamps: the timestamp oracle, or a substitute in tests.
pub trait TimestampSource: Send + Sync + 'static {
    /// Allocates `count` consecutive timestamps.
    fn allocate(&self, count: u64) -> BoxFuture<'_, Result<Allocation>>;

    /// See [`TimestampBatcher::take_unconfirmed`].
    fn allocate_unconfirmed(&self, _token: LeaderToken, _count: u64) -> Option<Allocation> {
        None
    }

    /// Allocates one timestamp for another node, if the oracle is on this one.
    ///
    /// Before the oracle replies, a majority of the system shard must confirm its leadership. `witness` is the
    /// requesting node, which must have a replica of this shard. It counts towards the majority without being asked,
    /// and checks the leader's term itself when it accepts the reply.
    fn allocate_for(&self, _witness: NodeId) -> BoxFuture<'_, Result<LeaderReply<Allocation>>> {
        Box::pin(std::future::ready(Err(Error::unavailable(
            "the timestamp oracle is not on this node",
        ))))
    }
}

struct QueuedRequest {
    count: u64,
    result: oneshot::Sender<Result<Timestamp>>,
}

/// The client through which all components of a node get timestamps. Cheap to clone.
#[derive(Clone)]
pub struct TimestampBatcher {
    queue: mpsc::Sender<QueuedRequest>,
    /// Weak, because the oracle itself has a clone of the batcher.
    source: Weak<dyn TimestampSource>,
    newest: Arc<NewestTimestamp>,
}

/// The newest timestamp that this node knows, and the oracle's clock in the newest reply.
#[derive(Default)]
struct NewestTimestamp {
    timestamp: AtomicU64,
    received: Mutex<Option<ReceivedTime>>,
}

/// The oracle's clock in the newest allocation, and when this node received it.
#[derive(Clone, Copy)]
struct ReceivedTime {
    at: Instant,
    oracle_ms: u64,
}

impl NewestTimestamp {
    fn record(&self, allocation: Allocation, count: u64, at: Instant) {
        let last = allocation.first.plus(count).prev();
        self.timestamp.fetch_max(last.0, Ordering::Relaxed);
        let mut newest = self.received.lock();
        if newest.is_none_or(|newest| newest.at <= at) {
            *newest = Some(ReceivedTime {
                at,
                oracle_ms: allocation.first.ms().saturating_sub(allocation.lead_ms),
            });
        }
    }
}

/// Timestamps that nothing may rely on until their leader has been confirmed.
pub struct UnconfirmedTimestamps {
    allocation: Allocation,
    count: u64,
    allocated: Instant,
    newest: Arc<NewestTimestamp>,
}

impl UnconfirmedTimestamps {
    pub fn first(&self) -> Timestamp {
        self.allocation.first
    }

    /// Makes the timestamps known to the rest of the node.
    pub fn confirm(self) {
        self.newest
            .record(self.allocation, self.count, self.allocated);
    }
}

impl TimestampBatcher {
    /// Starts the task that sends the requests. It runs until all clones are dropped.
    pub fn start(source: Arc<dyn TimestampSource>) -> Self {
        let (queue, requests) = mpsc::channel(ORACLE_QUEUE_LENGTH);
        let newest = Arc::new(NewestTimestamp::default());
        let batcher = Self {
            queue,
            source: Arc::downgrade(&source),
            newest: newest.clone(),
        };
        task::spawn(run(requests, source, newest));
        batcher
    }

    /// Allocates `count` consecutive timestamps, larger than all that were allocated before this call, and
    /// returns the first.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the oracle does not reply in time.
    pub async fn take(&self, count: u64) -> Result<Timestamp> {
        let (result, receiver) = oneshot::channel();
        let stopping = || Error::unavailable("the node is stopping: retry on another node");
        self.queue
            .send(QueuedRequest { count, result })
            .await
            .map_err(|_| stopping())?;
        receiver.await.map_err(|_| stopping())?
    }

    /// Like [`take`](Self::take), for a batch of commands in the system shard, under the leadership `token`.
    ///
    /// The oracle normally asks a majority to confirm its leadership. Here it doesn't, because the batch confirms the
    /// same leadership before its results are released. Returns `None` if the oracle on this node can't allocate the
    /// timestamps immediately.
    pub(crate) fn take_unconfirmed(
        &self,
        token: LeaderToken,
        count: u64,
    ) -> Option<UnconfirmedTimestamps> {
        let allocation = self.source.upgrade()?.allocate_unconfirmed(token, count)?;
        kvorum_platform::count_work("timestamps", count);
        Some(UnconfirmedTimestamps {
            allocation,
            count,
            allocated: Instant::now(),
            newest: self.newest.clone(),
        })
    }

    /// See [`TimestampSource::allocate_for`].
    pub async fn take_for(&self, witness: NodeId) -> Result<LeaderReply<Allocation>> {
        let source = self
            .source
            .upgrade()
            .ok_or_else(|| Error::unavailable("the node is stopping"))?;
        kvorum_platform::count_work("timestamps", 1);
        source.allocate_for(witness).await
    }

    /// Records a timestamp that has arrived in another reply than the oracle's.
    pub(crate) fn record(&self, allocation: Allocation) {
        self.newest.record(allocation, 1, Instant::now());
    }

    /// Records that another node has read at `ts`. It is therefore not in the future.
    pub(crate) fn note_issued(&self, ts: Timestamp) {
        self.newest.timestamp.fetch_max(ts.0, Ordering::Relaxed);
    }

    /// The newest timestamp that this node has received, or zero if it has not received any.
    pub fn newest_seen(&self) -> Timestamp {
        Timestamp(self.newest.timestamp.load(Ordering::Relaxed))
    }

    /// The time since this node received its newest timestamp.
    pub fn newest_age(&self) -> Option<Duration> {
        self.newest
            .received
            .lock()
            .map(|received| received.at.elapsed())
    }

    /// Estimates the oracle's clock, without asking it. Returns `None` if this node has not received any timestamp.
    pub fn cluster_time(&self) -> Option<Timestamp> {
        let received = (*self.newest.received.lock())?;
        Some(Timestamp::from_ms(
            received.oracle_ms + received.at.elapsed().as_millis() as u64,
        ))
    }

    /// Returns the issued timestamp `ts` without its [lead](Allocation::lead_ms): a time that the oracle's clock has
    /// reached. Compare deadlines with this time, so that they don't pass early.
    pub fn reached(&self, ts: Timestamp) -> Timestamp {
        // If the oracle's clock is unknown, assume the largest lead.
        let earliest = || Timestamp::from_ms(ts.ms().saturating_sub(CEILING_AHEAD_MS));
        ts.min(self.cluster_time().unwrap_or_else(earliest))
    }

    /// Returns how far an issued timestamp is ahead of the clock because of a new oracle. A key that has expired only
    /// because of this lead must not be reported as absent yet (rule R18). A much larger lead comes from a wrong
    /// clock, and counts as 0.
    pub fn lead_ms(&self, ts: Timestamp) -> u64 {
        let lead_ms = ts.ms() - self.reached(ts).ms();
        if lead_ms <= 2 * CEILING_AHEAD_MS {
            lead_ms
        } else {
            0
        }
    }

    /// Returns a timestamp that is at most `max_age` old. It is suitable for the ID of a request (rule R8 in
    /// docs/architecture/rules.md), and for reads that need not see the latest writes.
    ///
    /// # Errors
    ///
    /// `Unavailable` if a new timestamp is necessary and the oracle does not reply in time.
    pub async fn recent(&self, max_age: Duration) -> Result<Timestamp> {
        let is_recent = self.newest_age().is_some_and(|age| age <= max_age);
        if is_recent {
            Ok(self.newest_seen())
        } else {
            self.take(1).await
        }
    }
}

/// Sends one request at a time to the oracle, until the queue is closed.
async fn run(
    mut queue: mpsc::Receiver<QueuedRequest>,
    source: Arc<dyn TimestampSource>,
    newest: Arc<NewestTimestamp>,
) {
    let mut waiting = VecDeque::new();
    loop {
        if waiting.is_empty() {
            let Some(request) = queue.recv().await else {
                return;
            };
            waiting.push_back(request);
        }
        while let Ok(request) = queue.try_recv() {
            waiting.push_back(request);
        }

        // One request to the oracle serves all calls that are waiting now.
        let (requests, total) = next_batch(&mut waiting);
        kvorum_platform::count_work("oracle_requests", 1);
        kvorum_platform::count_work("timestamps", total);
        let reply = match tokio::time::timeout(ORACLE_REQUEST_TIMEOUT, source.allocate(total)).await
        {
            Ok(reply) => reply,
            Err(_) => Err(Error::unavailable(format!(
                "the timestamp oracle did not reply within {} ms, because the leader of the system shard \
                 is unknown or unreachable: retry",
                ORACLE_REQUEST_TIMEOUT.as_millis()
            ))),
        };
        if let Ok(allocation) = &reply {
            newest.record(*allocation, total, Instant::now());
        }

        // Each call gets the next part of the allocation.
        let mut used = 0;
        for request in requests {
            let first = reply.clone().map(|allocation| allocation.first.plus(used));
            // An error means that the caller was cancelled. Its timestamps remain unused.
            let _ = request.result.send(first);
            used += request.count;
        }
    }
}

/// Removes the requests for the next batch from the front of `waiting`. Returns them, and the total number of
/// timestamps that they need. The total is at most [`MAX_COUNT`], unless the first request alone exceeds this
/// limit.
fn next_batch(waiting: &mut VecDeque<QueuedRequest>) -> (Vec<QueuedRequest>, u64) {
    let mut requests = Vec::new();
    let mut total = 0;
    while let Some(next) = waiting.front()
        && (requests.is_empty() || total + next.count <= MAX_COUNT)
    {
        total += next.count;
        requests.extend(waiting.pop_front());
    }
    (requests, total)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A source that replies only while `gate` is unlocked.
    #[derive(Default)]
    struct GatedSource {
        next: AtomicU64,
        sizes: Mutex<Vec<u64>>,
        gate: tokio::sync::Mutex<()>,
    }

    impl TimestampSource for GatedSource {
        fn allocate(&self, count: u64) -> BoxFuture<'_, Result<Allocation>> {
            Box::pin(async move {
                self.sizes.lock().push(count);
                let _open = self.gate.lock().await;
                Ok(Allocation {
                    first: Timestamp(1 + self.next.fetch_add(count, Ordering::Relaxed)),
                    lead_ms: 0,
                })
            })
        }
    }

    #[tokio::test]
    async fn concurrent_calls_share_a_request_but_never_an_earlier_one() {
        let source = Arc::new(GatedSource::default());
        let timestamps = TimestampBatcher::start(source.clone());
        let closed = source.gate.lock().await;
        let first = task::spawn({
            let timestamps = timestamps.clone();
            async move { timestamps.take(2).await }
        });
        while source.sizes.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        // These calls arrive after the first request was sent, so they must not be served from its reply.
        let later: Vec<_> = (0..5)
            .map(|_| {
                let timestamps = timestamps.clone();
                task::spawn(async move { timestamps.take(1).await })
            })
            .collect();
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        drop(closed);
        assert_eq!(
            first.await.expect("no panic").expect("a timestamp"),
            Timestamp(1)
        );
        let mut received = Vec::new();
        for call in later {
            received.push(call.await.expect("no panic").expect("a timestamp").0);
        }
        received.sort_unstable();
        assert_eq!(received, [3, 4, 5, 6, 7]);
        assert_eq!(*source.sizes.lock(), [2, 5]);
        assert_eq!(timestamps.newest_seen(), Timestamp(7));
    }

    #[tokio::test]
    async fn calls_that_exceed_the_limit_are_served_by_the_next_request() {
        let source = Arc::new(GatedSource::default());
        let timestamps = TimestampBatcher::start(source.clone());
        let calls = (0..3).map(|_| timestamps.take(MAX_COUNT / 2));
        let mut firsts: Vec<u64> = Vec::new();
        for first in futures::future::join_all(calls).await {
            firsts.push(first.expect("a timestamp").0);
        }
        firsts.sort_unstable();
        assert_eq!(firsts, [1, 1 + MAX_COUNT / 2, 1 + MAX_COUNT]);
        assert!(
            source.sizes.lock().iter().all(|size| *size <= MAX_COUNT),
            "{:?}",
            source.sizes.lock()
        );
    }
}
