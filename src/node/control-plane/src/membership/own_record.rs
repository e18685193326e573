//! Keeps the system keyspace up to date: the registry record of this node, and the catalogue entries of the
//! shards that it leads. The *registry* lists the nodes of the cluster, and the *catalogue* lists its shards.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::tuning::OWN_RECORD_INTERVAL;
use kvorum_context::cluster_map;
use kvorum_context::leader_tasks::next_tick;
use kvorum_member::Member;
use kvorum_multiraft::{Group, GroupScan};
use kvorum_platform::AlignedTimer;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Expect, Expiry, NodeRecord, Operation, Result, ShardDescriptor, ShardId, Timestamp,
};

/// Updates the registry and the catalogue until the node stops.
pub async fn run(member: Weak<Member>, stopping: CancellationToken) {
    let mut registered = false;
    let mut catalogue = KnownCatalogue::default();
    let mut checked_version = None;
    let mut scan = GroupScan::default();
    let mut tick = AlignedTimer::new(OWN_RECORD_INTERVAL);
    while let Some(member) = next_tick(&mut tick, &member, &stopping).await {
        if !registered {
            match put_node(&member, &member.record).await {
                Ok(()) => registered = true,
                Err(error) => tracing::debug!(%error, "can't register this node yet; retrying"),
            }
        }

        // Usually, the scan returns only the active replicas. A new scan begins with all of them.
        let groups = scan.next(member.multiraft());
        if let Err(error) = catalogue.publish(&member, groups).await {
            // Check all replicas again, because some of these may hibernate before the next attempt.
            scan = GroupScan::default();
            tracing::debug!(%error, "can't update the shard catalogue; retrying");
        }

        // Look for merged shards only after a change of the system shard, which contains the catalogue.
        let version = member.replicas().system_version();
        if member.leads_system() && version != checked_version {
            match delete_merged(&member).await {
                Ok(()) => checked_version = version,
                Err(error) => {
                    tracing::debug!(%error, "can't delete merged shards from the catalogue; retrying");
                }
            }
        }
    }
}

/// Writes the record of a node to the registry.
pub async fn put_node(member: &Member, record: &NodeRecord) -> Result<()> {
    put(
        member,
        keyspace::node_record(record.id),
        codec::encode(record),
    )
    .await
}

/// Writes the entry of a shard to the catalogue.
pub async fn put_shard(member: &Member, shard: &ShardDescriptor) -> Result<()> {
    put(
        member,
        keyspace::shard_record(&shard.range.start),
        codec::encode(shard),
    )
    .await
}

async fn put(member: &Member, key: Bytes, value: Vec<u8>) -> Result<()> {
    let put = Operation::Put {
        key,
        value: value.into(),
        expiry: Expiry::Never,
    };
    member.write_system(put).await?;
    Ok(())
}

/// The catalogue entries that this node knows. If it has no replica of the catalogue, these are only the entries that it
/// has written itself.
#[derive(Default)]
struct KnownCatalogue {
    entries: HashMap<ShardId, ShardDescriptor>,
    /// The version of the system shard when the entries were last read.
    version: Option<Timestamp>,
}

impl KnownCatalogue {
    /// Reads the entries again if this node has a replica of the system shard, and the shard has changed.
    fn refresh(&mut self, member: &Member) -> Result<()> {
        let version = member.replicas().system_version();
        if version != self.version
            && let Some(system) = member.multiraft().group(ShardId::SYSTEM)
        {
            let shards = cluster_map::catalogue(&system)?;
            self.entries = shards.into_iter().map(|shard| (shard.id, shard)).collect();
            self.version = version;
        }
        Ok(())
    }

    /// Updates the entries of those `groups` that this node leads. Writes only entries that have changed.
    async fn publish(&mut self, member: &Member, groups: Vec<Arc<Group>>) -> Result<()> {
        self.refresh(member)?;
        for group in groups {
            let state = group.state();
            // A frozen shard has an empty range. It keeps its entry until it is merged.
            if group.leadership().token().is_none() || state.frozen.is_some() {
                continue;
            }

            let shard = &state.descriptor;
            if self.entries.get(&shard.id) != Some(shard) {
                put_shard(member, shard).await?;
                self.entries.insert(shard.id, shard.clone());
            }
        }
        Ok(())
    }
}

/// Deletes the catalogue entries of shards that were absorbed by other shards. Only the leader of the system
/// shard does this, after each change of the system shard, because a delayed write can restore an entry.
async fn delete_merged(member: &Arc<Member>) -> Result<()> {
    let Some(system) = member.multiraft().group(ShardId::SYSTEM) else {
        return Ok(());
    };
    let all = cluster_map::catalogue_with_merged(&system)?;
    let kept = cluster_map::without_merged(all.clone(), |shard| shard);
    if kept.len() == all.len() {
        return Ok(());
    }

    for merged in all.into_iter().filter(|shard| !kept.contains(shard)) {
        // Delete the entry only if it is unchanged: a new shard can begin at the same key.
        let delete = Operation::CompareAndSwap {
            key: keyspace::shard_record(&merged.range.start),
            expect: Expect::Value(codec::encode(&merged).into()),
            value: None,
            expiry: Expiry::Never,
        };
        member.write_system(delete).await?;
    }
    Ok(())
}
