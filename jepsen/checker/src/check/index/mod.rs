//! Checker for the `index` workload: queries and stored indexes agree with the rows.
//!
//! `collect` gathers the operations, `model` computes the expected rows and query results at each timestamp,
//! and `compare` compares them with the results that clients received.

mod collect;
mod compare;
pub mod documents;
mod model;

use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker};
use crate::history::History;

use collect::IndexOps;

/// The name of the index that sorts rows by team, and then by value. A query returns the key and value of
/// each row.
pub const BY_TEAM: &str = "by_team";
/// The name of the index that contains the number of rows of each team.
pub const COUNT_BY_TEAM: &str = "count_by_team";
/// The name of the index that contains the sum of the values of each team.
pub const SUM_BY_TEAM: &str = "sum_by_team";
/// All indexes. The checker's model of the last three is in [`documents`].
pub const INDEXES: [&str; 6] = [
    BY_TEAM,
    COUNT_BY_TEAM,
    SUM_BY_TEAM,
    documents::BY_TAG,
    documents::BY_NAME,
    documents::BY_WORDS,
];
/// The number of teams, including team 0. Rows of team 0 are treated as rows without a team.
pub const TEAMS: i64 = 6;

/// Returns the team of a row with this value. Returns `None` if the row has no team, and is therefore not
/// indexed.
pub fn team(value: i64) -> Option<i64> {
    Some(value.rem_euclid(TEAMS)).filter(|team| *team != 0)
}

const MISSED: &str = "missed-own-write";
const WRONG: &str = "wrong-answer";
const STALE: &str = "stale-watermark";
const DIFFERS: &str = "index-differs";
const WRONG_ROWS: &str = "wrong-rows";
const UNWRITTEN: &str = "unwritten-transaction";

/// Checks five kinds of operations: `txn` writes and deletes rows; `query` queries one of the indexes;
/// `dump` reads the stored contents of an index, and computes the expected contents; `read` scans all rows at
/// a timestamp; `consume` receives changelog events.
///
/// The rows at a timestamp are computed from the transactions that committed at or before it. For
/// transactions with an unknown outcome, a changelog subscriber shows whether and when they committed.
///
/// - `missed-own-write`: a result does not match the rows at its watermark, because it lacks a commit that
///   the query required: the client's own last commit, or an earlier one.
/// - `wrong-answer`: a result does not match the rows at its watermark for another reason.
/// - `stale-watermark`: the watermark of a result is lower than the timestamp that the query required.
/// - `index-differs`: the stored contents of an index differ from the contents that were computed from the
///   rows at the same timestamp.
/// - `wrong-rows`: a scan returns rows that do not match the transactions up to its timestamp.
/// - `unwritten-transaction`: the subscriber received a transaction that no client executed.
#[derive(Clone, Debug)]
pub struct IndexChecker {
    options: CheckOptions,
}

impl IndexChecker {
    pub fn new(options: CheckOptions) -> Self {
        Self { options }
    }
}

impl Checker for IndexChecker {
    fn name(&self) -> &'static str {
        "index"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        &[MISSED, WRONG, STALE, DIFFERS, WRONG_ROWS, UNWRITTEN]
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        findings.require_successes(history);
        let collected = IndexOps::of(history, &mut findings);
        let commits = model::commits(&collected, &mut findings);
        let counts = compare::check(&collected, &commits, &mut findings);
        findings.stat("transactions", commits.len());
        findings.stat("transactions of unknown outcome", collected.open.len());
        findings.stat("queries compared", counts.queries);
        findings.stat("read-your-writes queries compared", counts.own);
        findings.stat("reads compared", counts.reads);
        findings.stat("indexes compared with a scan", counts.dumps);
        let min_ok = self.options.min_ok;
        findings.require("a compared query", counts.queries as u64, min_ok);
        findings.require(
            "a compared read-your-writes query",
            counts.own as u64,
            min_ok.min(10),
        );
        findings.require(
            "an index compared with a scan",
            counts.dumps as u64,
            min_ok.min(3),
        );
        findings.finish()
    }
}
