//! Comparison of query results, scans and stored indexes with the expected ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::collect::{AnsweredQuery, IndexOps, RowSnapshot};
use super::model::{CommittedTxn, IndexModel};
use super::{DIFFERS, Findings, INDEXES, MISSED, STALE, WRONG, WRONG_ROWS};
use crate::check::show;
use crate::history::{ClientCall, IndexContents};

/// The maximum number of differences that an explanation shows.
const MAX_SHOWN: usize = 6;

/// The number of comparisons of each kind.
#[derive(Default)]
pub(super) struct ComparisonCounts {
    pub queries: usize,
    /// The number of queries whose result had to include the client's own last commit.
    pub own: usize,
    pub reads: usize,
    pub dumps: usize,
}

/// Compares the results of all scans, queries and dumps with the expected results.
pub(super) fn check<'a>(
    collected: &IndexOps<'a>,
    commits: &BTreeMap<u64, CommittedTxn<'a>>,
    findings: &mut Findings,
) -> ComparisonCounts {
    let mut counts = ComparisonCounts::default();
    // If the outcome of a transaction is unknown, the events of the changelog subscriber show whether it has
    // committed. But these events end at the timestamp that the subscriber has reached. If there are
    // transactions with an unknown outcome, ignore the results after this timestamp.
    let progress = if collected.open.is_empty() {
        u64::MAX
    } else {
        collected.progress
    };
    let mut rows = IndexModel::default();
    let mut left = commits.iter().peekable();
    let mut snapshots = collected
        .snapshots
        .iter()
        .filter(|snapshot| snapshot.at <= progress)
        .peekable();
    let mut queries = collected
        .queries
        .iter()
        .filter(|answered| answered.watermark <= progress)
        .peekable();
    loop {
        let next = [
            snapshots.peek().map(|next| next.at),
            queries.peek().map(|next| next.watermark),
        ];
        let Some(at) = next.into_iter().flatten().min() else {
            break;
        };
        while let Some((commit_ts, commit)) = left.next_if(|(commit_ts, _)| **commit_ts <= at) {
            rows.apply(*commit_ts, &commit.writes);
        }
        while let Some(snapshot) = snapshots.next_if(|snapshot| snapshot.at == at) {
            check_rows(snapshot, &rows, findings);
            counts.reads += 1;
        }
        while let Some(answered) = queries.next_if(|answered| answered.watermark == at) {
            check_query(answered, &rows, commits, findings, &mut counts);
        }
    }
    let beyond = collected
        .queries
        .iter()
        .filter(|answered| answered.watermark > progress)
        .count();
    if beyond > 0 {
        findings.caveat(format!(
            "The subscriber only reached timestamp {progress}. {beyond} queries with later watermarks were \
             not compared, because the outcome of some transactions is unknown."
        ));
    }
    for (call, dump) in &collected.dumps {
        check_dump(call, dump, findings);
        counts.dumps += 1;
    }
    counts
}

fn check_rows(snapshot: &RowSnapshot<'_>, rows: &IndexModel<'_>, findings: &mut Findings) {
    let differs = |key: &&str| snapshot.rows.get(*key) != rows.now.get(key);
    let read = snapshot.rows.keys().map(String::as_str);
    let keys: BTreeSet<&str> = read
        .chain(rows.now.keys().copied())
        .filter(differs)
        .collect();
    if keys.is_empty() {
        return;
    }
    findings.anomaly(WRONG_ROWS, || {
        let stored_value = |value: Option<&i64>| show::version(value.copied());
        let shown = keys.iter().take(MAX_SHOWN).map(|key| {
            format!("{key:?}: {}, {}", stored_value(rows.now.get(key)), stored_value(snapshot.rows.get(*key)))
        });
        let text = format!(
            "{}\nThe transactions up to timestamp {} result in different rows (expected, read): {}.",
            show::call(&snapshot.call),
            snapshot.at,
            shown.collect::<Vec<_>>().join("; ")
        );
        (snapshot.call.indexes(), text)
    });
}

