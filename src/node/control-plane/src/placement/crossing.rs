//! Measures how many transactions *cross* the boundary between two busy shards, so that a split that doesn't pay is undone.

use std::sync::Arc;

use futures::future::join_all;

use super::calls;
use super::cluster_report::ClusterReport;
use crate::tuning::CROSSING_TIMEOUT;
use kvorum_member::Member;
use kvorum_placement::PlacementShard;
use kvorum_types::{ClusterVersion, Error, KeyRange, Result, ShardId};

/// Sets [`PlacementShard::crossing_per_s`] for the neighbours that only their load keeps apart.
pub async fn measure(member: &Member, report: &mut ClusterReport) {
    if report.view.version < ClusterVersion::CROSSING_REPORTS {
        return;
    }
    let mut queries = Vec::new();
    for (pair, right_position) in report.view.shards.windows(2).zip(1..) {
        if let [left, right] = pair
            && right.merge_into == Some(left.id)
            && left.is_too_busy_with(right)
        {
            let rate = crossing_per_s(member, left, report.ranges[&right.id].clone());
            queries.push(async move { (right_position, rate.await) });
        }
    }

    for (position, rate) in join_all(queries).await {
        let right: &mut PlacementShard = &mut report.view.shards[position];
        match rate {
            Ok(rate) => right.crossing_per_s = rate,
            Err(error) => {
                tracing::debug!(shard = %right.id, %error, "can't count crossing transactions; retrying")
            }
        }
    }
}

async fn crossing_per_s(member: &Member, left: &PlacementShard, right: KeyRange) -> Result<u64> {
    let leader = left
        .leader
        .ok_or_else(|| Error::unavailable("the left shard has no known leader"))?;
    let percent = calls::CROSSING.send(
        member.multiraft(),
        leader,
        &(left.id, right),
        CROSSING_TIMEOUT,
    );
    Ok(left.writes_per_s * percent.await?.min(100) / 100)
}

/// Answers [`calls::CROSSING`].
pub async fn answer(member: Arc<Member>, (shard, neighbour): (ShardId, KeyRange)) -> Result<u64> {
    let replica = member
        .replicas()
        .of(shard)
        .ok_or_else(|| Error::unavailable(format!("this node has no replica of shard {shard}")))?;
    Ok(replica.recent_writes.percent_continuing_in(&neighbour))
}
