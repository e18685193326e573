//! The cluster map: all nodes, and the location of each shard.
//!
//! The map is built from the shard catalogue in the system keyspace. If this node has a replica of a shard,
//! the shard's entry is replaced with the data of that replica, which is usually newer. A node without a
//! replica of the system shard requests the map from another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::calls;
use crate::candidates::{Candidates, TimeLimit};
use crate::member::Member;
use kvorum_core::shard;
use kvorum_raft::{Group, Leadership};
use kvorum_replica::peer_call::Protobuf;
use kvorum_rpc::{convert, v1};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Direction, Error, KeyRange, NodeId, NodeRecord, Result, ShardDescriptor, ShardId, Timestamp, limits,
};

const CALL_TIMEOUT: Duration = Duration::from_millis(1000);

/// Returns all shards in key order, each with its leader. If the leader is unknown, its ID is 0.
///
/// # Errors
///
/// `Corrupt` if the catalogue can't be decoded.
pub fn placements(member: &Member) -> BoxFuture<'_, Result<Vec<(ShardDescriptor, NodeId)>>> {
    Box::pin(async move {
        let mut shards: BTreeMap<ShardId, (ShardDescriptor, NodeId)> = BTreeMap::new();
        if let Some(system) = readable_system(member) {
            for descriptor in catalogue(&system)? {
                shards.insert(descriptor.id, (descriptor, NodeId(0)));
            }
        } else {
            for placement in from_another_node(member).await {
                if let Some(shard) = placement.shard {
                    let descriptor = convert::descriptor_from_proto(shard)?;
                    shards.insert(descriptor.id, (descriptor, NodeId(placement.leader)));
                }
            }
        }
        // A frozen shard has an empty range. Keep its entry from the catalogue, in case it is not merged.
        for group in member.host().groups().into_iter().filter(|group| group.state().frozen.is_none()) {
            let descriptor = group.state().descriptor.clone();
            let leader = match group.leadership() {
                Leadership::Leading(_) => group.node(),
                Leadership::Following { leader } => leader.unwrap_or_default(),
                Leadership::Stopped { .. } => NodeId(0),
            };
            let newer = shards.get(&descriptor.id).is_some_and(|(known, _)| known.epoch > descriptor.epoch);
            if !newer {
                shards.insert(descriptor.id, (descriptor, leader));
            }
        }
        let mut shards = without_merged(shards.into_values().collect(), |(shard, _)| shard);
        // The entry of a shard that was just split may still contain the keys of the new shard.
        let starts: Vec<Bytes> = shards.iter().skip(1).map(|(next, _)| next.range.start.clone()).collect();
        for ((shard, _), next) in shards.iter_mut().zip(starts) {
            let end = shard.range.end.take();
            shard.range.end = Some(end.map_or(next.clone(), |end| end.min(next)));
        }
        Ok(shards)
    })
}

/// Returns this node's replica of the system shard, unless another node should provide the catalogue instead.
pub fn readable_system(member: &Member) -> Option<Arc<Group>> {
    let is_damaged = |system: &Group| member.host().damage().is_some() || system.replica().has_diverged();
    member.host().group(ShardId::SYSTEM).filter(|system| !is_damaged(system) || catalogue(system).is_ok())
}

/// Sorts shards by key, and removes those that were absorbed by another one. An absorbed shard lies within the
/// range of another shard with a higher epoch. If the other shard has a lower epoch, its entry is from before a
/// split, and both are kept.
pub fn without_merged<T>(mut shards: Vec<T>, descriptor: impl Fn(&T) -> &ShardDescriptor) -> Vec<T> {
    shards.sort_by(|a, b| {
        let (a, b) = (descriptor(a), descriptor(b));
        a.range.start.cmp(&b.range.start).then(b.epoch.cmp(&a.epoch))
    });
    let mut kept: Vec<T> = Vec::with_capacity(shards.len());
    // The positions of the kept shards whose ranges extend beyond the start of the current one. There are
    // rarely more than two.
    let mut open: Vec<usize> = Vec::new();
    for shard in shards {
        let own = descriptor(&shard);
        open.retain(|at| descriptor(&kept[*at]).range.contains(&own.range.start));
        if open.iter().all(|at| descriptor(&kept[*at]).epoch <= own.epoch) {
            open.push(kept.len());
            kept.push(shard);
        }
    }
    kept
}

pub async fn read(member: &Member) -> Result<v1::GetMapReply> {
    let shards = placements(member).await?;
    let mut nodes = member.host().peers().all();
    nodes.push(member.record().clone());
    nodes.sort_by_key(|node| node.id);
    Ok(v1::GetMapReply {
        cluster_id: member.cluster().to_string(),
        nodes: nodes.iter().map(convert::node_to_proto).collect(),
        shards: shards
            .iter()
            .map(|(descriptor, leader)| v1::Placement {
                shard: Some(convert::descriptor_to_proto(descriptor)),
                leader: leader.0,
            })
            .collect(),
        seen_ts: recent_timestamp(member).await.0,
    })
}

