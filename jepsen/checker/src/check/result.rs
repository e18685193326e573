//! The result of a check, and the findings from which it is computed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::history::{ClientCall, Function, History, OpType};

/// At most this many anomalies with the same name are explained. Further anomalies with this name are only
/// counted.
const MAX_EXPLAINED: u64 = 8;
/// The beginning of the note about an event that has occurred too rarely.
pub(super) const TOO_LITTLE: &str = "The history proves too little";

/// Whether a history or a run is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Validity {
    /// A correct store could have produced the history.
    Valid,
    /// No correct store could have produced the history.
    Invalid,
    /// The history is not sufficient for a verdict, or the checker reached a limit.
    Unknown,
}

/// Behavior that a correct store never shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anomaly {
    /// The name, such as `G-single-realtime`.
    pub name: String,
    /// What happened. Each step is on its own line.
    pub explanation: String,
    /// The indexes of the history entries that prove the anomaly.
    pub ops: Vec<u64>,
    /// The operation whose result is impossible, if the checker can name it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub culprit: Option<Culprit>,
    /// If the anomaly is a cycle, its transactions in order. The last one must come before the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cycle: Vec<CycleLink>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Culprit {
    /// The index of the operation's invocation.
    pub op: u64,
    /// A short sentence.
    pub why: String,
}

/// A transaction in a cycle, and why it must come before the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CycleLink {
    /// The index of the transaction's invocation.
    pub op: u64,
    /// `ww`, `wr`, `rw` or `real time`.
    pub dependency: String,
    pub why: String,
}

/// The proof of an anomaly. Each field becomes the field of [`Anomaly`] with the same name.
#[derive(Default)]
pub(crate) struct Evidence {
    pub ops: Vec<u64>,
    pub explanation: String,
    pub culprit: Option<Culprit>,
    pub cycle: Vec<CycleLink>,
}

impl From<(Vec<u64>, String)> for Evidence {
    fn from((ops, explanation): (Vec<u64>, String)) -> Self {
        Self {
            ops,
            explanation,
            ..Self::default()
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub valid: Validity,
    /// Reasons why the result is [`Validity::Unknown`], and other remarks.
    pub notes: Vec<String>,
    /// At most eight anomalies of each name. Empty unless the result is [`Validity::Invalid`].
    pub anomalies: Vec<Anomaly>,
    /// Named counts. Operations are counted by outcome and function, such as `ok read`. Anomalies are counted
    /// by name, such as `anomaly G1a`, including those without an explanation. Checkers add further counts.
    pub stats: BTreeMap<String, u64>,
}

#[derive(Debug)]
pub(crate) struct Findings {
    names: &'static [&'static str],
    anomalies: Vec<Anomaly>,
    notes: Vec<String>,
    stats: BTreeMap<String, u64>,
    /// Reasons why the history is not sufficient for a verdict. If there are any, the result is unknown,
    /// unless there are anomalies.
    caveats: Vec<String>,
}

impl Findings {
    /// Creates findings that contain no anomalies yet, only counts of the operations in the history. `names`
    /// contains the names of all anomalies that the checker may report.
    pub(crate) fn new(history: &History, names: &'static [&'static str]) -> Self {
        let mut stats = BTreeMap::new();
        for call in history.calls() {
            *stats
                .entry(format!("{} {}", call.outcome().name(), call.f()))
                .or_insert(0) += 1;
        }
        Findings {
            names,
            anomalies: Vec::new(),
            notes: Vec::new(),
            stats,
            caveats: Vec::new(),
        }
    }

    /// Adds an anomaly. `explain` returns its [`Evidence`], or only the indexes of the history entries and the
    /// explanation. After [`MAX_EXPLAINED`] anomalies with the same name, `explain` is no longer called.
    pub(crate) fn anomaly<E: Into<Evidence>>(
        &mut self,
        name: &'static str,
        explain: impl FnOnce() -> E,
    ) {
        assert!(
            self.names.contains(&name),
            "{name} is not in the list of this checker's anomalies"
        );
        self.push(name, || explain().into());
    }

    /// Adds the anomaly that two checkers have opposite verdicts. No history causes it while both are correct.
    pub(crate) fn disagreement(&mut self, explanation: String) {
        self.push("checkers-disagree", || Evidence {
            explanation,
            ..Evidence::default()
        });
    }

    fn push(&mut self, name: &str, explain: impl FnOnce() -> Evidence) {
        let count = self.stats.entry(format!("anomaly {name}")).or_insert(0);
        *count += 1;
        if *count <= MAX_EXPLAINED {
            let Evidence {
                mut ops,
                explanation,
                culprit,
                cycle,
            } = explain();
            ops.sort_unstable();
            ops.dedup();
            self.anomalies.push(Anomaly {
                name: name.to_owned(),
                explanation,
                ops,
                culprit,
                cycle,
            });
        }
    }

    pub(crate) fn note(&mut self, sentence: impl Into<String>) {
        self.notes.push(sentence.into());
    }

    /// Adds a reason why the history is not sufficient for a verdict. The result is then unknown, unless
    /// there are anomalies.
    pub(crate) fn caveat(&mut self, sentence: impl Into<String>) {
        self.caveats.push(sentence.into());
    }

    /// Sets a count in [`CheckResult::stats`].
    pub(crate) fn stat(&mut self, name: &str, value: usize) {
        self.stats.insert(name.to_owned(), value as u64);
    }

    /// Adds `more` to a count in [`CheckResult::stats`].
    pub(crate) fn add(&mut self, name: &str, more: u64) {
        *self.stats.entry(name.to_owned()).or_insert(0) += more;
    }

    /// Adds a caveat if `what` occurred fewer than `min_count` times, and a note otherwise. `happened` is the
    /// actual number of times.
    pub(crate) fn require(&mut self, what: &str, happened: u64, min_count: u64) {
        if happened < min_count {
            self.caveat(format!(
                "{TOO_LITTLE}: {what} occurred {happened} times, but at least {min_count} \
                 are required."
            ));
        } else {
            self.note(format!("{what}: {happened} (required: {min_count})."));
        }
    }

    /// Like [`require`](Self::require), for the successful operations with the function `f`.
    pub(crate) fn require_ok(&mut self, what: &str, f: Function, min_count: u64) {
        self.require(what, self.count(OpType::Ok, f), min_count);
    }

    /// Adds a caveat if less than one percent of the operations succeeded.
    pub(crate) fn require_successes(&mut self, history: &History) {
        let all = history.calls().len();
        let ok = history.calls().filter(ClientCall::is_ok).count();
        if all == 0 {
            self.caveat("The history is empty.");
        } else if ok * 100 < all {
            self.caveat(format!(
                "Almost no operation succeeded: {ok} of {all}. At least one in a hundred is required."
            ));
        }
    }

    /// Returns the number of operations with this function and outcome.
    pub(crate) fn count(&self, outcome: OpType, f: Function) -> u64 {
        self.stats
            .get(&format!("{} {f}", outcome.name()))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the result: invalid if there are anomalies, otherwise unknown if there are caveats, otherwise
    /// valid.
    pub(crate) fn finish(self) -> CheckResult {
        let Findings {
            anomalies,
            mut notes,
            stats,
            caveats,
            ..
        } = self;
        let valid = match (anomalies.is_empty(), caveats.is_empty()) {
            (false, _) => Validity::Invalid,
            (true, false) => Validity::Unknown,
            (true, true) => Validity::Valid,
        };
        notes.splice(0..0, caveats);
        CheckResult {
            valid,
            notes,
            anomalies,
            stats,
        }
    }
}
