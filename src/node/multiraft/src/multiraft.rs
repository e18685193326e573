//! [`MultiRaft`]: all Raft groups of a node, and the connections to other nodes.
//!
//! `startup` creates it, and `peer_calls` has its methods for the network. Most methods here start or remove a replica:
//!
//! ```text
//! how a replica begins                            how it ends
//! open_groups            it is on disk            remove_replica    the node has left the group
//! create_group           its shard is new         remove_absorbed   this node has applied a merge
//! create_empty_replica   it joins a group         remove_leftover   this node will never apply the merge
//! open_new_shard         a split has created it
//! ```
//!
//! In a merge, the left shard *absorbs* its right neighbour: it takes over the rows, and the neighbour's group ends.
//!
//! A removed replica leaves a Raft *vote* in the log, which names a term and its leader. The node may later get a new
//! replica of the same shard. The vote keeps that replica from following or electing leaders from before the removal,
//! which may still count the old replica as a voter.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};

use super::core::Env;
use super::hibernation;
use super::storage::bootstrap;
use super::{DiscardHandler, Group, NewShard, StoredVersion, Vote};
use crate::registry::GroupRegistry;
use crate::tuning::CONCURRENT_STARTS;
use kvorum_platform::reached;
use kvorum_platform::{ErasedBox, task};
use kvorum_types::{Error, KeyRange, NodeId, Result, ShardDescriptor, ShardId};

/// All Raft groups of a node, and the connections to other nodes. Call [`shutdown`](Self::shutdown) to stop
/// them.
pub struct MultiRaft {
    pub(super) env: ErasedBox<Arc<Env>>,
    pub(super) registry: Arc<GroupRegistry>,
    /// Serializes the creation of groups, so that none is started twice.
    pub(super) create_lock: tokio::sync::Mutex<()>,
}

impl MultiRaft {
    /// Sets the handler for the writes that replicas discard. Call this once, before any group is started.
    pub fn on_discard(&self, handler: DiscardHandler) {
        let is_first = self.env.discard_handler.set(handler).is_ok();
        assert!(is_first, "a node has one handler for discarded writes");
    }

    /// Starts every group on disk that is not running yet. Call [`on_call`](Self::on_call) first: without a
    /// handler, the `MultiRaft` refuses all calls.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a group can't be read.
    pub async fn open_groups(&self) -> Result<Vec<Arc<Group>>> {
        let _one_at_a_time = self.create_lock.lock().await;
        let list = |env: &Env| bootstrap::list_groups(&*env.engine);
        let shards = self.env.run_blocking("listing the groups", list).await?;

        // Spread the elections, so that they don't all start at the same time.
        let count = shards.len();
        let open = |shard| {
            let delay = hibernation::election_delay(&self.env.timing, shard, count);
            self.open_stored(shard, delay)
        };
        futures::stream::iter(shards)
            .map(open)
            .buffer_unordered(CONCURRENT_STARTS)
            .try_collect::<()>()
            .await?;

        self.registry.set_complete();
        Ok(self.all_groups())
    }

