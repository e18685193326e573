//! Transfers that balance the number of leaders on the nodes, and the requests that these leaders receive.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::cluster::ClusterLoad;
use super::{PlacementReason, PlacementShard};
use crate::tuning::{MIN_LOAD_GAP_PER_S, TOLERATED_LEADER_PERCENT};
use kvorum_types::NodeId;

/// The possible transfers: for each leader, the nodes that can take over one of its shards. Each of these
/// nodes is listed with one such shard.
type Transfers<'a> = BTreeMap<NodeId, BTreeMap<NodeId, &'a PlacementShard>>;

/// Transfers that belong together. Each transfer is a shard with its new leader.
pub(super) struct LeaderChain<'a> {
    pub(super) transfers: Vec<(&'a PlacementShard, NodeId)>,
    pub(super) reason: PlacementReason,
}

/// Returns the next transfers that balance the leaders, or `None` if no transfer is necessary or possible.
///
/// Usually, this is a single transfer. But suppose that node 1 leads too many shards and node 3 leads too
/// few, and that none of the shards led by node 1 has a replica on node 3. Then node 1 transfers a leadership
/// to node 2, and node 2 transfers another one to node 3.
pub(super) fn balance<'a>(
    cluster: &ClusterLoad<'_>,
    shards: &[&'a PlacementShard],
) -> Option<LeaderChain<'a>> {
    let mut nodes: Vec<NodeId> = cluster.available().collect();
    nodes.sort_by_key(|id| (Reverse(cluster.leaders(*id)), *id));
    let difference = min_difference(cluster);
    let most_leaders = cluster.leaders(*nodes.first()?);
    let fewest_leaders = cluster.leaders(*nodes.last()?);
    if most_leaders < fewest_leaders + difference {
        return None;
    }

    let mut transfers = Transfers::new();
    for shard in shards {
        let Some(leader) = shard.leader.filter(|leader| cluster.is_available(*leader)) else {
            continue;
        };
        for voter in successors(cluster, shard) {
            transfers
                .entry(leader)
                .or_default()
                .entry(voter)
                .or_insert(shard);
        }
    }

    let chains = nodes
        .iter()
        .filter_map(|from| shortest_chain(cluster, &transfers, *from, difference));
    chains.min_by_key(|chain| chain.transfers.len())
}

/// Returns the nodes that can take over the leadership of a shard.
fn successors(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> impl Iterator<Item = NodeId> {
    let can_lead = |id: &NodeId| {
        cluster.is_available(*id)
            && !shard.diverged.contains(id)
            && cluster.proximity.allows(shard, *id)
    };
    shard
        .voters
        .iter()
        .copied()
        .filter(|id| shard.leader != Some(*id))
        .filter(can_lead)
}

/// Returns a new leader near the timestamp oracle, if the shard's leader is far from it.
pub(super) fn near_oracle(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<(NodeId, PlacementReason)> {
    let node = shard.leader?;
    let round_trip_ms = cluster.proximity.long_round_trip_ms(node)?;
    let near = successors(cluster, shard).filter(|id| cluster.proximity.is_near(*id));
    let to = near.min_by_key(|id| (cluster.leaders(*id), *id))?;
    Some((
        to,
        PlacementReason::FarFromOracle {
            node,
            round_trip_ms,
        },
    ))
}

/// Returns transfers that move requests from the busiest node to another one, or `None` if no transfer would
/// help. `all` contains all shards, and `movable` those whose leadership may be transferred.
///
/// The numbers of leaders don't become less even, so [`balance`] doesn't reverse the transfers. If necessary,
/// the busy node therefore receives a quiet shard in exchange:
///
/// ```text
///           node 1                 node 2
/// before    5,000/s and 4,000/s    100/s and 0/s
/// after     5,000/s and 0/s        100/s and 4,000/s
/// ```
pub(super) fn balance_load<'a>(
    cluster: &ClusterLoad<'_>,
    all: &[PlacementShard],
    movable: &[&'a PlacementShard],
) -> Option<LeaderChain<'a>> {
    let mut loads: BTreeMap<NodeId, u64> = cluster.available().map(|id| (id, 0)).collect();
    for shard in all.iter().filter(|shard| !shard.is_stalled) {
        // After a transfer, the load of the shard is unknown for some seconds. Wait until it is measured.
        let requests_per_s = shard.requests_per_s?;
        let leader = shard.leader?;
        *loads.get_mut(&leader)? += requests_per_s;
    }
    let (&from, &from_per_s) = loads.iter().max_by_key(|(_, load)| **load)?;
    let busiest = NodeRequests {
        node: from,
        per_s: from_per_s,
    };

    // Try the nodes with a much lower load, the quietest one first.
    let min_gap_per_s = MIN_LOAD_GAP_PER_S.max(from_per_s / 3);
    let mut targets = Vec::new();
    for (node, per_s) in loads {
        if from_per_s - per_s >= min_gap_per_s {
            targets.push(NodeRequests { node, per_s });
        }
    }
    targets.sort_by_key(|target| (target.per_s, target.node));
    targets
        .into_iter()
        .find_map(|target| shift_load(cluster, movable, busiest, target))
}

/// The requests that the leaders on a node receive.
#[derive(Clone, Copy)]
struct NodeRequests {
    node: NodeId,
    per_s: u64,
}

/// Returns transfers that at least halve the gap between the loads of two nodes.
fn shift_load<'a>(
    cluster: &ClusterLoad<'_>,
    movable: &[&'a PlacementShard],
    from: NodeRequests,
    to: NodeRequests,
) -> Option<LeaderChain<'a>> {
    // Unless the busy node leads more shards, it receives the quietest shard of the other node in exchange.
    let mut exchanged = None;
    if cluster.leaders(from.node) <= cluster.leaders(to.node) {
        let candidates = transferable(cluster, movable, to.node, from.node);
        exchanged = Some(
            candidates
                .into_iter()
                .min_by_key(|shard| load_per_s(shard))?,
        );
    }
    let exchanged_per_s = exchanged.map_or(0, load_per_s);

    // Ideally, half of the gap moves.
    let gap = from.per_s - to.per_s;
    let gap_after = |shard: &PlacementShard| {
        let moved_per_s = load_per_s(shard).saturating_sub(exchanged_per_s);
        gap.abs_diff(2 * moved_per_s)
    };
    let candidates = transferable(cluster, movable, from.node, to.node);
    let busy = candidates
        .into_iter()
        .min_by_key(|shard| gap_after(shard))?;
    if gap_after(busy) > gap / 2 {
        return None;
    }

    let mut transfers = vec![(busy, to.node)];
    if let Some(shard) = exchanged {
        transfers.push((shard, from.node));
    }
    let reason = PlacementReason::UnevenLoad {
        from: from.node,
        from_per_s: from.per_s,
        to: to.node,
        to_per_s: to.per_s,
    };
    Some(LeaderChain { transfers, reason })
}

