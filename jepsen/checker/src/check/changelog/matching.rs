//! Compares the transactions and reads of the clients with the events of one subscriber, which must receive
//! every change to every key.

use super::collect::{ChangelogOps, ClientTxn, KeyWrite};
use super::order::{DeliveredTxn, SubscriberStream};
use super::replay::{RowMap, apply, check_before, check_read};
use super::{ABORTED, DUPLICATE, Findings, LOST, TORN, UNWRITTEN, WRONG_SUM};
use crate::check::show;
use crate::history::OpType;

/// Compares each delivered transaction with the client's transaction, and each read with the rows that the
/// delivered changes produce. Returns the number of delivered transactions that a client executed, and the
/// number of compared reads.
pub(super) fn check<'a>(
    stream: &SubscriberStream<'a>,
    collected: &ChangelogOps<'a>,
    findings: &mut Findings,
) -> (usize, usize) {
    let name = stream.subscriber.name;
    let mut matching = TxnMatcher {
        stream,
        collected,
        delivered_at: vec![None; collected.txns.len()],
        found: 0,
    };
    let mut reads = collected
        .reads
        .iter()
        .filter(|read| read.at <= stream.progress)
        .peekable();
    let mut rows = RowMap::new();
    let mut compared = 0;
    for delivered in stream.transactions.values() {
        while let Some(read) = reads.next_if(|read| read.at < delivered.at) {
            check_read(name, read, &rows, findings);
            compared += 1;
        }
        if stream.subscriber.args.before_images {
            check_before(name, delivered, &rows, findings);
        }
        matching.transaction(delivered, &rows, findings);
        apply(&mut rows, delivered);
    }
    for read in reads {
        check_read(name, read, &rows, findings);
        compared += 1;
    }
    let open = |(txn, actual): (&ClientTxn<'_>, &Option<u64>)| {
        actual.is_some() && txn.acknowledged_at().is_none()
    };
    let open = collected
        .txns
        .iter()
        .zip(&matching.delivered_at)
        .filter(|one| open(*one))
        .count();
    findings.stat("delivered transactions of unknown outcome", open);
    check_lost(stream, collected, findings);
    (matching.found, compared)
}

struct TxnMatcher<'s, 'a> {
    stream: &'s SubscriberStream<'a>,
    collected: &'s ChangelogOps<'a>,
    /// For each client transaction, the commit timestamp in its delivery; `None` if it was not delivered.
    delivered_at: Vec<Option<u64>>,
    found: usize,
}

impl<'a> TxnMatcher<'_, 'a> {
    fn transaction(
        &mut self,
        delivered: &DeliveredTxn<'a>,
        rows: &RowMap<'_>,
        findings: &mut Findings,
    ) {
        let acknowledged = self.collected.by_timestamp.get(&delivered.at).copied();
        let Some(position) = acknowledged.or_else(|| self.find_txn(delivered, rows)) else {
            self.report(
                UNWRITTEN,
                None,
                delivered,
                "No client started a transaction with these changes.",
                findings,
            );
            return;
        };
        let txn = &self.collected.txns[position];
        let delivered_before = self.delivered_at[position].replace(delivered.at);
        if let Some((anomaly, why)) = self.find_violation(txn, delivered, delivered_before) {
            self.report(anomaly, Some(txn), delivered, &why, findings);
            return;
        }
        self.found += 1;
        if let Some((anomaly, why)) = difference(txn, delivered, rows) {
            self.report(anomaly, Some(txn), delivered, &why, findings);
        }
    }

    /// Finds the client's transaction that made the delivered changes. All values and deltas that are written
    /// to a key are unique, so one change identifies the transaction. If all changes are deletes, the set of
    /// deleted keys is compared instead.
    fn find_txn(&self, delivered: &DeliveredTxn<'a>, rows: &RowMap<'_>) -> Option<usize> {
        let by_change = delivered.changes.iter().find_map(|change| {
            let before = rows.get(change.key.as_str()).copied();
            self.collected.by_change(&change.key, change.value?, before)
        });
        if by_change.is_some()
            || delivered
                .changes
                .iter()
                .any(|change| change.value.is_some())
        {
            return by_change;
        }
        let mut keys: Vec<&'a str> = delivered
            .changes
            .iter()
            .map(|change| change.key.as_str())
            .collect();
        keys.sort_unstable();
        let candidates = self.collected.removals(&keys, |key| rows.contains_key(key));
        let outcome = |position: &&usize| self.collected.txns[**position].call.outcome();
        let open = |position: &&usize| {
            outcome(position) == OpType::Info && self.delivered_at[**position].is_none()
        };
        let failed = |position: &&usize| outcome(position) == OpType::Fail;
        let first = |choice: &dyn Fn(&&usize) -> bool| candidates.iter().find(choice);
        // Several transactions may have deleted exactly these keys. No acknowledged transaction has the
        // timestamp of this delivery. So look first for a transaction with an unknown outcome, which may have
        // committed. If there is none, the delivery is an anomaly, which the caller reports.
        first(&open)
            .or_else(|| first(&failed))
            .or_else(|| candidates.first())
            .copied()
    }

    /// Checks that a delivered transaction did not fail, and that it was delivered only once, with the right
    /// timestamp, and not before it started. Returns the anomaly and its explanation, if any. Does not
    /// compare the changes.
    fn find_violation(
        &self,
        txn: &ClientTxn<'_>,
        delivered: &DeliveredTxn<'_>,
        delivered_before: Option<u64>,
    ) -> Option<(&'static str, String)> {
        if txn.call.outcome() == OpType::Fail {
            return Some((ABORTED, "The transaction failed.".to_owned()));
        }
        let own = txn
            .acknowledged_at()
            .filter(|own| self.stream.transactions.contains_key(own));
        if let Some(other) = delivered_before.or(own.filter(|own| *own != delivered.at)) {
            return Some((
                DUPLICATE,
                format!("The transaction was also delivered at timestamp {other}."),
            ));
        }
        if txn.acknowledged_at().is_some_and(|own| own != delivered.at) {
            return Some((
                UNWRITTEN,
                "The client received a different timestamp.".to_owned(),
            ));
        }
        if txn.call.start > delivered.call.end {
            return Some((
                UNWRITTEN,
                "The client started the transaction after its delivery.".to_owned(),
            ));
        }
        None
    }

    fn report(
        &self,
        anomaly: &'static str,
        txn: Option<&ClientTxn<'_>>,
        delivered: &DeliveredTxn<'_>,
        why: &str,
        findings: &mut Findings,
    ) {
        findings.anomaly(anomaly, || {
            let client_txn = txn
                .map(|txn| format!("{}\n", show::call(&txn.call)))
                .unwrap_or_default();
            let text = format!(
                "{client_txn}{}\n{why}",
                delivered.text(self.stream.subscriber.name)
            );
            let ops = txn.map(|txn| txn.call.indexes()).unwrap_or_default();
            ([ops, delivered.call.indexes()].concat(), text)
        });
    }
}

