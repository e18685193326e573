//! Derives the dependencies between transactions from the order of the elements in each list.

use super::collect::ListTxns;
use super::order::ListOrders;
use crate::check::graph::{DependencyInfo, DependencyKind, Graph};
use crate::check::result::Findings;

/// The maximum number of dependencies that [`ListGraphBuilder::add_unseen`] adds, over all lists.
const MAX_UNSEEN_EDGES: usize = 1_000_000;

/// Returns the dependency graph. The number of a node is the position of its transaction in
/// [`ListTxns::committed`].
pub(super) fn graph(
    txns: &ListTxns<'_>,
    orders: &ListOrders<'_>,
    findings: &mut Findings,
) -> Graph {
    let mut nodes = vec![None; txns.all.len()];
    for (node, position) in (0_u32..).zip(&txns.committed) {
        nodes[*position] = Some(node);
    }
    let mut builder = ListGraphBuilder {
        txns,
        orders,
        nodes,
        graph: Graph::new(txns.committed.len()),
    };
    for key in 0..txns.keys.len() as u32 {
        builder.add_writes(key);
        builder.add_reads(key);
    }
    if !builder.add_unseen() {
        findings.caveat(format!(
            "Only {MAX_UNSEEN_EDGES} dependencies on unread appends were checked. The others were ignored. \
             To avoid this, end the run with a read of each list."
        ));
    }
    let span = |position: &usize| (txns.all[*position].call.start, txns.all[*position].call.end);
    let spans: Vec<(usize, usize)> = txns.committed.iter().map(span).collect();
    builder.graph.add_real_time(&spans);
    builder.graph
}

struct ListGraphBuilder<'a> {
    txns: &'a ListTxns<'a>,
    orders: &'a ListOrders<'a>,
    /// For each transaction in [`ListTxns::all`], its node in the graph; `None` if the transaction did not
    /// commit.
    nodes: Vec<Option<u32>>,
    graph: Graph,
}

impl ListGraphBuilder<'_> {
    /// Returns the graph node of the transaction that appended `value` to a list. Returns `None` if this
    /// transaction did not commit.
    fn writer(&self, key: u32, value: i64) -> Option<u32> {
        self.nodes[*self.txns.writers.get(&(key, value))?]
    }

    /// Adds a dependency for each pair of neighboring elements in a list. The transaction that appended the
    /// second element comes after the one that appended the first.
    fn add_writes(&mut self, key: u32) {
        let order = &self.orders.by_key[key as usize];
        if order.broken {
            return;
        }
        for pair in order.elements.windows(2) {
            let [before, after] = *pair else { continue };
            if let (Some(from), Some(to)) = (self.writer(key, before), self.writer(key, after)) {
                self.graph.add(
                    from,
                    to,
                    DependencyKind::Ww,
                    DependencyInfo {
                        key,
                        from: Some(before),
                        to: Some(after),
                    },
                );
            }
        }
    }

    /// Adds two dependencies for each read of a list. The reader comes after the transaction that appended
    /// the last returned element, and before the transaction that appended the next element.
    fn add_reads(&mut self, key: u32) {
        let order = &self.orders.by_key[key as usize];
        for read in &order.reads {
            let Some(reader) = self.nodes[read.txn] else {
                continue;
            };
            let last = read.list.last().copied();
            if let Some(value) = last
                && let Some(writer) = self.writer(key, value)
            {
                self.graph.add(
                    writer,
                    reader,
                    DependencyKind::Wr,
                    DependencyInfo {
                        key,
                        from: last,
                        to: last,
                    },
                );
            }
            if order.broken {
                continue;
            }
            if let Some(next) = order.elements.get(read.list.len())
                && let Some(writer) = self.writer(key, *next)
            {
                self.graph.add(
                    reader,
                    writer,
                    DependencyKind::Rw,
                    DependencyInfo {
                        key,
                        from: last,
                        to: Some(*next),
                    },
                );
            }
        }
    }

    /// Adds dependencies for appended elements that no read returned. They must have been appended after all
    /// elements of the longest list that a read returned: otherwise, this read would have returned them as
    /// well. Returns false if there would be more than [`MAX_UNSEEN_EDGES`] dependencies.
    fn add_unseen(&mut self) -> bool {
        let mut unseen: Vec<Vec<(u32, i64)>> = vec![Vec::new(); self.txns.keys.len()];
        for position in &self.txns.committed {
            let Some(node) = self.nodes[*position] else {
                continue;
            };
            for (key, value) in self.txns.all[*position].appends() {
                unseen[key as usize].push((node, value));
            }
        }
        let mut added = 0;
        for (key, appends) in (0_u32..).zip(unseen) {
            let order = &self.orders.by_key[key as usize];
            let seen: std::collections::HashSet<i64> = order.elements.iter().copied().collect();
            let last = order.elements.last().copied();
            let from = last.and_then(|value| self.writer(key, value));
            let readers: Vec<u32> = order
                .reads
                .iter()
                .filter(|read| read.list.len() == order.elements.len())
                .filter_map(|read| self.nodes[read.txn])
                .collect();
            for (to, value) in appends
                .into_iter()
                .filter(|(_, value)| !order.broken && !seen.contains(value))
            {
                added += readers.len() + 1;
                if added > MAX_UNSEEN_EDGES {
                    return false;
                }
                let why = DependencyInfo {
                    key,
                    from: last,
                    to: Some(value),
                };
                if let Some(from) = from {
                    self.graph.add(from, to, DependencyKind::Ww, why);
                }
                for reader in &readers {
                    self.graph.add(*reader, to, DependencyKind::Rw, why);
                }
            }
        }
        true
    }
}
