//! Creates, starts and removes the replicas of this node.
//!
//! A new replica of an existing shard starts empty. It serves requests only after it has received its data
//! from the shard's leader.
//!
//! A replica has two layers: its Raft `Group`, and the `Replica` that serves requests with it. The manager keeps both
//! in step, and tells garbage collection which shards' rows must be kept. The lock `replica_changes` serializes all of
//! this.
//!
//! Garbage collection learns about a shard through three calls of `gc_watermarks`:
//!
//! ```text
//! protect_new   a new replica: keep all rows that it receives, until `publish` is called
//! publish       the shard's *retention*: its range, and the timestamps up to which its old rows may be deleted
//! forget        the replica was removed from this node
//! ```
//!
//! In a merge, one shard *absorbs* its neighbour. It takes over the neighbour's rows where they are, without a copy.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::tuning::DATA_CHECK_INTERVAL;
use kvorum_context::oracle_client::OracleClient;
use kvorum_member::Member;
use kvorum_multiraft::{Group, NewShard, RemovalVote};
use kvorum_pacing::Backoff;
use kvorum_platform::task;
use kvorum_replica::oracle_server::OracleServer;
use kvorum_replica::replica::{Replica, ReplicaContext};
use kvorum_types::{Error, KeyRange, Result, ShardId};

pub struct ReplicaManager {
    member: Arc<Member>,
    oracle: Arc<OracleClient>,
    context: ReplicaContext,
}

impl ReplicaManager {
    pub fn new(
        member: &Arc<Member>,
        oracle: Arc<OracleClient>,
        context: ReplicaContext,
    ) -> Arc<Self> {
        Arc::new(Self {
            member: member.clone(),
            oracle,
            context,
        })
    }

    /// Starts all replicas that are stored on this node.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a replica can't be read.
    pub async fn open_all(self: &Arc<Self>) -> Result<()> {
        for group in self.member.multiraft().open_groups().await? {
            self.start(group);
        }
        Ok(())
    }

    /// Starts the replica of each new shard that a split creates on this node, and removes each replica that
    /// another one absorbs. Runs until the node stops.
    pub async fn run(self: Arc<Self>, stopping: CancellationToken) {
        loop {
            let multiraft = self.member.multiraft();
            tokio::select! {
                () = stopping.cancelled() => return,
                new = multiraft.next_new_shard() => {
                    if let Err(error) = self.start_new(new).await {
                        tracing::warn!(shard = %new.id, %error, "can't start a new shard; retrying");
                        tokio::time::sleep(Backoff::REQUEST.steady_delay()).await;
                    }
                }
                absorbed = multiraft.next_absorbed() => {
                    if let Err(error) = self.remove_absorbed(absorbed).await {
                        tracing::error!(shard = %absorbed, %error, "can't remove a replica after a merge; retrying");
                        tokio::time::sleep(Backoff::REQUEST.steady_delay()).await;
                    }
                }
            }
        }
    }

    /// Returns this node's replica of a shard, even if it has no data yet.
    fn find_group(&self, shard: ShardId) -> Option<Arc<Group>> {
        let groups = self.member.multiraft().all_groups();
        groups.into_iter().find(|group| group.id() == shard)
    }

    /// Whether `group` is still this node's replica of its shard.
    fn is_current(&self, group: &Arc<Group>) -> bool {
        let current = self.find_group(group.id());
        current.is_some_and(|current| Arc::ptr_eq(&current, group))
    }

    async fn start_new(self: &Arc<Self>, new: NewShard) -> Result<()> {
        let _guard = self.member.replica_changes.lock().await;
        // Protect the shard before `open_new_shard` removes it from the list of new shards. Otherwise,
        // garbage collection could delete files with rows that the shard still needs.
        self.context.gc_watermarks.protect_new(new.id);
        let group = self.member.multiraft().open_new_shard(new).await?;
        self.start(group);
        Ok(())
    }

    async fn remove_absorbed(&self, shard: ShardId) -> Result<()> {
        let _guard = self.member.replica_changes.lock().await;
        self.member.replicas().remove(shard);

        // The rows now belong to the absorbing shard. So garbage collection must learn the new range of that shard before it
        // forgets this one. The states of all other shards are published, which includes the absorbing one.
        //
        // Only durable states may be published. `remove_absorbed` syncs the store, so take the states before calling it.
        let mut others = self.member.multiraft().all_groups();
        others.retain(|group| group.id() != shard);
        let states: Vec<_> = others
            .into_iter()
            .map(|group| (group.id(), group.state()))
            .collect();
        self.member.multiraft().remove_absorbed(shard).await?;
        for (other, state) in states {
            self.context.gc_watermarks.publish(other, state.retention());
        }
        self.context.gc_watermarks.forget(shard);
        Ok(())
    }

