//! Checker for the `write-skew` workload: transactions on registers are strictly serializable.
//!
//! Snapshot isolation allows write skew; see [A Critique of ANSI SQL Isolation Levels] (Berenson et al.,
//! SIGMOD 1995).
//!
//! [A Critique of ANSI SQL Isolation Levels]: https://doi.org/10.1145/568271.223785

mod collect;
mod depend;

use std::collections::HashMap;

use super::graph::{self, CycleEdge, CycleStep, DependencyKind, GraphNodes};
use super::result::Findings;
use super::{CheckOptions, CheckResult, Checker, show};
use crate::history::History;
use collect::{RegisterStep, RegisterTxns};

const SKEW: &str = "write-skew";
const LOST_UPDATE: &str = "lost-update";
const INTERNAL: &str = "internal";
const UNWRITTEN: &str = "unwritten-value";
const G1A: &str = "G1a";
const G1B: &str = "G1b";

/// Checks transactions that read registers and write some of them.
///
/// Each value is written to a key at most once, and a transaction reads a key before it writes the key. The
/// read shows which version the write replaced. The checker uses this to find dependencies between
/// transactions, as in the `append` workload.
///
/// If the outcome of a transaction is unknown, the results of its reads are unknown too. The checker then
/// does not know which versions its writes replaced. It orders these writes only by real time: by the start
/// and the end of the transactions that wrote or read the values.
///
/// - `write-skew`: each of two transactions read a value that the other one overwrote.
/// - `lost-update`: two transactions read the same version of a key and both replaced it.
/// - `internal`: a transaction does not see its own write, sees it before making it, or gets different
///   results when it reads a key twice.
/// - `unwritten-value`: a read returns a value that was never written.
/// - `G1a`: a read returns a value of a failed transaction.
/// - `G1b`: a read returns an intermediate value. The transaction that wrote it also wrote a newer value to
///   the same key.
/// - `G0`, `G1c`, `G-single`, `G2-item`, and the same names with the suffix `-realtime`: cycles of
///   dependencies, as in the `append` workload. A `G2-item` of two transactions is reported as `write-skew`.
#[derive(Clone, Debug)]
pub struct WriteSkewChecker {
    options: CheckOptions,
}

impl WriteSkewChecker {
    pub fn new(options: CheckOptions) -> Self {
        WriteSkewChecker { options }
    }
}

impl Checker for WriteSkewChecker {
    fn name(&self) -> &'static str {
        "write-skew"
    }

    fn anomalies(&self) -> &'static [&'static str] {
        const NAMES: [&str; 14] =
            graph::with_cycles([SKEW, LOST_UPDATE, INTERNAL, UNWRITTEN, G1A, G1B]);
        &NAMES
    }

    fn check(&self, history: &History) -> CheckResult {
        let mut findings = Findings::new(history, self.anomalies());
        let txns = RegisterTxns::new(history, &mut findings);
        check_values(&txns, &mut findings);
        let graph = depend::graph(&txns, &mut findings);
        let call = |node: u32| &txns.all[txns.committed[node as usize]].call;
        let nodes = GraphNodes {
            call,
            keys: &txns.keys,
        };
        let name = |cycle: &[CycleEdge]| match graph::name(cycle) {
            "G2-item" if cycle.len() == 2 => SKEW,
            other => other,
        };
        graph::report(
            &graph,
            self.options.max_search,
            &nodes,
            name,
            describe,
            &mut findings,
        );
        let decided = txns
            .all
            .iter()
            .filter(|txn| txn.call.is_ok() && txn.reads_more_than_it_writes())
            .count();
        findings.require_successes(history);
        findings.require(
            "a successful transaction that writes a key and reads another",
            decided as u64,
            self.options.min_ok,
        );
        findings.finish()
    }
}

/// Checks each read by itself. These checks do not depend on the order of the transactions.
fn check_values(txns: &RegisterTxns<'_>, findings: &mut Findings) {
    for txn in txns.all.iter().filter(|txn| txn.call.is_ok()) {
        let mut known: HashMap<&str, Option<i64>> = HashMap::new();
        for step in &txn.steps {
            let (key, value) = match *step {
                RegisterStep::Write { key, value } => {
                    known.insert(key, Some(value));
                    continue;
                }
                RegisterStep::Read { key, value } => (key, value),
            };
            match known.insert(key, value) {
                Some(before) if before != value => findings.anomaly(INTERNAL, || {
                    let text = format!(
                        "{}\nExpected {key} to be {}.",
                        show::call(&txn.call),
                        show::version(before)
                    );
                    (txn.call.indexes(), text)
                }),
                Some(_) => {}
                None => check_source(txns, txn, key, value, findings),
            }
        }
    }
}

/// Checks the source of a value that `reader` read. Another transaction must have written the value. That
/// transaction must not have failed, and the value must be its last write to the key.
fn check_source(
    txns: &RegisterTxns<'_>,
    reader: &collect::RegisterTxn<'_>,
    key: &str,
    value: Option<i64>,
    findings: &mut Findings,
) {
    let Some(value) = value else { return };
    let Some(writer) = txns
        .writers
        .get(&(key, value))
        .map(|position| &txns.all[*position])
    else {
        findings.anomaly(UNWRITTEN, || {
            (
                reader.call.indexes(),
                format!(
                    "{}\nThe value {value} was never written to {key}.",
                    show::call(&reader.call)
                ),
            )
        });
        return;
    };
    if std::ptr::eq(writer, reader) {
        findings.anomaly(INTERNAL, || {
            let text = format!(
                "{}\nThe transaction read {key} as {value} before it wrote this value.",
                show::call(&reader.call)
            );
            (reader.call.indexes(), text)
        });
        return;
    }
    let (name, why) = if writer.failed() {
        (G1A, "but the first failed".to_owned())
    } else {
        match writer.last_write(key) {
            Some(last) if last != value => {
                (G1B, format!("but the first then overwrote it with {last}"))
            }
            _ => return,
        }
    };
    findings.anomaly(name, || {
        let text = format!(
            "{}\n{}\nThe second transaction read {key} as {value}, which the first wrote, {why}.",
            show::call(&writer.call),
            show::call(&reader.call)
        );
        (
            writer
                .call
                .indexes()
                .into_iter()
                .chain(reader.call.indexes())
                .collect(),
            text,
        )
    });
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
            format!("{b} replaced {from} in {key}, which {a} wrote, with {to} (ww)")
        }
        DependencyKind::Wr => format!("{b} read {key} as {from}, which {a} wrote (wr)"),
        DependencyKind::Rw | DependencyKind::Realtime => {
            format!("{a} read {key} as {from}, which {b} replaced with {to} (rw)")
        }
    }
}
