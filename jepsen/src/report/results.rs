//! The contents of `results.json`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::check::{Anomaly, CheckResult, Validity};
use crate::history::{History, OpType};
use crate::nemesis::{InjectedFault, Nemesis};
use crate::workload::{KeySpace, KeySpread, Workload, WorkloadKind, WorkloadReadLevel};

/// The version of `results.json`. It increases with each incompatible change.
pub const FORMAT: u32 = 2;

/// The longest latency that is recorded: one hour. Slower operations count as one hour.
const MAX_LATENCY_MICROS: u64 = 3_600_000_000;

/// The parameters of a run.
///
/// The same parameters produce the same requests and the same fault schedule. The responses of the store
/// still differ between runs.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Parameters {
    pub workload: WorkloadKind,
    pub nemeses: Vec<Nemesis>,
    /// The faults that were requested by name, not as part of a group. If one of these faults cannot be
    /// injected, the result of the run is unknown, unless there are anomalies.
    #[serde(default)]
    pub named: Vec<Nemesis>,
    /// The duration of the workload.
    pub seconds: u64,
    pub nodes: usize,
    /// The maximum number of requests per second, over all clients.
    pub rate: u32,
    pub clients: usize,
    #[serde(default)]
    pub key_spread: KeySpread,
    /// Whether the clients share a few sessions, and keep them after errors. Otherwise, a heavy load would spend most of
    /// its time connecting.
    #[serde(default)]
    pub shares_connections: bool,
    /// The seed for requests and faults.
    pub seed: u64,
    pub shards: u32,
    /// The deadline of each client request.
    pub deadline_ms: u64,
    pub read_level: WorkloadReadLevel,
    /// The executable that the nodes run.
    pub server: PathBuf,
    /// The executable with which the nodes begin, if they are upgraded to `server` during the run.
    #[serde(default)]
    pub upgrade_from: Option<PathBuf>,
    /// Additional environment variables of the nodes.
    pub environment: Vec<(String, String)>,
    /// The cluster, if the run has not started it. `nodes` is then the number of its endpoints, and `shards` and `server`
    /// are unknown, and empty.
    #[serde(default)]
    pub existing: Option<ExistingCluster>,
}

