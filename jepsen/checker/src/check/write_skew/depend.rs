//! Derives the dependencies between transactions from the version that each write replaced.

use std::collections::{BTreeMap, BTreeSet};

use super::LOST_UPDATE;
use super::collect::{RegisterStep, RegisterTxns};
use crate::check::graph::{DependencyInfo, DependencyKind, Graph};
use crate::check::result::Findings;
use crate::check::show;

/// The maximum number of dependencies that [`RegisterGraphBuilder::add_inferred`] adds, over all keys.
const MAX_INFERRED_EDGES: usize = 1_000_000;

/// The transactions that read a version of a key, and the transactions that replaced this version.
#[derive(Default)]
struct VersionUse {
    readers: Vec<u32>,
    /// The transactions that replaced the version, each with its new value.
    replaced: Vec<(u32, i64)>,
}

#[derive(Default)]
struct KeyVersions {
    versions: BTreeMap<Option<i64>, VersionUse>,
    /// Writes for which the replaced version is unknown. Either the transaction did not read the key before
    /// it wrote it, or its outcome is unknown, and so are the values that it read.
    heads: Vec<(u32, i64)>,
}

/// A series of versions of a key, each of which replaced the previous one. It starts with the initial state,
/// or with a write for which the replaced version is unknown. A transaction uses a chain if it read or wrote
/// one of its versions.
struct VersionChain {
    head: Option<(u32, i64)>,
    last: Option<i64>,
    /// The earliest completion of a transaction that used the chain, as a position in the history.
    observed_at: usize,
    /// The latest start of a transaction that used the chain, as a position in the history.
    last_start: usize,
}

/// Returns the dependency graph and reports lost updates.
pub(super) fn graph(txns: &RegisterTxns<'_>, findings: &mut Findings) -> Graph {
    let mut nodes = vec![None; txns.all.len()];
    for (node, position) in (0_u32..).zip(&txns.committed) {
        nodes[*position] = Some(node);
    }
    let mut builder = RegisterGraphBuilder {
        txns,
        nodes,
        graph: Graph::new(txns.committed.len()),
        inferred: 0,
    };
    let registers = registers(txns);
    for (key, register) in &registers {
        builder.add_known(*key, register, findings);
    }
    if !registers
        .iter()
        .all(|(key, register)| builder.add_inferred(*key, register))
    {
        findings.caveat(format!(
            "Only {MAX_INFERRED_EDGES} dependencies of writes with an unknown predecessor were checked. The \
             others were ignored."
        ));
    }
    let span = |position: &usize| (txns.all[*position].call.start, txns.all[*position].call.end);
    builder
        .graph
        .add_real_time(&txns.committed.iter().map(span).collect::<Vec<_>>());
    builder.graph
}

/// Returns the versions of each key, with the transactions that read, replaced or wrote them.
fn registers(txns: &RegisterTxns<'_>) -> BTreeMap<u32, KeyVersions> {
    let mut registers: BTreeMap<u32, KeyVersions> = BTreeMap::new();
    for (node, position) in (0_u32..).zip(&txns.committed) {
        let txn = &txns.all[*position];
        let mut written: BTreeSet<&str> = BTreeSet::new();
        for step in &txn.steps {
            written.extend(if let RegisterStep::Write { key, .. } = step {
                Some(*key)
            } else {
                None
            });
        }
        for (key, read, left) in txn.accesses() {
            written.remove(key);
            let version = registers
                .entry(txns.numbers[key])
                .or_default()
                .versions
                .entry(read)
                .or_default();
            version.readers.push(node);
            version.replaced.extend(left.map(|left| (node, left)));
        }
        for key in written {
            let left = txn.last_write(key).map(|left| (node, left));
            registers
                .entry(txns.numbers[key])
                .or_default()
                .heads
                .extend(left);
        }
    }
    registers
}

struct RegisterGraphBuilder<'a> {
    txns: &'a RegisterTxns<'a>,
    /// For each transaction in [`RegisterTxns::all`], its node in the graph; `None` if the transaction did
    /// not commit.
    nodes: Vec<Option<u32>>,
    graph: Graph,
    inferred: usize,
}

