//! Computes rows by replaying changes, and compares them with the rows that clients read.

use std::collections::{BTreeMap, BTreeSet};

use super::collect::ScanSnapshot;
use super::order::{DeliveredTxn, SubscriberStream};
use super::{Findings, WRONG_BEFORE, WRONG_REPLAY};
use crate::check::show;

pub(super) type RowMap<'a> = BTreeMap<&'a str, i64>;

pub(super) fn apply<'a>(rows: &mut RowMap<'a>, delivered: &DeliveredTxn<'a>) {
    for change in delivered.changes {
        match change.value {
            Some(value) => rows.insert(&change.key, value),
            None => rows.remove(change.key.as_str()),
        };
    }
}

/// Returns the rows at a timestamp. `stream` must contain every change to every key.
pub(super) fn at<'a>(stream: &SubscriberStream<'a>, at: u64) -> RowMap<'a> {
    let mut rows = RowMap::new();
    stream
        .transactions
        .range(..=at)
        .for_each(|(_, delivered)| apply(&mut rows, delivered));
    rows
}

/// Checks the previous values in the changes of a transaction. `rows` contains the rows before the
/// transaction.
pub(super) fn check_before(
    name: &str,
    delivered: &DeliveredTxn<'_>,
    rows: &RowMap<'_>,
    findings: &mut Findings,
) {
    for change in delivered.changes {
        let stored = rows.get(change.key.as_str()).copied();
        if change.before == Some(stored) {
            continue;
        }
        findings.anomaly(WRONG_BEFORE, || {
            let reported = match change.before {
                Some(before) => show::version(before),
                None => "missing".to_owned(),
            };
            let text = format!(
                "{}\nThe previous value of {:?} is {reported}. The earlier changes result in {}.",
                delivered.text(name),
                change.key,
                show::version(stored)
            );
            (delivered.call.indexes(), text)
        });
    }
}

/// Compares the rows that a scan returned with `rows`, which were computed from the delivered changes.
pub(super) fn check_read(
    name: &str,
    read: &ScanSnapshot<'_>,
    rows: &RowMap<'_>,
    findings: &mut Findings,
) {
    let stored: RowMap<'_> = read
        .rows
        .iter()
        .map(|(key, value)| (key.as_str(), *value))
        .collect();
    let Some(difference) = difference(rows, &stored) else {
        return;
    };
    findings.anomaly(WRONG_REPLAY, || {
        let text = format!(
            "[{}] process {} read all rows at timestamp {}. The changes that subscriber {name:?} received up \
             to then result in different rows (replayed, read): {difference}.",
            read.call.invoke.index, read.call.invoke.process, read.at
        );
        (read.call.indexes(), text)
    });
}

/// The maximum number of keys that [`difference`] describes.
const MAX_SHOWN: usize = 6;

/// Describes the differences between two sets of rows. Returns `None` if they are equal.
pub(super) fn difference(one: &RowMap<'_>, other: &RowMap<'_>) -> Option<String> {
    if one == other {
        return None;
    }
    let keys: BTreeSet<&str> = one.keys().chain(other.keys()).copied().collect();
    let differs = keys
        .into_iter()
        .filter(|key| one.get(key) != other.get(key));
    let shown = differs.map(|key| {
        let stored = |rows: &RowMap<'_>| show::version(rows.get(key).copied());
        format!("{key:?}: {}, {}", stored(one), stored(other))
    });
    Some(shown.take(MAX_SHOWN).collect::<Vec<_>>().join("; "))
}