/// Returns an anomaly and its explanation if the delivered changes differ from the transaction's writes.
fn difference(
    txn: &ClientTxn<'_>,
    delivered: &DeliveredTxn<'_>,
    rows: &RowMap<'_>,
) -> Option<(&'static str, String)> {
    let actual = |key: &str| delivered.changes.iter().find(|change| change.key == key);
    // The deletion of a missing key is not a change.
    let changed = txn
        .writes
        .iter()
        .filter(|(key, write)| **write != KeyWrite::Delete || rows.contains_key(**key));
    if let Some((missing, _)) = changed.clone().find(|(key, _)| actual(key).is_none()) {
        return Some((TORN, format!("The write of {missing:?} was not delivered.")));
    }
    let mut wrong_sum = None;
    for change in delivered.changes {
        let key = change.key.as_str();
        match (txn.writes.get(key), change.value) {
            (Some(KeyWrite::Put(value)), Some(actual)) if *value == actual => {}
            (Some(KeyWrite::Delete), None) if rows.contains_key(key) => {}
            (Some(KeyWrite::Add(delta)), Some(actual)) => {
                let before = rows.get(key).copied().unwrap_or(0);
                if before.checked_add(*delta) != Some(actual) {
                    let why = format!(
                        "Adding {delta} to {before} in {key:?} does not result in {actual}."
                    );
                    wrong_sum = Some((WRONG_SUM, why));
                }
            }
            _ => {
                return Some((
                    TORN,
                    format!("The delivered change of {key:?} differs from the write."),
                ));
            }
        }
    }
    // All keys match at this point, so a different number of changes means that a key occurs twice.
    if delivered.changes.len() != changed.count() {
        return Some((TORN, "A key was delivered twice.".to_owned()));
    }
    wrong_sum
}

/// Checks that the subscriber received all acknowledged transactions up to the timestamp that it has reached.
fn check_lost(
    stream: &SubscriberStream<'_>,
    collected: &ChangelogOps<'_>,
    findings: &mut Findings,
) {
    let mut beyond = 0;
    for (at, position) in &collected.by_timestamp {
        let txn = &collected.txns[*position];
        if *at > stream.progress {
            beyond += 1;
        } else if !stream.transactions.contains_key(at)
            && !only_deletes_missing_keys(txn, *at, stream)
        {
            findings.anomaly(LOST, || {
                let text = format!(
                    "{}\nSubscriber {:?} has reached timestamp {}, but did not receive this transaction.",
                    show::call(&txn.call),
                    stream.subscriber.name,
                    stream.progress
                );
                let ended =
                    stream.subscriber.events.last().map(|(call, _)| call.indexes()).unwrap_or_default();
                ([txn.call.indexes(), ended].concat(), text)
            });
        }
    }
    if beyond > 0 {
        findings.caveat(format!(
            "Subscriber {:?} stopped at timestamp {}. {beyond} transactions have later timestamps.",
            stream.subscriber.name, stream.progress
        ));
    }
}

fn only_deletes_missing_keys(txn: &ClientTxn<'_>, at: u64, stream: &SubscriberStream<'_>) -> bool {
    txn.writes.iter().all(|(key, write)| {
        let mut earlier = stream
            .transactions
            .range(..at)
            .rev()
            .flat_map(|(_, delivered)| delivered.changes);
        *write == KeyWrite::Delete
            && earlier
                .find(|change| change.key == *key)
                .is_none_or(|last| last.value.is_none())
    })
}
