//! Searches for cycles in the dependency graph.
//!
//! Like [Elle], it finds the strongly connected components, and searches each one for a short cycle. We use
//! Kosaraju's algorithm from petgraph, and limit the search by the number of edges that it follows.
//!
//! [Elle]: https://www.vldb.org/pvldb/vol14/p268-alvaro.pdf

use std::collections::VecDeque;

use petgraph::algo::kosaraju_scc;
use petgraph::graph::{DiGraph, NodeIndex};

use super::{DependencyKind, Edge, Graph};

/// The names of all kinds of cycles. Kinds that even weak isolation levels forbid come first.
pub(crate) const CYCLES: [&str; 8] = [
    "G0",
    "G1c",
    "G-single",
    "G2-item",
    "G0-realtime",
    "G1c-realtime",
    "G-single-realtime",
    "G2-item-realtime",
];

const WW: u8 = DependencyKind::Ww as u8;
const WR: u8 = DependencyKind::Wr as u8;
const RW: u8 = DependencyKind::Rw as u8;
const RT: u8 = DependencyKind::Realtime as u8;

/// A kind of cycle. It starts with an edge of class `first`. All other edges have a class in the bit set
/// `back`.
struct CycleKind {
    first: u8,
    back: u8,
}

/// The kinds of cycles, in the order of [`CYCLES`].
const KINDS: [CycleKind; 8] = [
    CycleKind {
        first: WW,
        back: WW,
    },
    CycleKind {
        first: WR,
        back: WW | WR,
    },
    CycleKind {
        first: RW,
        back: WW | WR,
    },
    CycleKind {
        first: RW,
        back: WW | WR | RW,
    },
    CycleKind {
        first: WW,
        back: WW | RT,
    },
    CycleKind {
        first: WR,
        back: WW | WR | RT,
    },
    CycleKind {
        first: RW,
        back: WW | WR | RT,
    },
    CycleKind {
        first: RW,
        back: WW | WR | RW | RT,
    },
];

#[derive(Clone, Copy, Debug)]
pub(crate) struct CycleEdge {
    pub from: u32,
    pub to: u32,
    pub class: DependencyKind,
    pub why: super::DependencyInfo,
}

/// Searches for cycles of each kind, in the order of [`CYCLES`]. Returns the shortest cycle of each strongly
/// connected component. A component is skipped if it shares a transaction with a component whose cycle was
/// already found. The returned flag is true if a search stopped early because it had followed `max_search`
/// edges.
pub(crate) fn find_cycles(graph: &Graph, max_search: u64) -> (Vec<Vec<CycleEdge>>, bool) {
    if components(graph, WW | WR | RW | RT).is_empty() {
        return (Vec::new(), false);
    }
    let mut finder = CycleFinder::new(graph);
    let mut cycles = Vec::new();
    let mut reported = vec![false; graph.nodes as usize];
    let mut stopped_early = false;
    for kind in &KINDS {
        finder.left = max_search;
        for (number, members) in (1..).zip(components(graph, kind.first | kind.back)) {
            if members.iter().any(|node| reported[*node as usize]) {
                continue;
            }
            for node in members.iter() {
                finder.component[*node as usize] = number;
            }
            if let Some(cycle) = finder.shortest(&members, kind) {
                members
                    .iter()
                    .filter(|node| **node < graph.txns)
                    .for_each(|node| reported[*node as usize] = true);
                cycles.push(cycle);
            }
        }
        finder.component.fill(0);
        stopped_early |= finder.left == 0;
    }
    (cycles, stopped_early)
}

/// Returns the kind of a cycle, as one of the names in [`CYCLES`].
pub(crate) fn name(cycle: &[CycleEdge]) -> &'static str {
    let count = |class| cycle.iter().filter(|hop| hop.class == class).count();
    let kind = match (count(DependencyKind::Rw), count(DependencyKind::Wr)) {
        (0, 0) => 0,
        (0, _) => 1,
        (1, _) => 2,
        _ => 3,
    };
    CYCLES[if count(DependencyKind::Realtime) > 0 {
        kind + 4
    } else {
        kind
    }]
}

