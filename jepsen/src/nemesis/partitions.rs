//! The packets that each kind of partition drops.

use std::fmt;

use crate::hosts::Partition;

/// Drops all packets between two groups of nodes, in both directions.
pub fn between(one: &[usize], other: &[usize]) -> Partition {
    let mut partition = one_way(one, other);
    partition.extend(one_way(other, one));
    partition
}

/// Drops packets from the nodes in `from` to the nodes in `to`, but not in the other direction.
pub fn one_way(from: &[usize], to: &[usize]) -> Partition {
    from.iter()
        .flat_map(|from| to.iter().map(move |to| (*from, *to)))
        .collect()
}

/// Isolates one node from all others. `nodes` is the total number of nodes.
pub fn alone(node: usize, nodes: usize) -> Partition {
    let others: Vec<usize> = (0..nodes).filter(|other| *other != node).collect();
    between(&[node], &others)
}

/// Arranges the nodes in a ring. Each node can reach only its nearest neighbors. Together, the node and these
/// neighbors are always a majority. If there are three nodes, the first and the last cannot communicate.
pub fn ring(order: &[usize]) -> Partition {
    let count = order.len();
    if count <= 3 {
        return bridge(order);
    }
    let reach = (count / 2).div_ceil(2);
    let mut partition = Partition::new();
    for (at, from) in order.iter().enumerate() {
        for (other, to) in order.iter().enumerate() {
            let distance = at.abs_diff(other);
            if distance.min(count - distance) > reach {
                partition.insert((*from, *to));
            }
        }
    }
    partition
}

/// Separates the nodes into two groups. Only the node in the middle of `order` can communicate with both
/// groups.
pub fn bridge(order: &[usize]) -> Partition {
    let middle = order.len() / 2;
    between(&order[..middle], &order[middle + 1..])
}

/// Displays node pairs without a connection: `1-2` for both directions, `1→2` for one direction.
pub struct PacketList<'a>(pub &'a Partition);

impl fmt::Display for PacketList<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self
            .0
            .iter()
            .filter_map(|(from, to)| match self.0.contains(&(*to, *from)) {
                true if from < to => Some(format!("{}-{}", from + 1, to + 1)),
                true => None,
                false => Some(format!("{}→{}", from + 1, to + 1)),
            });
        out.write_str(&pairs.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns for each node the number of nodes that it can communicate with, including itself.
    fn reached(partition: &Partition, nodes: usize) -> Vec<usize> {
        let both =
            |a: usize, b: usize| !partition.contains(&(a, b)) && !partition.contains(&(b, a));
        (0..nodes)
            .map(|a| (0..nodes).filter(|b| both(a, *b)).count())
            .collect()
    }

    #[test]
    fn halves_lose_both_directions_and_one_way_partitions_one() {
        assert_eq!(
            between(&[0], &[1, 2]),
            Partition::from([(0, 1), (0, 2), (1, 0), (2, 0)])
        );
        assert_eq!(one_way(&[0], &[1, 2]), Partition::from([(0, 1), (0, 2)]));
        assert_eq!(reached(&alone(1, 3), 3), [2, 1, 2]);
    }

    #[test]
    fn ring_nodes_reach_a_majority_but_not_all_nodes() {
        for nodes in [4, 5, 7] {
            let order: Vec<usize> = (0..nodes).collect();
            let reached = reached(&ring(&order), nodes);
            assert!(
                reached
                    .iter()
                    .all(|count| *count > nodes / 2 && *count < nodes),
                "{nodes}: {reached:?}"
            );
        }
        assert_eq!(reached(&ring(&[0, 1, 2]), 3), [2, 3, 2]);
    }

    #[test]
    fn a_bridge_connects_two_separate_groups() {
        assert_eq!(reached(&bridge(&[4, 3, 0, 1, 2]), 5), [5, 3, 3, 3, 3]);
    }
}
