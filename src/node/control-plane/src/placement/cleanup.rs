//! Removes replicas that no longer belong to their groups.
//!
//! When the leader of a shard has removed a replica from the group, it informs the node that stores the
//! replica. If this node is down, the placement driver informs it after its restart.
//!
//! Such a notice can be outdated, so the node asks the leader before it deletes anything. If the node is not a member of the
//! group, the leader confirms this with a [`RemovalVote`]. Otherwise, it returns `None`.

use futures::future::BoxFuture;

use super::{Placement, calls, merge};
use kvorum_multiraft::RemovalVote;
use kvorum_platform::task;
use kvorum_types::{Error, Result, ShardId};

impl Placement {
    /// Checks that this node has no replica of a shard from an earlier membership. Such a replica must not rejoin the
    /// group: it would apply the merges that it has missed, without having the rows of the absorbed shards.
    ///
    /// # Errors
    ///
    /// `Unavailable` if there is such a replica. It is then removed in the background.
    pub async fn check_no_leftover(&self, shard: ShardId) -> Result<()> {
        let member = &self.member;
        // A removal holds this lock, so taking it waits for a removal in progress.
        drop(member.replica_changes.lock().await);
        if member.multiraft().group(shard).is_none() {
            return Ok(());
        }
        // The node has a replica. It is a leftover only if the leader says that the node is not a member.
        let is_removed = calls::ask_removal_vote(member, shard).await?.is_some();
        if !is_removed {
            return Ok(());
        }

        self.start_cleanup(shard);
        Err(Error::unavailable(format!(
            "this node is removing its earlier replica of shard {shard}. No replica was created: retry"
        )))
    }

    /// Removes this node's replica of a shard in the background if it no longer belongs to the group. Does
    /// nothing if the replica is already being checked.
    pub fn start_cleanup(&self, shard: ShardId) {
        let Some(running) = self.cleanups.try_lock(shard) else {
            return;
        };
        let member = self.member.clone();
        let manager = self.manager.clone();
        task::spawn(async move {
            let ask_leader = || -> BoxFuture<'static, Result<Option<RemovalVote>>> {
                let member = member.clone();
                Box::pin(async move { calls::ask_removal_vote(&member, shard).await })
            };
            let mut removed = manager.remove(shard, ask_leader).await;
            if removed.is_err() {
                // If the shard was merged, it has no leader that could confirm the removal.
                removed = merge::remove_if_merged(&member, &manager, shard).await;
            }
            if let Err(error) = removed {
                tracing::debug!(%shard, %error, "can't find out whether a replica still belongs to its group");
            }
            drop(running);
        });
    }
}
