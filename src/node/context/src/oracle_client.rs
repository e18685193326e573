//! The client of the timestamp oracle. The oracle runs on the leader of the system shard.
//!
//! A node with a replica of the system shard knows that leader, and asks only it. Other nodes try the node that has
//! answered last, and then all others. The module also answers these requests if the oracle is on this node.
//!
//! A majority must confirm the leader after each allocation. A requesting node with a replica of the system shard is a
//! *witness*: it counts towards this majority, by checking the leader's term when the reply arrives.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};

use crate::calls::{self, TimestampRequest};
use crate::candidates::{CallTimeout, Candidates, unless_replaced};
use crate::tuning::{ORACLE_ALLOCATE_TIMEOUT, ORACLE_CANDIDATE_TIMEOUT, ORACLE_LEADER_TIMEOUT};
use kvorum_multiraft::{Group, LeaderReply, LeaderToken, Leadership, MultiRaft};
use kvorum_pacing::Backoff;
use kvorum_replica::oracle_server::OracleServer;
use kvorum_replica::timestamps::{Allocation, TimestampSource};
use kvorum_types::{Error, ErrorKind, NodeId, Result, ShardId};

#[derive(Default)]
pub struct OracleClient {
    multiraft: Weak<MultiRaft>,
    own: NodeId,
    local: RwLock<Option<Arc<OracleServer>>>,
    /// The node that returned the last timestamps. Reset to `None` when a request to this node fails.
    last_leader: Mutex<Option<NodeId>>,
    /// Increases with each request, so that each request tries the nodes in a different order.
    rotation: AtomicUsize,
}

impl OracleClient {
    /// Creates a client. It keeps only a weak reference to the `MultiRaft`, so that background tasks that use the
    /// client don't keep it alive.
    pub fn new(multiraft: &Arc<MultiRaft>, own: NodeId) -> Self {
        Self {
            multiraft: Arc::downgrade(multiraft),
            own,
            ..Self::default()
        }
    }

    /// Sets the oracle that runs on this node. `server` must be `None` if the node has no replica of the
    /// system shard.
    pub fn set_local(&self, server: Option<Arc<OracleServer>>) {
        *self.local.write() = server;
    }

    /// Returns the oracle that runs on this node, or `None` if the node has no replica of the system shard.
    pub fn local(&self) -> Option<Arc<OracleServer>> {
        self.local.read().clone()
    }

    async fn allocate_with_retries(&self, count: u64) -> Result<Allocation> {
        let mut backoff = Backoff::URGENT;
        loop {
            match self.try_allocate(count).await {
                Ok(allocation) => return Ok(allocation),
                Err(error) if error.kind == ErrorKind::Invalid => return Err(error),
                Err(error) => tracing::debug!(%error, "can't allocate timestamps; retrying"),
            }
            backoff.wait().await;
        }
    }

    /// Returns the other nodes except `skipped`, starting with another node each time. Otherwise, unreachable nodes
    /// could use up the time before the right one is tried.
    fn rotated_peers(&self, multiraft: &MultiRaft, skipped: Option<NodeId>) -> Vec<NodeId> {
        let mut peers = multiraft.peers().ids();
        peers.retain(|id| Some(*id) != skipped && *id != self.own);
        let first = self.rotation.fetch_add(1, Ordering::Relaxed) % peers.len().max(1);
        peers.rotate_left(first);
        peers
    }

    /// Tries once to allocate timestamps: first on this node, and then on the other nodes that may lead the
    /// system shard.
    async fn try_allocate(&self, count: u64) -> Result<Allocation> {
        let multiraft = self.multiraft.upgrade().ok_or_else(node_stopping)?;
        if let Some(local) = self.local()
            && running_system_group(&multiraft).is_some()
        {
            match local.allocate(count).await {
                Err(error) if error.kind == ErrorKind::Moved => {}
                result => return result,
            }
        }

        // This node doesn't lead the system shard, so ask the others.
        let nodes = self.candidates(&multiraft);
        // With a single candidate, such as the known leader, no time must be saved for trying others.
        let is_only_candidate = nodes.len() == 1;
        let timeout = if is_only_candidate {
            ORACLE_LEADER_TIMEOUT
        } else {
            ORACLE_CANDIDATE_TIMEOUT
        };
        let candidates = Candidates {
            nodes,
            limit: CallTimeout::Each(timeout),
            follow_hints: false,
        };
        let allocate = |node, timeout| self.allocate_from(&multiraft, node, count, timeout);
        candidates
            .try_each("the leader of the system shard is unknown: retry", allocate)
            .await
    }

