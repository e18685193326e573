//! Adds up the [estimated sizes](kvorum_shard::estimate_size) of the shards in a range.

use std::sync::Arc;

use tokio::time::Instant;

use crate::nodes::{ActivityNode, key_range};
use crate::tuning::FLUSH_INTERVAL;
use kvorum_platform::task::run_blocking;
use kvorum_protocol::v1::activity_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_replica::replica::Replica;
use kvorum_rows::mvcc::approximate_bytes;
use kvorum_types::codec::keyspace::user_range;
use kvorum_types::{Error, KeyRange, Result};

/// Asks the leaders, and then all replicas of the shards that have none.
pub async fn collect(
    node: &ActivityNode,
    mut missing: Vec<KeyRange>,
    deadline: Instant,
) -> Result<v1::SizeEstimate> {
    let mut total = v1::SizeEstimate::default();
    for on_followers in [false, true] {
        let what = What::EstimateSize(on_followers);
        let nodes = node.ask_all(&missing, what, deadline).await;
        for part in nodes.replies.into_iter().flat_map(|reply| reply.sizes) {
            let size = part.size.unwrap_or_default();
            if remove(&mut missing, &key_range(part.range.unwrap_or_default())) {
                total.keys += size.keys;
                total.size_bytes += size.size_bytes;
            }
        }
        if missing.is_empty() {
            return Ok(total);
        }
    }
    Err(Error::unavailable(
        "no replica has estimated the size of some of the keys in time: retry with a longer deadline, and check the \
         cluster with `kvorum status`",
    ))
}

/// Removes `part` from `ranges`. Returns false, and changes nothing, if no range covers all of it.
fn remove(ranges: &mut Vec<KeyRange>, part: &KeyRange) -> bool {
    let Some(position) = ranges.iter().position(|range| range.covers(part)) else {
        return false;
    };
    let KeyRange { start, end } = ranges[position].clone();
    let before = KeyRange::new(start, Some(part.start.clone()));
    let after = part.end.clone().map(|start| KeyRange::new(start, end));
    let remaining = [before].into_iter().chain(after);
    ranges.splice(
        position..=position,
        remaining.filter(|range| !range.is_empty()),
    );
    true
}

pub async fn local(
    node: Arc<ActivityNode>,
    ranges: Vec<KeyRange>,
    on_followers: bool,
) -> Result<v1::ActivityReply> {
    let reading = node.reading.clone().lock_owned().await;
    run_blocking("estimating a size", move || {
        let _reading = reading;
        let mut reply = v1::ActivityReply::default();
        for range in ranges.iter().map(user_range) {
            for replica in node.context.rows.replicas().overlapping(&range) {
                if on_followers || replica.is_leader() {
                    reply.sizes.extend(estimate_shard(&node, &replica, &range)?);
                }
            }
        }
        Ok(reply)
    })
    .await
}

fn estimate_shard(
    node: &ActivityNode,
    replica: &Replica,
    range: &KeyRange,
) -> Result<Option<v1::RangeSize>> {
    let group = replica.group();
    let Some(part) = group.state().descriptor.range.intersect(range) else {
        return Ok(None);
    };
    // Only ranges with many rows need the size of the files, which lack the recent writes until a flush.
    let disk_bytes = |range: &KeyRange| {
        let mut flushed_at = node.flushed_at.lock();
        if flushed_at.is_none_or(|at| at.elapsed() >= FLUSH_INTERVAL) {
            *flushed_at = Some(Instant::now());
            if let Err(error) = group.engine().flush() {
                tracing::warn!(%error, "can't flush the store, so an estimate lacks the recent writes");
            }
        }
        approximate_bytes(&**group.engine(), range)
    };
    let size = kvorum_shard::estimate_size(&*group.replica().view()?, &part, &disk_bytes)?;
    Ok(Some(v1::RangeSize {
        range: Some(convert::range_to_proto(convert::user_range_of(&part))),
        size: Some(v1::SizeEstimate {
            keys: size.keys,
            size_bytes: size.size_bytes,
        }),
    }))
}
