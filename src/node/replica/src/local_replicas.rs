//! The replicas on this node, indexed by key and by shard.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::replica::Replica;
use kvorum_multiraft::Group;
use kvorum_types::{KeyRange, ShardId, Timestamp};

/// The replicas on this node, in two maps: by the start key of their shard, and by the ID of their shard.
#[derive(Default)]
pub struct LocalReplicas {
    by_start: RwLock<BTreeMap<Bytes, Arc<Replica>>>,
    by_shard: RwLock<HashMap<ShardId, Arc<Replica>>>,
}

impl LocalReplicas {
    pub fn add(&self, replica: Arc<Replica>) {
        let start = replica.group().state().descriptor.range.start.clone();
        self.by_shard
            .write()
            .insert(replica.group().id(), replica.clone());
        self.by_start.write().insert(start, replica);
    }

    pub fn remove(&self, shard: ShardId) {
        if let Some(removed) = self.by_shard.write().remove(&shard) {
            self.by_start
                .write()
                .retain(|_, replica| !Arc::ptr_eq(replica, &removed));
        }
    }

    /// Returns all replicas in key order.
    pub fn all(&self) -> Vec<Arc<Replica>> {
        self.by_start.read().values().cloned().collect()
    }

    /// Returns the replicas of `groups` for which `predicate` returns true.
    pub fn matching(
        &self,
        groups: &[Arc<Group>],
        predicate: impl Fn(&Replica) -> bool,
    ) -> Vec<Arc<Replica>> {
        let replicas = groups.iter().filter_map(|group| self.of(group.id()));
        replicas.filter(|replica| predicate(replica)).collect()
    }

    /// Returns the replicas whose shards overlap a range, in key order.
    pub fn overlapping(&self, range: &KeyRange) -> Vec<Arc<Replica>> {
        let replicas = self.by_start.read();
        let mut overlapping = Vec::new();

        // The replica with the last start key at or before the range may also overlap it. Skip frozen shards: if
        // they were merged, the replica before them contains their keys.
        let before = replicas.range::<[u8], _>((Unbounded, Included(range.start.as_ref())));
        if let Some((_, replica)) = before.rev().find(|(_, replica)| !is_frozen(replica)) {
            overlapping.push(replica);
        }

        // The other replicas start inside the range.
        let later = replicas.range::<[u8], _>((Excluded(range.start.as_ref()), Unbounded));
        let inside = later.take_while(|(start, _)| range.contains(start));
        overlapping.extend(inside.map(|(_, replica)| replica));

        overlapping.retain(|replica| {
            let state = replica.group().state();
            state.descriptor.range.intersect(range).is_some()
        });
        overlapping.into_iter().cloned().collect()
    }

    pub fn of(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.by_shard.read().get(&shard).cloned()
    }

    /// Returns the timestamp of the last command that this node's replica of the system shard has applied, or
    /// `None` if the node has no such replica. The data of the replica changes only if this timestamp
    /// changes.
    pub fn system_version(&self) -> Option<Timestamp> {
        self.of(ShardId::SYSTEM)
            .map(|system| system.group().state().closed)
    }

    /// Returns the replica of the shard that contains a key.
    pub fn containing(&self, key: &[u8]) -> Option<Arc<Replica>> {
        let replicas = self.by_start.read();
        let before = replicas.range::<[u8], _>((Unbounded, Included(key)));
        for (_, replica) in before.rev() {
            let state = replica.group().state();
            if state.descriptor.range.contains(key) {
                return Some(replica.clone());
            }
            // The range of a frozen shard is empty. If it was merged, the replica before it contains the key.
            if state.frozen.is_none() {
                break;
            }
        }
        None
    }

    /// Returns the replica in which a reverse scan from `end` starts. Its shard contains the largest keys
    /// below `end`. If `end` is `None`, this is the last shard.
    pub fn containing_below(&self, end: Option<&Bytes>) -> Option<Arc<Replica>> {
        let replicas = self.by_start.read();
        let upper = end.map_or(Unbounded, |end| Excluded(end.as_ref()));
        // Skip frozen shards, because their ranges are empty.
        let before = replicas.range::<[u8], _>((Unbounded, upper));
        let (_, replica) = before.rev().find(|(_, replica)| !is_frozen(replica))?;

        // This node may lack the shards between that replica and `end`.
        let state = replica.group().state();
        let reaches_end = match (&state.descriptor.range.end, end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(shard_end), Some(end)) => end <= shard_end,
        };
        if !reaches_end {
            return None;
        }
        Some(replica.clone())
    }
}

fn is_frozen(replica: &Replica) -> bool {
    replica.group().state().frozen.is_some()
}