    /// Starts a replica when the node starts. Does nothing if a replica that was started earlier has absorbed it,
    /// which can also happen during this call.
    async fn open_stored(&self, shard: ShardId, delay: Duration) -> Result<()> {
        if self.env.rows.absorbed.contains(shard) {
            return Ok(());
        }
        match self.open_after(shard, delay).await {
            Ok(_) => Ok(()),
            Err(_) if self.env.rows.absorbed.contains(shard) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn open(&self, shard: ShardId) -> Result<Arc<Group>> {
        self.open_after(shard, Duration::ZERO).await
    }

    /// Starts a replica. It doesn't campaign until `delay` has passed; see [`Group::start`].
    fn open_after(&self, shard: ShardId, delay: Duration) -> BoxFuture<'_, Result<Arc<Group>>> {
        Box::pin(async move {
            if let Some(group) = self.registry.group(shard) {
                return Ok(group);
            }
            if self.env.closing.is_cancelled() {
                return Err(Error::unavailable("the node is shutting down"));
            }

            let group = Group::start(Arc::clone(&self.env), shard, delay).await?;
            super::supervision::spawn(&group);
            self.registry.add(Arc::clone(&group));
            Ok(group)
        })
    }

    /// Starts this node's replica of a new shard, and creates it first if it does not exist. Call this with
    /// the same descriptor on every node that the descriptor names. On the first of these nodes, a newly
    /// created replica also starts elections until the shard has a leader.
    ///
    /// # Errors
    ///
    /// `Invalid` if the descriptor does not name this node.
    pub async fn create_group(&self, descriptor: ShardDescriptor) -> Result<Arc<Group>> {
        let node_id = self.env.node_id;
        if !descriptor.replicas.contains(&node_id) {
            return Err(Error::invalid(format!(
                "shard {} has no replica on node {node_id}: its replicas are on {:?}",
                descriptor.id, descriptor.replicas
            )));
        }

        let _one_at_a_time = self.create_lock.lock().await;
        let shard = descriptor.id;
        let is_first_replica = descriptor.replicas.first() == Some(&node_id);
        let create = move |env: &Env| bootstrap::create_groups(&*env.engine, &[descriptor]);
        let created = self.env.run_blocking("creating a shard", create).await?;

        let group = self.open(shard).await?;
        if created && is_first_replica {
            task::spawn(Arc::clone(&group).campaign_until_led());
        }
        Ok(group)
    }

    /// Starts an empty replica of an existing shard on this node. The replica receives its data when the
    /// shard's leader adds this node as a learner. Has no effect if the replica exists.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node is shutting down, or if it still has rows in `range`, the range of the
    /// shard. They belong to an earlier replica that is being deleted, or to a replica that has yet to apply
    /// a split. Errors of the engine.
    pub async fn create_empty_replica(
        &self,
        shard: ShardId,
        range: KeyRange,
    ) -> Result<Arc<Group>> {
        let _one_at_a_time = self.create_lock.lock().await;
        // Every removed replica leaves a vote in the log (see `bootstrap::forget`). Without a vote, this is
        // therefore the first replica of the shard on this node.
        let is_first_on_node = self.env.writer.segments.summary(shard).vote.is_none();
        let create = move |env: &Env| {
            bootstrap::create_empty_replica(&*env.engine, shard, &range, is_first_on_node)
        };
        self.env.run_blocking("creating a replica", create).await?;

        reached("empty_replica_stored");
        self.open(shard).await
    }

    /// Waits until a replica on this node has split off a new shard, and returns the shard. Returns the same
    /// shard again until [`open_new_shard`](Self::open_new_shard) has started it.
    pub async fn next_new_shard(&self) -> NewShard {
        let mut new_shards = self.env.rows.new_shards.subscribe();
        let waiting = new_shards.wait_for(|waiting| !waiting.is_empty()).await;
        waiting.expect("`self` owns the sender")[0]
    }

    /// Whether there are new shards whose Raft groups have not been started.
    pub fn has_new_shards(&self) -> bool {
        !self.env.rows.new_shards.borrow().is_empty()
    }

    /// Starts this node's replica of a shard that was split off. If this node leads the shard that was split,
    /// the new replica also starts elections until the new shard has a leader.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node is shutting down. Errors of the engine.
    pub async fn open_new_shard(&self, new: NewShard) -> Result<Arc<Group>> {
        let _one_at_a_time = self.create_lock.lock().await;
        reached("split_applied");
        let group = self.open(new.id).await?;
        reached("new_shard_opened");

        let parent = self.group(new.parent);
        let leads_parent = parent.is_some_and(|parent| parent.leadership().token().is_some());
        if leads_parent {
            task::spawn(Arc::clone(&group).campaign_until_led());
        }

        let new_shards = &self.env.rows.new_shards;
        new_shards.send_modify(|waiting| waiting.retain(|other| *other != new));
        Ok(group)
    }

    /// Waits until a replica on this node has absorbed the replica of another shard, and returns that shard.
    /// Returns the same shard again until [`remove_absorbed`](Self::remove_absorbed) has removed its replica.
    pub async fn next_absorbed(&self) -> ShardId {
        self.env.rows.absorbed.first().await
    }

    /// Whether a replica on this node has absorbed the replica of a shard since the node was started.
    pub fn is_absorbed(&self, shard: ShardId) -> bool {
        self.env.rows.absorbed.contains(shard)
    }

    /// Stops a replica that was absorbed, and deletes its log.
    ///
    /// # Errors
    ///
    /// Errors of the engine. The node must then shut down.
    pub async fn remove_absorbed(&self, shard: ShardId) -> Result<()> {
        let _one_at_a_time = self.create_lock.lock().await;
        if let Some(group) = self.registry.group(shard) {
            group.stop().await;
            group.replica().close();
        }

        reached("merge_applied");
        // After a crash, the merge may have to be applied again. Keep the log until the merge is on disk.
        self.env.sync_rows().await?;
        reached("merge_synced");

        let vote = self.env.writer.segments.summary(shard).vote;
        self.delete_log(shard, vote).await?;
        reached("absorbed_log_deleted");

        self.registry.remove(shard);
        self.env.rows.absorbed.remove(shard);
        self.env.replica_removed.notify_one();
        Ok(())
    }

    /// Removes this node's replica of a shard that was absorbed by another shard, if no replica on this node
    /// has applied the merge. Unlike [`remove_absorbed`](Self::remove_absorbed), this also deletes the rows.
    /// The caller must ensure that no replica on this node will apply the merge later, because it would need
    /// these rows.
    ///
    /// # Errors
    ///
    /// `Unavailable` if a snapshot is about to replace the rows. Errors of the engine.
    pub async fn remove_leftover(&self, shard: ShardId) -> Result<()> {
        let _one_at_a_time = self.create_lock.lock().await;
        let Some(group) = self.registry.group(shard) else {
            return Ok(());
        };

        group.replica().check_undisputed()?;
        group.stop().await;
        group.replica().close();

        // Mark the replica as removed, so that its rows are deleted even after a crash.
        let range = group.state().stored_range().clone();
        let vote = group.core().log.state.lock().vote;
        let begin = move |env: &Env| {
            let remove = || bootstrap::begin_removal(env.engine.as_ref(), shard, vote);
            match env.rows.reserved_ranges.unless_reserved(&range, remove) {
                Some(result) => result,
                None => Err(Error::unavailable(format!(
                    "a snapshot is about to replace the rows of shard {shard}: retry"
                ))),
            }
        };
        self.env.run_blocking("removing a replica", begin).await?;
        reached("leftover_removing");

        self.delete_log(shard, vote).await?;
        self.registry.remove(shard);
        self.env.replica_removed.notify_one();
        Ok(())
    }

    /// Removes this node's replica of a shard if the node is not a member of the shard's group. The rows of
    /// the replica are then deleted in the background. Returns whether the replica was removed.
    ///
    /// `is_removed` must return the result of [`Group::removal_vote`] at the shard's leader: the leader's own vote
    /// if this node is not a member, and otherwise `None`. The node may be added to the group again at any time:
    ///
    /// ```text
    /// ask the leader     still a member: keep the replica
    /// stop the replica   from now on, it acknowledges no entry
    /// ask again          added in the meantime: start the replica again
    /// delete the log     if the node is added only now, no acknowledged entry is lost
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if this node has no replica of the shard. The errors of `is_removed`, in which case the
    /// replica is kept. `Unavailable` if the replica has the only copy of a committed entry. `Corrupt` if its
    /// shard is disputed. Errors of the engine.
    pub async fn remove_replica(
        &self,
        shard: ShardId,
        is_removed: impl Fn() -> BoxFuture<'static, Result<Option<crate::RemovalVote>>> + Send + Sync,
    ) -> Result<bool> {
        let _one_at_a_time = self.create_lock.lock().await;
        let group = self
            .registry
            .group(shard)
            .ok_or_else(|| Error::invalid(format!("this node has no replica of shard {shard}")))?;

        let committed = group.last_committed();
        let Some(removal) = is_removed().await? else {
            return Ok(false);
        };
        group.check_removal(committed, &removal).await?;

        // Ask again when the replica can no longer acknowledge anything.
        group.stop().await;
        let confirm = async {
            let removal = is_removed().await?;
            if let Some(removal) = &removal {
                group.save_before_removal(removal).await?;
            }
            Ok::<_, Error>(removal)
        };
        let removal = match confirm.await {
            Ok(Some(removal)) => removal,
            Ok(None) => {
                self.restart_replica(shard).await;
                return Ok(false);
            }
            Err(error) => {
                self.restart_replica(shard).await;
                return Err(error);
            }
        };

        let own_vote = group.core().log.state.lock().vote;
        let vote = bootstrap::newer_vote(Some(removal.vote), own_vote);
        group.replica().close();
        self.begin_removal(shard, vote)
            .await
            .inspect_err(|error| self.env.writer.fail(error))?;
        self.registry.remove(shard);
        self.env.replica_removed.notify_one();
        Ok(true)
    }

    /// Starts a stopped replica again, and retries until it succeeds or the node shuts down.
    async fn restart_replica(&self, shard: ShardId) {
        self.registry.remove(shard);
        while let Err(error) = self.open(shard).await {
            tracing::error!(%shard, %error, "can't start a replica again; retrying");
            tokio::select! {
                () = tokio::time::sleep(self.env.timing.restart_min) => {}
                () = self.env.closing.cancelled() => return,
            }
        }
    }

    /// Marks a stopped replica as removed, and deletes its log.
    async fn begin_removal(&self, shard: ShardId, vote: Option<Vote>) -> Result<()> {
        let begin = move |env: &Env| bootstrap::begin_removal(&*env.engine, shard, vote);
        self.env.run_blocking("removing a replica", begin).await?;
        reached("removal_recorded");
        self.delete_log(shard, vote).await
    }

    /// Durably deletes the log of a stopped replica, and keeps only `vote`.
    async fn delete_log(&self, shard: ShardId, vote: Option<Vote>) -> Result<()> {
        let changes = bootstrap::forget(shard, vote);
        self.env.writer.write_synced(changes).await
    }

    /// Returns this node's replica of a shard, or `None` if it has none. A new replica counts only after it
    /// has received its data.
    pub fn group(&self, shard: ShardId) -> Option<Arc<Group>> {
        self.registry.group(shard).filter(|group| group.has_data())
    }

    /// Returns all replicas of this node that have received their data.
    pub fn groups(&self) -> Vec<Arc<Group>> {
        self.all_groups()
            .into_iter()
            .filter(|group| group.has_data())
            .collect()
    }

    /// Like [`groups`](Self::groups), but returns only active replicas; see [`GroupScan`](super::GroupScan).
    pub fn active_groups(&self) -> Vec<Arc<Group>> {
        self.registry
            .active_groups()
            .into_iter()
            .filter(|group| group.has_data())
            .collect()
    }

    /// Waits until [`shutdown`](Self::shutdown) is called.
    pub fn stopping(&self) -> impl Future<Output = ()> + use<> {
        self.env.closing.clone().cancelled_owned()
    }

    /// Returns all replicas of this node, including new ones without data.
    pub fn all_groups(&self) -> Vec<Arc<Group>> {
        self.registry.groups()
    }

    /// The cluster version that this node has stored.
    pub fn version(&self) -> &Arc<StoredVersion> {
        &self.env.transport.identity.version
    }

    pub fn node_id(&self) -> NodeId {
        self.env.node_id
    }

    /// Calls `act` while no replica on this node changes its rows. Blocks the current thread, and delays all
    /// writes until `act` returns. Returns `None` without calling `act` if a snapshot is being installed, or
    /// if the node is too busy.
    pub fn while_rows_are_unchanged<T>(&self, act: impl FnOnce() -> T) -> Option<T> {
        self.env.rows.write_lock.exclude(act)
    }

    /// The size of the node's table files, in bytes. The newest rows are only in the Raft log.
    pub fn store_bytes(&self) -> u64 {
        self.env.engine.stats().size_bytes
    }

    /// The size of the files of the Raft log, in bytes.
    pub fn log_bytes(&self) -> u64 {
        self.env.writer.segments.size_bytes()
    }

    /// Waits until a write to the node's disk fails, and returns the error. The log writer accepts no writes
    /// after that, so the owner must shut down the `MultiRaft`.
    pub async fn disk_failed(&self) -> Error {
        self.env.writer.failed().await
    }

    /// Stops all groups and connections, then flushes the engine. Acknowledged writes are already on disk.
    /// Operations in progress end with an unknown outcome.
    ///
    /// # Errors
    ///
    /// Errors of the engine while flushing.
    pub async fn shutdown(&self) -> Result<()> {
        self.env.closing.cancel();
        let _one_at_a_time = self.create_lock.lock().await;
        for group in self.all_groups() {
            group.stop().await;
        }
        self.env.transport.closing.cancel();

        let flushing = self.env.run_blocking("flushing the store", |env| {
            env.transport.identity.version.close();
            env.writer.stop();
            env.save_marks();
            env.engine.flush()
        });
        flushing.await
    }
}