/// Returns those of the shards whose leadership can move between two nodes.
fn transferable<'a>(
    cluster: &ClusterLoad<'_>,
    shards: &[&'a PlacementShard],
    from: NodeId,
    to: NodeId,
) -> Vec<&'a PlacementShard> {
    let mut shards = shards.to_vec();
    shards.retain(|shard| {
        shard.leader == Some(from) && successors(cluster, shard).any(|id| id == to)
    });
    shards
}

fn load_per_s(shard: &PlacementShard) -> u64 {
    shard.requests_per_s.unwrap_or(0)
}

/// Returns how many more shards a node must lead than another one before a leadership is transferred.
fn min_difference(cluster: &ClusterLoad<'_>) -> usize {
    let nodes = cluster.available().count();
    let leaders: usize = cluster.available().map(|id| cluster.leaders(id)).sum();
    let tolerated = leaders * TOLERATED_LEADER_PERCENT / (nodes * 100).max(1);
    (tolerated + 1).max(2)
}

/// Returns the shortest chain from the node `from` to a node that leads at least `difference` fewer shards.
/// If there are several such chains, returns the one to the node that leads the fewest shards.
fn shortest_chain<'a>(
    cluster: &ClusterLoad<'_>,
    transfers: &Transfers<'a>,
    from: NodeId,
    difference: usize,
) -> Option<LeaderChain<'a>> {
    // This is a breadth-first search. `chains` has the shortest chain to each node that it has reached.
    let mut chains = BTreeMap::from([(from, Vec::new())]);
    // The nodes at the ends of the longest chains so far. Each round adds one transfer to these chains.
    let mut ends = vec![from];
    while !ends.is_empty() {
        let mut next = Vec::new();
        for end in ends {
            for (to, shard) in transfers.get(&end).into_iter().flatten() {
                if !chains.contains_key(to) {
                    let mut longer = chains[&end].clone();
                    longer.push((*shard, *to));
                    chains.insert(*to, longer);
                    next.push(*to);
                }
            }
        }

        let is_target = |to: &NodeId| cluster.leaders(from) >= cluster.leaders(*to) + difference;
        let targets = next.iter().copied().filter(is_target);
        if let Some(to) = targets.min_by_key(|to| (cluster.leaders(*to), *to)) {
            let from_leaders = cluster.leaders(from);
            let to_leaders = cluster.leaders(to);
            let reason = PlacementReason::UnevenLeaders {
                from,
                from_leaders,
                to,
                to_leaders,
            };
            return chains
                .remove(&to)
                .map(|transfers| LeaderChain { transfers, reason });
        }
        ends = next;
    }
    None
}