fn check_query(
    answered: &AnsweredQuery<'_>,
    rows: &IndexModel<'_>,
    commits: &BTreeMap<u64, CommittedTxn<'_>>,
    findings: &mut Findings,
    counts: &mut ComparisonCounts,
) {
    let index = answered.call.key();
    let group = answered.query.group;
    if !INDEXES.contains(&index) {
        findings.caveat(format!("A query of the unknown index {index:?} succeeded."));
        return;
    }
    counts.queries += 1;
    counts.own += usize::from(answered.query.at_least.is_some());
    if let Some(at_least) = answered
        .query
        .at_least
        .filter(|at_least| answered.watermark < *at_least)
    {
        findings.anomaly(STALE, || {
            let text = format!(
                "{}\nThe watermark is {}, but it must be at least {at_least}.",
                show::call(&answered.call),
                answered.watermark
            );
            (answered.call.indexes(), text)
        });
    }
    let expected = rows.found(index, group);
    if expected == answered.found {
        return;
    }
    let names = differing(&expected, answered.found);
    let missed = answered.query.at_least.and_then(|at_least| {
        let last_valid_until = |name: &&str| {
            rows.last_valid_until(index, group, name, number(answered.found, name), at_least)
        };
        names.iter().filter_map(last_valid_until).max()
    });
    let anomaly = if missed.is_some() { MISSED } else { WRONG };
    findings.anomaly(anomaly, || {
        explain(
            answered,
            &expected,
            &names,
            missed.map(|at| (at, commits.get(&at))),
        )
    });
}

/// Explains a wrong result. Returns the positions of the history entries that prove the error, and the
/// explanation. If the result lacks a commit that it must include, `missed` contains the timestamp of this
/// commit and, if known, the commit itself.
fn explain(
    answered: &AnsweredQuery<'_>,
    expected: &[(String, i64)],
    names: &BTreeSet<&str>,
    missed: Option<(u64, Option<&CommittedTxn<'_>>)>,
) -> (Vec<u64>, String) {
    let mut text = show::call(&answered.call);
    let mut ops = answered.call.indexes();
    let one = |name: &&str| {
        let shown = |found| show::version(number(found, name));
        format!("{name}: {}, {}", shown(expected), shown(answered.found))
    };
    let shown: Vec<String> = names.iter().take(MAX_SHOWN).map(one).collect();
    let what = if shown.is_empty() {
        format!(
            "the same results in a different order: {}",
            show::results(expected)
        )
    } else {
        format!(
            "different results (expected, returned): {}",
            shown.join("; ")
        )
    };
    text += &format!(
        "\nThe rows at watermark {} give {what}.",
        answered.watermark
    );
    if let (Some((at, commit)), Some(at_least)) = (missed, answered.query.at_least) {
        text += &format!(
            "\nThe result must reflect timestamp {at_least}, but matches the rows before the commit at {at}"
        );
        if let Some(call) = commit.and_then(|commit| commit.call) {
            text += &format!(": {}", show::call(&call));
            ops.extend(call.indexes());
        }
        text.push('.');
    }
    (ops, text)
}

/// Returns the names of all entries that differ between two query results. The order of the entries is
/// ignored.
fn differing<'f>(expected: &'f [(String, i64)], found: &'f [(String, i64)]) -> BTreeSet<&'f str> {
    let mut counts: HashMap<(&str, i64), i64> = HashMap::new();
    for (list, by) in [(expected, 1), (found, -1)] {
        for (name, number) in list {
            *counts.entry((name, *number)).or_default() += by;
        }
    }
    counts
        .into_iter()
        .filter(|(_, count)| *count != 0)
        .map(|((name, _), _)| name)
        .collect()
}

fn number(list: &[(String, i64)], name: &str) -> Option<i64> {
    list.iter()
        .find(|(other, _)| other == name)
        .map(|(_, number)| *number)
}

fn check_dump(call: &ClientCall<'_>, dump: &IndexContents, findings: &mut Findings) {
    let differs = |key: &&String| dump.stored.get(*key) != dump.computed.get(*key);
    let keys: BTreeSet<&String> = dump
        .stored
        .keys()
        .chain(dump.computed.keys())
        .filter(differs)
        .collect();
    if keys.is_empty() {
        return;
    }
    findings.anomaly(DIFFERS, || {
        let stored_value = |side: &BTreeMap<String, String>, key: &String| {
            side.get(key).map_or("nothing".to_owned(), |value| format!("{value:?}"))
        };
        let shown = keys.iter().take(MAX_SHOWN).map(|key| {
            format!("{key}: {}, {}", stored_value(&dump.computed, key), stored_value(&dump.stored, key))
        });
        let text = format!(
            "{}\n{} keys of the index differ from those computed from the rows (computed, stored): {}.",
            show::call(call),
            keys.len(),
            shown.collect::<Vec<_>>().join("; ")
        );
        (call.indexes(), text)
    });
}
