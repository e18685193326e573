//! Compares this node's wall clock with those of the other nodes. [`ClockComparison`] evaluates the result.
//!
//! Every node asks all others once per second, so a new leader of the system shard already knows the majority's time.
//! These calls also measure the [`RoundTrips`].
//!
//! A *sample* is one reading of a node's clock. The *majority's time* is the latest time that the clocks of a majority have
//! reached, so a minority of clocks that run ahead can't move it. The *cluster's time* is the time in the timestamps of the
//! *oracle*, which runs on the leader of the system shard.
//!
//! A sample has two values: the wall clock, and a *steady* clock that ignores large jumps. Problems are reported
//! relative to the median of the wall clocks. An even number of clocks has two medians, so the comparison also takes
//! the cluster's time, and chooses the median that is closer to it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::peer_call::{CallKind, PeerCall};
use crate::round_trips::RoundTrips;
use crate::timestamps::TimestampBatcher;
use crate::tuning;
use kvorum_health::{Problem, ProblemKind};
use kvorum_multiraft::MultiRaft;
use kvorum_oracle::tuning::MAX_CLOCK_OFFSET_MS;
use kvorum_oracle::{ClockComparison, ClockSample, PhysicalClock, PhysicalMs};
use kvorum_platform::{AlignedTimer, task};
use kvorum_types::{Error, NodeId, Result};

/// Returns the clock of a node.
pub const CALL: PeerCall<(), ClockSample> = PeerCall::new(CallKind::Clock);

crate::peer_calls!(CALL);

/// The clocks of all nodes, as this node knows them.
pub struct PeerClocks {
    multiraft: Weak<MultiRaft>,
    timestamps: TimestampBatcher,
    started: Instant,
    /// This node's clock, which ignores large jumps of the wall clock.
    own: Mutex<PhysicalClock>,
    /// The last reply of each node, and when it arrived. The time in transit is not added, so a clock never seems to
    /// be later than it is.
    samples: Mutex<HashMap<NodeId, (ClockSample, Instant)>>,
    round_trips: Arc<RoundTrips>,
    /// The number of nodes in the cluster, including this one.
    nodes: AtomicUsize,
    /// The earliest time for the next round of calls.
    next_round: Mutex<Instant>,
}

impl PeerClocks {
    pub fn new(multiraft: &Arc<MultiRaft>, timestamps: TimestampBatcher) -> Self {
        Self {
            multiraft: Arc::downgrade(multiraft),
            timestamps,
            own: Mutex::new(PhysicalClock::new(now_unix_ms(), 0)),
            started: Instant::now(),
            samples: Mutex::default(),
            round_trips: Arc::default(),
            nodes: AtomicUsize::new(multiraft.peers().all().len() + 1),
            next_round: Mutex::new(Instant::now()),
        }
    }

