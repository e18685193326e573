//! Distinguishes shards that are electing a leader from those that can't elect one.

use std::collections::BTreeMap;

use tokio::time::Instant;

use crate::tuning::LEADERLESS_STALLED_AFTER;
use kvorum_placement::PlacementShard;
use kvorum_types::ShardId;

/// The shards without a leader, and when this was first noticed.
#[derive(Default)]
pub struct LeaderlessShards(BTreeMap<ShardId, Instant>);

impl LeaderlessShards {
    /// Takes all shards of a new report, and sets [`PlacementShard::is_stalled`].
    pub fn mark_stalled(&mut self, shards: &mut [PlacementShard], now: Instant) {
        let before = std::mem::take(&mut self.0);
        for shard in shards.iter_mut().filter(|shard| shard.leader.is_none()) {
            let since = before.get(&shard.id).copied().unwrap_or(now);
            shard.is_stalled = now - since >= LEADERLESS_STALLED_AFTER;
            self.0.insert(shard.id, since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::NodeId;
    use tokio::time::Duration;

    #[test]
    fn a_shard_is_stalled_after_a_whole_minute_without_a_leader() {
        let mut leaderless = LeaderlessShards::default();
        let start = Instant::now();
        let reports = [
            (0, None),
            (59, None),
            (60, None),
            (61, Some(NodeId(1))),
            (62, None),
        ];
        let stalled = reports.map(|(seconds, leader)| {
            let mut shards = [PlacementShard {
                leader,
                ..PlacementShard::default()
            }];
            leaderless.mark_stalled(&mut shards, start + Duration::from_secs(seconds));
            shards[0].is_stalled
        });
        assert_eq!(stalled, [false, false, true, false, false]);
    }
}
