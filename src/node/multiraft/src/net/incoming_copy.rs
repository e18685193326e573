//! What the receiver of a snapshot remembers between the calls of a sender, and the cleanup after abandoned transfers.
//!
//! A received range of rows is *staged*: stored next to the store until the installation. A range in which the outdated
//! replica already has the right rows is *kept* in place instead.

use std::sync::Arc;

use tokio::time::Instant;

use super::received_ranges::ReceivedRanges;
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::storage::kept_ranges::KeptRanges;
use crate::storage::staged_ranges;
use crate::tuning::{STAGED_CHECK_INTERVAL, STAGED_TTL};
use kvorum_platform::AlignedTimer;
use kvorum_types::{Result, ShardId};

/// The state of a replica between the calls of a sender.
pub(crate) struct IncomingCopy {
    /// The ranges that the installation of the current snapshot will leave in place.
    pub(super) kept: KeptRanges,
    /// The history of the ranges of all snapshots since the last installation. If a transfer is interrupted and
    /// continues with a newer snapshot, the receiver offers these ranges to the sender as a basis.
    pub(super) received: ReceivedRanges,
    /// The time of the last call, or of the start of the replica.
    called_at: Instant,
    /// The applied index at that time.
    applied_index: u64,
}

impl IncomingCopy {
    pub fn new(applied_index: u64) -> Self {
        Self {
            kept: KeptRanges::default(),
            received: ReceivedRanges::default(),
            called_at: Instant::now(),
            applied_index,
        }
    }

    pub(super) fn record_call(&mut self, applied_index: u64) {
        self.called_at = Instant::now();
        self.applied_index = applied_index;
    }

    /// Whether the staged ranges are no longer needed. `applied_index` is the replica's current applied index.
    ///
    /// If the replica has applied entries since the last call of a sender, it follows the log again, and needs no
    /// snapshot. If it has applied nothing, it still needs the snapshot, however long the sender is absent.
    fn is_abandoned(&self, applied_index: u64) -> bool {
        applied_index > self.applied_index && self.called_at.elapsed() >= STAGED_TTL
    }
}

/// Discards the staged ranges of removed replicas and abandoned transfers, until the node shuts down.
pub(crate) async fn discard_abandoned(registry: Arc<GroupRegistry>) {
    let mut timer = AlignedTimer::new(STAGED_CHECK_INTERVAL);
    let closing = &registry.env.closing;
    while closing.run_until_cancelled(timer.tick()).await.is_some() {
        // Until the node has started all replicas, a replica that is missing from the registry can't be told from a
        // removed one.
        if registry.is_complete()
            && let Err(error) = check_staged(&registry).await
        {
            tracing::warn!(%error, "can't discard the ranges of abandoned snapshots");
        }
    }
}

/// One round of [`discard_abandoned`].
pub(crate) async fn check_staged(registry: &GroupRegistry) -> Result<()> {
    let env = &registry.env;
    let list = |env: &Env| staged_ranges::by_group(&*env.engine);
    let staged = env.run_blocking("listing staged ranges", list).await?;
    for shard in staged.into_keys() {
        if needs_staged_ranges(registry, shard) {
            continue;
        }
        // If the lock is held, a transfer or an installation is using the ranges. The next round checks them again.
        if let Some(_lock) = env.rows.receiving.try_lock(shard) {
            let discard = move |env: &Env| staged_ranges::discard(&*env.engine, shard, |_| true);
            env.run_blocking("discarding staged ranges", discard)
                .await?;
        }
    }
    Ok(())
}

fn needs_staged_ranges(registry: &GroupRegistry, shard: ShardId) -> bool {
    let Some(group) = registry.group(shard) else {
        return false;
    };
    let incoming = group.incoming_copy.lock();
    !incoming.is_abandoned(group.applied_index())
}
