//! The cluster map: all nodes, and the location of each shard.
//!
//! The map is built from the shard catalogue in the system keyspace. If this node has a replica of a shard,
//! the shard's entry is replaced with the data of that replica, which is usually newer. A node without a
//! replica of the system shard requests the map from another node.
//!
//! In a merge, a shard is first *frozen*, and then *absorbed* by its left neighbour. Its entry can remain in the
//! catalogue for some time. A shard's *epoch* increases with such changes, and so shows which of two entries is newer.
//!
//! The module also reads the node registry, and other rows of the local system shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::NodeContext;
use crate::calls;
use crate::candidates::{CallTimeout, Candidates};
use crate::tuning::CLUSTER_MAP_TIMEOUT;
use kvorum_multiraft::Group;
use kvorum_protocol::{convert, v1};
use kvorum_replica::peer_call::Protobuf;
use kvorum_rows::engine::View;
use kvorum_rows::mvcc;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Direction, Error, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId, Timestamp,
};

/// Returns all shards in key order, each with its leader. If the leader is unknown, its ID is 0.
///
/// If this node can't read the catalogue itself, and no other node replies, the result has only the shards of which this
/// node has a replica.
///
/// # Errors
///
/// `Corrupt` if the catalogue can't be decoded.
pub fn placements(context: &NodeContext) -> BoxFuture<'_, Result<Vec<(ShardDescriptor, NodeId)>>> {
    Box::pin(async move {
        let mut by_id = stored_placements(context).await?;

        // This node's own replicas are usually newer, and know their leaders.
        for group in context.multiraft().groups() {
            let state = group.state();
            let own = &state.descriptor;
            let is_outdated = by_id
                .get(&own.id)
                .is_some_and(|(stored, _)| stored.epoch > own.epoch);
            // A frozen shard has an empty range. Keep its entry from the catalogue, in case it is not merged.
            if !is_outdated && state.frozen.is_none() {
                let leader = leader_of(&group).unwrap_or_default();
                by_id.insert(own.id, (own.clone(), leader));
            }
        }
        let mut shards = without_merged(by_id.into_values().collect(), |(shard, _)| shard);
        trim_overlaps(&mut shards);
        Ok(shards)
    })
}

/// Cuts each range off where the next one starts. The shards must be sorted by key.
///
/// The entry of a shard that was just split may still contain the keys of the new shard. For example, the outdated entry
/// `a..z` and the new entry `m..z` become `a..m` and `m..z`.
fn trim_overlaps(shards: &mut [(ShardDescriptor, NodeId)]) {
    let mut next_start: Option<Bytes> = None;
    for (shard, _) in shards.iter_mut().rev() {
        if let Some(next_start) = next_start
            && shard.range.end.as_ref().is_none_or(|end| *end > next_start)
        {
            shard.range.end = Some(next_start);
        }
        next_start = Some(shard.range.start.clone());
    }
}

/// Returns the shards in the catalogue, from this node's replica of the system shard or from another node.
async fn stored_placements(
    context: &NodeContext,
) -> Result<BTreeMap<ShardId, (ShardDescriptor, NodeId)>> {
    let mut by_id = BTreeMap::new();
    if let Some(system) = readable_system(context) {
        for descriptor in catalogue(&system)? {
            by_id.insert(descriptor.id, (descriptor, NodeId(0)));
        }
        return Ok(by_id);
    }

    for placement in from_another_node(context).await {
        if let Some(shard) = placement.shard {
            let descriptor = convert::descriptor_from_proto(shard)?;
            by_id.insert(descriptor.id, (descriptor, NodeId(placement.leader)));
        }
    }
    Ok(by_id)
}

/// Returns the leader that a replica knows, which may be the replica itself.
pub fn leader_of(group: &Group) -> Option<NodeId> {
    let leadership = group.leadership();
    if leadership.token().is_some() {
        Some(group.node())
    } else {
        leadership.other_leader()
    }
}