    /// Removes a replica that is left on this node after its shard was absorbed; see
    /// [`MultiRaft::remove_leftover`](kvorum_multiraft::MultiRaft::remove_leftover).
    ///
    /// # Errors
    ///
    /// The errors of `MultiRaft::remove_leftover`.
    pub async fn remove_leftover(&self, shard: ShardId) -> Result<()> {
        let _guard = self.member.replica_changes.lock().await;

        // If the removal is refused, the stopped replica stays registered, so that the next scan finds it again.
        self.member.multiraft().remove_leftover(shard).await?;
        self.member.replicas().remove(shard);
        self.context.gc_watermarks.forget(shard);
        tracing::info!(%shard, "removed a replica that had missed a merge");
        Ok(())
    }

    /// Creates an empty replica of an existing shard with the range `range`. Has no effect if this node
    /// already has a replica of the shard.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node is stopping, or if it still has rows in the range; see
    /// [`MultiRaft::create_empty_replica`](kvorum_multiraft::MultiRaft::create_empty_replica). Errors of the store.
    pub async fn create(self: &Arc<Self>, shard: ShardId, range: KeyRange) -> Result<()> {
        let _guard = self.member.replica_changes.lock().await;
        if let Some(existing) = self.find_group(shard) {
            // A diverged replica has wrong rows. A crowded one needs a snapshot that fits on the disk only without its rows.
            // Neither can serve as the new replica.
            if existing.replica().has_diverged() || existing.is_crowded() {
                return Err(Error::unavailable(format!(
                    "this node still has a replica of shard {shard} with wrong or outdated data: wait until it has been removed"
                )));
            }
            return Ok(());
        }

        self.context.gc_watermarks.protect_new(shard);
        let created = self
            .member
            .multiraft()
            .create_empty_replica(shard, range)
            .await;
        let group = created.inspect_err(|_| self.context.gc_watermarks.forget(shard))?;
        tracing::info!(%shard, "created an empty replica");
        self.start(group);
        Ok(())
    }

    /// Removes this node's replica of a shard if the node is not a member of the shard's group.
    /// `is_removed` must return the result of [`Group::removal_vote`] at the shard's leader.
    ///
    /// # Errors
    ///
    /// The errors of [`MultiRaft::remove_replica`](kvorum_multiraft::MultiRaft::remove_replica).
    pub async fn remove(
        self: &Arc<Self>,
        shard: ShardId,
        is_removed: impl Fn() -> BoxFuture<'static, Result<Option<RemovalVote>>> + Send + Sync,
    ) -> Result<()> {
        let _guard = self.member.replica_changes.lock().await;
        let Some(before) = self.find_group(shard) else {
            return Ok(());
        };
        let multiraft = self.member.multiraft();
        let result = multiraft.remove_replica(shard, is_removed).await.map(drop);

        // The result doesn't show whether the group was stopped, so look at the node's groups. There are three cases:
        //
        // 1. The old group is still registered, and nothing has to change.
        // 2. There is a new group: the old one was stopped, but its removal was not confirmed, so it was started again.
        // 3. There is no group: the replica was removed.
        if self.is_current(&before) {
            return result;
        }

        // In cases 2 and 3, the `Replica` and the oracle refer to the stopped group, even if there was an error.
        self.member.replicas().remove(shard);
        if shard == ShardId::SYSTEM {
            self.oracle.set_local(None);
        }
        match self.find_group(shard) {
            Some(group) => self.start(group),
            None => {
                self.context.gc_watermarks.forget(shard);
                tracing::info!(%shard, "removed the replica");
            }
        }
        result
    }

    /// Starts to serve requests with a replica, as soon as it has its data.
    fn start(self: &Arc<Self>, group: Arc<Group>) {
        if group.has_data() {
            return self.serve(group);
        }
        let manager = Arc::downgrade(self);
        task::spawn(async move {
            loop {
                tokio::time::sleep(DATA_CHECK_INTERVAL).await;
                let Some(manager) = manager.upgrade() else {
                    return;
                };
                let _guard = manager.member.replica_changes.lock().await;
                // Stop waiting if the replica was removed in the meantime.
                if !manager.is_current(&group) {
                    return;
                }
                if group.has_data() {
                    return manager.serve(group);
                }
            }
        });
    }

    fn serve(&self, group: Arc<Group>) {
        // Another task may already have started the replica. Don't start it again: a second `Replica` would
        // have its own read barrier, so its reads wouldn't wait for the writes of the first one.
        let serving = self.member.replicas().of(group.id());
        if serving.is_some_and(|replica| Arc::ptr_eq(replica.group(), &group)) {
            return;
        }

        if group.id() == ShardId::SYSTEM {
            let server = OracleServer::start(group.clone(), self.member.clocks.clone());
            self.oracle.set_local(Some(server));
        }
        let replica = Replica::start(group, self.context.clone());
        self.member.replicas().add(Arc::new(replica));
    }
}
