//! Watches the replicas during a run, for defects that a history can't show.
//!
//! - `closed-timestamp-lost`: a shard that was split off has not inherited the closed timestamp. It would accept
//!   writes at timestamps that have already been read.
//! - `voter-without-data`: a new replica has become a voter before it received its data. The shard then
//!   tolerates one failure fewer than it should.
//! - `cluster-time-ahead`: the cluster has adopted the time of a minority of wrong clocks. Timers would fire early.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kvorum_health::ProblemKind;
use kvorum_protocol::v1::{GetStatusReply, Shard};
use kvorum_types::Timestamp;

use super::readiness::FALSE_READINESS;
use crate::check::Anomaly;
use crate::hosts::TestCluster;
use crate::nemesis::{ClockFaults, NO_PROGRESS};

pub const CLOSED_TIMESTAMP_LOST: &str = "closed-timestamp-lost";
pub const VOTER_WITHOUT_DATA: &str = "voter-without-data";
const CLUSTER_TIME_AHEAD: &str = "cluster-time-ahead";
/// All anomalies that the monitors report.
pub const ANOMALIES: [&str; 5] = [
    CLOSED_TIMESTAMP_LOST,
    VOTER_WITHOUT_DATA,
    CLUSTER_TIME_AHEAD,
    FALSE_READINESS,
    NO_PROGRESS,
];

/// More than `clock-jump` adds to the clocks of a majority, and less than `clock-at-start` adds to a single clock.
const MAX_TIME_AHEAD: Duration = Duration::from_secs(3600);
/// The number of consecutive samples required to report a voter. Nodes reply at slightly different times, but if
/// three samples show the same voters, the voters did not change while the middle one was taken.
const SAMPLES: u32 = 3;

/// Checks samples, each of which contains the status of all nodes.
pub(super) struct ReplicaMonitor {
    /// The shards that existed before the first fault.
    initial: BTreeSet<u64>,
    /// A timestamp from before the first fault.
    began_ts: u64,
    /// The ID of the cluster. It changes with a restore.
    cluster_id: String,
    /// The voters that each shard has had in all samples. All other voters were added later.
    original_voters: BTreeMap<u64, Vec<u64>>,
    /// For each shard, epoch and added voter: in how many samples in a row the voter had no data.
    suspects: BTreeMap<(u64, u64, u64), u32>,
    /// The first explanation of each anomaly.
    found: BTreeMap<&'static str, String>,
}

impl ReplicaMonitor {
    pub fn new(initial: BTreeSet<u64>, began_ts: u64) -> Self {
        Self {
            initial,
            began_ts,
            cluster_id: String::new(),
            original_voters: BTreeMap::new(),
            suspects: BTreeMap::new(),
            found: BTreeMap::new(),
        }
    }

    /// Takes samples until the future is dropped.
    pub async fn watch(
        &mut self,
        cluster: &TestCluster,
        interval: Duration,
        clock_faults: &ClockFaults,
    ) -> ! {
        let began = Instant::now();
        loop {
            let sample = cluster.statuses().await;
            self.observe(&sample);
            if !clock_faults.has_leapt() {
                self.check_time(&sample, began.elapsed());
            }
            tokio::time::sleep(interval).await;
        }
    }

    pub fn findings(self) -> impl Iterator<Item = Anomaly> {
        self.found
            .into_iter()
            .map(|(name, explanation)| super::finding(name, explanation))
    }

    /// `elapsed` is the real time since `began_ts`.
    fn check_time(&mut self, sample: &[Option<GetStatusReply>], elapsed: Duration) {
        let replicas = sample.iter().flatten().flat_map(|status| &status.replicas);
        let newest = Timestamp(replicas.map(|replica| replica.closed_ts).max().unwrap_or(0));
        let passed =
            Duration::from_millis(newest.ms().saturating_sub(Timestamp(self.began_ts).ms()));
        if passed > elapsed + MAX_TIME_AHEAD {
            let text =
                format!("the cluster's time has advanced by {passed:.0?} within {elapsed:.0?}");
            self.found.entry(CLUSTER_TIME_AHEAD).or_insert(text);
        }
    }

    fn observe(&mut self, sample: &[Option<GetStatusReply>]) {
        let mut ids = sample.iter().flatten().map(|status| &status.cluster_id);
        if let Some(id) = ids.find(|id| !id.is_empty() && **id != self.cluster_id) {
            self.cluster_id.clone_from(id);
            self.original_voters.clear();
        }
        let replicas = || sample.iter().flatten().flat_map(|status| &status.replicas);
        for replica in replicas().filter(|replica| replica.closed_ts < self.began_ts) {
            let Some(shard) = replica
                .shard
                .as_ref()
                .filter(|shard| !self.initial.contains(&shard.id))
            else {
                continue;
            };
            self.found.entry(CLOSED_TIMESTAMP_LOST).or_insert(format!(
                "shard {} was split off after timestamp {}, but its closed timestamp is {}",
                shard.id, self.began_ts, replica.closed_ts
            ));
        }
        let before = std::mem::take(&mut self.suspects);
        // A node that doesn't reply may know newer voters.
        if sample.iter().any(Option::is_none) {
            return;
        }
        let shards = || replicas().filter_map(|replica| replica.shard.as_ref());
        let is_newest = |shard: &&Shard| {
            shards().all(|other| other.id != shard.id || other.epoch <= shard.epoch)
        };
        let led = replicas()
            .filter(|replica| replica.role == "leader")
            .filter_map(|replica| replica.shard.as_ref());
        for shard in led.filter(is_newest) {
            let original = self
                .original_voters
                .entry(shard.id)
                .or_insert_with(|| shard.replicas.clone());
            original.retain(|node| shard.replicas.contains(node));
            let added = shard
                .replicas
                .iter()
                .filter(|node| !original.contains(node));
            for node in added.filter(|node| lacks_data(sample, **node, shard)) {
                let key = (shard.id, shard.epoch, *node);
                let samples = before.get(&key).map_or(1, |samples| samples + 1);
                self.suspects.insert(key, samples);
                if samples >= SAMPLES {
                    self.found.entry(VOTER_WITHOUT_DATA).or_insert(format!(
                        "the node with ID {node} has become a voter of shard {}, but has not received its data",
                        shard.id
                    ));
                }
            }
        }
    }
}