/// Returns this node's replica of the system shard, unless it is damaged so that the catalogue can't be read.
fn readable_system(context: &NodeContext) -> Option<Arc<Group>> {
    let multiraft = context.multiraft();
    let system = multiraft.group(ShardId::SYSTEM)?;
    let is_damaged = multiraft.damage().is_some() || system.replica().has_diverged();
    if is_damaged && catalogue(&system).is_err() {
        return None;
    }
    Some(system)
}

/// Sorts shards by key, and removes those that were absorbed by another one. An absorbed shard lies within the
/// range of another shard with a higher epoch. If the other shard has a lower epoch, its entry is from before a
/// split, and both are kept.
pub fn without_merged<T>(
    mut shards: Vec<T>,
    descriptor: impl Fn(&T) -> &ShardDescriptor,
) -> Vec<T> {
    shards.sort_by(|a, b| {
        let a = descriptor(a);
        let b = descriptor(b);
        let by_start = a.range.start.cmp(&b.range.start);
        let newest_first = b.epoch.cmp(&a.epoch);
        by_start.then(newest_first)
    });

    let mut kept: Vec<T> = Vec::with_capacity(shards.len());
    // The positions of the kept shards whose ranges extend beyond the start of the current one. There are
    // rarely more than two.
    let mut overlapping: Vec<usize> = Vec::new();
    for shard in shards {
        let own = descriptor(&shard);
        let kept_at = |position: &usize| descriptor(&kept[*position]);
        overlapping.retain(|position| kept_at(position).range.contains(&own.range.start));
        let is_absorbed = overlapping
            .iter()
            .any(|position| kept_at(position).epoch > own.epoch);
        if !is_absorbed {
            overlapping.push(kept.len());
            kept.push(shard);
        }
    }
    kept
}

/// Returns the cluster map for a client.
pub async fn read(context: &NodeContext) -> Result<v1::GetMapReply> {
    let mut nodes = context.multiraft().peers().all();
    nodes.push(context.record.clone());
    nodes.sort_by_key(|node| node.id);

    // A new client uses this timestamp in its request IDs. If the oracle is unreachable, it may be too old. The
    // client's first write is then rejected, and retried with a new timestamp.
    let recent = context.timestamps.recent(Duration::from_secs(5)).await;

    // Read the leaders last, because the wait for a timestamp may have lasted until the end of an election.
    let mut shards = Vec::new();
    for (descriptor, leader) in placements(context).await? {
        shards.push(v1::Placement {
            shard: Some(convert::descriptor_to_proto(&descriptor)),
            leader: leader.0,
        });
    }

    let seen_ts = recent.unwrap_or_else(|_| context.timestamps.newest_seen());
    Ok(v1::GetMapReply {
        cluster_id: context.cluster.to_string(),
        nodes: nodes.iter().map(convert::node_to_proto).collect(),
        shards,
        seen_ts: seen_ts.0,
    })
}

/// Reads the shard catalogue from this node's replica of the system shard. The result may be out of date.
pub fn catalogue(system: &Group) -> Result<Vec<ShardDescriptor>> {
    let shards = catalogue_with_merged(system)?;
    Ok(without_merged(shards, |shard| shard))
}

/// Like [`catalogue`], but also returns absorbed shards whose entries have not been deleted yet.
pub fn catalogue_with_merged(system: &Group) -> Result<Vec<ShardDescriptor>> {
    read_all(
        system,
        keyspace::shard_records(),
        "an entry of the shard catalogue",
    )
}

/// Reads the node registry from this node's replica of the system shard. The result may be out of date.
pub fn registry(system: &Group) -> Result<Vec<NodeRecord>> {
    read_all(
        system,
        keyspace::node_records(),
        "a record of the node registry",
    )
}

fn read_all<T: codec::Stored>(system: &Group, range: KeyRange, what: &str) -> Result<Vec<T>> {
    // The result may be out of date anyway, so the locks of unfinished transactions don't matter.
    // These rows only lead to replicas, so they are needed even if the system shard is disputed.
    let rows = latest_rows(&*system.replica().diagnostic_view()?, &range, usize::MAX)?;
    rows.iter()
        .map(|(_, value)| codec::decode(value, what))
        .collect()
}