impl Parameters {
    /// Creates the workload for a cluster that belongs to the run.
    pub fn make_workload(&self) -> Box<dyn Workload> {
        self.workload
            .make_in(KeySpace::with_spread(self.key_spread))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExistingCluster {
    pub endpoints: Vec<String>,
    /// `kvorum` or `etcd`.
    pub api: String,
    /// The prefix of all keys of the run.
    pub prefix: String,
    /// Whether reads used etcd's serializable level, which is not linearizable.
    pub has_serializable_reads: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct OutcomeCounts {
    pub ok: u64,
    pub fail: u64,
    /// The number of operations with an unknown outcome.
    pub info: u64,
}

/// Latencies of successful operations, in milliseconds.
#[derive(Clone, Copy, PartialEq, Default, Debug, Serialize, Deserialize)]
pub struct LatencySummary {
    pub p50_ms: f64,
    pub p95_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CrashReport {
    /// The node number, starting at 1.
    pub node: usize,
    /// The time of the exit, in nanoseconds since the start of the history.
    pub at_ns: u64,
    pub status: String,
    /// Whether the node shut itself down because its disk was full.
    pub disk_full: bool,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct RunResults {
    /// The [`FORMAT`] of the file.
    pub format: u32,
    /// The result of the whole run.
    pub valid: Validity,
    pub parameters: Parameters,
    /// The start of the history, in milliseconds since the Unix epoch.
    pub began_unix_ms: u64,
    /// The result of checking the history.
    pub verdict: CheckResult,
    /// Anomalies from other sources than the history, such as crashes or replicas that differ.
    pub findings: Vec<Anomaly>,
    /// Reasons why the run proves less than intended. If a run has caveats but no anomalies, its result is
    /// unknown.
    pub caveats: Vec<String>,
    /// Remarks that do not affect the result.
    pub notes: Vec<String>,
    /// The number of operations of each function, by outcome.
    pub counts: BTreeMap<String, OutcomeCounts>,
    /// The latencies of each function.
    pub latencies: BTreeMap<String, LatencySummary>,
    pub faults: Vec<InjectedFault>,
    pub crashes: Vec<CrashReport>,
}

impl fmt::Display for CrashReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.node;
        let at_s = self.at_ns as f64 / 1e9;
        let why = if self.disk_full {
            "; its disk was full, and it was restarted when space was available"
        } else {
            ""
        };
        write!(
            out,
            "node {node} exited unexpectedly after {at_s:.1} s: {}{why} (see nodes/{node}.log)",
            self.status
        )
    }
}

impl RunResults {
    /// Sets `valid` to the result of the whole run, based on the check of the history, the findings and the
    /// caveats.
    pub fn conclude(&mut self) {
        let is_invalid = self.verdict.valid == Validity::Invalid || !self.findings.is_empty();
        self.valid = match (is_invalid, self.verdict.valid) {
            (true, _) => Validity::Invalid,
            (false, Validity::Valid) if self.caveats.is_empty() => Validity::Valid,
            _ => Validity::Unknown,
        };
    }

    /// Returns all anomalies: first the [`findings`](Self::findings), then the anomalies in the history.
    pub fn anomalies(&self) -> impl Iterator<Item = &Anomaly> {
        self.findings.iter().chain(&self.verdict.anomalies)
    }

    /// Returns the faults that have happened.
    pub fn injected_faults(&self) -> impl Iterator<Item = &InjectedFault> {
        self.faults.iter().filter(|fault| fault.error.is_none())
    }

    /// Returns the number of faults that have happened, as text such as `3 faults (1 more not injected)`.
    pub fn count_faults(&self) -> String {
        let injected = self.injected_faults().count();
        match self.faults.len() - injected {
            0 => format!("{injected} faults"),
            others => format!("{injected} faults ({others} more not injected)"),
        }
    }

    /// Returns the number of operations by outcome, over all functions.
    pub fn total(&self) -> OutcomeCounts {
        let add = |sum: OutcomeCounts, one: &OutcomeCounts| OutcomeCounts {
            ok: sum.ok + one.ok,
            fail: sum.fail + one.fail,
            info: sum.info + one.info,
        };
        self.counts.values().fold(OutcomeCounts::default(), add)
    }
}

/// Returns the operation counts and latencies of a history, by function.
pub fn latencies(
    history: &History,
) -> (
    BTreeMap<String, OutcomeCounts>,
    BTreeMap<String, LatencySummary>,
) {
    let mut counts: BTreeMap<String, OutcomeCounts> = BTreeMap::new();
    let mut times: BTreeMap<String, Histogram<u64>> = BTreeMap::new();
    for call in history.calls() {
        let name = call.f().name().to_owned();
        let of = counts.entry(name.clone()).or_default();
        match call.outcome() {
            OpType::Ok => of.ok += 1,
            OpType::Fail => of.fail += 1,
            OpType::Info | OpType::Invoke => of.info += 1,
        }
        if let Some(complete) = call.complete.filter(|op| op.kind == OpType::Ok) {
            let micros = complete.time_ns.saturating_sub(call.invoke.time_ns) / 1000;
            let times = times.entry(name).or_insert_with(|| {
                Histogram::new_with_bounds(1, MAX_LATENCY_MICROS, 3)
                    .unwrap_or_else(|error| unreachable!("the histogram bounds are valid: {error}"))
            });
            times.saturating_record(micros.max(1));
        }
    }
    let summarize = |times: &Histogram<u64>| {
        let ms = |micros: u64| micros as f64 / 1000.0;
        LatencySummary {
            p50_ms: ms(times.value_at_quantile(0.50)),
            p95_ms: ms(times.value_at_quantile(0.95)),
            p99_ms: ms(times.value_at_quantile(0.99)),
            max_ms: ms(times.max()),
        }
    };
    (
        counts,
        times
            .iter()
            .map(|(name, times)| (name.clone(), summarize(times)))
            .collect(),
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::history::{Function, Op, OpValue};

    /// Returns a history with 100 successful writes and one write with an unknown outcome. The first write
    /// takes no time, and each further write takes 1 µs longer than the previous one.
    fn history() -> History {
        let mut ops = Vec::new();
        for at in 0..100_u64 {
            let mut invoke = Op::invoke(0, Function::Write, OpValue::Int(at as i64));
            (invoke.index, invoke.time_ns) = (at * 2, at * 1_000_000);
            let mut done = invoke.ok(invoke.value.clone());
            (done.index, done.time_ns) = (at * 2 + 1, at * 1_000_000 + at * 1000);
            ops.extend([invoke, done]);
        }
        let mut open = Op::invoke(1, Function::Write, OpValue::Int(100));
        open.index = 200;
        ops.push(open);
        History::new(ops).unwrap()
    }

    #[test]
    fn outcomes_are_counted_and_only_successes_are_timed() {
        let (counts, latencies) = latencies(&history());
        assert_eq!(
            counts["write"],
            OutcomeCounts {
                ok: 100,
                fail: 0,
                info: 1
            }
        );
        let latency = latencies["write"];
        assert!((0.045..0.055).contains(&latency.p50_ms), "{latency:?}");
        assert!((0.098..0.1).contains(&latency.max_ms), "{latency:?}");
    }

    #[test]
    fn a_finding_makes_a_run_invalid_and_a_caveat_makes_it_unknown() {
        let mut results = sample();
        results.conclude();
        assert_eq!(results.valid, Validity::Valid);
        results.caveats.push("nothing was read at the end".into());
        results.conclude();
        assert_eq!(results.valid, Validity::Unknown);
        results.findings.push(Anomaly {
            name: "crash".into(),
            explanation: "node 1".into(),
            ..Anomaly::default()
        });
        results.conclude();
        assert_eq!(results.valid, Validity::Invalid);
        let text = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<RunResults>(&text).unwrap(), results);
    }

    #[test]
    fn faults_that_were_not_injected_are_counted_separately() {
        let mut results = sample();
        let fault = |error: Option<&str>| InjectedFault {
            nemesis: Nemesis::Kill,
            what: String::new(),
            begin_ns: 0,
            end_ns: 1,
            error: error.map(str::to_owned),
            not_recovered: None,
            no_progress: None,
        };
        results.faults = vec![fault(None), fault(None)];
        assert_eq!(results.count_faults(), "2 faults");
        results.faults.push(fault(Some("there was no leader")));
        assert_eq!(results.count_faults(), "2 faults (1 more not injected)");
    }

    /// Returns the results of a run without operations.
    pub(crate) fn sample() -> RunResults {
        let verdict = CheckResult {
            valid: Validity::Valid,
            notes: vec![],
            anomalies: vec![],
            stats: BTreeMap::new(),
        };
        RunResults {
            format: FORMAT,
            valid: Validity::Valid,
            parameters: Parameters {
                workload: WorkloadKind::Register,
                nemeses: vec![Nemesis::Kill],
                named: vec![Nemesis::Kill],
                seconds: 1,
                nodes: 3,
                rate: 10,
                clients: 2,
                key_spread: KeySpread::Usual,
                shares_connections: false,
                seed: 1,
                shards: 4,
                deadline_ms: 1000,
                read_level: WorkloadReadLevel::LinearizableBalanced,
                server: "kvorum".into(),
                upgrade_from: None,
                environment: vec![],
                existing: None,
            },
            began_unix_ms: 0,
            verdict,
            findings: vec![],
            caveats: vec![],
            notes: vec![],
            counts: BTreeMap::new(),
            latencies: BTreeMap::new(),
            faults: vec![],
            crashes: vec![],
        }
    }
}
