//! Finds nodes that claim to be ready while they can't serve requests: the anomaly `false-readiness`.
//!
//! If a node is ready, the monitor sends it *probes*: a read and a write for each shard of users' keys in which the node
//! votes, and a request for a timestamp. Until each probe has succeeded, the monitor keeps asking for the node's status:
//!
//! ```text
//! probe    |--x  |--x  |-----------x  |---------------     no attempt succeeds
//! status   r r r r r r r r r r r r r r r r r r r r r r     always ready, without a gap
//!          <------------- more than 5 s ------------->     the run is invalid
//! ```
//!
//! A gap between two replies discards the evidence. The node may have been unready in the meantime, or the harness may
//! have had no CPU time to send probes and to receive their replies.
//!
//! Readiness promises no latency. A node requires only that each *step* takes less than two seconds: to hear the leader,
//! to hear a majority, to apply an entry. A write has many steps in a row, so on an overloaded machine, it can take more
//! than five seconds on a node that is rightly ready. The monitor therefore measures how slow the node is, and adds ten
//! times the latency of its slowest successful reply to the limit. A node that replies quickly gains almost nothing.
//!
//! Nor does readiness promise that a key is not locked. So the probes avoid the ranges that the workload locks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{join_all, select_all};
use futures::stream::FuturesUnordered;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::{self, GetStatusReply, Shard};
use kvorum_tls::Connector;
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace;
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::transport::Channel;

use crate::check::Anomaly;
use crate::hosts::{TestCluster, shard_contains};
use crate::nemesis::ClockFaults;

pub const FALSE_READINESS: &str = "false-readiness";

/// How long a fast node may claim to be ready while a probe doesn't succeed.
const BASE_LIMIT: Duration = Duration::from_secs(5);
/// A probe may take this many times as long as the slowest successful request, in addition to [`BASE_LIMIT`].
const SLOWNESS_FACTOR: u32 = 10;
/// The limit for the slowest nodes.
const MAX_LIMIT: Duration = Duration::from_secs(60);
const STATUS_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two replies that still counts as continuous.
const MAX_GAP: Duration = Duration::from_millis(500);
/// The time between two attempts of a probe. Earlier attempts continue, so a slow reply counts, too.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(500);
/// The concurrent attempts of one probe. More would add to the overload of a slow node.
const MAX_ATTEMPTS: usize = 11;

/// Watches all nodes.
pub(super) struct ReadinessMonitor {
    /// The start of the history.
    began: Instant,
    clock_faults: Arc<ClockFaults>,
    /// See [`Workload::locked_range`](crate::workload::Workload::locked_range).
    locked_range: Option<KeyRange>,
    found: Mutex<Vec<Anomaly>>,
    /// The longest time that a ready node has needed for all probes.
    slowest_service: Slowness,
}

impl ReadinessMonitor {
    pub fn new(
        began: Instant,
        clock_faults: Arc<ClockFaults>,
        locked_range: Option<KeyRange>,
    ) -> Self {
        Self {
            began,
            clock_faults,
            locked_range,
            found: Mutex::default(),
            slowest_service: Slowness::default(),
        }
    }

    /// Probes the nodes until the future is dropped. Reports each node at most once. `pause` is the time to wait
    /// after all probes have succeeded. Without it, no probes are sent.
    pub async fn watch(&self, cluster: &TestCluster, pause: Option<Duration>) -> ! {
        let Some(pause) = pause else {
            std::future::pending::<!>().await;
        };
        select_all((0..cluster.len()).map(|node| Box::pin(self.watch_node(cluster, node, pause))))
            .await
            .0
    }

    /// Returns a note if a node has used the additional time for slow nodes.
    pub fn note(&self) -> Option<String> {
        let time = self.slowest_service.latency();
        let time_s = time.as_secs_f64();
        (time > BASE_LIMIT).then(|| {
            format!("a ready node was slow: it served all probes only after {time_s:.1} s")
        })
    }

    pub fn findings(self) -> Vec<Anomaly> {
        self.found.into_inner()
    }