/// Returns the strongly connected components with at least two nodes. Uses only edges whose class is in the
/// bit set `classes`.
fn components(graph: &Graph, classes: u8) -> Vec<Vec<u32>> {
    let edges = graph
        .edges
        .iter()
        .filter(|edge| edge.class as u8 & classes != 0);
    let mut digraph: DiGraph<(), ()> = DiGraph::from_edges(edges.map(|edge| (edge.from, edge.to)));
    while digraph.node_count() < graph.nodes as usize {
        digraph.add_node(());
    }
    let indexes = |members: Vec<NodeIndex>| {
        members
            .into_iter()
            .map(|node| node.index() as u32)
            .collect()
    };
    let mut components: Vec<Vec<u32>> = kosaraju_scc(&digraph)
        .into_iter()
        .filter(|members| members.len() > 1)
        .map(indexes)
        .collect();
    for members in &mut components {
        members.sort_unstable();
    }
    components.sort_unstable();
    components
}

struct CycleFinder<'a> {
    graph: &'a Graph,
    /// All edges, sorted by their source node.
    sorted: Vec<Edge>,
    /// For each node, the position of its first edge in `sorted`. The last entry is the number of edges.
    offsets: Vec<usize>,
    /// For each node, the number of its strongly connected component; 0 until this component is searched.
    component: Vec<u32>,
    /// The last visit of each node: the number of the search, the length of the path to the node, and the
    /// last edge of this path.
    visits: Vec<(u64, u32, usize)>,
    search: u64,
    /// The number of edges that the search may still follow.
    left: u64,
}

impl<'a> CycleFinder<'a> {
    fn new(graph: &'a Graph) -> Self {
        let nodes = graph.nodes as usize;
        let mut sorted = graph.edges.clone();
        sorted.sort_by_key(|edge| edge.from);
        let offsets = (0..=nodes)
            .map(|node| sorted.partition_point(|edge| (edge.from as usize) < node))
            .collect();
        CycleFinder {
            graph,
            sorted,
            offsets,
            component: vec![0; nodes],
            visits: vec![(0, 0, 0); nodes],
            search: 0,
            left: 0,
        }
    }

    /// Returns the shortest cycle of this kind in the strongly connected component with the nodes `members`.
    fn shortest(&mut self, members: &[u32], kind: &CycleKind) -> Option<Vec<CycleEdge>> {
        let mut best: Option<(u32, Vec<Edge>)> = None;
        for node in members {
            for position in self.offsets[*node as usize]..self.offsets[*node as usize + 1] {
                let first = self.sorted[position];
                let inside = self.component[first.to as usize] == self.component[*node as usize];
                if first.class as u8 != kind.first || !inside {
                    continue;
                }
                let limit = best.as_ref().map_or(u32::MAX, |(length, _)| length - 1);
                if let Some((length, mut edges)) =
                    self.shortest_path(first.to, first.from, kind.back, limit)
                {
                    edges.insert(0, first);
                    best = Some((length + 1, edges));
                }
                if self.left == 0 || best.as_ref().is_some_and(|(length, _)| *length <= 2) {
                    return best.map(|(_, edges)| self.hops(&edges));
                }
            }
        }
        best.map(|(_, edges)| self.hops(&edges))
    }

    /// Finds a shortest path between two nodes of the same component, and returns its length and edges.
    /// Returns `None` if no path is shorter than `limit`, or if the search has followed the maximum number of
    /// edges. Edges that start at a point in time (see [`Graph`]) have length 0.
    fn shortest_path(
        &mut self,
        from: u32,
        to: u32,
        classes: u8,
        limit: u32,
    ) -> Option<(u32, Vec<Edge>)> {
        self.search += 1;
        let component = self.component[from as usize];
        let mut queue = VecDeque::from([(0, from)]);
        self.visits[from as usize] = (self.search, 0, usize::MAX);
        while let Some((length, node)) = queue.pop_front() {
            if node == to {
                return Some((length, self.edges_back(from, to)));
            }
            if self.visits[node as usize].1 < length {
                continue;
            }
            let cost = u32::from(node < self.graph.txns);
            if length + cost >= limit {
                continue;
            }
            for position in self.offsets[node as usize]..self.offsets[node as usize + 1] {
                self.left = self.left.checked_sub(1)?;
                let edge = self.sorted[position];
                let seen = self.visits[edge.to as usize];
                let better = seen.0 != self.search || seen.1 > length + cost;
                if edge.class as u8 & classes != 0
                    && self.component[edge.to as usize] == component
                    && better
                {
                    self.visits[edge.to as usize] = (self.search, length + cost, position);
                    if cost == 0 {
                        queue.push_front((length, edge.to));
                    } else {
                        queue.push_back((length + cost, edge.to));
                    }
                }
            }
        }
        None
    }

