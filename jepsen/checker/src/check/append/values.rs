//! Checks the elements that each read returned. These checks do not depend on the order of the transactions.

use std::collections::{HashMap, HashSet};

use super::collect::{ListStep, ListTxn, ListTxns};
use super::{DIRTY, DUPLICATE, G1A, G1B, INTERNAL, UNWRITTEN};
use crate::check::result::Findings;
use crate::check::show;

pub(super) fn check(txns: &ListTxns<'_>, findings: &mut Findings) {
    let mut reported: HashSet<(&str, u32, i64)> = HashSet::new();
    for (position, txn) in txns.all.iter().enumerate().filter(|(_, txn)| txn.is_ok()) {
        check_internal(txns, txn, findings);
        for step in &txn.steps {
            let ListStep::Read { key, list } = step else {
                continue;
            };
            check_duplicates(txns, txn, *key, list, findings);
            check_intermediate(txns, position, *key, list, findings);
            for (at, value) in list.iter().enumerate() {
                let mut is_new = |name| reported.insert((name, *key, *value));
                match txns.writers.get(&(*key, *value)) {
                    None if is_new(UNWRITTEN) => findings.anomaly(UNWRITTEN, || {
                        let name = txns.keys[*key as usize];
                        let text = format!(
                            "{}\nElement {value} was never appended to {name}.",
                            show::call(&txn.call)
                        );
                        (txn.call.indexes(), text)
                    }),
                    Some(writer) if txns.all[*writer].failed() => {
                        let writer = &txns.all[*writer];
                        if is_new(G1A) {
                            report_aborted(txns, txn, writer, (*key, *value), findings);
                        }
                        let later = list[at + 1..]
                            .iter()
                            .find(|later| is_kept(txns, *key, **later));
                        if let Some(later) = later
                            && is_new(DIRTY)
                        {
                            report_dirty(txns, [writer, txn], *key, [*value, *later], findings);
                        }
                    }
                    _ => {}
                }
            }
        }
    }
}

/// Returns whether the append of this element succeeded or has an unknown outcome.
fn is_kept(txns: &ListTxns<'_>, key: u32, value: i64) -> bool {
    txns.writers
        .get(&(key, value))
        .is_some_and(|writer| !txns.all[*writer].failed())
}

fn report_aborted(
    txns: &ListTxns<'_>,
    reader: &ListTxn<'_>,
    writer: &ListTxn<'_>,
    (key, value): (u32, i64),
    findings: &mut Findings,
) {
    findings.anomaly(G1A, || {
        let text = format!(
            "{}\n{}\nThe second transaction read {} with element {value}, but the first, which appended it, \
             failed.",
            show::call(&writer.call),
            show::call(&reader.call),
            txns.keys[key as usize]
        );
        (both(writer, reader), text)
    });
}

fn report_dirty(
    txns: &ListTxns<'_>,
    [writer, reader]: [&ListTxn<'_>; 2],
    key: u32,
    [value, later]: [i64; 2],
    findings: &mut Findings,
) {
    let Some(updater) = txns
        .writers
        .get(&(key, later))
        .map(|position| &txns.all[*position])
    else {
        return;
    };
    findings.anomaly(DIRTY, || {
        let text = format!(
            "{}\n{}\n{}\nThe first transaction failed. The third shows that the second appended {later} to \
             {} after its element {value}.",
            show::call(&writer.call),
            show::call(&updater.call),
            show::call(&reader.call),
            txns.keys[key as usize]
        );
        (both(writer, updater).into_iter().chain(reader.call.indexes()).collect(), text)
    });
}

/// Checks that a transaction sees its own appends at the end of each list. If the transaction reads a list
/// twice, the second read must not return new elements of other transactions.
fn check_internal(txns: &ListTxns<'_>, txn: &ListTxn<'_>, findings: &mut Findings) {
    /// What a transaction knows about a list: the result of its last read, and the elements that it appended
    /// after this read.
    #[derive(Default)]
    struct KnownList<'a> {
        whole: Option<&'a [i64]>,
        appended: Vec<i64>,
    }
    let mut known: HashMap<u32, KnownList<'_>> = HashMap::new();
    for step in &txn.steps {
        match step {
            ListStep::Append { key, value } => known.entry(*key).or_default().appended.push(*value),
            ListStep::Read { key, list } => {
                let known = known.entry(*key).or_default();
                let fits = match known.whole {
                    Some(whole) => list.strip_prefix(whole) == Some(&known.appended),
                    None => list.ends_with(&known.appended),
                };
                if !fits {
                    findings.anomaly(INTERNAL, || {
                        let before = known.whole.map_or("…".to_owned(), show::list);
                        let text = format!(
                            "{}\nKey {} was read as {}. Expected {before} and this transaction's appends {}.",
                            show::call(&txn.call),
                            txns.keys[*key as usize],
                            show::list(list),
                            show::list(&known.appended)
                        );
                        (txn.call.indexes(), text)
                    });
                }
                *known = KnownList {
                    whole: Some(list),
                    appended: Vec::new(),
                };
            }
        }
    }
}

fn check_duplicates(
    txns: &ListTxns<'_>,
    txn: &ListTxn<'_>,
    key: u32,
    list: &[i64],
    findings: &mut Findings,
) {
    let mut sorted = list.to_vec();
    sorted.sort_unstable();
    if let Some(pair) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        findings.anomaly(DUPLICATE, || {
            let name = txns.keys[key as usize];
            let text = format!(
                "{}\nKey {name} was read with element {} twice.",
                show::call(&txn.call),
                pair[0]
            );
            (txn.call.indexes(), text)
        });
    }
}

/// Reports a read that returned only some of the elements that another transaction appended to the list.
fn check_intermediate(
    txns: &ListTxns<'_>,
    reader: usize,
    key: u32,
    list: &[i64],
    findings: &mut Findings,
) {
    let Some(last) = list.last() else { return };
    let Some(writer) = txns
        .writers
        .get(&(key, *last))
        .filter(|writer| **writer != reader)
    else {
        return;
    };
    let writer = &txns.all[*writer];
    let Some((_, wanted)) = writer.appends().filter(|(other, _)| *other == key).last() else {
        return;
    };
    if wanted != *last {
        let reader = &txns.all[reader];
        findings.anomaly(G1B, || {
            let text = format!(
                "{}\n{}\nThe second transaction read {} up to {last}, but the first also appended {wanted} \
                 after it.",
                show::call(&writer.call),
                show::call(&reader.call),
                txns.keys[key as usize]
            );
            (both(writer, reader), text)
        });
    }
}

fn both(a: &ListTxn<'_>, b: &ListTxn<'_>) -> Vec<u64> {
    a.call
        .indexes()
        .into_iter()
        .chain(b.call.indexes())
        .collect()
}
