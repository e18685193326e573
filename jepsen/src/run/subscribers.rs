//! Changelog subscribers, which receive changes during the whole run and finally catch up to a common
//! timestamp.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{
    ChangeEvent, ChangeStream, Cursor, Delivery, ReadPolicy, Since, SubscribeOptions, Timestamp,
};
use kvorum::types::KeyRange;
use kvorum::{Client, Error as StoreError};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::corruption::Corruption;
use crate::check::Anomaly;
use crate::history::{Function, Op, OpValue, RecordedEvent, Recorder};
use crate::hosts::{HarnessError, Result, TestCluster};
use crate::nemesis::is_liveness_probe;
use crate::report::Parameters;
use crate::workload::{RequestOutcome, SubscriberSpec, Workload, WorkloadRequest, recorded_event};

/// The maximum time for which events are collected before they are recorded as one history entry.
const BATCH_PERIOD: Duration = Duration::from_millis(500);
/// The maximum number of events in one history entry.
const BATCH_EVENTS: usize = 200;
/// The minimum and maximum time after which a subscriber closes its stream and opens a new one. Applies only
/// to subscribers with [`SubscriberSpec::resumes`].
const STREAM_LIFETIME: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(2));
/// The minimum and maximum number of events after which a subscriber with [`SubscriberSpec::resumes`] closes
/// its stream, even if [`STREAM_LIFETIME`] is not over.
const STREAM_EVENTS: (usize, usize) = (5, 400);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Subscribers {
    shared: Arc<SubscriberShared>,
    /// Subscribers that have not caught up yet.
    behind: BTreeSet<&'static str>,
    end: watch::Sender<Option<Timestamp>>,
    working: JoinSet<Result<&'static str>>,
}

struct SubscriberShared {
    cluster: Arc<TestCluster>,
    recorder: Arc<Recorder>,
    workload: Arc<dyn Workload>,
    corruption: Corruption,
    deadline: Duration,
    policy: ReadPolicy,
}

impl Subscribers {
    /// Starts a task for each subscriber of a workload. Some subscribers begin to receive changes later than
    /// others.
    pub(super) fn start(
        parameters: &Parameters,
        cluster: &Arc<TestCluster>,
        workload: &Arc<dyn Workload>,
        recorder: &Arc<Recorder>,
    ) -> Self {
        let shared = Arc::new(SubscriberShared {
            cluster: Arc::clone(cluster),
            recorder: Arc::clone(recorder),
            workload: Arc::clone(workload),
            corruption: Corruption::default(),
            deadline: Duration::from_millis(parameters.deadline_ms),
            policy: parameters.read_level.policy(),
        });
        let (end, ended) = watch::channel(None);
        let mut working = JoinSet::new();
        let mut behind = BTreeSet::new();
        for (spec, number) in workload.subscribers().into_iter().zip(1_000_000_u64..) {
            behind.insert(spec.name);
            let delay = Duration::from_millis(parameters.seconds * 10 * spec.start_percent);
            let subscriber = SubscriberTask {
                shared: Arc::clone(&shared),
                process: recorder.new_process(),
                node: 0,
                rng: SmallRng::seed_from_u64(
                    parameters.seed.wrapping_mul(1_000_003).wrapping_add(number),
                ),
                start_at: Instant::now() + delay,
                last: None,
                has_started: false,
                end: ended.clone(),
                spec,
            };
            working.spawn(subscriber.run());
        }
        Self {
            shared,
            behind,
            end,
            working,
        }
    }

    /// Waits until all subscribers have caught up. Returns the names of the subscribers that do not catch up
    /// within `timeout`.
    pub(super) async fn finish(&mut self, timeout: Duration) -> Result<Vec<&'static str>> {
        if self.behind.is_empty() {
            return Ok(Vec::new());
        }
        let until = Instant::now() + timeout;
        let last = match timeout_at(until, self.shared.timestamp()).await {
            Ok(last) => last,
            Err(_) => {
                return Err(HarnessError::Other(
                    "cannot get a final timestamp for the subscribers".to_owned(),
                ));
            }
        };
        self.end.send_replace(Some(last));
        while let Ok(Some(done)) = timeout_at(until, self.working.join_next()).await {
            match done {
                Ok(done) => self.behind.remove(done?),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(error) => {
                    return Err(HarnessError::Other(format!(
                        "a subscriber was cancelled: {error}"
                    )));
                }
            };
        }
        Ok(self.behind.iter().copied().collect())
    }

    /// Stops the remaining subscribers. Returns the corrupt data that subscribers saw.
    pub(super) async fn end(mut self) -> Vec<Anomaly> {
        self.working.shutdown().await;
        self.shared.corruption.findings()
    }
}

