//! The rules for splits and merges.
//!
//! Each Raft group forms its own batches, so a cluster should have about one shard for each node. If no whole
//! shard can even out two nodes, a slice is split off. Here, data moves from node 1 to node 4:
//!
//! ```text
//!          [ nodes 1 2 3                 ][ nodes 2 3 4 ]
//! split    [ nodes 1 2 3 ][ nodes 1 2 3  ][ nodes 2 3 4 ]
//! move     [ nodes 1 2 3 ][ nodes 2 3 4  ][ nodes 2 3 4 ]
//! merge    [ nodes 1 2 3 ][ nodes 2 3 4                 ]
//! ```
//!
//! A slice that matches no neighbour remains a shard, because a merge would copy it again. Replicas move for a merge
//! only if the shard is tiny, or if there are too many shards.
//!
//! A *slice* is a part of a shard that is split off in order to move it. A *share* is the data of the cluster divided by
//! the number of nodes. The *weight* of a node is the size of its replicas, with a minimum for each, and the *gap* is
//! the difference between the weights of two nodes. *Alignment* moves the replicas of two neighbours to the same nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::cluster::ClusterLoad;
use super::replicas::{self, RULES, ReplicaChange};
use super::{ClusterView, PlacementAction, PlacementDecision, PlacementReason, PlacementShard};
use crate::tuning;

/// Compares the number of shards that automatic splits have added with its limit.
fn compare_with_limit(cluster: &ClusterLoad<'_>, view: &ClusterView) -> std::cmp::Ordering {
    let added = view
        .shards
        .iter()
        .filter(|shard| shard.is_automatic)
        .count();
    added.cmp(&(tuning::MAX_SHARDS_PER_NODE * cluster.staying_nodes))
}

/// Returns the splits for load, busiest shard first. They end when there is a loaded shard for each node.
pub(super) fn load_splits(
    cluster: &ClusterLoad<'_>,
    view: &ClusterView,
    shards: &[&PlacementShard],
) -> Vec<PlacementDecision> {
    let nodes = cluster.available().count();

    // Count the shards that already carry load. After a split, the load of both parts is unknown for some seconds.
    // They count as loaded meanwhile, or further shards would be split before the first split has shown its effect.
    let mut loaded = 0;
    for shard in &view.shards {
        if shard.is_loaded() || shard.awaits_load() {
            loaded += if shard.is_splitting { 2 } else { 1 };
        }
    }

    let mut shards = shards.to_vec();
    shards.sort_by_key(|shard| (Reverse((shard.busy_percent, shard.reads_per_s)), shard.id));
    let splits = shards
        .into_iter()
        .filter_map(|shard| load_split(shard, nodes));
    splits.take(nodes.saturating_sub(loaded)).collect()
}

/// Splits a shard that has too many writes, or too many reads while some of the `nodes` have no replica of it.
fn load_split(shard: &PlacementShard, nodes: usize) -> Option<PlacementDecision> {
    let busy_percent = shard.busy_percent;
    let reads_per_s = shard.reads_per_s;
    let reason = if busy_percent > tuning::MAX_BUSY_PERCENT {
        PlacementReason::ShardLoad { busy_percent }
    } else if reads_per_s > tuning::MAX_READS_PER_S && nodes > shard.voters.len() {
        PlacementReason::ShardReads { reads_per_s }
    } else {
        return None;
    };
    Some(PlacementDecision {
        shard: shard.id,
        action: PlacementAction::Split,
        reason,
    })
}

/// Splits a shard that exceeds the limit of the policy, or that is much larger than a share. A node then has
/// replicas of several shards, which different nodes can rebuild.
pub(super) fn size_split(
    cluster: &ClusterLoad<'_>,
    shard: &PlacementShard,
) -> Option<PlacementDecision> {
    let bytes = shard.bytes;
    let max_bytes = cluster.policy.max_shard_bytes;
    if !shard.can_split {
        return None;
    }
    if bytes > max_bytes {
        return Some(data_split(
            shard,
            50,
            PlacementReason::ShardSize { bytes, max_bytes },
        ));
    }
    if !cluster.knows_sizes {
        return None;
    }

    // Both parts get a whole number of shares. For example, 2.8 shares are rounded to 3, and are split into 1 and 2,
    // at 33%.
    let share_bytes = cluster.sizes.exceeded_share(shard)?;
    let shares = (bytes + share_bytes / 2) / share_bytes;
    let percent = shares / 2 * 100 / shares;
    Some(data_split(
        shard,
        percent,
        PlacementReason::ShardShare { bytes, share_bytes },
    ))
}

