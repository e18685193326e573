//! Hands the leadership of a group to another voter, as in section 3.10 of [Ongaro's dissertation].
//!
//! The leader stops accepting writes, and the other voter campaigns when it has the whole log. Writes pause meanwhile, so
//! the transfer begins only if that voter is healthy and nearly up to date.
//!
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;

use crate::Group;
use crate::core::RaftCore;
use crate::tuning::TRANSFER_LAG_ENTRIES;
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result};

impl Group {
    /// Transfers the leadership to another voter that is connected and has caught up. Writes pause until the
    /// new leader takes over. Returns when this replica has given up leadership. Fails after `timeout`, but
    /// the transfer may then still happen.
    ///
    /// # Errors
    ///
    /// `Moved` if this replica does not lead. `Invalid` if the target is not a voter. `Unavailable` if the
    /// target is not connected or lags behind (nothing has changed then), or if it has not taken over in
    /// time.
    pub fn transfer_leader(
        self: &Arc<Self>,
        to: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.mark_used();
            self.reach_majority_after_wake().await;

            let core = self.core();
            let metrics = core.metrics();
            if !metrics.state.is_leader() {
                return Err(self.not_leader(metrics.current_leader));
            }
            if to == self.env.node_id {
                return Ok(());
            }
            let membership = metrics.membership_config.membership();
            let is_voter = membership.voter_ids().any(|voter| voter == to);
            if !is_voter {
                return Err(Error::invalid(format!(
                    "node {to} is not a voter of shard {}",
                    self.id()
                )));
            }
            self.check_can_take_over(to)?;

            let released = task::spawn(Arc::clone(self).release_leadership(core, to));
            match tokio::time::timeout(timeout, released).await {
                Ok(Ok(result)) => result,
                Ok(Err(error)) => Err(self.stopped(error)),
                Err(_) => Err(Error::unavailable(format!(
                    "node {to} has not become leader of shard {} within {timeout:?}",
                    self.id()
                ))),
            }
        })
    }

    /// Returns `Unavailable` if the voter `to` could not lead the group now.
    fn check_can_take_over(&self, to: NodeId) -> Result<()> {
        if !self.env.transport.is_connected(to) {
            return Err(Error::unavailable(format!(
                "node {to} is not connected and can't take over leadership"
            )));
        }
        if self.env.is_damaged(to) {
            return Err(Error::unavailable(format!(
                "node {to} has damaged data and can't take over leadership"
            )));
        }
        if self.env.would_give_way(to) {
            return Err(Error::unavailable(format!(
                "the disk of node {to} is slow or full, so it can't take over leadership"
            )));
        }
        let lag_entries = self.lag_of(to).unwrap_or(u64::MAX);
        if lag_entries > TRANSFER_LAG_ENTRIES {
            return Err(Error::unavailable(format!(
                "node {to} lacks more than {TRANSFER_LAG_ENTRIES} entries of shard {}: wait until it has caught up",
                self.id()
            )));
        }
        Ok(())
    }

    /// Requests a transfer of the leadership to `to`, and returns when this replica no longer leads. Run this in
    /// its own task, so that it finishes even if the caller stops waiting.
    async fn release_leadership(self: Arc<Self>, core: Arc<RaftCore>, to: NodeId) -> Result<()> {
        // An error below leaves the count raised. That is harmless, because the count ends with the stopped core.
        core.active_transfers.fetch_add(1, Ordering::SeqCst);
        core.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|error| self.stopped(error))?;

        // Poll until Raft has stepped down.
        let vote_after_release = loop {
            // This request is queued behind the transfer, so it never returns a state from before the
            // transfer.
            let (leads, vote) = core
                .raft
                .with_raft_state(|state| (state.server_state.is_leader(), *state.vote_ref()))
                .await
                .map_err(|error| self.stopped(error))?;
            if !leads {
                break vote;
            }
            // Writes pause until the new leader has the last entry.
            core.replicate_without_delay();
            tokio::time::sleep(self.env.timing.heartbeat / 10).await;
        };

        // Wait until the published metrics show the transfer too, because the status of the replica comes from them.
        let mut metrics = core.metrics.clone();
        let caught_up = metrics.wait_until(|metrics| {
            metrics.vote > vote_after_release
                || (metrics.vote == vote_after_release && !metrics.state.is_leader())
        });
        caught_up.await.map_err(|error| self.stopped(error))?;
        core.active_transfers.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }
}
