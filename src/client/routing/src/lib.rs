//! The lower half of the client library: finds the node for a request, sends the request, and retries it.
//!
//! A [`Connection`] takes and returns the messages of the protocol. Nodes and kvorum's own tools use it directly.
//! Applications use `kvorum::Client`, which adds transactions, subscriptions and types. This crate has no stable API.

#![allow(missing_docs, reason = "an internal crate")]
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod calls;
pub mod endpoints;
mod leader_watch;
pub mod observed_timestamp;
mod polling;
pub mod replica_reads;
pub mod request;
pub mod retry;
pub mod router;
pub mod shard_map;
pub mod shard_table;
mod transport;
pub mod tuning;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_load_balancer::ReadPolicy;
use kvorum_protocol::v1;
use kvorum_types::{ClusterId, Error, KeyRange, NodeId, Result, ShardId, Timestamp, limits};
use observed_timestamp::ObservedTimestamp;
use replica_reads::ReplicaSelector;
use shard_map::MapCache;

pub use transport::credentials::{AuthenticatedChannel, BearerToken, Credentials};
pub use transport::dialer::GrpcDialer;
pub use transport::link::{AttemptDeadline, Dialer, Link, LinkError, NodeAddress};
pub use transport::wrong_port;

/// A connection to a cluster, with the deadline and the read policy of its calls. Cloning is cheap.
#[derive(Clone)]
pub struct Connection {
    pub shared: Arc<ConnectionState>,
    pub deadline: Deadline,
    pub policy: ReadPolicy,
    /// Whether reads also return the keys of an unfinished restore.
    pub includes_offline: bool,
    /// The name of the transaction that uses this connection.
    pub label: Option<Arc<str>>,
}

/// The state that all clones of a client share.
pub struct ConnectionState {
    pub map: MapCache,
    pub observed: ObservedTimestamp,
    pub replicas: ReplicaSelector,
    pub contended: calls::locks::ContendedKeys,
    /// The active version of each index, by name.
    pub indexes: Mutex<HashMap<String, calls::query::ActiveIndex>>,
    /// The client's zone, or an empty string if the client has no zone.
    pub zone: String,
    /// The node to which reads are sent first, if it has a replica of the shard. With [`ReadPolicy::Leader`],
    /// this applies only if the node leads the shard.
    pub prefer: Option<NodeId>,
}

/// The deadline of a client's calls: either a duration after the start of each call, or a fixed moment.
#[derive(Clone, Copy, Debug)]
pub enum Deadline {
    After(Duration),
    At(Instant),
}

impl Deadline {
    /// Returns the deadline of a call that begins now. It is at most `MAX_DEADLINE_MS` from now. Fails with
    /// `Unavailable` if the deadline has already passed.
    pub fn until(self) -> Result<Instant> {
        let now = Instant::now();
        let longest = now + Duration::from_millis(limits::MAX_DEADLINE_MS);
        let until = match self {
            Self::After(wait) => now.checked_add(wait).unwrap_or(longest),
            Self::At(moment) => moment,
        };
        if until <= now {
            return Err(Error::unavailable(
                "the deadline passed before the call began, so nothing was sent; give the call more time",
            ));
        }
        Ok(until.min(longest))
    }
}

impl Connection {
    /// Returns the part of the label that nodes keep, or an empty string.
    pub fn label(&self) -> String {
        let label = self.label.as_deref().unwrap_or_default();
        label[..label.floor_char_boundary(limits::MAX_LABEL_BYTES)].to_owned()
    }

    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self {
            deadline: Deadline::After(deadline),
            ..self.clone()
        }
    }

    pub fn with_deadline_at(&self, moment: std::time::Instant) -> Self {
        Self {
            deadline: Deadline::At(moment.into()),
            ..self.clone()
        }
    }

    /// Returns a new timestamp, which is higher than every timestamp issued before the call.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.shared
            .timestamp(self.deadline.until()?)
            .await
            .map(Timestamp)
    }

    pub fn cluster(&self) -> Result<ClusterId> {
        let cluster = self.cluster_id().parse();
        cluster.map_err(|_| Error::unavailable("the client doesn't know its cluster yet: retry"))
    }

    /// Returns the keys of all shards that overlap `range` in the cached map, and the number of these shards.
    pub fn covering_shards(&self, range: &KeyRange) -> (KeyRange, usize) {
        self.shared.map.router().covering_shards(range)
    }

    /// Returns the shard that contains a key, according to the cached shard map. Use this to group keys into
    /// batches, because a batch within one shard needs only one request.
    pub fn cached_shard(&self, key: &[u8]) -> Option<ShardId> {
        self.shared
            .map
            .router()
            .shard_of(key)
            .map(|(shard, _)| shard)
    }

    /// Returns the cluster's id as 32 hexadecimal digits.
    pub fn cluster_id(&self) -> String {
        self.shared.map.cluster_id()
    }

    /// Fetches the current shard map and returns it. The client also uses this map to route later requests.
    pub async fn map(&self) -> Result<v1::GetMapReply> {
        let until = self.deadline.until()?;
        let map = self.shared.map.fetch(until).await?;
        self.shared.observed.observe(map.seen_ts);
        Ok(map)
    }

    /// Like [`status`](Self::status), but if the map has a node with this address, also tries to reach it through a relay.
    pub async fn status_of_member(&self, addr: &str) -> Result<v1::GetStatusReply> {
        let map = &self.shared.map;
        let until = self.deadline.until()?;
        if let Some(node) = map.router().node_at(addr) {
            let to = NodeAddress {
                cluster_id: map.cluster_id(),
                node,
                addr: addr.into(),
            };
            if let Ok(Ok(status)) =
                tokio::time::timeout_at(until, map.dialer().status_of(&to)).await
            {
                return Ok(status);
            }
        }
        self.with_deadline_at(until.into_std()).status(addr).await
    }

    /// Returns the status of the node with the gRPC address `addr`.
    pub async fn status(&self, addr: &str) -> Result<v1::GetStatusReply> {
        let reply = tokio::time::timeout_at(
            self.deadline.until()?,
            self.shared.map.dialer().status(addr),
        )
        .await;
        reply.map_err(|_| {
            Error::unavailable(format!(
                "the node at {addr} did not reply before the deadline"
            ))
        })?
    }
}