    /// Keeps the samples and the metric up to date, and logs new problems. Never returns.
    #[allow(
        clippy::cast_precision_loss,
        reason = "a gauge is a float; offsets stay far below 2^53"
    )]
    pub async fn run(self: Arc<Self>) {
        let mut timer = AlignedTimer::new(tuning::CLOCK_INTERVAL);
        let mut logged = Vec::new();
        loop {
            self.request_samples();
            let offset_ms = self.compare().offset_ms(self.cluster_unix_ms());
            metrics::gauge!("kvorum_clock_offset_seconds")
                .set(offset_ms.map_or(f64::NAN, |ms| ms as f64 / 1000.0));

            // Log each problem only when it begins.
            let problems = self.problems();
            for problem in &problems {
                if !logged.contains(&problem.kind) {
                    tracing::error!("{}: {}", problem.message, problem.fix);
                }
            }
            logged = problems.iter().map(|problem| problem.kind).collect();
            timer.tick().await;
        }
    }

    pub fn round_trips(&self) -> &Arc<RoundTrips> {
        &self.round_trips
    }

    /// Answers [`CALL`].
    pub async fn answer(self: Arc<Self>, (): ()) -> Result<ClockSample> {
        Ok(self.own_sample())
    }

    /// Compares this node's clock with the recent samples of the others.
    pub fn compare(&self) -> ClockComparison {
        let own = self.own_sample();
        let samples = self.samples.lock();
        let others = samples.values().filter_map(|(sample, received)| {
            let age = received.elapsed();
            if age > tuning::MAX_CLOCK_SAMPLE_AGE {
                return None;
            }
            Some(sample.after(age.as_millis() as u64))
        });
        ClockComparison::new(own, others, self.nodes.load(Ordering::Relaxed))
    }

    /// Returns the time for a new leader of the system shard, which has `voters` voting replicas.
    ///
    /// # Errors
    ///
    /// `Unavailable` if too few clocks are known. They have been requested, so a retry will soon succeed.
    pub fn time_for_new_leader(self: &Arc<Self>, voters: usize) -> Result<PhysicalMs> {
        let comparison = self.compare();

        // The comparison is *conclusive* if the missing clocks can hardly change the majority's time. But the system shard
        // can work while most other nodes are down. So after the startup period, it is enough to know as many clocks as a
        // majority of its voters. Without a majority of all clocks, `cautious_time` returns the earliest known time.
        let has_voter_majority = comparison.clocks() > voters / 2;
        let is_past_startup = self.started.elapsed() > tuning::CLOCK_STARTUP_PERIOD;
        if comparison.is_conclusive() || (has_voter_majority && is_past_startup) {
            return Ok(comparison.cautious_time());
        }
        self.request_samples();
        Err(Error::unavailable(
            "the timestamp oracle is waiting for the clocks of the other nodes: retry",
        ))
    }

    pub fn problems(&self) -> Vec<Problem> {
        let comparison = self.compare();
        let cluster_unix_ms = self.cluster_unix_ms();
        let mut problems = Vec::new();

        // This node's clock differs from the others.
        if let Some(offset_ms) = comparison.offset_ms(cluster_unix_ms)
            && offset_ms.unsigned_abs() > MAX_CLOCK_OFFSET_MS
        {
            problems.push(clock_skew_problem(offset_ms, comparison.clocks()));
        }

        // The timestamps differ from the clocks of most nodes.
        let timestamp_age = self.timestamps.newest_age();
        if timestamp_age.is_some_and(|age| age <= tuning::MAX_TIMESTAMP_AGE)
            && let Some(median_unix_ms) = comparison.median_unix_ms(cluster_unix_ms)
        {
            let offset_ms = cluster_unix_ms.wrapping_sub(median_unix_ms).cast_signed();
            if offset_ms.unsigned_abs() > tuning::MAX_TIMESTAMP_OFFSET_MS {
                problems.push(cluster_time_problem(offset_ms));
            }
        }
        problems
    }

    /// Estimates the oracle's clock. Returns the earliest possible time if the node has received no timestamp.
    fn cluster_unix_ms(&self) -> u64 {
        self.timestamps
            .cluster_time()
            .unwrap_or(kvorum_types::Timestamp::ZERO)
            .unix_ms()
    }

    fn own_sample(&self) -> ClockSample {
        let wall_unix_ms = now_unix_ms();
        let reading = self
            .own
            .lock()
            .read(wall_unix_ms, self.started.elapsed().as_millis() as u64);
        if let Some(jump_ms) = reading.ignored_jump_ms {
            tracing::warn!(jump_ms, "the wall clock has jumped ahead");
        }
        ClockSample {
            wall_unix_ms,
            steady_ms: reading.now.0,
        }
    }

    /// Asks all other nodes for their clocks in the background, unless they have just been asked.
    fn request_samples(self: &Arc<Self>) {
        let mut next_round = self.next_round.lock();
        if Instant::now() < *next_round {
            return;
        }
        let Some(multiraft) = self.multiraft.upgrade() else {
            return;
        };
        *next_round = Instant::now() + tuning::MIN_CLOCK_INTERVAL;
        let peers = multiraft.peers().ids();
        self.nodes.store(peers.len() + 1, Ordering::Relaxed);
        self.samples.lock().retain(|node, _| peers.contains(node));
        self.round_trips.retain(&peers);
        for peer in peers {
            task::spawn(self.clone().probe(multiraft.clone(), peer));
        }
    }

    /// Requests one sample, and further ones until the round trip is known.
    async fn probe(self: Arc<Self>, multiraft: Arc<MultiRaft>, peer: NodeId) {
        loop {
            let has_replied = self.request_sample(&multiraft, peer).await;
            if !has_replied || self.round_trips.of_peer(peer).is_some() {
                return;
            }

            // Pause, unless the node is stopping.
            let stopped =
                tokio::time::timeout(tuning::CLOCK_PROBE_PAUSE, multiraft.stopping()).await;
            if stopped.is_ok() {
                return;
            }
        }
    }

    /// Asks a node for its clock, and records the sample and the round trip. Returns whether it has replied in time.
    async fn request_sample(&self, multiraft: &MultiRaft, peer: NodeId) -> bool {
        let sent = Instant::now();
        let reply = CALL
            .send(multiraft, peer, &(), tuning::CLOCK_CALL_TIMEOUT)
            .await;
        let received = Instant::now();
        let sample = match reply {
            Ok(sample) => sample,
            Err(error) => {
                tracing::debug!(%peer, %error, "can't read the clock of this node");
                return false;
            }
        };

        // If this process was paused, a late reply can be handled before its timeout. Discard it: the sample would count
        // as new, although the clock was read long ago.
        let round_trip = received - sent;
        if round_trip > tuning::CLOCK_CALL_TIMEOUT {
            return false;
        }
        self.samples.lock().insert(peer, (sample, received));
        self.round_trips.record(peer, round_trip);
        true
    }
}

fn clock_skew_problem(offset_ms: i64, clocks: usize) -> Problem {
    Problem::new(
        ProblemKind::ClockSkew,
        format!(
            "this node's clock is {} the median of {clocks} nodes; the limit is {} s",
            describe_offset(offset_ms),
            MAX_CLOCK_OFFSET_MS / 1000
        ),
        "correct the clock, for example with `chronyc makestep`. The node needs no restart",
    )
}

fn cluster_time_problem(offset_ms: i64) -> Problem {
    let message = format!(
        "the cluster's timestamps are {} the clocks of most nodes; the limit is {} s",
        describe_offset(offset_ms),
        tuning::MAX_TIMESTAMP_OFFSET_MS / 1000
    );
    let remedy = if offset_ms > 0 {
        "stop all nodes for that long, or move the data to a new cluster: timestamps can't go back"
    } else {
        "restart one node to confirm the new time"
    };
    let fix = format!(
        "check the clocks with `date --utc`, and correct them. If they are correct, {remedy}"
    );
    Problem::new(ProblemKind::ClusterTime, message, fix)
}

fn describe_offset(offset_ms: i64) -> String {
    const DAY_S: u64 = 24 * 60 * 60;
    let direction = if offset_ms > 0 { "ahead of" } else { "behind" };
    match (offset_ms.unsigned_abs() + 500) / 1000 {
        seconds if seconds < 2 * DAY_S => format!("{seconds} s {direction}"),
        seconds => format!("{} days {direction}", (seconds + DAY_S / 2) / DAY_S),
    }
}

/// The wall-clock time in milliseconds since the Unix epoch, or zero if the clock is before 1970.
pub fn now_unix_ms() -> u64 {
    kvorum_platform::unix_time().as_millis() as u64
}
