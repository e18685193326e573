//! Carries out a *purge*, which deletes the oldest entries of logs. The module `purge` decides how many.
//!
//! ```text
//! 1. register a snapshot    openraft purges only entries that a snapshot contains
//! 2. sync the store         applied rows are not synced, and after a crash they are restored from the log
//! 3. purge                  openraft removes the entries in the background
//! ```

use std::sync::Arc;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;

use crate::core::Env;
use crate::tuning::REGISTER_SNAPSHOT_TIMEOUT;
use crate::{Group, SegmentLog, TypeConfig};
use kvorum_platform::reached;
use kvorum_types::{Error, Result};

/// Purges the log of each group up to and including its index, which the group must have applied. The groups share one
/// sync of the engine, because each sync creates files. Failures are only logged: the next check repeats the purge.
pub(crate) async fn purge(env: &Arc<Env>, due: Vec<(Arc<Group>, u64)>) {
    let warn = |group: &Group, error: Error| {
        tracing::warn!(shard = %group.id(), error = %error.message, "failed to purge the log");
    };

    let mut registered = Vec::new();
    for (group, index) in due {
        match group.register_snapshot(index).await {
            Ok(()) => registered.push((group, index)),
            Err(error) => warn(&group, error),
        }
    }
    if registered.is_empty() {
        return;
    }

    // The log must keep each entry until its rows are on disk.
    let synced = env.sync_rows().await;
    reached("rows_synced");
    for (group, index) in registered {
        tracing::debug!(shard = %group.id(), index, "purging the log");
        let purged = match &synced {
            Ok(()) => group.purge_log(index).await,
            Err(error) => Err(error.clone()),
        };
        if let Err(error) = purged {
            warn(&group, error);
        }
        reached("log_purged");
    }
}

/// Runs `change` on a blocking thread. If it fails, the node shuts down.
pub(crate) async fn change_files(
    env: &Arc<Env>,
    change: impl FnOnce(&SegmentLog) -> Result<()> + Send + 'static,
) -> Result<()> {
    let shrink =
        |env: &Env| change(&env.writer.segments).inspect_err(|error| env.writer.fail(error));
    env.run_blocking("shrinking the log", shrink).await
}

impl Group {
    /// Registers the applied rows as a snapshot that includes `index`. openraft purges only the entries of a snapshot.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica is not running.
    pub(crate) async fn register_snapshot(&self, index: u64) -> Result<()> {
        let core = self.core();
        let snapshot_index = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.snapshot.as_ref().map_or(0, |log_id| log_id.index)
        };
        let mut metrics = core.metrics.clone();
        if snapshot_index(&metrics.borrow_watched()) >= index {
            return Ok(());
        }

        let trigger = core.raft.trigger();
        trigger
            .snapshot()
            .await
            .map_err(|error| self.stopped(error))?;
        let registered = metrics.wait_until(|metrics| snapshot_index(metrics) >= index);
        match tokio::time::timeout(REGISTER_SNAPSHOT_TIMEOUT, registered).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(self.stopped(error)),
            Err(_) => Err(self.stopped("openraft has not registered a snapshot in time")),
        }
    }

    /// Purges the log up to and including `index`. A registered snapshot must include this entry, and its rows must be
    /// on disk. A replica that still needs the purged entries receives a snapshot.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica is not running.
    pub(crate) async fn purge_log(&self, index: u64) -> Result<()> {
        self.core()
            .raft
            .trigger()
            .purge_log(index)
            .await
            .map_err(|error| self.stopped(error))
    }
}
