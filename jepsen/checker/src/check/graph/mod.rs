//! The dependency graph of transactions.
//!
//! The graph and its anomalies are from [Generalized Isolation Level Definitions] (Adya, Liskov and O'Neil,
//! ICDE 2000). Like [Elle], we add edges for the order in real time.
//!
//! An edge from one transaction to another means that the first must come before the second in every serial
//! order. A cycle proves that no serial order exists:
//!
//! ```text
//! T1 = [read x -> nothing, write y 1]
//! T2 = [read y -> nothing, write x 1]
//!
//! T1 --rw--> T2   T2 overwrote what T1 read
//! T2 --rw--> T1   T1 overwrote what T2 read
//! ```
//!
//! [Generalized Isolation Level Definitions]: https://doi.org/10.1109/icde.2000.839388
//! [Elle]: https://www.vldb.org/pvldb/vol14/p268-alvaro.pdf

mod cycles;
mod report;

pub(crate) use cycles::{CYCLES, CycleEdge, find_cycles, name};
pub(crate) use report::{CycleStep, GraphNodes, report, with_cycles};

/// Why one transaction must come before another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DependencyKind {
    /// The second transaction overwrote a value that the first wrote.
    Ww = 1,
    /// The second transaction read a value that the first wrote.
    Wr = 2,
    /// The second transaction overwrote a value that the first read.
    Rw = 4,
    /// The first transaction finished before the second started.
    Realtime = 8,
}

/// The key and values that a dependency is based on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DependencyInfo {
    /// The number that the checker assigned to the key.
    pub key: u32,
    /// The value that the first transaction wrote or read; `None` if there was none.
    pub from: Option<i64>,
    /// The value that the second transaction wrote or read.
    pub to: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Edge {
    pub from: u32,
    pub to: u32,
    pub class: DependencyKind,
    pub why: DependencyInfo,
}

/// Transactions and their dependencies.
///
/// Nodes with numbers below `txns` are transactions. All other nodes are points in time, which keep the
/// number of real-time edges small. A transaction has an edge to the first point after its end. A point has
/// edges to the next point, and to the transactions that started between these two points.
#[derive(Debug)]
pub(crate) struct Graph {
    txns: u32,
    nodes: u32,
    edges: Vec<Edge>,
}

impl Graph {
    /// Returns a graph without edges. `txns` is the number of transactions.
    pub(crate) fn new(txns: usize) -> Self {
        Graph {
            txns: txns as u32,
            nodes: txns as u32,
            edges: Vec::new(),
        }
    }

    /// Adds a dependency. Dependencies of a transaction on itself are ignored.
    pub(crate) fn add(&mut self, from: u32, to: u32, class: DependencyKind, why: DependencyInfo) {
        if from != to {
            self.edges.push(Edge {
                from,
                to,
                class,
                why,
            });
        }
    }

    /// Adds the real-time dependencies. `spans` contains the positions in the history at which each
    /// transaction starts and ends. The end is `usize::MAX` if the outcome is unknown.
    pub(crate) fn add_real_time(&mut self, spans: &[(usize, usize)]) {
        let mut events: Vec<(usize, u32, bool)> = Vec::with_capacity(spans.len() * 2);
        for (txn, (start, end)) in (0..).zip(spans) {
            events.push((*start, txn, true));
            if *end != usize::MAX {
                events.push((*end, txn, false));
            }
        }
        events.sort_unstable();
        let mut time: Option<u32> = None;
        let mut ended: Vec<u32> = Vec::new();
        for (_, txn, starts) in events {
            if !starts {
                ended.push(txn);
                continue;
            }
            if !ended.is_empty() {
                let new = self.nodes;
                self.nodes += 1;
                for before in time.into_iter().chain(ended.drain(..)) {
                    self.add(
                        before,
                        new,
                        DependencyKind::Realtime,
                        DependencyInfo::default(),
                    );
                }
                time = Some(new);
            }
            if let Some(time) = time {
                self.add(
                    time,
                    txn,
                    DependencyKind::Realtime,
                    DependencyInfo::default(),
                );
            }
        }
    }

    /// Returns the number of edges.
    pub(crate) fn len(&self) -> usize {
        self.edges.len()
    }
}
