//! The order of the elements of each list.

use std::collections::BTreeMap;

use super::collect::{ListStep, ListTxns};
use super::{INCOMPATIBLE, LOST};
use crate::check::result::Findings;
use crate::check::show;

#[derive(Clone, Copy, Debug)]
pub(super) struct ListRead<'a> {
    /// The position of the transaction in [`ListTxns::all`].
    pub txn: usize,
    pub list: &'a [i64],
}

/// The order in which elements were appended to a list, as far as the reads show it.
#[derive(Debug, Default)]
pub(super) struct ListOrder<'a> {
    /// The longest list that a read returned. All other reads must have returned prefixes of this list.
    pub elements: &'a [i64],
    /// All reads of the list. Reads of transactions that were invoked earlier come first.
    pub reads: Vec<ListRead<'a>>,
    /// Whether two reads contradict each other, so that the order of the elements is unknown.
    pub broken: bool,
}

#[derive(Debug)]
pub(super) struct ListOrders<'a> {
    pub by_key: Vec<ListOrder<'a>>,
}

impl<'a> ListOrders<'a> {
    /// Determines the order of each list and reports reads that contradict each other.
    pub fn new(txns: &ListTxns<'a>, findings: &mut Findings) -> Self {
        let mut by_key: Vec<ListOrder<'_>> =
            txns.keys.iter().map(|_| ListOrder::default()).collect();
        for (position, txn) in txns.all.iter().enumerate() {
            for step in &txn.steps {
                let ListStep::Read { key, list } = step else {
                    continue;
                };
                by_key[*key as usize].reads.push(ListRead {
                    txn: position,
                    list,
                });
            }
        }
        for (key, order) in by_key.iter_mut().enumerate() {
            let Some(longest) = order
                .reads
                .iter()
                .max_by_key(|read| read.list.len())
                .copied()
            else {
                continue;
            };
            order.elements = longest.list;
            for read in &order.reads {
                if longest.list.starts_with(read.list) {
                    continue;
                }
                order.broken = true;
                findings.anomaly(INCOMPATIBLE, || {
                    let a = &txns.all[read.txn].call;
                    let b = &txns.all[longest.txn].call;
                    let text = format!(
                        "{}\n{}\nKey {} was read as {} and as {}. Neither list is a prefix of the other.",
                        show::call(a),
                        show::call(b),
                        txns.keys[key],
                        show::list(read.list),
                        show::list(longest.list)
                    );
                    (a.indexes().into_iter().chain(b.indexes()).collect(), text)
                });
            }
        }
        let orders = ListOrders { by_key };
        orders.check_own(txns, findings);
        orders
    }

    /// Checks that each list contains the elements of a transaction in the order in which the transaction
    /// appended them, and without gaps: an element may be missing only if all later ones are missing too.
    fn check_own(&self, txns: &ListTxns<'_>, findings: &mut Findings) {
        for (key, order) in (0_u32..)
            .zip(&self.by_key)
            .filter(|(_, order)| !order.broken)
        {
            let mut by_writer: BTreeMap<usize, Vec<i64>> = BTreeMap::new();
            for value in order.elements {
                if let Some(writer) = txns.writers.get(&(key, *value)) {
                    by_writer.entry(*writer).or_default().push(*value);
                }
            }
            for (writer, seen) in by_writer {
                let call = &txns.all[writer].call;
                let of_key = txns.all[writer]
                    .appends()
                    .filter(|(other, _)| *other == key);
                let appended: Vec<i64> = of_key.map(|(_, value)| value).collect();
                if appended.starts_with(&seen) {
                    continue;
                }
                let reader = order.reads.iter().max_by_key(|read| read.list.len());
                let reader = reader.map_or(call, |read| &txns.all[read.txn].call);
                findings.anomaly(INCOMPATIBLE, || {
                    let text = format!(
                        "{}\n{}\nThe first transaction appended {} to {} in this order, but the second read \
                         {} of them.",
                        show::call(call),
                        show::call(reader),
                        show::list(&appended),
                        txns.keys[key as usize],
                        show::list(&seen)
                    );
                    (call.indexes().into_iter().chain(reader.indexes()).collect(), text)
                });
            }
        }
    }
}

/// Reports acknowledged appends that are missing from all later reads.
pub(super) fn check_lost(txns: &ListTxns<'_>, orders: &ListOrders<'_>, findings: &mut Findings) {
    // `longest[key][n]` is the longest list that was returned by read `n` of the key or by any later read.
    let longest: Vec<Vec<&[i64]>> = orders.by_key.iter().map(longest_from).collect();
    for txn in txns.all.iter().filter(|txn| txn.is_ok()) {
        for (key, value) in txn.appends() {
            let order = &orders.by_key[key as usize];
            if order.broken {
                continue;
            }
            let later = order
                .reads
                .partition_point(|read| txns.all[read.txn].call.start < txn.call.end);
            let Some(longest) = longest[key as usize].get(later) else {
                continue;
            };
            if longest.contains(&value) {
                continue;
            }
            let reader = &txns.all[order.reads[later].txn];
            findings.anomaly(LOST, || {
                let text = format!(
                    "{}\n{}\nThe append of {value} to {} was acknowledged, but all {} reads that started \
                     later miss it. The first of them is shown.",
                    show::call(&txn.call),
                    show::call(&reader.call),
                    txns.keys[key as usize],
                    order.reads.len() - later,
                );
                (txn.call.indexes().into_iter().chain(reader.call.indexes()).collect(), text)
            });
        }
    }
}

fn longest_from<'a>(order: &ListOrder<'a>) -> Vec<&'a [i64]> {
    let mut longest: Vec<&[i64]> = Vec::with_capacity(order.reads.len());
    for read in order.reads.iter().rev() {
        let best = longest
            .last()
            .copied()
            .filter(|best| best.len() > read.list.len());
        longest.push(best.unwrap_or(read.list));
    }
    longest.reverse();
    longest
}
