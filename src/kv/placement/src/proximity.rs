//! Keeps leaders near the timestamp oracle.
//!
//! Each write needs a timestamp, so a leader that is far from the oracle needs two long round trips instead of one. The
//! total load of all shards decides whether this matters more than an even number of leaders:
//!
//! ```text
//! 0 ────────────── 25 % ─────────────────────────── 100 % of the limit for one node ──────>
//!   leaders move          no leader moves away              leaders are balanced
//!   to the oracle         from the oracle                   over all nodes
//! ```
//!
//! Moving leaders changes the load, because clients send more requests when their latency falls. Leaders must not move
//! back and forth because of this, so the two thresholds differ:
//!
//! - Near the oracle, the latency of a write falls to about a third at best, so the rate of writes at most triples.
//!   Leaders move there only if the load could grow fourfold.
//! - A read may then need no round trip at all, so the rate of reads can grow by any factor. The upper threshold
//!   therefore counts only the rate of writes, and how busy the leaders are.

use std::collections::BTreeMap;

use super::{ClusterView, PlacementShard};
use crate::tuning;
use kvorum_types::{NodeId, ShardId};

pub(super) struct OracleProximity {
    /// The known round trips between the oracle and the nodes.
    round_trips_ms: BTreeMap<NodeId, u64>,
    has_far_nodes: bool,
    /// Whether leaders stay near the oracle.
    keeps_leaders: bool,
    /// Whether distant leaders move to the oracle.
    pub(super) attracts_leaders: bool,
}

impl OracleProximity {
    pub(super) fn new(view: &ClusterView) -> Self {
        let round_trips_ms: BTreeMap<NodeId, u64> = view
            .nodes
            .iter()
            .filter_map(|node| Some((node.id, node.oracle_round_trip_ms?)))
            .collect();
        let is_far = |id: NodeId| {
            round_trips_ms
                .get(&id)
                .is_some_and(|ms| *ms >= tuning::FAR_ROUND_TRIP_MS)
        };
        let has_far_nodes = round_trips_ms.keys().any(|id| is_far(*id));
        let requests_per_s: u64 = view
            .shards
            .iter()
            .filter_map(|shard| shard.requests_per_s)
            .sum();
        let busy_percent: u64 = view.shards.iter().map(|shard| shard.busy_percent).sum();
        let writes_per_s: u64 = view.shards.iter().map(|shard| shard.writes_per_s).sum();
        let fits = |per_s: u64, factor: u64| {
            per_s <= tuning::MAX_TOTAL_REQUESTS_PER_S / factor
                && busy_percent <= tuning::MAX_TOTAL_BUSY_PERCENT / factor
        };
        // The load of a shard is unknown for some seconds after its leader has moved away because of this load.
        let is_unmeasured = |shard: &PlacementShard| {
            shard.requests_per_s.is_none() && shard.leader.is_some_and(is_far)
        };
        let attracts_leaders =
            fits(requests_per_s, tuning::ORACLE_HEADROOM) && !view.shards.iter().any(is_unmeasured);
        Self {
            round_trips_ms,
            has_far_nodes,
            keeps_leaders: fits(writes_per_s, 1),
            attracts_leaders,
        }
    }

    /// Returns the round trip between a node and the oracle, if it is known to be long.
    pub(super) fn long_round_trip_ms(&self, id: NodeId) -> Option<u64> {
        self.round_trips_ms
            .get(&id)
            .copied()
            .filter(|ms| *ms >= tuning::FAR_ROUND_TRIP_MS)
    }

    pub(super) fn is_near(&self, id: NodeId) -> bool {
        self.round_trips_ms
            .get(&id)
            .is_some_and(|ms| *ms < tuning::FAR_ROUND_TRIP_MS)
    }

    /// Returns whether balancing may move the leadership of a shard to the node `to`. The oracle itself stays, because
    /// all other leaders would have to follow it.
    pub(super) fn allows(&self, shard: &PlacementShard, to: NodeId) -> bool {
        if !self.has_far_nodes {
            return true;
        }
        if shard.id == ShardId::SYSTEM {
            return false;
        }
        let must_stay_near =
            self.keeps_leaders && shard.leader.is_some_and(|leader| self.is_near(leader));
        self.is_near(to) || !must_stay_near
    }
}
