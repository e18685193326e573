//! Checkers, which decide whether a correct store could have produced a history. They perform no I/O and
//! don't read clocks.
//!
//! There is one checker for each workload, returned by [`by_name`]. If almost no operation succeeded, a
//! history proves nothing and the result is [`Validity::Unknown`].

mod append;
mod bank;
mod bounds;
mod changelog;
mod counter;
mod etcd;
mod graph;
mod index;
mod long_fork;
mod monotonic;
mod register;
mod result;
pub mod saga;
mod set;
mod show;
mod temporal;
pub mod tenants;
pub mod unique;
mod write_skew;

pub use append::AppendChecker;
pub use bank::BankChecker;
pub use changelog::ChangelogChecker;
pub use counter::CounterChecker;
pub use etcd::EtcdChecker;
pub use index::{
    BY_TEAM, COUNT_BY_TEAM, INDEXES, IndexChecker, SUM_BY_TEAM, TEAMS, documents, team,
};
pub use long_fork::LongForkChecker;
pub use monotonic::MonotonicChecker;
pub use register::{RegisterChecker, ttl_ms as register_ttl_ms};
pub use result::{Anomaly, CheckResult, Culprit, CycleLink, Validity};
pub use saga::SagaChecker;
pub use set::SetChecker;
pub use temporal::TemporalChecker;
pub use write_skew::WriteSkewChecker;

use std::collections::BTreeSet;

use crate::history::{Function, History};

/// Decides whether a correct store could have produced a history.
pub trait Checker: Send + Sync {
    /// Returns the name of the workload.
    fn name(&self) -> &'static str;

    /// Returns the names of all anomalies that the checker can find.
    fn anomalies(&self) -> &'static [&'static str];

    fn check(&self, history: &History) -> CheckResult;

    /// Returns whether the clients have done too little for a verdict. `history` has no final reads yet.
    fn needs_more_work(&self, history: &History) -> bool {
        self.check(history)
            .notes
            .iter()
            .any(|note| note.starts_with(result::TOO_LITTLE))
    }
}

/// Returns the number of keys for which `f` has succeeded.
fn successful_keys(history: &History, f: Function) -> u64 {
    let calls = history.calls().filter(|call| call.is_ok() && call.f() == f);
    calls.map(|call| call.key()).collect::<BTreeSet<_>>().len() as u64
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckOptions {
    /// The minimum number of successful reads. The same minimum applies to successful writes. If there are
    /// fewer reads or writes, the result of most checkers is unknown.
    pub min_ok: u64,
    /// The expected sum of all bank balances. `None` means the sum of the opening balances or, if the history
    /// does not contain them, the sum of the first read.
    pub total: Option<i64>,
    /// Whether bank accounts may have negative balances.
    pub allow_negative: bool,
    /// The number of states that the linearizability search may explore for all keys together. After that, it
    /// explores at most 20,000 states for each remaining key. If this is not enough for a key, the result is
    /// unknown. The search needs 32 bytes of memory for each state of the current key.
    pub max_states: usize,
    /// The maximum number of dependencies that the search for cycles follows, for each kind of cycle. If a
    /// search stops early, the checker may miss a cycle, or may not report the shortest or most serious one.
    pub max_search: u64,
}

impl Default for CheckOptions {
    fn default() -> Self {
        CheckOptions {
            min_ok: 20,
            total: None,
            allow_negative: false,
            max_states: 4_000_000,
            max_search: 100_000_000,
        }
    }
}

pub const WORKLOADS: [&str; 15] = [
    "register",
    "append",
    "set",
    "counter",
    "bank",
    "long-fork",
    "write-skew",
    "monotonic",
    "changelog",
    "index",
    "unique",
    "tenants",
    "saga",
    "etcd",
    "temporal",
];

/// Returns the checker of a workload with default options, or `None` if the workload is unknown.
pub fn by_name(workload: &str) -> Option<Box<dyn Checker>> {
    with_options(workload, CheckOptions::default())
}

/// Returns the checker of a workload, or `None` if the workload is unknown.
pub fn with_options(workload: &str, options: CheckOptions) -> Option<Box<dyn Checker>> {
    Some(match workload {
        "register" => Box::new(RegisterChecker::new(options)),
        "append" | "locking" | "python" => Box::new(AppendChecker::new(options)),
        "set" => Box::new(SetChecker::new(options)),
        "counter" => Box::new(CounterChecker::new(options)),
        "bank" => Box::new(BankChecker::new(options)),
        "long-fork" => Box::new(LongForkChecker::new(options)),
        "write-skew" => Box::new(WriteSkewChecker::new(options)),
        "monotonic" => Box::new(MonotonicChecker::new(options)),
        "changelog" => Box::new(ChangelogChecker::new(options)),
        "index" => Box::new(IndexChecker::new(options)),
        "unique" => Box::new(unique::UniqueChecker(options)),
        "tenants" => Box::new(tenants::TenantsChecker(options)),
        "saga" => Box::new(SagaChecker::new(options)),
        "etcd" => Box::new(EtcdChecker::new(options)),
        "temporal" => Box::new(TemporalChecker::new(options)),
        _ => return None,
    })
}
