//! What every part of a member needs: the node's identity, its replicas, the connections to other nodes, and timestamps.

use std::sync::Arc;

use tokio::time::Instant;

use crate::calls;
use crate::tuning::SYSTEM_OPERATION_TIMEOUT;
use kvorum_multiraft::{Group, MultiRaft};
use kvorum_replica::clocks::PeerClocks;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::peer_call::{PeerCall, PeerMessage};
use kvorum_replica::replica::Replica;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_types::{
    ClusterId, ClusterVersion, Error, ErrorKind, Expiry, NodeId, NodeRecord, Operation, Outcome,
    RequestId, Result, ShardId,
};

/// A node's place in its cluster. It keeps the store open, so background tasks refer to it only weakly.
pub struct NodeContext {
    pub cluster: ClusterId,
    pub record: NodeRecord,
    pub timestamps: TimestampBatcher,
    pub clocks: Arc<PeerClocks>,
    multiraft: Arc<MultiRaft>,
    replicas: Arc<LocalReplicas>,
}

impl NodeContext {
    /// Creates the context of a node without replicas.
    pub fn new(
        cluster: ClusterId,
        record: NodeRecord,
        multiraft: Arc<MultiRaft>,
        timestamps: TimestampBatcher,
    ) -> Self {
        Self {
            cluster,
            record,
            clocks: Arc::new(PeerClocks::new(&multiraft, timestamps.clone())),
            timestamps,
            multiraft,
            replicas: Arc::default(),
        }
    }

    /// Executes an operation on the system keyspace with this node's replica of the system shard.
    ///
    /// # Errors
    ///
    /// `Unavailable` if this node has no replica of the system shard; otherwise the errors of
    /// [`Replica::execute`].
    pub async fn execute_here(&self, id: RequestId, operation: Operation) -> Result<Outcome> {
        let keys = operation.keys();
        let replica = keys.first().and_then(|key| self.replicas.containing(key));
        let Some(system) = replica.filter(|replica| replica.group().id() == ShardId::SYSTEM) else {
            return Err(Error::unavailable(
                "this node has no replica of the system shard",
            ));
        };

        let deadline = Instant::now() + SYSTEM_OPERATION_TIMEOUT;
        system.execute(id, &operation, deadline).await
    }

    /// Executes an operation on the system keyspace. If another node leads the system shard, sends the
    /// operation to that node.
    pub async fn write_system(&self, operation: Operation) -> Result<Outcome> {
        let id = self.new_request_id().await?;
        if self.leads_system() {
            return self.execute_here(id, operation).await;
        }
        self.call_system_leader(calls::SYSTEM_OPERATION, &(id, operation))
            .await
    }

    /// Increments a counter in the system keyspace, and returns its new value. `what` names it in errors.
    pub async fn increment(&self, key: &'static [u8], what: &str) -> Result<u64> {
        let add = Operation::Add {
            key: key.into(),
            delta: 1,
            expiry: Expiry::Never,
        };
        match self.write_system(add).await? {
            Outcome::Added { value, .. } => Ok(value as u64),
            other => Err(Error::corrupt(format!(
                "unexpected outcome of incrementing {what}: {other:?}"
            ))),
        }
    }

    pub async fn new_request_id(&self) -> Result<RequestId> {
        Ok(RequestId {
            seen_ts: self.timestamps.take(1).await?,
            unique: kvorum_platform::random(),
        })
    }

    /// Whether this node leads the system shard.
    pub fn leads_system(&self) -> bool {
        self.multiraft
            .group(ShardId::SYSTEM)
            .is_some_and(|group| group.leadership().token().is_some())
    }

    /// Sends a call to the leader of the system shard, which may be this node.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader is unknown or can't be reached; otherwise the errors of the call.
    pub async fn call_system_leader<Q: PeerMessage, R: PeerMessage>(
        &self,
        call: PeerCall<Q, R>,
        request: &Q,
    ) -> Result<R> {
        let mut last_error = None;
        for node in self.possible_system_leaders() {
            let reply = call.send(&self.multiraft, node, request, SYSTEM_OPERATION_TIMEOUT);
            match reply.await {
                // The node is unreachable or is not the leader, so try the next one.
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Moved) => {
                    last_error = Some(error);
                }
                result => return result,
            }
        }
        let no_leader = || Error::unavailable("the leader of the system shard is unknown: retry");
        Err(last_error.unwrap_or_else(no_leader))
    }

    fn possible_system_leaders(&self) -> Vec<NodeId> {
        // Only a replica of the system shard knows its leader.
        let Some(system) = self.multiraft.group(ShardId::SYSTEM) else {
            return self.multiraft.peers().ids();
        };
        crate::cluster_map::leader_of(&system).into_iter().collect()
    }

    pub fn multiraft(&self) -> &Arc<MultiRaft> {
        &self.multiraft
    }

    /// Checks that all nodes understand `what`, which needs the cluster version `needed`.
    ///
    /// # Errors
    ///
    /// `Unavailable` otherwise. Clients retry, because a new cluster raises its version within seconds.
    pub fn check_version(&self, needed: ClusterVersion, what: &str) -> Result<()> {
        let version = self.multiraft().version().get();
        if version >= needed {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "{what} needs cluster version {needed}, but the cluster has version {version}. Nothing was done: upgrade all \
             nodes, and start them without --max-cluster-version"
        )))
    }

    /// Fails with `Unavailable` if this node has taken the place of a member of another cluster. Its clients most
    /// likely mean that cluster, and not all of them can tell the difference.
    pub fn check_no_foreign_cluster(&self) -> Result<()> {
        let Some(foreign) = self.multiraft.peers().foreign_cluster() else {
            return Ok(());
        };
        Err(Error::unavailable(format!(
            "this node belongs to cluster {}, but runs at the address of a member of cluster {}, so it refuses \
             requests. Nothing was done: use another node, and see `kvorum status`",
            self.cluster, foreign.cluster
        )))
    }

    pub fn replicas(&self) -> &Arc<LocalReplicas> {
        &self.replicas
    }

    /// Returns this node's replica of a shard, or `Unavailable`.
    pub fn replica(&self, shard: ShardId) -> Result<Arc<Replica>> {
        self.replicas
            .of(shard)
            .ok_or_else(|| self.no_replica(shard))
    }

    /// Returns this node's Raft group of a shard, or `Unavailable`.
    pub fn group(&self, shard: ShardId) -> Result<Arc<Group>> {
        self.multiraft
            .group(shard)
            .ok_or_else(|| self.no_replica(shard))
    }

    fn no_replica(&self, shard: ShardId) -> Error {
        Error::unavailable(format!(
            "node {} has no replica of shard {shard}",
            self.record.id
        ))
    }
}