/// Returns whether the node with this ID has replied, and has no replica that contains the first key of the shard.
/// Around splits and merges, the key may be in a replica of another shard.
fn lacks_data(sample: &[Option<GetStatusReply>], id: u64, shard: &Shard) -> bool {
    let is_member = |status: &&GetStatusReply| {
        !status.cluster_id.is_empty() && status.node.as_ref().is_some_and(|node| node.id == id)
    };
    let has_key = |other: &Shard| {
        other.start <= shard.start && other.end.as_ref().is_none_or(|end| shard.start < *end)
    };
    // A damaged node has received its data, and has lost it afterwards.
    let damage = [ProblemKind::LostState, ProblemKind::CorruptData].map(ProblemKind::name);
    let is_intact = |status: &&GetStatusReply| {
        status
            .problems
            .iter()
            .all(|problem| !damage.contains(&&*problem.kind))
    };
    let status = sample.iter().flatten().find(is_member).filter(is_intact);
    status.is_some_and(|status| {
        !status
            .replicas
            .iter()
            .filter_map(|replica| replica.shard.as_ref())
            .any(has_key)
    })
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::v1::{Node, ReplicaStatus};

    use super::*;

    /// Returns a sample of the nodes 1 and 2. Node 1 leads `shard`. Node 2 has a replica if `has_data` is true.
    fn sample(shard: &Shard, closed_ts: u64, has_data: bool) -> Vec<Option<GetStatusReply>> {
        let status = |id, role: &str| GetStatusReply {
            cluster_id: "c".to_owned(),
            node: Some(Node {
                id,
                ..Node::default()
            }),
            replicas: Vec::from_iter((id == 1 || has_data).then(|| ReplicaStatus {
                shard: Some(shard.clone()),
                role: role.to_owned(),
                closed_ts,
                ..ReplicaStatus::default()
            })),
            ..GetStatusReply::default()
        };
        vec![Some(status(1, "leader")), Some(status(2, "follower"))]
    }

    fn shard(id: u64, epoch: u64, voters: &[u64]) -> Shard {
        Shard {
            id,
            epoch,
            replicas: voters.to_vec(),
            ..Shard::default()
        }
    }

    fn found(samples: &[&Vec<Option<GetStatusReply>>]) -> Vec<String> {
        let mut monitor = ReplicaMonitor::new(BTreeSet::from([1]), 100);
        for sample in samples {
            monitor.observe(sample);
        }
        monitor.findings().map(|finding| finding.name).collect()
    }

    #[test]
    fn the_time_of_the_cluster_must_not_run_ahead() {
        let two_hours_later = sample(&shard(1, 1, &[1]), 7_200_000 << 12, true);
        for (elapsed_s, findings) in [(7000, 0), (10, 1)] {
            let mut monitor = ReplicaMonitor::new(BTreeSet::new(), 0);
            monitor.check_time(&two_hours_later, Duration::from_secs(elapsed_s));
            assert_eq!(monitor.findings().count(), findings);
        }
    }

    #[test]
    fn new_shards_must_have_a_closed_timestamp() {
        let closed_at = |id, closed_ts| found(&[&sample(&shard(id, 1, &[1]), closed_ts, false)]);
        assert_eq!(closed_at(7, 99), [CLOSED_TIMESTAMP_LOST]);
        assert!(closed_at(7, 100).is_empty() && closed_at(1, 0).is_empty());
    }

    #[test]
    fn added_voters_must_have_their_data() {
        let before = sample(&shard(1, 1, &[1]), 0, false);
        let [empty, complete] =
            [false, true].map(|has_data| sample(&shard(1, 2, &[1, 2]), 0, has_data));
        assert_eq!(
            found(&[&before, &empty, &empty, &empty]),
            [VOTER_WITHOUT_DATA]
        );
        assert!(found(&[&before, &empty, &empty, &complete, &empty]).is_empty());
        // A node that was down during a split is a voter of the new shard from the beginning.
        assert!(found(&[&empty, &empty, &empty]).is_empty());
        let incomplete = [empty.clone(), vec![None]].concat();
        assert!(found(&[&before, &empty, &empty, &incomplete]).is_empty());
    }
}