    async fn watch_node(&self, cluster: &TestCluster, node: usize, pause: Duration) -> ! {
        loop {
            let from_s = self.began.elapsed().as_secs_f64();
            if let Some(failures) = check(
                cluster,
                node,
                pause,
                self.locked_range.as_ref(),
                &self.clock_faults,
                &self.slowest_service,
            )
            .await
            {
                let number = node + 1;
                let to_s = self.began.elapsed().as_secs_f64();
                let text = format!(
                    "node {number} was ready from {from_s:.1} s to {to_s:.1} s, but could not serve: {failures}"
                );
                self.found
                    .lock()
                    .push(super::finding(FALSE_READINESS, text));
                std::future::pending::<!>().await;
            }
            sleep(STATUS_INTERVAL).await;
        }
    }
}

/// Checks one claim of a node. If the claim is false, returns up to three probes that have not succeeded, and their
/// errors.
async fn check(
    cluster: &TestCluster,
    node: usize,
    pause: Duration,
    locked_range: Option<&KeyRange>,
    clock_faults: &ClockFaults,
    slowest_service: &Slowness,
) -> Option<String> {
    let status = cluster.status(node).await?;
    let mut claim = ReadinessClaim::begin(&status, locked_range, Instant::now())?;
    let endpoint = Connector::endpoint(&cluster.address(node)).ok()?;
    let client = KvClient::new(Connector::default().connect_lazy(&endpoint));
    let keyed = claim.keys.iter().flat_map(|key| {
        [
            ServingProbe::Read(key.clone()),
            ServingProbe::Write(key.clone()),
        ]
    });
    let probes: Vec<_> = keyed
        .chain([ServingProbe::Timestamp])
        .map(|probe| (probe, Mutex::new(Some("no reply".to_owned()))))
        .collect();
    let began = Instant::now();
    let slowness = Slowness::default();
    let served = join_all(
        probes
            .iter()
            .map(|(probe, failure)| probe.repeat(&client, failure, &slowness)),
    );
    let watched = async {
        loop {
            sleep(STATUS_INTERVAL).await;
            let sent = Instant::now();
            let status = cluster.status(node).await;
            slowness.record(sent.elapsed());

            // A node notices that others are silent only as its own clock advances.
            claim.limit = clock_faults.true_age(slowness.limit(), tokio::time::Instant::now());
            if let Some(outcome) = claim.observe(sent, status.as_ref(), Instant::now()) {
                return outcome;
            }
        }
    };
    tokio::select! {
        biased;
        _ = served => {
            slowest_service.record(began.elapsed());
            sleep(pause).await;
            None
        }
        outcome = watched => (outcome == ClaimOutcome::False).then(|| {
            let failures = probes.iter().filter_map(|(probe, why)| Some(format!("{probe:?}: {}", why.lock().take()?)));
            let failures = failures.take(3).collect::<Vec<_>>().join("; ");
            format!("{failures} (its slowest successful reply took {} ms)", slowness.latency().as_millis())
        }),
    }
}

/// The highest of several latencies, such as those of the successful requests during one claim.
#[derive(Default)]
struct Slowness(Mutex<Duration>);

impl Slowness {
    fn record(&self, latency: Duration) {
        let mut highest = self.0.lock();
        *highest = latency.max(*highest);
    }

    fn latency(&self) -> Duration {
        *self.0.lock()
    }

    /// Returns how long the node may claim to be ready while a probe doesn't succeed.
    fn limit(&self) -> Duration {
        (BASE_LIMIT + SLOWNESS_FACTOR * self.latency()).min(MAX_LIMIT)
    }
}

/// A request that a ready node must serve. The keys have their keyspace prefix.
#[derive(Debug)]
enum ServingProbe {
    Timestamp,
    Read(Bytes),
    /// A conditional deletion of a key that doesn't exist. It is replicated like any write, but no workload can see it.
    Write(Bytes),
}

