//! Bugs that can be injected into the server, and the runs that must find them.
//!
//! These runs prove that the tests are able to find bugs. A development build of the server has the
//! bug that `KVORUM_BUG` names. The checker must find the bug by its effect on the history. Five bugs have no
//! such effect, so the monitors must find them. Other findings, such as replicas that differ, do
//! not count. Control runs use the same server without a bug, and must be valid.

use std::collections::BTreeSet;

use super::monitor::{self, CLOSED_TIMESTAMP_LOST, VOTER_WITHOUT_DATA};
use super::readiness::FALSE_READINESS;
use crate::nemesis::NO_PROGRESS;
use crate::report::RunResults;
use crate::workload::WorkloadKind;

/// An injected bug and the run that must find it.
#[derive(Clone, Copy, Debug)]
pub struct BugCase {
    /// The value of the environment variable `KVORUM_BUG` that selects the bug.
    pub bug: &'static str,
    pub about: &'static str,
    pub workload: WorkloadKind,
    /// The faults to inject, as on the command line.
    pub nemeses: &'static str,
    /// The duration of the workload. The run is repeated with other seeds until the bug is found.
    pub seconds: u64,
    /// The maximum number of requests per second.
    pub rate: u32,
    pub clients: u64,
    pub nodes: u64,
    pub shards: u32,
    /// The deadline of each client request in milliseconds.
    pub deadline_ms: u64,
    /// An environment variable that is set for the nodes, in addition to `KVORUM_BUG`.
    pub environment: Option<(&'static str, &'static str)>,
    /// The anomalies that prove the bug. All other anomalies are ignored.
    pub shown_by: &'static [&'static str],
    /// Whether the bug needs a fault that only the simulation can inject.
    pub needs_simulation: bool,
}

impl BugCase {
    /// Returns the anomalies that prove the bug. If there are none, the bug was not found.
    pub fn found(&self, results: &RunResults) -> BTreeSet<String> {
        let monitored = results
            .findings
            .iter()
            .filter(|finding| monitor::ANOMALIES.contains(&&*finding.name));
        let names = results
            .verdict
            .anomalies
            .iter()
            .chain(monitored)
            .map(|anomaly| &anomaly.name);
        names
            .filter(|name| self.shown_by.contains(&name.as_str()))
            .cloned()
            .collect()
    }
}

const DEFAULT: BugCase = BugCase {
    bug: "",
    about: "",
    workload: WorkloadKind::Append,
    nemeses: "none",
    seconds: 20,
    rate: 200,
    clients: 10,
    nodes: 3,
    shards: 4,
    deadline_ms: 4_000,
    environment: None,
    shown_by: &[],
    needs_simulation: false,
};

/// Delays five percent of the coordinators by 4.5 seconds before they lock or commit the primary key. After
/// three seconds, other transactions assume that a coordinator has failed.
const DELAYED_COORDINATORS: Option<(&str, &str)> = Some(("KVORUM_DELAY", "primary:4500:5"));

/// The name shown for control runs.
pub const NO_BUG: &str = "none (control)";

/// Control runs. They inject no bug, so their results must be valid. They use the same server executable as
/// the runs that search for bugs. The second control run uses sagas, whose workers fail on purpose. It shows
/// that the checker does not report these failures as a bug.
pub const CONTROLS: [BugCase; 2] = [
    BugCase {
        bug: NO_BUG,
        about: "no bug; the run must be valid",
        workload: WorkloadKind::Counter,
        nemeses: "kill,pause",
        clients: 30,
        deadline_ms: 20_000,
        environment: DELAYED_COORDINATORS,
        ..DEFAULT
    },
    BugCase {
        bug: NO_BUG,
        about: "no bug, with sagas; the run must be valid",
        workload: WorkloadKind::Saga,
        nemeses: "kill,pause",
        seconds: 30,
        ..DEFAULT
    },
];

/// The anomalies of the `append` workload that occur if transactions are lost or executed only in part.
const TORN_LISTS: &[&str] = &[
    "lost-append",
    "incompatible-order",
    "G0",
    "G1c",
    "G-single",
    "G2-item",
    "G0-realtime",
    "G1c-realtime",
    "G-single-realtime",
    "G2-item-realtime",
];

/// The anomalies of the `changelog` workload that occur if subscribers do not receive some of the changes.
const TORN_CHANGES: &[&str] = &[
    "torn-transaction",
    "lost-transaction",
    "wrong-before-image",
    "wrong-replay",
    "wrong-rows",
    "subscribers-differ",
];

