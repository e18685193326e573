//! Checker for the `append` workload: transactions on lists are strictly serializable.
//!
//! This is the list-append analysis of [Elle] (Kingsbury and Alvaro, PVLDB 2020). Elle supports many
//! consistency models, while this checker tests only strict serializability.
//!
//! [Elle]: https://www.vldb.org/pvldb/vol14/p268-alvaro.pdf

mod collect;
mod depend;
mod order;
mod values;

use super::graph::{self, CycleStep, DependencyKind, GraphNodes};
use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker};
use crate::history::History;
use collect::ListTxns;
use order::ListOrders;

const INTERNAL: &str = "internal";
const DUPLICATE: &str = "duplicate-elements";
const UNWRITTEN: &str = "unwritten-element";
const LOST: &str = "lost-append";
const INCOMPATIBLE: &str = "incompatible-order";
const DIRTY: &str = "dirty-update";
const G1A: &str = "G1a";
const G1B: &str = "G1b";

/// Checks transactions that append to lists and read whole lists.
///
/// Each element is appended to a list at most once. The result of a read therefore shows the order of all
/// earlier appends to the list. The checker uses this order to find dependencies between transactions.
/// Transaction B depends on transaction A in these cases:
///
/// - ww: B appended directly after an element that A appended.
/// - wr: B read an element that A appended.
/// - rw: A read a list before B appended to it.
/// - real time: A finished before B started.
///
/// A strictly serializable store never produces a cycle of dependencies. The checker reports these anomalies:
///
/// - `internal`: a transaction does not see its own appends, or reads a list twice and sees new elements of
///   another transaction in the second read.
/// - `duplicate-elements`: a read returns an element twice.
/// - `unwritten-element`: a read returns an element that was never appended.
/// - `lost-append`: an append was acknowledged, but no read that started later returns it.
/// - `incompatible-order`: two reads return the elements of a list in different orders, or a read returns the
///   appends of one transaction in the wrong order or with a gap.
/// - `dirty-update`: a list contains an element of a failed transaction, followed by an element of a
///   transaction that did not fail.
/// - `G1a`: a read returns an append of a failed transaction.
/// - `G1b`: a read returns only some of the appends of a transaction.
/// - `G0`: a cycle of ww dependencies.
/// - `G1c`: a cycle of ww and wr dependencies.
/// - `G-single`: a cycle with exactly one rw dependency.
/// - `G2-item`: a cycle with several rw dependencies.
/// - `G0-realtime`, `G1c-realtime`, `G-single-realtime`, `G2-item-realtime`: the same cycles, but with
///   additional real-time dependencies.
///
/// A transaction with an unknown outcome counts as committed if any read returned one of its elements.
/// Otherwise it is ignored. If several cycles are connected, the checker reports only one of them: the
/// shortest cycle of the kind that comes first in this list.
#[derive(Clone, Debug)]
pub struct AppendChecker {
    options: CheckOptions,
}

impl AppendChecker {
    pub fn new(options: CheckOptions) -> Self {
        AppendChecker { options }
    }
}

impl Checker for AppendChecker {
    fn name(&self) -> &'static str {
        "append"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        const NAMES: [&str; 16] = graph::with_cycles([
            INTERNAL,
            DUPLICATE,
            UNWRITTEN,
            LOST,
            INCOMPATIBLE,
            DIRTY,
            G1A,
            G1B,
        ]);
        &NAMES
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let txns = ListTxns::new(history, &mut findings);
        values::check(&txns, &mut findings);
        let orders = ListOrders::new(&txns, &mut findings);
        order::check_lost(&txns, &orders, &mut findings);
        let graph = depend::graph(&txns, &orders, &mut findings);
        findings.stat("keys", txns.keys.len());
        let call = |node: u32| &txns.all[txns.committed[node as usize]].call;
        let nodes = GraphNodes {
            call,
            keys: &txns.keys,
        };
        graph::report(
            &graph,
            self.options.max_search,
            &nodes,
            graph::name,
            describe,
            &mut findings,
        );
        let reads = txns
            .all
            .iter()
            .filter(|txn| txn.is_ok() && txn.sees_something())
            .count();
        let appends = txns
            .all
            .iter()
            .filter(|txn| txn.is_ok() && txn.appends_something())
            .count();
        findings.require_successes(history);
        findings.require(
            "a successful transaction that appends",
            appends as u64,
            self.options.min_ok,
        );
        findings.require(
            "a successful transaction that reads an element",
            reads as u64,
            self.options.min_ok,
        );
        findings.finish()
    }
}

fn describe(
    CycleStep {
        class,
        a,
        b,
        key,
        from,
        to,
    }: &CycleStep<'_>,
) -> String {
    match class {
        DependencyKind::Ww => {
            format!("{b} appended {to} to {key} after {from}, which {a} appended (ww)")
        }
        DependencyKind::Wr => format!("{b} read {from} in {key}, which {a} appended (wr)"),
        DependencyKind::Rw | DependencyKind::Realtime => {
            format!("{a} read {key} without {to}, which {b} appended (rw)")
        }
    }
}