impl ServingProbe {
    /// Returns when an attempt has succeeded. `failure` is then `None`, and contains the last error until then.
    async fn repeat(
        &self,
        client: &KvClient<Channel>,
        failure: &Mutex<Option<String>>,
        slowness: &Slowness,
    ) {
        let attempt = async || {
            let sent = Instant::now();
            let result = self.send(client.clone(), slowness.limit()).await;
            result.map(|()| sent.elapsed())
        };
        let mut attempts = FuturesUnordered::new();
        let mut timer = tokio::time::interval(ATTEMPT_INTERVAL);
        loop {
            tokio::select! {
                _ = timer.tick() => {
                    if attempts.len() < MAX_ATTEMPTS {
                        attempts.push(attempt());
                    }
                }
                Some(result) = attempts.next() => match result {
                    Ok(latency) => {
                        slowness.record(latency);
                        *failure.lock() = None;
                        return;
                    }
                    Err(error) => *failure.lock() = Some(error.message().to_owned()),
                },
            }
        }
    }

    async fn send(
        &self,
        mut client: KvClient<Channel>,
        deadline: Duration,
    ) -> Result<(), tonic::Status> {
        let header = Some(v1::Header {
            deadline_ms: deadline.as_millis() as u32,
            ..Default::default()
        });
        match self {
            Self::Timestamp => client
                .timestamp(v1::TimestampRequest { header })
                .await
                .map(drop),
            Self::Read(key) => client
                .get(v1::GetRequest {
                    header,
                    key: key.slice(1..),
                    ..Default::default()
                })
                .await
                .map(drop),
            Self::Write(key) => {
                let expect = Some(v1::Expect {
                    expect: Some(v1::expect::Expect::Present(true)),
                });
                let request = v1::CompareAndSwapRequest {
                    header,
                    key: key.slice(1..),
                    expect,
                    value: None,
                    expiry: None,
                };
                client.compare_and_swap(request).await.map(drop)
            }
        }
    }
}

/// A node's uninterrupted claim that it can serve some keys, while a probe has not succeeded.
struct ReadinessClaim {
    keys: Vec<Bytes>,
    since: Instant,
    confirmed: Instant,
    limit: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ClaimOutcome {
    /// The node has withdrawn its claim, or the evidence has a gap.
    Interrupted,
    False,
}

impl ReadinessClaim {
    fn begin(
        status: &GetStatusReply,
        locked_range: Option<&KeyRange>,
        now: Instant,
    ) -> Option<Self> {
        let keys = voting_shards(status)
            .filter_map(|shard| probe_key(shard, locked_range))
            .collect();
        status.is_ready().then_some(Self {
            keys,
            since: now,
            confirmed: now,
            limit: BASE_LIMIT,
        })
    }

