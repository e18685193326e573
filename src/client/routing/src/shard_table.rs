//! The cached shards and their leaders, and the rules for updating them. Clients route their requests with this table,
//! and nodes the commands of transactions. Its owner decides when to fetch a new map.

use std::collections::BTreeMap;

use bytes::Bytes;

use kvorum_types::{NodeId, ShardDescriptor, ShardId};

#[derive(Clone, Debug)]
pub struct ShardRoute {
    pub shard: ShardDescriptor,
    pub leader: Option<NodeId>,
}

/// The known shards, sorted by key. Their ranges don't overlap, but they may have gaps, and may be outdated.
#[derive(Clone, Debug, Default)]
pub struct ShardTable {
    routes: Vec<ShardRoute>,
}

impl ShardTable {
    /// Creates a table from a map, which lists each shard once, with its leader. The id 0 means that the leader is
    /// unknown. The shard then keeps its leader from `old`.
    pub fn new(placements: Vec<(ShardDescriptor, NodeId)>, old: &Self) -> Self {
        // If a split has cut an entry in two, the first part has the current leader.
        let old_routes = old.routes.iter().rev();
        let old_leaders: BTreeMap<_, _> = old_routes
            .map(|route| (route.shard.id, route.leader))
            .collect();

        let mut table = Self::default();
        for (shard, leader) in placements {
            let leader = match leader {
                NodeId(0) => old_leaders.get(&shard.id).copied().flatten(),
                leader => Some(leader),
            };
            if table.ends_before(&shard.range.start) {
                table.routes.push(ShardRoute { shard, leader });
            } else {
                table.insert(ShardRoute { shard, leader });
            }
        }
        table
    }

    /// Restores the entries of `old` that this table lacks, or has with a lower epoch.
    pub fn keep_newer(&mut self, old: &Self) {
        for route in &old.routes {
            if self.is_older_than(&route.shard) {
                self.insert(route.clone());
            }
        }
    }

    /// Stores a shard, unless the table has it with at least the same epoch. The shard keeps its leader.
    pub fn update(&mut self, shard: &ShardDescriptor) {
        let known = self.get(shard.id);
        if known.is_none_or(|known| known.shard.epoch < shard.epoch) {
            let leader = known.and_then(|known| known.leader);
            let shard = shard.clone();
            self.insert(ShardRoute { shard, leader });
        }
    }

    /// Returns false if the table doesn't contain the shard.
    pub fn set_leader(&mut self, shard: ShardId, node: NodeId) -> bool {
        let Some(route) = self.get_mut(shard) else {
            return false;
        };
        route.leader = Some(node);
        true
    }

    /// Sets or forgets the leader of the shard that contains an internal key.
    pub fn set_leader_at(&mut self, key: &[u8], leader: Option<NodeId>) {
        if let Some(position) = self.position(|bound| *bound <= key) {
            self.routes[position].leader = leader;
        }
    }

    /// Forgets the leader of a shard, if it is `node`.
    pub fn forget_leader(&mut self, shard: ShardId, node: NodeId) {
        if let Some(route) = self.get_mut(shard) {
            route.leader.take_if(|leader| *leader == node);
        }
    }

    pub fn routes(&self) -> &[ShardRoute] {
        &self.routes
    }

    pub fn get(&self, shard: ShardId) -> Option<&ShardRoute> {
        self.routes.iter().find(|route| route.shard.id == shard)
    }

    fn get_mut(&mut self, shard: ShardId) -> Option<&mut ShardRoute> {
        self.routes.iter_mut().find(|route| route.shard.id == shard)
    }

    /// Returns the shard that contains an internal key.
    pub fn containing(&self, key: &[u8]) -> Option<&ShardRoute> {
        self.find(|bound| *bound <= key)
    }

    /// Returns the shard that contains a key. `is_reached` tells whether a bound is at or before this key.
    pub fn find(&self, is_reached: impl Fn(&Bytes) -> bool) -> Option<&ShardRoute> {
        Some(&self.routes[self.position(is_reached)?])
    }

    fn position(&self, is_reached: impl Fn(&Bytes) -> bool) -> Option<usize> {
        // Only the last shard that starts at or before the key can contain it.
        let count = self
            .routes
            .partition_point(|route| is_reached(&route.shard.range.start));
        let last = count.checked_sub(1)?;
        match &self.routes[last].shard.range.end {
            Some(end) if is_reached(end) => None,
            _ => Some(last),
        }
    }

    /// Whether all keys in the table are below `key`.
    fn ends_before(&self, key: &Bytes) -> bool {
        match self.routes.last() {
            Some(last) => last.shard.range.end.as_ref().is_some_and(|end| end <= key),
            None => true,
        }
    }

    /// Whether `shard` is newer than what this table has for the same shard, or else for the same keys.
    fn is_older_than(&self, shard: &ShardDescriptor) -> bool {
        if let Some(route) = self.get(shard.id) {
            return route.shard.epoch < shard.epoch;
        }

        // After a split, some nodes don't know the new shard yet. Its epoch is higher than the old one of
        // the shard that was split.
        self.routes
            .iter()
            .filter(|route| route.shard.range.intersect(&shard.range).is_some())
            .all(|route| route.shard.epoch < shard.epoch)
    }

    /// Inserts a shard. The new entry replaces the previous entry with the same id. The shard's range is
    /// removed from all other entries.
    fn insert(&mut self, new: ShardRoute) {
        let range = new.shard.range.clone();
        let mut routes = Vec::with_capacity(self.routes.len() + 1);
        for route in self.routes.drain(..) {
            if route.shard.id == new.shard.id {
                continue;
            }
            if route.shard.range.intersect(&range).is_none() {
                routes.push(route);
                continue;
            }
            for part in route.shard.range.without([&range]) {
                let mut left = route.clone();
                left.shard.range = part;
                routes.push(left);
            }
        }

        routes.push(new);
        routes.sort_by(|a, b| a.shard.range.start.cmp(&b.shard.range.start));
        self.routes = routes;
    }
}