fn data_split(shard: &PlacementShard, percent: u64, reason: PlacementReason) -> PlacementDecision {
    PlacementDecision {
        shard: shard.id,
        action: PlacementAction::SplitData { percent },
        reason,
    }
}

/// Splits off a slice that the next plan can move. Must be called only if no whole shard can move.
pub(super) fn slice(
    cluster: &ClusterLoad<'_>,
    view: &ClusterView,
    shards: &[&PlacementShard],
) -> Option<PlacementDecision> {
    if compare_with_limit(cluster, view).is_ge() {
        return None;
    }
    let min_bytes = cluster.sizes.min_slice_bytes();
    let mut large = shards.to_vec();
    large.retain(|shard| shard.can_split && shard.bytes > min_bytes);
    for shard in &large {
        if let Some(necessary) = necessary_slice(cluster, shard) {
            return Some(necessary);
        }
    }

    let slices = large
        .iter()
        .filter_map(|shard| balancing_slice(cluster, view, shard));
    let best =
        slices.max_by_key(|slice| (slice.gap_bytes, slice.has_neighbour, slice.shard_bytes))?;
    Some(best.split)
}

/// Splits off the smallest slice if a replica has to move, but no disk has space for all of it.
fn necessary_slice(cluster: &ClusterLoad<'_>, shard: &PlacementShard) -> Option<PlacementDecision> {
    let min_bytes = cluster.sizes.min_slice_bytes();
    let possible_change =
        |shard: &PlacementShard| RULES.iter().find_map(|rule| rule(cluster, shard));
    if shard.bytes < 2 * min_bytes || possible_change(shard).is_some() {
        return None;
    }
    let percent = (min_bytes * 100).div_ceil(shard.bytes);
    let change = possible_change(&shard.part(percent))?;
    Some(data_split(shard, percent, change.reason))
}

/// A slice whose move would even out two nodes.
struct BalancingSlice {
    split: PlacementDecision,
    /// The difference between the weights of the two nodes.
    gap_bytes: u64,
    /// Whether the slice can be merged with a neighbour after its move.
    has_neighbour: bool,
    shard_bytes: u64,
}

fn balancing_slice(
    cluster: &ClusterLoad<'_>,
    view: &ClusterView,
    shard: &PlacementShard,
) -> Option<BalancingSlice> {
    let min_bytes = cluster.sizes.min_slice_bytes();
    let smallest = shard.part(min_bytes * 100 / shard.bytes);
    let gap_bytes = replicas::even_out(cluster, &smallest)?.gap_bytes;
    if gap_bytes < 2 * min_bytes {
        return None;
    }

    // Moving half of the gap would even out the nodes. Aim at only 40% of it, because the leader may enlarge the slice
    // to keep related keys together. `percent` is this size as a percentage of the shard.
    let percent = (gap_bytes * 40 / shard.bytes).clamp(1, 66);
    let change = replicas::even_out(cluster, &shard.part(percent))?.change;

    // Cut the slice from the side on which it can be merged after its move. A split's percentage is the size of its
    // left part, so a slice at the right end needs the complement.
    let has_same_nodes = |neighbour| has_all_voters_after(neighbour, shard, &change);
    let matches_left = view
        .shards
        .iter()
        .any(|left| shard.merge_into == Some(left.id) && has_same_nodes(left));
    let matches_right = view
        .shards
        .iter()
        .any(|right| right.merge_into == Some(shard.id) && has_same_nodes(right));
    let split_percent = if matches_right {
        100 - percent
    } else {
        percent
    };
    Some(BalancingSlice {
        split: data_split(shard, split_percent, change.reason),
        gap_bytes,
        has_neighbour: matches_left || matches_right,
        shard_bytes: shard.bytes,
    })
}

/// Returns whether `neighbour` has a voter on each node on which `shard` has one after the change.
fn has_all_voters_after(
    neighbour: &PlacementShard,
    shard: &PlacementShard,
    change: &ReplicaChange,
) -> bool {
    let staying = shard.voters.iter().filter(|id| Some(**id) != change.remove);
    let mut voters = staying.chain(&change.add);
    voters.all(|id| neighbour.voters.contains(id))
}

/// Two neighbours that should be merged.
pub(super) struct Merge<'a> {
    pub(super) left: &'a PlacementShard,
    pub(super) right: &'a PlacementShard,
    /// The next move, if the replicas are not on the same nodes yet.
    pub(super) alignment: Option<(&'a PlacementShard, ReplicaChange)>,
    /// Whether the merge precedes balancing, which could otherwise reverse the alignment.
    pub(super) is_urgent: bool,
}