/// Returns the first rows of a range as the replica has applied them. Ignores locks, and doesn't wake the shard.
pub fn applied_rows(
    group: &Group,
    range: &KeyRange,
    max_rows: usize,
) -> Result<Vec<(Bytes, Bytes)>> {
    latest_rows(&*group.replica().view()?, range, max_rows)
}

fn latest_rows(view: &dyn View, range: &KeyRange, max_rows: usize) -> Result<Vec<(Bytes, Bytes)>> {
    let mut scan = mvcc::scan(view, range, Direction::Forward, Timestamp::MAX);
    let mut rows = Vec::new();
    while rows.len() < max_rows
        && let Some(scanned) = scan.next()
    {
        let mvcc::ScannedKey { key, row } = scanned?;

        // A deleted key has a version without a value.
        if let Some(row) = row
            && let Some(value) = row.load(view, &key)?.value
        {
            rows.push((key, value));
        }
    }
    Ok(rows)
}

/// Answers [`calls::GET_MAP`]. Doesn't forward it: two nodes without a replica of the system shard would forward it to
/// each other again and again.
pub async fn answer(context: Arc<NodeContext>, (): ()) -> Result<Protobuf<v1::GetMapReply>> {
    if readable_system(&context).is_none() {
        return Err(Error::unavailable(
            "this node has no replica of the system shard",
        ));
    }
    read(&context).await.map(Protobuf)
}

/// Asks the other nodes for their map, one after the other. Returns an empty list if none of them provides it.
async fn from_another_node(context: &NodeContext) -> Vec<v1::Placement> {
    let multiraft = context.multiraft();
    let get_map = async |peer, timeout| {
        let map = calls::GET_MAP.send(multiraft, peer, &(), timeout).await;
        if let Err(error) = &map {
            tracing::debug!(%peer, %error, "can't get the cluster map from this node");
        }
        map
    };

    let candidates = Candidates {
        nodes: multiraft.peers().ids(),
        limit: CallTimeout::Each(CLUSTER_MAP_TIMEOUT),
        follow_hints: false,
    };
    match candidates
        .try_each("this node knows no other node", get_map)
        .await
    {
        Ok(Protobuf(map)) => map.shards,
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_types::Epoch;

    use super::*;

    fn shard(id: u64, start: &'static str, end: &'static str, epoch: u64) -> ShardDescriptor {
        let range = KeyRange::new(start, (!end.is_empty()).then(|| end.into()));
        ShardDescriptor {
            id: ShardId(id),
            range,
            epoch: Epoch(epoch),
            replicas: Vec::new(),
        }
    }

    fn kept(shards: &[ShardDescriptor]) -> Vec<u64> {
        without_merged(shards.to_vec(), |shard| shard)
            .iter()
            .map(|shard| shard.id.0)
            .collect()
    }

    #[test]
    fn absorbed_shards_are_removed_and_new_shards_are_kept() {
        assert_eq!(kept(&[shard(2, "m", "", 1), shard(1, "", "m", 1)]), [1, 2]);
        // Shard 1 has absorbed shard 2, and was then split again at the same key.
        assert_eq!(kept(&[shard(1, "", "", 4), shard(2, "m", "", 3)]), [1]);
        assert_eq!(
            kept(&[
                shard(1, "", "m", 5),
                shard(2, "m", "", 3),
                shard(3, "m", "", 5)
            ]),
            [1, 3]
        );
        // The entry of shard 1 is from before it was split.
        assert_eq!(kept(&[shard(1, "", "", 4), shard(2, "m", "", 5)]), [1, 2]);
        assert_eq!(
            kept(&[
                shard(1, "", "", 4),
                shard(2, "c", "p", 9),
                shard(3, "m", "p", 8)
            ]),
            [1, 2]
        );
    }
}