    /// Adds the reply to a request for the node's status. Returns `None` while the claim is undecided.
    fn observe(
        &mut self,
        sent: Instant,
        status: Option<&GetStatusReply>,
        received: Instant,
    ) -> Option<ClaimOutcome> {
        let is_repeated = status.is_some_and(|status| {
            let has_key =
                |key: &Bytes| voting_shards(status).any(|shard| shard_contains(shard, key));
            status.is_ready() && self.keys.iter().all(has_key)
        });
        if !is_repeated || received - self.confirmed > MAX_GAP {
            return Some(ClaimOutcome::Interrupted);
        }
        self.confirmed = received;
        (sent - self.since > self.limit).then_some(ClaimOutcome::False)
    }
}

/// Returns a user's key in the shard that no workload writes or locks, if there is one.
fn probe_key(shard: &Shard, locked_range: Option<&KeyRange>) -> Option<Bytes> {
    let user_keys = KeyRange::prefix(keyspace::user_key(b""));
    let range = KeyRange::new(shard.start.clone(), shard.end.clone()).intersect(&user_keys)?;
    range.without(locked_range).into_iter().find_map(|part| {
        let key = Bytes::from([&part.start[..], b"\0probe"].concat());
        part.contains(&key).then_some(key)
    })
}

fn voting_shards(status: &GetStatusReply) -> impl Iterator<Item = &Shard> {
    let id = status.node.as_ref().map_or(0, |node| node.id);
    let replicas = status
        .replicas
        .iter()
        .filter(|replica| replica.role != "learner");
    replicas
        .filter_map(|replica| replica.shard.as_ref())
        .filter(move |shard| shard.replicas.contains(&id))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status of a ready node that votes in the shards between these keys.
    fn ready(bounds: &[&'static str]) -> GetStatusReply {
        let replica = |pair: &[&'static str]| v1::ReplicaStatus {
            shard: Some(Shard {
                start: pair[0].into(),
                end: Some(pair[1].into()),
                replicas: vec![0],
                ..Shard::default()
            }),
            ..Default::default()
        };
        GetStatusReply {
            state: "serving".into(),
            replicas: bounds.windows(2).map(replica).collect(),
            ..Default::default()
        }
    }

    /// Observes a ready node every 100 ms, except that the reply at 3 s is `odd`, and takes `delay_ms`. Returns the time
    /// of the last request in milliseconds, and the outcome.
    fn outcome(odd: Option<&GetStatusReply>, delay_ms: u64) -> (u64, ClaimOutcome) {
        let began = Instant::now();
        let usual = ready(&["", "\x02"]);
        let mut claim = ReadinessClaim::begin(&usual, None, began).unwrap();
        let at = |ms| began + Duration::from_millis(ms);
        let observe = |ms| {
            let (status, delay_ms) = if ms == 3000 {
                (odd, delay_ms)
            } else {
                (Some(&usual), 0)
            };
            Some((ms, claim.observe(at(ms), status, at(ms + delay_ms))?))
        };
        (100..9000).step_by(100).find_map(observe).unwrap()
    }

    #[test]
    fn a_claim_is_false_after_more_than_five_seconds_even_if_the_shard_is_split() {
        assert_eq!(
            outcome(Some(&ready(&["", "\x01m", "\x02"])), 50),
            (5100, ClaimOutcome::False)
        );
    }

    #[test]
    fn a_node_is_not_blamed_if_it_admits_a_problem_or_loses_the_replica() {
        let unready = GetStatusReply {
            problems: vec![v1::NodeProblem::default()],
            ..ready(&["", "\x02"])
        };
        assert!(ReadinessClaim::begin(&unready, None, Instant::now()).is_none());
        for odd in [Some(&unready), Some(&ready(&[])), None] {
            assert_eq!(outcome(odd, 0), (3000, ClaimOutcome::Interrupted));
        }
    }

    #[test]
    fn a_node_is_not_blamed_if_the_harness_was_starved() {
        assert_eq!(
            outcome(Some(&ready(&["", "\x02"])), 4000),
            (3000, ClaimOutcome::Interrupted)
        );
    }

    /// Observes a node that is always ready, and whose other requests have succeeded with these latencies. Returns after
    /// how many milliseconds its claim is false.
    fn false_after_ms(latencies_ms: &[u64]) -> u64 {
        let slowness = Slowness::default();
        for latency_ms in latencies_ms {
            slowness.record(Duration::from_millis(*latency_ms));
        }

        let began = Instant::now();
        let status = ready(&["", "\x02"]);
        let mut claim = ReadinessClaim::begin(&status, None, began).unwrap();
        claim.limit = slowness.limit();
        let is_false = |ms: &u64| {
            let now = began + Duration::from_millis(*ms);
            claim.observe(now, Some(&status), now) == Some(ClaimOutcome::False)
        };
        (100..100_000).step_by(100).find(is_false).unwrap()
    }

    #[test]
    fn only_a_slow_node_gets_more_time_and_not_without_limit() {
        assert_eq!(false_after_ms(&[2, 5, 1]), 5100);
        assert_eq!(false_after_ms(&[150, 2300, 400]), 28_100);
        assert_eq!(false_after_ms(&[20_000]), 60_100);
    }

    #[test]
    fn each_shard_with_users_keys_is_probed() {
        let status = ready(&["", "\x01", "\x01m", "\x02", "\x03"]);
        assert_eq!(
            ReadinessClaim::begin(&status, None, Instant::now())
                .unwrap()
                .keys,
            ["\x01\0probe", "\x01m\0probe"]
        );
    }

    #[test]
    fn probes_avoid_the_range_that_the_workload_locks() {
        let locked = KeyRange::new("\x01c", Some("\x01p".into()));
        // The second shard is entirely in this range.
        let status = ready(&["\x01", "\x01f", "\x01m", "\x01t", "\x02"]);
        let claim = ReadinessClaim::begin(&status, Some(&locked), Instant::now()).unwrap();
        assert_eq!(claim.keys, ["\x01\0probe", "\x01p\0probe", "\x01t\0probe"]);
    }
}
