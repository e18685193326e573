//! Keeps the system keyspace up to date: the registry record of this node, and the catalogue entries of the
//! shards that it leads.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use kvorum_member::cluster_map;
use kvorum_member::leader_tasks::next_tick;
use kvorum_member::member::Member;
use kvorum_multiraft::{Group, GroupScan};
use kvorum_platform::AlignedTimer;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Expect, Expiry, NodeRecord, Operation, Result, ShardDescriptor, ShardId, Timestamp,
};

const INTERVAL: Duration = Duration::from_secs(1);

/// Updates the registry and the catalogue until the node stops.
pub async fn run(member: Weak<Member>, stopping: CancellationToken) {
    let mut registered = false;
    let mut published = HashMap::new();
    let mut catalogue_version = None;
    let mut checked_version = None;
    let mut scan = GroupScan::default();
    let mut tick = AlignedTimer::new(INTERVAL);
    while let Some(member) = next_tick(&mut tick, &member, &stopping).await {
        if !registered {
            match put_node(&member, &member.record).await {
                Ok(()) => registered = true,
                Err(error) => tracing::debug!(%error, "can't register this node yet; retrying"),
            }
        }
        let groups = scan.next(member.multiraft());
        if let Err(error) =
            publish_shards(&member, groups, &mut published, &mut catalogue_version).await
        {
            // Check all replicas again, because some of these may hibernate before the next attempt.
            scan = GroupScan::default();
            tracing::debug!(%error, "can't update the shard catalogue; retrying");
        }
        // Check again only after a change of the system shard, which contains the catalogue.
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
    let value = codec::encode(record).into();
    member
        .write_system(Operation::Put {
            key: keyspace::node_record(record.id),
            value,
            expiry: Expiry::Never,
        })
        .await
        .map(drop)
}

/// Writes the entry of a shard to the catalogue.
pub async fn put_shard(member: &Member, shard: &ShardDescriptor) -> Result<()> {
    let key = keyspace::shard_record(&shard.range.start);
    member
        .write_system(Operation::Put {
            key,
            value: codec::encode(shard).into(),
            expiry: Expiry::Never,
        })
        .await
        .map(drop)
}

/// Updates the catalogue entries of those `groups` that this node leads. Writes only entries that have changed.
///
/// `published` contains the catalogue entries that this node knows. If this node has no replica of the
/// catalogue, these are only the entries that it has written itself. `catalogue_version` is the version of
/// the system shard when this node last read the catalogue.
async fn publish_shards(
    member: &Arc<Member>,
    groups: Vec<Arc<Group>>,
    published: &mut HashMap<ShardId, ShardDescriptor>,
    catalogue_version: &mut Option<Timestamp>,
) -> Result<()> {
    let version = member.replicas().system_version();
    if let Some(system) = member
        .multiraft()
        .group(ShardId::SYSTEM)
        .filter(|_| *catalogue_version != version)
    {
        *published = cluster_map::catalogue(&system)?
            .into_iter()
            .map(|shard| (shard.id, shard))
            .collect();
        *catalogue_version = version;
    }
    for group in groups {
        let state = group.state();
        // A frozen shard has an empty range. It keeps its entry until it is merged.
        let leads = group.leadership().token().is_some() && state.frozen.is_none();
        if leads && published.get(&state.descriptor.id) != Some(&state.descriptor) {
            put_shard(member, &state.descriptor).await?;
            published.insert(state.descriptor.id, state.descriptor.clone());
        }
    }
    Ok(())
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
        let expect = Expect::Value(codec::encode(&merged).into());
        let key = keyspace::shard_record(&merged.range.start);
        member
            .write_system(Operation::CompareAndSwap {
                key,
                expect,
                value: None,
                expiry: Expiry::Never,
            })
            .await?;
    }
    Ok(())
}