/// Returns a recent timestamp, which a new client uses in its request IDs. If the oracle is unreachable, the
/// timestamp may be too old. The client's first write is then rejected, and retried with a new timestamp.
async fn recent_timestamp(member: &Member) -> Timestamp {
    match member.timestamps().recent(Duration::from_secs(5)).await {
        Ok(ts) => ts,
        Err(_) => member.timestamps().newest_seen(),
    }
}

/// Reads the shard catalogue from this node's replica of the system shard. The result may be out of date.
pub fn catalogue(system: &Group) -> Result<Vec<ShardDescriptor>> {
    Ok(without_merged(catalogue_with_merged(system)?, |shard| shard))
}

/// Like [`catalogue`], but also returns absorbed shards whose entries have not been deleted yet.
pub fn catalogue_with_merged(system: &Group) -> Result<Vec<ShardDescriptor>> {
    read_all(system, keyspace::shard_records(), "an entry of the shard catalogue")
}

/// Reads the node registry from this node's replica of the system shard. The result may be out of date.
pub fn registry(system: &Group) -> Result<Vec<NodeRecord>> {
    read_all(system, keyspace::node_records(), "a record of the node registry")
}

fn read_all<T: codec::Stored>(system: &Group, range: KeyRange, what: &str) -> Result<Vec<T>> {
    let replica = system.replica();
    let view = replica.view()?;
    let mut values = Vec::new();
    let mut request = shard::PageRequest {
        range,
        direction: Direction::Forward,
        keys_only: false,
        at: Timestamp::MAX,
        max_rows: limits::MAX_PAGE_ROWS,
        max_bytes: limits::MAX_PAGE_BYTES,
    };
    loop {
        // The result may be out of date anyway, so ignore the locks of unfinished transactions. With the
        // default `TxnCounts`, which count no locks, the scan doesn't search for them.
        let page =
            shard::scan_page(&*view, shard::TxnCounts::default(), &request, &shard::ResolvedTxns::new())?
                .unlocked()?;
        for (_, record) in &page.rows {
            values.push(codec::decode(&record.value, what)?);
        }
        match page.next {
            Some(next) => request = request.rest(next),
            None => return Ok(values),
        }
    }
}

/// Answers [`calls::GET_MAP`]. Doesn't forward it: two nodes without a replica of the system shard would forward it to
/// each other again and again.
pub async fn answer(member: Arc<Member>, (): ()) -> Result<Protobuf<v1::GetMapReply>> {
    if readable_system(&member).is_none() {
        return Err(Error::unavailable("this node has no replica of the system shard"));
    }
    read(&member).await.map(Protobuf)
}

async fn from_another_node(member: &Member) -> Vec<v1::Placement> {
    let nodes = member.host().peers().all().into_iter().map(|peer| peer.id).collect();
    let map = Candidates { nodes, limit: TimeLimit::Each(CALL_TIMEOUT), follow_hints: false }
        .try_each("this node knows no other node", async |peer, timeout| {
            let map = calls::GET_MAP.send(member.host(), peer, &(), timeout).await;
            map.inspect_err(
                |error| tracing::debug!(%peer, %error, "can't get the cluster map from this node"),
            )
        })
        .await;
    map.map(|map| map.0.shards).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use kvorum_types::Epoch;

    use super::*;

    fn shard(id: u64, start: &'static str, end: &'static str, epoch: u64) -> ShardDescriptor {
        let range = KeyRange::new(start, (!end.is_empty()).then(|| end.into()));
        ShardDescriptor { id: ShardId(id), range, epoch: Epoch(epoch), replicas: Vec::new() }
    }

    fn kept(shards: &[ShardDescriptor]) -> Vec<u64> {
        without_merged(shards.to_vec(), |shard| shard).iter().map(|shard| shard.id.0).collect()
    }

    #[test]
    fn absorbed_shards_are_removed_and_new_shards_are_kept() {
        assert_eq!(kept(&[shard(2, "m", "", 1), shard(1, "", "m", 1)]), [1, 2]);
        // Shard 1 has absorbed shard 2, and was then split again at the same key.
        assert_eq!(kept(&[shard(1, "", "", 4), shard(2, "m", "", 3)]), [1]);
        assert_eq!(kept(&[shard(1, "", "m", 5), shard(2, "m", "", 3), shard(3, "m", "", 5)]), [1, 3]);
        // The entry of shard 1 is from before it was split.
        assert_eq!(kept(&[shard(1, "", "", 4), shard(2, "m", "", 5)]), [1, 2]);
        assert_eq!(kept(&[shard(1, "", "", 4), shard(2, "c", "p", 9), shard(3, "m", "p", 8)]), [1, 2]);
    }
}