impl RegisterGraphBuilder<'_> {
    /// Returns the graph node of the transaction that wrote `value` to a key. Returns `None` if this
    /// transaction did not commit.
    fn writer(&self, key: u32, value: Option<i64>) -> Option<u32> {
        self.nodes[*self
            .txns
            .writers
            .get(&(self.txns.keys[key as usize], value?))?]
    }

    /// Adds the dependencies between transactions that used the same version of a key. The readers of a
    /// version come after its writer, and before the transaction that replaced it.
    fn add_known(&mut self, key: u32, register: &KeyVersions, findings: &mut Findings) {
        for (value, version) in &register.versions {
            let writer = self.writer(key, *value);
            for (from, reader) in writer
                .iter()
                .flat_map(|writer| version.readers.iter().map(|to| (*writer, *to)))
            {
                self.graph.add(
                    from,
                    reader,
                    DependencyKind::Wr,
                    DependencyInfo {
                        key,
                        from: *value,
                        to: *value,
                    },
                );
            }
            for (next, new) in &version.replaced {
                let why = DependencyInfo {
                    key,
                    from: *value,
                    to: Some(*new),
                };
                if let Some(writer) = writer {
                    self.graph.add(writer, *next, DependencyKind::Ww, why);
                }
                version
                    .readers
                    .iter()
                    .for_each(|reader| self.graph.add(*reader, *next, DependencyKind::Rw, why));
            }
            if let [(a, _), (b, _), ..] = version.replaced.as_slice() {
                report_lost_update(
                    self.txns,
                    self.txns.keys[key as usize],
                    *value,
                    [*a, *b],
                    findings,
                );
            }
        }
    }

    /// Adds dependencies between the chains of a key. The chain that starts with the initial state comes
    /// first. The order of other chains follows from real time: chain A comes before chain B if a transaction
    /// that used A finished before a transaction that used B started. Returns false if this requires more
    /// than [`MAX_INFERRED_EDGES`] dependencies.
    fn add_inferred(&mut self, key: u32, register: &KeyVersions) -> bool {
        if register.heads.is_empty() {
            return true;
        }
        let heads = register.heads.iter().map(|head| Some(*head));
        let runs: Vec<VersionChain> = [None]
            .into_iter()
            .chain(heads)
            .map(|head| self.chain(key, register, head))
            .collect();
        let none = VersionUse::default();
        for before in &runs {
            let readers = &register.versions.get(&before.last).unwrap_or(&none).readers;
            let writer = self.writer(key, before.last);
            for (at, (head, value)) in runs.iter().filter_map(|run| Some((run, run.head?))) {
                if before.head == at.head
                    || (before.head.is_some() && before.observed_at >= at.last_start)
                {
                    continue;
                }
                self.inferred += readers.len() + 1;
                if self.inferred > MAX_INFERRED_EDGES {
                    return false;
                }
                let why = DependencyInfo {
                    key,
                    from: before.last,
                    to: Some(value),
                };
                if let Some(writer) = &writer {
                    self.graph.add(*writer, head, DependencyKind::Ww, why);
                }
                for reader in readers {
                    self.graph.add(*reader, head, DependencyKind::Rw, why);
                }
            }
        }
        true
    }

    /// Returns the chain of versions that starts with `head`, or with the initial state if `head` is `None`.
    fn chain(&self, key: u32, register: &KeyVersions, head: Option<(u32, i64)>) -> VersionChain {
        let mut run = VersionChain {
            head,
            last: head.map(|(_, value)| value),
            observed_at: usize::MAX,
            last_start: 0,
        };
        let mut passed = BTreeSet::new();
        loop {
            let none = VersionUse::default();
            let version = register.versions.get(&run.last).unwrap_or(&none);
            for node in self.writer(key, run.last).iter().chain(&version.readers) {
                let call = &self.txns.all[self.txns.committed[*node as usize]].call;
                run.observed_at = run.observed_at.min(call.end);
                run.last_start = run.last_start.max(call.start);
            }
            // If several transactions replaced this version, follow only the first of them. `add_known` has
            // already reported this as a lost update. In an invalid history, the versions may form a loop, so
            // stop when a version occurs again.
            match version.replaced.first() {
                Some((_, next)) if passed.insert(*next) => run.last = Some(*next),
                _ => return run,
            }
        }
    }
}

fn report_lost_update(
    txns: &RegisterTxns<'_>,
    key: &str,
    value: Option<i64>,
    pair: [u32; 2],
    findings: &mut Findings,
) {
    findings.anomaly(LOST_UPDATE, || {
        let [a, b] = pair.map(|node| &txns.all[txns.committed[node as usize]].call);
        let text = format!(
            "{}\n{}\nBoth transactions read {key} as {} and replaced it, so one of the updates is lost.",
            show::call(a),
            show::call(b),
            show::version(value)
        );
        (a.indexes().into_iter().chain(b.indexes()).collect(), text)
    });
}
