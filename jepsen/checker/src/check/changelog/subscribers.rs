//! Compares each subscriber with the subscriber that receives every change.

use super::order::{DeliveredTxn, SubscriberStream};
use super::replay::{self, RowMap};
use super::{DIFFER, Findings, WRONG_ROWS};
use crate::history::RecordedChange;

/// Compares the changes that two subscribers received. `whole` receives every change. `other` must have
/// received exactly the changes to the keys that it subscribed to. Changes after the timestamp that both
/// subscribers have reached are ignored.
pub(super) fn check(
    whole: &SubscriberStream<'_>,
    other: &SubscriberStream<'_>,
    findings: &mut Findings,
) {
    let name = other.subscriber.name;
    let Some(base) = other.base else {
        findings.note(format!(
            "Subscriber {name:?} is not compared because its initial scan is incomplete."
        ));
        return;
    };
    if other.subscriber.args.initial_scan {
        check_rows(whole, other, base, findings);
    }
    let progress = whole.progress.min(other.progress);
    let mut compared = 0;
    for (at, delivered) in whole
        .transactions
        .iter()
        .filter(|(at, _)| **at > base && **at <= progress)
    {
        let is_subscribed = |change: &&RecordedChange| other.subscriber.args.contains(&change.key);
        let expected: Vec<&RecordedChange> =
            delivered.changes.iter().filter(is_subscribed).collect();
        let actual = other.transactions.get(at);
        if expected.is_empty() && actual.is_none() {
            continue;
        }
        compared += 1;
        if !actual.is_some_and(|actual| is_equal(&expected, actual.changes, other)) {
            report(whole, other, Some(delivered), actual, findings);
        }
    }
    for (_, actual) in other.transactions.iter().filter(|(at, _)| **at <= progress) {
        if !whole.transactions.contains_key(&actual.at) || actual.at <= base {
            report(whole, other, None, Some(actual), findings);
        }
    }
    findings.stat(&format!("transactions delivered to {name}"), compared);
}

/// Returns whether `actual` contains exactly the expected changes. Previous values are compared only if
/// subscriber `other` requested them.
fn is_equal(
    expected: &[&RecordedChange],
    actual: &[RecordedChange],
    other: &SubscriberStream<'_>,
) -> bool {
    let before = other.subscriber.args.before_images;
    let one = |(expected, actual): (&&RecordedChange, &RecordedChange)| {
        let is_same = expected.key == actual.key && expected.value == actual.value;
        is_same
            && (!before
                || (actual.before.is_some()
                    && (expected.before.is_none() || expected.before == actual.before)))
    };
    expected.len() == actual.len() && expected.iter().zip(actual).all(one)
}

fn check_rows(
    whole: &SubscriberStream<'_>,
    other: &SubscriberStream<'_>,
    base: u64,
    findings: &mut Findings,
) {
    let name = other.subscriber.name;
    if base > whole.progress {
        findings.note(format!(
            "The initial scan of subscriber {name:?} is not compared because it is newer than all changes."
        ));
        return;
    }
    let mut rows: RowMap<'_> = replay::at(whole, base);
    rows.retain(|key, _| other.subscriber.args.contains(key));
    if let Some(difference) = replay::difference(&rows, &other.rows) {
        findings.anomaly(WRONG_ROWS, || {
            let text = format!(
                "Subscriber {name:?} started with a scan at timestamp {base}. The changes that subscriber \
                 {:?} received up to then result in different rows (replayed, scanned): {difference}.",
                whole.subscriber.name
            );
            (other.scan_entries.clone(), text)
        });
    }
}

fn report(
    whole: &SubscriberStream<'_>,
    other: &SubscriberStream<'_>,
    first: Option<&DeliveredTxn<'_>>,
    second: Option<&DeliveredTxn<'_>>,
    findings: &mut Findings,
) {
    findings.anomaly(DIFFER, || {
        let line =
            |delivered: Option<&DeliveredTxn<'_>>, stream: &SubscriberStream<'_>| match delivered {
                Some(delivered) => delivered.text(stream.subscriber.name),
                None => format!(
                    "Subscriber {:?} did not receive this transaction.",
                    stream.subscriber.name
                ),
            };
        let ops = [first, second]
            .into_iter()
            .flatten()
            .flat_map(|delivered| delivered.call.indexes());
        (
            ops.collect(),
            format!("{}\n{}", line(first, whole), line(second, other)),
        )
    });
}