    /// Requests timestamps from another node.
    async fn allocate_from(
        &self,
        multiraft: &MultiRaft,
        node: NodeId,
        count: u64,
        timeout: Duration,
    ) -> Result<Allocation> {
        // Reset `last_leader` before the call, so that a cancelled call counts as failed.
        let forgotten = self.last_leader.lock().take_if(|leader| *leader == node);
        let was_leader = forgotten.is_some();

        // This node's own replica counts towards the majority that confirms the leader.
        let system = running_system_group(multiraft);
        let own_replica = system.as_deref();
        let request = TimestampRequest {
            count,
            witness: own_replica.map(Group::node),
        };
        let call = calls::ALLOCATE_TIMESTAMPS.send(multiraft, node, &request, timeout);
        let reply = unless_replaced(own_replica, node, call).await;
        let allocation = reply.and_then(|reply| reply.accept(own_replica));

        match &allocation {
            Ok(_) => *self.last_leader.lock() = Some(node),
            Err(error) => {
                tracing::debug!(%node, was_leader, %error, "can't get timestamps from this node")
            }
        }
        allocation
    }

    /// Answers [`calls::ALLOCATE_TIMESTAMPS`].
    pub async fn answer(
        self: Arc<Self>,
        request: TimestampRequest,
    ) -> Result<LeaderReply<Allocation>> {
        let TimestampRequest { count, witness } = request;
        let oracle = self.local().ok_or_else(no_oracle)?;
        // Limit the time: without a majority, the allocation would never complete.
        let allocation =
            tokio::time::timeout(ORACLE_ALLOCATE_TIMEOUT, oracle.allocate_for(witness, count))
                .await;
        allocation.map_err(|_| {
            Error::unavailable("the timestamp oracle has not heard from a majority in time")
        })?
    }

    /// Returns the other nodes that may lead the system shard, starting with the most likely one.
    ///
    /// With a running replica of that shard, this is only the leader that the replica knows. If it knows no other leader,
    /// the list is empty, so the attempt fails and is retried. Without a replica, the list has all other nodes.
    fn candidates(&self, multiraft: &MultiRaft) -> Vec<NodeId> {
        if let Some(group) = running_system_group(multiraft) {
            return group.leadership().other_leader().into_iter().collect();
        }

        let last_leader = *self.last_leader.lock();
        let mut nodes = self.rotated_peers(multiraft, last_leader);
        if let Some(leader) = last_leader {
            nodes.insert(0, leader);
        }
        nodes
    }
}

fn no_oracle() -> Error {
    Error::unavailable("this node has no replica of the system shard")
}

fn node_stopping() -> Error {
    Error::unavailable("the node is stopping: retry on another node")
}

/// Returns this node's replica of the system shard. Returns `None` if the replica has stopped, for example
/// because it is being removed.
fn running_system_group(multiraft: &MultiRaft) -> Option<Arc<Group>> {
    let is_running = |group: &Arc<Group>| !matches!(group.leadership(), Leadership::Stopped { .. });
    multiraft.group(ShardId::SYSTEM).filter(is_running)
}

impl TimestampSource for OracleClient {
    fn allocate(&self, count: u64) -> BoxFuture<'_, Result<Allocation>> {
        Box::pin(async move {
            let multiraft = self.multiraft.upgrade().ok_or_else(node_stopping)?;
            let stopping = multiraft.stopping();
            drop(multiraft);
            // A stopping node can't reach the oracle any more. Fail now, so that clients retry on another node
            // without waiting for a timeout.
            tokio::select! {
                biased;
                allocation = self.allocate_with_retries(count) => allocation,
                () = stopping => Err(node_stopping()),
            }
        })
    }

    fn allocate_unconfirmed(&self, token: LeaderToken, count: u64) -> Option<Allocation> {
        self.local()?.allocate_unconfirmed(token, count)
    }

    fn allocate_for(&self, witness: NodeId) -> BoxFuture<'_, Result<LeaderReply<Allocation>>> {
        Box::pin(async move {
            self.local()
                .ok_or_else(no_oracle)?
                .allocate_for(Some(witness), 1)
                .await
        })
    }
}