/// The maximum number of runs for each bug. Each run has a different seed.
pub const ATTEMPTS: u32 = 5;

pub const BUG_CASES: [BugCase; 22] = [
    BugCase {
        bug: "AcknowledgeBeforeSync",
        about: "writes are acknowledged before they are synced",
        workload: WorkloadKind::Set,
        nemeses: "power",
        rate: 300,
        shown_by: &["lost-element", "stale-read"],
        ..DEFAULT
    },
    BugCase {
        bug: "LeaderReadWithoutMajority",
        about: "a leader serves reads as long as it believes that it is the leader",
        workload: WorkloadKind::Register,
        nemeses: "partition-leader,lease-gap",
        seconds: 30,
        shown_by: &["nonlinearizable"],
        ..DEFAULT
    },
    BugCase {
        bug: "LeaderTrustsClock",
        about: "a leader serves reads without a majority while its own clock says that no other can be elected",
        workload: WorkloadKind::Register,
        nemeses: "pause-machine",
        seconds: 30,
        shown_by: &["nonlinearizable"],
        ..DEFAULT
    },
    BugCase {
        bug: "FollowerReadWithoutReadIndex",
        about: "a follower serves reads from its applied state without a read index",
        workload: WorkloadKind::Register,
        nemeses: "partition-halves",
        shown_by: &["nonlinearizable"],
        ..DEFAULT
    },
    // The delay makes coordinators pause after they have locked the keys that they read. With this bug,
    // writers ignore the locks.
    BugCase {
        bug: "ReadLocksIgnored",
        about: "writes ignore the locks of transactions that read the key",
        seconds: 30,
        rate: 400,
        clients: 30,
        environment: Some(("KVORUM_DELAY", "primary:300:20")),
        shown_by: TORN_LISTS,
        ..DEFAULT
    },
    // The delayed coordinators have locked some keys, but have not stored a transaction record yet. With this
    // bug, other transactions release these locks, although the delayed transaction may still be committed.
    BugCase {
        bug: "MissingIsAborted",
        about: "a transaction without a record is treated as aborted",
        workload: WorkloadKind::Counter,
        seconds: 30,
        clients: 30,
        deadline_ms: 20_000,
        environment: DELAYED_COORDINATORS,
        shown_by: &["out-of-bounds"],
        ..DEFAULT
    },
    // These faults drop locks while commits continue. Kills and pauses rarely show the bug.
    BugCase {
        bug: "LockingReadTrusted",
        about: "a commit does not check a locking read, although its lock may have been lost",
        workload: WorkloadKind::Locking,
        nemeses: "split,merge,rolling-restart",
        seconds: 60,
        rate: 400,
        clients: 30,
        shown_by: TORN_LISTS,
        ..DEFAULT
    },
    BugCase {
        bug: "CounterBoundIgnored",
        about: "a commit does not check the bounds of its additions",
        workload: WorkloadKind::Tenants,
        seconds: 5,
        shown_by: &["beyond-bound"],
        ..DEFAULT
    },
    BugCase {
        bug: "RetryAppliedTwice",
        about: "a retried request is applied again",
        workload: WorkloadKind::Counter,
        nemeses: "kill,pause,partition",
        seconds: 40,
        shown_by: &["out-of-bounds"],
        ..DEFAULT
    },
    BugCase {
        bug: "ChangesPastLocks",
        about: "a page of changes extends past the locks of prepared transactions",
        workload: WorkloadKind::Changelog,
        nemeses: "kill",
        shown_by: TORN_CHANGES,
        ..DEFAULT
    },
    BugCase {
        bug: "IndexWatermarkAhead",
        about: "an index reports a watermark before its entries are written",
        workload: WorkloadKind::Index,
        nemeses: "kill",
        shown_by: &["missed-own-write"],
        ..DEFAULT
    },
    // If a node is paused or isolated, another node takes over the update of its indexes. The first node may
    // continue before it notices this, so that two nodes update the same index.
    BugCase {
        bug: "IndexIgnoresCheckpoint",
        about: "an index is updated without checking whether another node has updated it",
        workload: WorkloadKind::Index,
        nemeses: "target-coordinator,pause",
        seconds: 30,
        shown_by: &["index-differs", "wrong-answer", "missed-own-write"],
        ..DEFAULT
    },
    BugCase {
        bug: "UniqueOwnerNotValidated",
        about: "a transaction takes a unique value without checking whether a concurrent one has taken it",
        workload: WorkloadKind::Unique,
        nemeses: "pause",
        shown_by: &["duplicate-value"],
        ..DEFAULT
    },
    // Saga workers fail and are killed in every run, in addition to the injected faults.
    BugCase {
        bug: "SagaIgnoresUnknownAttempts",
        about: "a lost attempt at a saga step is treated as having had no effect",
        workload: WorkloadKind::Saga,
        nemeses: "kill",
        shown_by: &["leftover-effect", "missing-compensation"],
        ..DEFAULT
    },
    BugCase {
        bug: "SagaStaleFence",
        about: "the result of an outdated attempt at a saga step is accepted",
        workload: WorkloadKind::Saga,
        nemeses: "kill",
        seconds: 30,
        shown_by: &["stale-completion", "leftover-effect"],
        ..DEFAULT
    },
    // The bug shows if a commit is executed after its lease has expired. The workers delay some commits on purpose.
    BugCase {
        bug: "SagaTxnWithoutLease",
        about: "the transaction of a saga step commits even if its worker has lost the lease",
        workload: WorkloadKind::Saga,
        nemeses: "pause",
        seconds: 40,
        shown_by: &["duplicate-effect", "leftover-effect"],
        ..DEFAULT
    },
    BugCase {
        bug: "SplitForgetsClosedTimestamp",
        about: "a shard that was split off does not inherit the closed timestamp",
        workload: WorkloadKind::Set,
        nemeses: "split",
        shown_by: &[CLOSED_TIMESTAMP_LOST],
        ..DEFAULT
    },
    BugCase {
        bug: "MergeWithoutFreeze",
        about: "a shard still serves its keys while another shard absorbs it",
        workload: WorkloadKind::Changelog,
        nemeses: "merge",
        seconds: 60,
        rate: 400,
        shown_by: TORN_CHANGES,
        ..DEFAULT
    },
    // Slow snapshots give the monitor enough time to see the voter before its data has arrived.
    BugCase {
        bug: "LearnerPromotedEarly",
        about: "a learner becomes a voter before it has received its data",
        workload: WorkloadKind::Set,
        nemeses: "move-replicas",
        rate: 400,
        nodes: 4,
        environment: Some(("KVORUM_SNAPSHOT_MIB_PER_S", "1")),
        shown_by: &[VOTER_WITHOUT_DATA],
        ..DEFAULT
    },
    BugCase {
        bug: "AlwaysReady",
        about: "a node reports that it is ready, whatever problems it has",
        workload: WorkloadKind::Register,
        nemeses: "kill-majority",
        shown_by: &[FALSE_READINESS],
        ..DEFAULT
    },
    BugCase {
        bug: "NoRelay",
        about: "a node doesn't use a third node if its link to another one is cut",
        workload: WorkloadKind::Register,
        nemeses: "permanent-fault",
        seconds: 90,
        rate: 40,
        shown_by: &[NO_PROGRESS],
        ..DEFAULT
    },
    // The simulation blocks every call of the store. A frozen real disk blocks only writes, and its leader can go on for a long
    // time: it buffers them, and its followers are a majority.
    BugCase {
        bug: "StalledLeaderStays",
        about: "a leader whose disk hangs keeps its leadership",
        needs_simulation: true,
        workload: WorkloadKind::Register,
        nemeses: "stalled-leader",
        seconds: 45,
        rate: 40,
        shown_by: &[NO_PROGRESS],
        ..DEFAULT
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::{self, Anomaly, Validity};
    use crate::report::sample;

    fn anomaly(name: &str) -> Anomaly {
        Anomaly {
            name: name.to_owned(),
            ..Anomaly::default()
        }
    }

    #[test]
    fn each_bug_has_anomalies_that_its_checker_can_find() {
        for case in BUG_CASES {
            let checker = check::by_name(case.workload.name()).unwrap();
            assert!(!case.shown_by.is_empty(), "{}", case.bug);
            for name in case.shown_by {
                assert!(
                    checker.anomalies().contains(name) || monitor::ANOMALIES.contains(name),
                    "{}: {name}",
                    case.bug
                );
            }
        }
    }

    #[test]
    fn only_the_anomalies_of_a_bug_prove_it() {
        let mut results = sample();
        (results.valid, results.verdict.valid) = (Validity::Invalid, Validity::Invalid);
        results.findings = vec![anomaly("replicas-differ"), anomaly("lost-element")];
        results.verdict.anomalies = vec![anomaly("duplicate-element")];
        assert_eq!(BUG_CASES[0].found(&results), BTreeSet::new());
        results.verdict.anomalies.push(anomaly("lost-element"));
        assert_eq!(
            BUG_CASES[0].found(&results),
            BTreeSet::from(["lost-element".to_owned()])
        );
    }
}