impl SubscriberShared {
    /// Connects to node `first`. If this fails, tries the other nodes in turn until one answers. Returns the
    /// client and the index of its node.
    async fn client(&self, mut first: usize) -> (Client, usize) {
        loop {
            if let Ok(client) = self.cluster.client(first, CONNECT_TIMEOUT).await {
                return (
                    client
                        .with_deadline(self.deadline)
                        .with_read_policy(self.policy),
                    first,
                );
            }
            first = (first + 1) % self.cluster.len();
            sleep(RETRY_DELAY).await;
        }
    }

    async fn timestamp(&self) -> Timestamp {
        loop {
            let (client, _) = self.client(0).await;
            if let Ok(now) = client.timestamp().await {
                return now;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

/// A subscriber. All its operations have the same process number.
struct SubscriberTask {
    shared: Arc<SubscriberShared>,
    spec: SubscriberSpec,
    process: u64,
    /// The node that the subscriber's client contacts first.
    node: usize,
    rng: SmallRng,
    start_at: Instant,
    /// The last event that the subscriber received. A new stream continues after this event.
    last: Option<Delivery>,
    has_started: bool,
    /// The timestamp up to which the subscriber must catch up. `None` until the end of the run.
    end: watch::Receiver<Option<Timestamp>>,
}

/// Why a subscriber stopped collecting events.
enum StopReason {
    /// The history entry is complete: it has [`BATCH_EVENTS`] events, or [`BATCH_PERIOD`] is over.
    Full,
    CaughtUp,
    /// The stream has reached its [`StreamLimit`]. The subscriber must open a new stream.
    Expired,
    Failed(StoreError),
}

/// The limits of a stream. The subscriber closes the stream at this time or after this number of events,
/// whichever comes first.
struct StreamLimit {
    until: Instant,
    events: usize,
}

impl SubscriberTask {
    async fn run(mut self) -> Result<&'static str> {
        let _ = timeout_at(self.start_at, self.end.wait_for(Option::is_some)).await;
        loop {
            let first = self.rng.random_range(0..self.shared.cluster.len());
            let addresses = self.shared.cluster.addresses();
            let (client, node) = self.shared.client(first).await;
            self.node = node;
            let stream = self
                .since()
                .and_then(|since| client.subscribe(self.options(since)));
            match stream {
                Ok(stream) => {
                    if self.consume(stream, &addresses).await? {
                        return Ok(self.spec.name);
                    }
                }
                Err(error) => self.failed(&error)?,
            }
        }
    }

    /// Returns the position at which the next stream starts. The cursor is encoded and decoded to test that
    /// applications can store it.
    fn since(&self) -> std::result::Result<Since, StoreError> {
        Ok(match &self.last {
            Some(last) => Since::Cursor(Cursor::decode(&last.cursor().encode())?),
            None if self.spec.subscription.initial_scan => Since::Scan,
            None if self.spec.resumes => Since::Timestamp(Timestamp::ZERO),
            None => Since::Oldest,
        })
    }

    fn options(&self, since: Since) -> SubscribeOptions {
        let key = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let range = |(from, to): &(String, Option<String>)| {
            KeyRange::new(key(from), to.as_deref().map(key))
        };
        let subscription = &self.spec.subscription;
        let mut options = SubscribeOptions::all();
        options.ranges = subscription.ranges.iter().map(range).collect();
        options.since = since;
        options.before_images = subscription.before_images;
        options
    }

    /// Receives events from a stream. Returns true if the subscriber has caught up, and false if the stream
    /// must be replaced. `addresses` are the addresses that its client knows.
    async fn consume(&mut self, mut stream: ChangeStream, addresses: &[String]) -> Result<bool> {
        let resumes = self.spec.resumes;
        let mut limit = StreamLimit {
            until: Instant::now() + Duration::from_secs(86_400),
            events: usize::MAX,
        };
        if resumes {
            let lifetime = self.rng.random_range(STREAM_LIFETIME.0..STREAM_LIFETIME.1);
            limit = StreamLimit {
                until: Instant::now() + lifetime,
                events: self.rng.random_range(STREAM_EVENTS.0..STREAM_EVENTS.1),
            };
        }
        loop {
            let invoke = self.invoke();
            self.record(invoke.clone())?;
            let (recorded, stopped) = self.collect(&mut stream, &mut limit).await;
            self.record(invoke.ok(OpValue::Events(recorded)))?;
            match stopped {
                // A stream retries for ever, but can't find nodes that have all moved.
                StopReason::Full if addresses != self.shared.cluster.addresses() => {
                    return Ok(false);
                }
                StopReason::Full => {}
                StopReason::CaughtUp => return Ok(true),
                StopReason::Expired => return Ok(false),
                StopReason::Failed(error) => {
                    self.failed(&error)?;
                    sleep(RETRY_DELAY).await;
                    return Ok(false);
                }
            }
        }
    }

    /// Receives the events of one history entry. Returns them and the reason why the entry ends.
    async fn collect(
        &mut self,
        stream: &mut ChangeStream,
        limit: &mut StreamLimit,
    ) -> (Vec<RecordedEvent>, StopReason) {
        let until = (Instant::now() + BATCH_PERIOD).min(limit.until);
        let mut events = Vec::new();
        loop {
            let end = *self.end.borrow_and_update();
            if let Some(end) = end {
                stream.request_progress(end);
            }
            let delivery = tokio::select! {
                delivery = stream.recv() => delivery,
                Ok(()) = self.end.changed() => continue,
                () = sleep_until(until) => {
                    let is_over = Instant::now() >= limit.until;
                    return (events, if is_over { StopReason::Expired } else { StopReason::Full });
                }
            };
            if delivery
                .as_ref()
                .is_ok_and(|delivery| is_liveness_probe(&delivery.event))
            {
                continue;
            }
            let recorded = |delivery: Delivery| {
                Ok((
                    recorded_event(&*self.shared.workload, &delivery.event)?,
                    delivery,
                ))
            };
            let (event, delivery) = match delivery.and_then(recorded) {
                Ok(recorded) => recorded,
                Err(error) => return (events, StopReason::Failed(error)),
            };
            let has_caught_up = matches!(delivery.event, ChangeEvent::Progress(at) if end.is_some_and(|end| at >= end));
            self.last = Some(delivery);
            push(&mut events, event);
            limit.events -= 1;
            if has_caught_up {
                return (events, StopReason::CaughtUp);
            } else if limit.events == 0 {
                return (events, StopReason::Expired);
            } else if events.len() >= BATCH_EVENTS {
                return (events, StopReason::Full);
            }
        }
    }

    /// Returns the next invocation of the subscriber. Only the first invocation contains the arguments of the
    /// subscription.
    fn invoke(&mut self) -> Op {
        let value = if std::mem::replace(&mut self.has_started, true) {
            OpValue::Nil
        } else {
            OpValue::Subscription(self.spec.subscription.clone())
        };
        Op::invoke(self.process, Function::Consume, value)
            .with_key(self.spec.name)
            .with_node(format!("n{}", self.node + 1))
    }

    /// Records a failed subscription.
    fn failed(&mut self, error: &StoreError) -> Result<()> {
        let request = WorkloadRequest::with_key(self.spec.name, Function::Consume, OpValue::Nil);
        let outcome = RequestOutcome::of_error(&request, error);
        let invoke = self.invoke();
        let began = self.record(invoke.clone())?;
        let ended = self.record(outcome.clone().complete(&invoke))?;
        self.shared
            .corruption
            .note(&request, &outcome, [began, ended]);
        Ok(())
    }

    fn record(&self, op: Op) -> Result<u64> {
        let recorded = self.shared.recorder.record(op);
        recorded.map_err(|source| HarnessError::Io {
            what: "write the history".into(),
            source,
        })
    }
}

/// Appends an event. Consecutive progress events are merged.
fn push(events: &mut Vec<RecordedEvent>, event: RecordedEvent) {
    if let (Some(RecordedEvent::Progress { at }), RecordedEvent::Progress { at: now }) =
        (events.last_mut(), &event)
        && *now >= *at
    {
        *at = *now;
        return;
    }
    events.push(event);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_merged_unless_it_decreases() {
        let mut events = Vec::new();
        let changes = RecordedEvent::Changes {
            at: 4,
            changes: Vec::new(),
        };
        let progress = |at| RecordedEvent::Progress { at };
        for event in [
            progress(1),
            progress(3),
            changes.clone(),
            progress(5),
            progress(4),
        ] {
            push(&mut events, event);
        }
        assert_eq!(events, [progress(3), changes, progress(5), progress(4)]);
    }
}