/// Orders the possible merges. The fields are compared in turn, and the lowest rank goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MergeRank {
    is_optional: bool,
    copied_bytes: u64,
    /// Other shards can be merged while the load of the last result is measured.
    awaits_load: bool,
    merged_bytes: u64,
}

/// Returns the merge that copies the least data. Each move makes it cheaper, so the next plan continues it.
pub(super) fn next_merge<'a>(
    cluster: &ClusterLoad<'_>,
    view: &ClusterView,
    shards: &[&'a PlacementShard],
) -> Option<Merge<'a>> {
    let has_too_many_shards = compare_with_limit(cluster, view).is_gt();
    let mut healthy = BTreeMap::new();
    for &shard in shards {
        if shard.diverged.is_empty() && shard.voters.iter().all(|id| cluster.replies(*id)) {
            healthy.insert(shard.id, shard);
        }
    }

    let mut merges = Vec::new();
    for &right in healthy.values() {
        if let Some(left_id) = right.merge_into
            && let Some(&left) = healthy.get(&left_id)
            && fit_together(cluster, left, right)
        {
            let has_tiny_shard = cluster.sizes.is_tiny(left) || cluster.sizes.is_tiny(right);
            let is_urgent =
                has_too_many_shards || has_tiny_shard || costly_crossing(left, right).is_some();
            merges.extend(plan_merge(cluster, left, right, is_urgent));
        }
    }
    let (_, best) = merges.into_iter().min_by_key(|(rank, _)| *rank)?;
    Some(best)
}

/// Returns the merge of two neighbours with its rank, or `None` if their replicas can't be brought together.
fn plan_merge<'a>(
    cluster: &ClusterLoad<'_>,
    left: &'a PlacementShard,
    right: &'a PlacementShard,
    is_urgent: bool,
) -> Option<(MergeRank, Merge<'a>)> {
    // The smaller shard moves to the nodes of the larger one. Only an urgent merge is worth such copies.
    let (small, large) = if cluster.sizes.weight(left) < cluster.sizes.weight(right) {
        (left, right)
    } else {
        (right, left)
    };
    let copies = large
        .voters
        .iter()
        .filter(|id| !small.voters.contains(id))
        .count() as u64;
    let mut alignment = None;
    if copies > 0 {
        if !is_urgent {
            return None;
        }
        alignment = Some((small, replicas::align(cluster, small, large)?));
    }

    let is_load_unknown = left.requests_per_s.is_none() || right.requests_per_s.is_none();
    let rank = MergeRank {
        is_optional: !is_urgent,
        copied_bytes: copies * cluster.sizes.weight(small),
        awaits_load: copies == 0 && is_load_unknown,
        merged_bytes: left.bytes + right.bytes,
    };
    Some((
        rank,
        Merge {
            left,
            right,
            alignment,
            is_urgent,
        },
    ))
}

/// Returns whether the merged shard would be well below the limits at which it is split. Its load is no obstacle if the
/// boundary causes much of it.
fn fit_together(cluster: &ClusterLoad<'_>, left: &PlacementShard, right: &PlacementShard) -> bool {
    left.voters.len() == right.voters.len()
        && cluster.sizes.allows_merge(left.bytes + right.bytes)
        && (!left.is_too_busy_with(right) || costly_crossing(left, right).is_some())
}

/// Returns the percentage of the requests that cross the boundary between two neighbours, if it is a reason to merge them.
pub(super) fn costly_crossing(left: &PlacementShard, right: &PlacementShard) -> Option<u64> {
    // Both leaders have counted each crossing transaction.
    let writes_per_s =
        (left.writes_per_s + right.writes_per_s).saturating_sub(right.crossing_per_s);
    let reads_per_s = left.reads_per_s + right.reads_per_s;
    let percent = crossing_percent(right.crossing_per_s, writes_per_s, reads_per_s);
    (percent > tuning::MERGE_CROSSING_PERCENT).then_some(percent)
}

/// Returns the share of the transactions that cross a key, as a percentage of the work for all reads and writes.
pub fn crossing_percent(crossing_per_s: u64, writes_per_s: u64, reads_per_s: u64) -> u64 {
    let work = writes_per_s + reads_per_s / tuning::READS_PER_WRITE;
    (crossing_per_s * 100 / work.max(1)).min(100)
}