    fn edges_back(&self, from: u32, to: u32) -> Vec<Edge> {
        let mut edges = Vec::new();
        let mut node = to;
        while node != from {
            let edge = self.sorted[self.visits[node as usize].2];
            edges.push(edge);
            node = edge.from;
        }
        edges.reverse();
        edges
    }

    /// Removes the points in time (see [`Graph`]) from a path, so that each edge connects two transactions.
    fn hops(&self, edges: &[Edge]) -> Vec<CycleEdge> {
        let mut hops: Vec<CycleEdge> = Vec::new();
        let mut open: Option<u32> = None;
        for edge in edges {
            let from = *open.get_or_insert(edge.from);
            if edge.to < self.graph.txns {
                hops.push(CycleEdge {
                    from,
                    to: edge.to,
                    class: edge.class,
                    why: edge.why,
                });
                open = None;
            }
        }
        hops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::graph::DependencyInfo;

    type Edges<'a> = &'a [(u32, u32, DependencyKind)];

    fn graph(txns: usize, edges: Edges<'_>) -> Graph {
        let mut graph = Graph::new(txns);
        for (from, to, class) in edges {
            graph.add(*from, *to, *class, DependencyInfo::default());
        }
        graph
    }

    fn found(graph: &Graph) -> Vec<(&'static str, Vec<u32>)> {
        let (cycles, stopped_early) = find_cycles(graph, 1_000_000);
        assert!(!stopped_early);
        cycles
            .iter()
            .map(|cycle| (name(cycle), cycle.iter().map(|hop| hop.from).collect()))
            .collect()
    }

    #[test]
    fn each_kind_of_cycle_has_its_name() {
        use DependencyKind::{Rw, Wr, Ww};
        let cases: [(&str, Edges<'_>); 4] = [
            ("G0", &[(0, 1, Ww), (1, 2, Ww), (2, 0, Ww)]),
            ("G1c", &[(0, 1, Ww), (1, 2, Wr), (2, 0, Ww)]),
            ("G-single", &[(0, 1, Ww), (1, 2, Wr), (2, 0, Rw)]),
            ("G2-item", &[(0, 1, Rw), (1, 2, Wr), (2, 0, Rw)]),
        ];
        for (name, edges) in cases {
            let found = found(&graph(4, edges));
            assert_eq!(found.len(), 1);
            assert_eq!((found[0].0, found[0].1.len()), (name, 3));
        }
        assert!(found(&graph(4, &[(0, 1, Ww), (1, 2, Wr), (0, 2, Rw)])).is_empty());
    }

    #[test]
    fn the_strongest_kind_and_the_shortest_cycle_are_reported() {
        use DependencyKind::{Rw, Wr, Ww};
        let edges = [
            (0, 1, Rw),
            (1, 0, Rw),
            (1, 2, Wr),
            (2, 3, Ww),
            (3, 0, Ww),
            (3, 1, Wr),
        ];
        assert_eq!(found(&graph(4, &edges)), [("G1c", vec![1, 2, 3])]);
    }

    #[test]
    fn real_time_is_a_single_dependency_over_any_distance() {
        let spans: Vec<(usize, usize)> = (0..50).map(|txn| (2 * txn, 2 * txn + 1)).collect();
        let mut graph = graph(50, &[(45, 3, DependencyKind::Rw)]);
        assert!(found(&graph).is_empty());
        graph.add_real_time(&spans);
        assert_eq!(found(&graph), [("G-single-realtime", vec![45, 3])]);
    }

    #[test]
    fn concurrent_and_unknown_transactions_are_not_ordered_by_real_time() {
        let mut graph = graph(3, &[(1, 0, DependencyKind::Rw), (2, 0, DependencyKind::Rw)]);
        graph.add_real_time(&[(0, 2), (1, 3), (4, usize::MAX)]);
        assert_eq!(found(&graph), [("G-single-realtime", vec![2, 0])]);
    }
}
