//! Routing: finds the node for a request in the cached shard map. This module does no I/O, and uses no clock
//! and no random numbers.
//!
//! If the cached map is outdated, a request can reach the wrong node. This node rejects the request and names
//! the leader, and the client corrects its map:
//!
//! ```text
//! client                      node 1                   node 2
//!   |---- put("k", ...) ------->|                         |
//!   |<--- moved: leader is 2 ---|                         |
//!   |---- put("k", ...) --------------------------------->|
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::shard_table::{ShardRoute, ShardTable};
use kvorum_load_balancer::Candidate;
use kvorum_protocol::{convert, v1};
use kvorum_types::codec::keyspace::{USER, user_range};
use kvorum_types::{KeyRange, Moved, NodeId, Result, ShardId};

/// The part of the cluster that a request is for.
#[derive(Clone, Copy, Debug)]
pub enum Destination<'a> {
    /// The shard that contains this user key.
    Key(&'a [u8]),
    /// The shard that contains the user keys directly before this bound. `None` stands for the end of all
    /// user keys. Used by scans in descending order.
    Below(Option<&'a [u8]>),
    /// The shard that contains this internal key. The key begins with its keyspace byte.
    Internal(&'a [u8]),
    System,
    Any,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RequestTarget {
    pub node: NodeId,
    pub addr: Arc<str>,
    /// The shard and its range. `None` if the request can go to any node.
    pub shard: Option<(ShardId, KeyRange)>,
}

impl RequestTarget {
    /// Returns the part of a range of user keys that is in the target's shard, or the whole range if there is none.
    pub fn clip(&self, range: &KeyRange) -> KeyRange {
        let part = self
            .shard
            .as_ref()
            .and_then(|(_, shard)| convert::user_range_of(shard).intersect(range));
        part.unwrap_or_else(|| range.clone())
    }
}

/// The shard map as the client knows it. It may be outdated.
#[derive(Clone, Debug, Default)]
pub struct ShardRouter {
    nodes: BTreeMap<NodeId, Arc<str>>,
    /// The zones of the nodes. Nodes without a zone are missing.
    zones: BTreeMap<NodeId, Arc<str>>,
    shards: ShardTable,
}

impl ShardRouter {
    /// Creates a router from a new map. If `old` contains a newer version of a shard (with a higher epoch),
    /// keeps that version. If the map names no leader for a shard, keeps the leader from `old`.
    pub fn from_map(map: &v1::GetMapReply, old: &ShardRouter) -> Result<Self> {
        let mut router = Self::default();
        // A node has no address while the others search for it.
        for node in map.nodes.iter().filter(|node| !node.grpc_addr.is_empty()) {
            router
                .nodes
                .insert(NodeId(node.id), node.grpc_addr.as_str().into());
            if !node.zone.is_empty() {
                router
                    .zones
                    .insert(NodeId(node.id), node.zone.as_str().into());
            }
        }

        let mut placements = Vec::with_capacity(map.shards.len());
        for placement in &map.shards {
            if let Some(shard) = placement.shard.clone() {
                let shard = convert::descriptor_from_proto(shard)?;
                placements.push((shard, NodeId(placement.leader)));
            }
        }
        router.shards = ShardTable::new(placements, &old.shards);
        router.shards.keep_newer(&old.shards);
        Ok(router)
    }

    pub fn leader_of(&self, destination: Destination<'_>) -> Option<NodeId> {
        self.locate(destination)?.leader
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns the replicas of the destination's shard, and marks the replicas in `zone`. Returns an empty
    /// list if the map doesn't contain the shard.
    pub fn candidates(&self, destination: Destination<'_>, zone: &str) -> Vec<Candidate> {
        let Some(route) = self.locate(destination) else {
            return Vec::new();
        };
        let known = route
            .shard
            .replicas
            .iter()
            .filter(|node| self.nodes.contains_key(node));
        known
            .map(|node| Candidate {
                node: *node,
                is_leader: route.leader == Some(*node),
                is_same_zone: !zone.is_empty()
                    && self.zones.get(node).is_some_and(|other| **other == *zone),
            })
            .collect()
    }

    /// Returns the target for a request to `node`, or `None` if the map doesn't contain the node.
    pub fn target(&self, destination: Destination<'_>, node: NodeId) -> Option<RequestTarget> {
        let addr = Arc::clone(self.nodes.get(&node)?);
        let shard = self
            .locate(destination)
            .map(|route| (route.shard.id, route.shard.range.clone()));
        Some(RequestTarget { node, addr, shard })
    }

    pub fn address_of(&self, node: NodeId) -> Option<&Arc<str>> {
        self.nodes.get(&node)
    }

    /// Returns the newest node that has advertised an address.
    pub fn node_at(&self, addr: &str) -> Option<NodeId> {
        self.nodes
            .iter()
            .rfind(|(_, known)| ***known == *addr)
            .map(|(node, _)| *node)
    }

    pub fn addresses(&self) -> impl Iterator<Item = &Arc<str>> {
        self.nodes.values()
    }

    /// Returns the shard that contains a user key, and the shard's range with keyspace bytes; `None` if the
    /// map doesn't contain the shard.
    pub fn shard_of(&self, key: &[u8]) -> Option<(ShardId, &KeyRange)> {
        self.locate(Destination::Key(key))
            .map(|route| (route.shard.id, &route.shard.range))
    }

    /// Groups the keys at `positions`, so that each group is within the range of one [`RequestTarget`]. A key that belongs
    /// to no shard in the map forms its own group.
    pub fn group_by_shard(&self, keys: &[Bytes], positions: &[usize]) -> Vec<Vec<usize>> {
        // Group by the start of the range too. `insert` can cut the range of a new shard out of the middle of an outdated
        // entry. This leaves two entries with the same id, and a request can go to only one of them.
        let mut groups: BTreeMap<(ShardId, &Bytes), Vec<usize>> = BTreeMap::new();
        let mut alone = Vec::new();
        for position in positions {
            match self.shard_of(&keys[*position]) {
                Some((shard, range)) => groups
                    .entry((shard, &range.start))
                    .or_default()
                    .push(*position),
                None => alone.push(vec![*position]),
            }
        }
        groups.into_values().chain(alone).collect()
    }

    /// Chooses the node for a request: the shard's leader, or another replica if the leader is unknown or in
    /// `tried`. If all replicas were tried, returns any of them. If several nodes are possible, the random
    /// number `salt` selects one of them. Returns `None` if the map doesn't contain the shard.
    pub fn pick(
        &self,
        destination: Destination<'_>,
        tried: &[NodeId],
        salt: usize,
    ) -> Option<RequestTarget> {
        let route = match destination {
            Destination::Any => None,
            _ => Some(self.locate(destination)?),
        };
        let shard = route.map(|route| (route.shard.id, route.shard.range.clone()));
        if let Some(leader) = route.and_then(|route| route.leader)
            && !tried.contains(&leader)
            && let Some(addr) = self.nodes.get(&leader)
        {
            return Some(RequestTarget {
                node: leader,
                addr: Arc::clone(addr),
                shard,
            });
        }

        let mut known = match route {
            Some(route) => route.shard.replicas.clone(),
            None => self.nodes(),
        };
        known.retain(|node| self.nodes.contains_key(node));
        if known.is_empty() {
            return None;
        }

        let untried: Vec<NodeId> = known
            .iter()
            .copied()
            .filter(|node| !tried.contains(node))
            .collect();
        let choices = if untried.is_empty() { &known } else { &untried };
        let node = choices[salt % choices.len()];
        Some(RequestTarget {
            node,
            addr: Arc::clone(self.nodes.get(&node)?),
            shard,
        })
    }

    /// Updates the map with the information that a node returned when it rejected a request for `shard`.
    /// Returns whether this information names the leader.
    pub fn apply_hint(&mut self, shard: Option<ShardId>, moved: &Moved) -> bool {
        let mut shard_id = shard;
        // A shard with an empty range is being merged. Its keys may already belong to another shard.
        if let Some(hinted) = &moved.shard
            && !hinted.range.is_empty()
        {
            shard_id = Some(hinted.id);
            self.shards.update(hinted);
        }

        let Some(hint) = &moved.leader else {
            return false;
        };
        self.nodes.insert(hint.node, hint.grpc_addr.as_str().into());
        shard_id.is_some_and(|shard| self.shards.set_leader(shard, hint.node))
    }

    /// Forgets that `node` leads `shard`, after the node was unreachable or replied that it is not the
    /// leader.
    pub fn forget_leader(&mut self, shard: ShardId, node: NodeId) {
        self.shards.forget_leader(shard, node);
    }

    /// Splits a range of user keys at the shard boundaries in the map.
    pub fn split_by_shard(&self, range: &KeyRange) -> Vec<KeyRange> {
        let internal = user_range(range);
        let starts = self
            .shards
            .routes()
            .iter()
            .map(|route| &route.shard.range.start);
        let inside = |start: &&Bytes| **start > internal.start && internal.contains(start);
        let mut pieces = Vec::new();
        let mut from = internal.start.clone();
        for start in starts.filter(inside) {
            pieces.push(KeyRange::new(from, Some(start.clone())));
            from = start.clone();
        }
        pieces.push(KeyRange::new(from, internal.end.clone()));
        pieces.iter().map(convert::user_range_of).collect()
    }

    /// Returns the user keys of all shards that overlap a range of user keys, and the number of these shards.
    pub fn covering_shards(&self, range: &KeyRange) -> (KeyRange, usize) {
        //   shards   [a..f) [f..m) [m..t) [t..z)
        //   range              [h....p)
        //   result          [f..........t)         2 shards
        let KeyRange { start, end } = user_range(range);
        // The last shard of `before` contains the start. The first `further` shards of `rest` also overlap the range.
        let starts_before = |route: &ShardRoute| route.shard.range.start <= start;
        let starts_inside = |route: &ShardRoute| {
            end.as_ref()
                .is_none_or(|end| route.shard.range.start < *end)
        };
        let routes = self.shards.routes();
        let (before, rest) = routes.split_at(routes.partition_point(starts_before));
        let further = rest.partition_point(starts_inside);

        let start_of = |route: &ShardRoute| route.shard.range.start.clone();
        let keys_start = before.last().map(start_of).unwrap_or_default();
        let keys_end = rest.get(further).map(start_of);
        let keys = KeyRange::new(keys_start, keys_end);
        (convert::user_range_of(&keys), 1 + further)
    }

    /// Splits `range` at the shard boundaries in the map, and returns the start of each part. All keys
    /// include their keyspace byte.
    pub fn shard_starts(&self, range: &KeyRange) -> Vec<Bytes> {
        let inside = self
            .shards
            .routes()
            .iter()
            .filter_map(|route| route.shard.range.intersect(range));
        inside.map(|part| part.start).collect()
    }

    fn locate(&self, destination: Destination<'_>) -> Option<&ShardRoute> {
        let shards = &self.shards;
        match destination {
            // Bounds are internal keys: a keyspace byte, followed by the key. This tests `bound <= [USER] + key`,
            // without allocating the right side.
            Destination::Key(key) => shards.find(|bound| bound.split_first() <= Some((&USER, key))),
            Destination::Below(end) => {
                let below = KeyRange::new(Bytes::new(), end.map(Bytes::copy_from_slice));
                let end = user_range(&below).end?;
                shards.find(|bound| *bound < end)
            }
            Destination::Internal(key) => shards.containing(key),
            Destination::System => shards.get(ShardId::SYSTEM),
            Destination::Any => None,
        }
    }
}

#[cfg(test)]
#[path = "router_tests.rs"]
mod tests;
