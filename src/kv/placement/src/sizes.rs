//! The sizes at which shards are split, moved and merged. They are relative to the data of the cluster, so the
//! number of shards follows the number of nodes.
//!
//! For example, 6 GiB on six nodes is a *share* of 1 GiB. With three replicas, the average node stores 3 GiB.
//! The *gap* between two nodes is the difference between the data that they store. A *slice* is a part that is split off
//! a shard to close a gap, when no whole shard can move.
//!
//! Sizes are estimates, so each limit keeps a distance from the limit of the rule that could reverse its effect.

use super::{ClusterView, PlacementPolicy, PlacementShard};
use crate::tuning;

pub(super) struct SizeLimits {
    max_shard_bytes: u64,
    /// The weight of an empty shard.
    pub(super) resolution_bytes: u64,
    /// The data of the cluster, divided by the number of nodes. `None` if every node stores everything.
    share_bytes: Option<u64>,
    /// The size of all replicas on the average node.
    node_bytes: u64,
}

impl SizeLimits {
    /// `nodes` is the number of nodes that keep their replicas.
    pub(super) fn new(view: &ClusterView, policy: &PlacementPolicy, nodes: usize) -> Self {
        let nodes = nodes.max(1) as u64;
        let replicas = u64::from(policy.replicas);
        let share_bytes = view.shards.iter().map(|shard| shard.bytes).sum::<u64>() / nodes;
        let resolution_bytes = (policy.max_shard_bytes / 128).clamp(1, tuning::RESOLUTION_BYTES);
        Self {
            max_shard_bytes: policy.max_shard_bytes,
            resolution_bytes,
            share_bytes: (nodes > replicas).then_some(share_bytes.max(8 * resolution_bytes)),
            node_bytes: share_bytes * replicas.min(nodes),
        }
    }

    /// Returns how much a replica counts for the balance. All small shards count the same, so they are balanced
    /// by their number.
    pub(super) fn weight(&self, shard: &PlacementShard) -> u64 {
        shard.bytes.max(self.resolution_bytes)
    }

    /// Returns the size of a share if the shard is so much larger that it should be split.
    pub(super) fn exceeded_share(&self, shard: &PlacementShard) -> Option<u64> {
        self.share_bytes
            .filter(|share_bytes| shard.bytes > share_bytes * tuning::SPLIT_PERCENT / 100)
    }

    pub(super) fn allows_merge(&self, bytes: u64) -> bool {
        bytes < self.max_shard_bytes / 4
            && self
                .share_bytes
                .is_none_or(|share_bytes| bytes < share_bytes * tuning::MERGE_PERCENT / 100)
    }

    /// Returns whether a replica should move between two nodes whose weights differ by `gap_bytes`. A move that
    /// reverses the gap must at least halve it.
    pub(super) fn is_worth_moving(&self, shard: &PlacementShard, gap_bytes: u64) -> bool {
        let is_gap_large = gap_bytes > self.node_bytes * tuning::MOVE_PERCENT / 100;
        // One node loses the weight and the other gains it, so the gap changes by twice the weight. A weight of 3/4 of
        // the gap leaves half of the gap, in the other direction.
        is_gap_large && 4 * self.weight(shard) <= 3 * gap_bytes
    }

    /// Returns the size of the smallest slice. Moving a slice closes a gap of twice its size, so this is half of the
    /// smallest gap for which a slice is split off.
    pub(super) fn min_slice_bytes(&self) -> u64 {
        (self.node_bytes * tuning::SLICE_PERCENT / 200).max(2 * self.resolution_bytes)
    }

    pub(super) fn is_tiny(&self, shard: &PlacementShard) -> bool {
        shard.bytes < (self.node_bytes * tuning::TINY_PERCENT / 100).max(self.resolution_bytes / 2)
    }
}
