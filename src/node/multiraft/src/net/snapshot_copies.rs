//! The copies of replicas that this node is sending: their progress, and the log entries that their receivers need.
//!
//! If the entries after a snapshot were purged during its transfer, the receiver would need another snapshot. While
//! clients write, this could repeat forever. So they are kept until the receiver has caught up, or until they are larger
//! than both the snapshot and `Timing::snapshot_log_bytes`. A full disk lowers this limit. A copy whose
//! entries exceed the limit is *overtaken*, and begins again.
//!
//! ```text
//! during the transfer       the entries after the snapshot are kept
//! after the installation    the entries that the receiver still lacks (its backlog) are kept, while it advances
//! ```

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Group;
use crate::tuning::KEEP_LOG_AFTER;
use kvorum_types::{NodeId, ShardId};

#[derive(Clone, Copy, PartialEq, Eq, Debug, derive_more::Display, Serialize, Deserialize)]
pub enum CopyPhase {
    /// The sender or the receiver is busy with other copies.
    #[display("waiting")]
    Waiting,
    #[display("sending")]
    Sending,
    /// The copy continues if the receiver returns in time.
    #[display("interrupted")]
    Interrupted,
    #[display("installing")]
    Installing,
}

/// The progress of a snapshot transfer. The sizes are estimates of the space on the sender's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyProgress {
    pub to: NodeId,
    pub phase: CopyPhase,
    /// The size of the ranges that the receiver has synced.
    pub copied_bytes: u64,
    pub total_bytes: u64,
    /// The time for sending the other ranges, at the average rate so far. Known only while ranges are being sent.
    pub remaining_ms: Option<u64>,
}

/// All copies of a node. A running transfer holds a second reference to its copy.
#[derive(Default)]
pub(crate) struct ReplicaCopies(Mutex<Vec<Arc<ReplicaCopy>>>);

impl ReplicaCopies {
    /// Registers the copy of a snapshot that includes the entry `kept_after`.
    pub(super) fn begin(&self, group: ShardId, to: NodeId, kept_after: u64) -> Arc<ReplicaCopy> {
        let progress = CopyProgress {
            to,
            phase: CopyPhase::Waiting,
            copied_bytes: 0,
            total_bytes: 0,
            remaining_ms: None,
        };
        let state = Mutex::new(CopyState {
            progress,
            size_bytes: 0,
            advanced_at: None,
            kept_after,
        });
        let copy = Arc::new(ReplicaCopy {
            group,
            state,
            overtaken: CancellationToken::new(),
        });
        let mut copies = self.0.lock();
        copies.retain(is_needed);
        copies.push(Arc::clone(&copy));
        copy
    }

    /// Returns the highest index up to which the log of a group may be purged, or `None` if there is no limit.
    ///
    /// This also updates each copy: it releases the entries that the receiver has accepted, and gives the copy up as
    /// overtaken if the remaining ones exceed their limit.
    pub fn purge_limit(&self, group: &Group) -> Option<u64> {
        let copies = self.0.lock();
        let needed = copies
            .iter()
            .filter(|copy| copy.group == group.id() && is_needed(copy));
        needed.filter_map(|copy| copy.update_kept_log(group)).min()
    }

    /// Gives up the copies of a group that keep more than `max_bytes` of its log.
    pub fn release_log(&self, group: &Group, max_bytes: u64) {
        let copies = self.0.lock();
        let needed = copies
            .iter()
            .filter(|copy| copy.group == group.id() && is_needed(copy));
        for copy in needed {
            let Some(index) = copy.update_kept_log(group) else {
                continue;
            };
            let kept_bytes = group.core().log.bytes_after(index);
            if kept_bytes > max_bytes {
                tracing::warn!(
                    shard = %copy.group, kept_bytes,
                    "the disk is too full for the log that a copy needs, so the copy must be repeated: add disk space, or write less"
                );
                copy.overtaken.cancel();
            }
        }
    }

    /// Returns the progress of a group's running transfers.
    pub fn progress(&self, group: ShardId) -> Vec<CopyProgress> {
        let copies = self.0.lock();
        let running = copies
            .iter()
            .filter(|copy| copy.group == group && is_running(copy));
        running.map(|copy| copy.state.lock().progress).collect()
    }
}

/// Whether the transfer still holds its reference, in addition to that of the list.
fn is_running(copy: &Arc<ReplicaCopy>) -> bool {
    Arc::strong_count(copy) > 1
}

/// Whether the log must still be kept for a copy.
fn is_needed(copy: &Arc<ReplicaCopy>) -> bool {
    let advanced_at = copy.state.lock().advanced_at;
    let is_catching_up = advanced_at.is_some_and(|time| time.elapsed() < KEEP_LOG_AFTER);
    (is_running(copy) || is_catching_up) && !copy.overtaken.is_cancelled()
}

pub(super) struct CopyState {
    pub progress: CopyProgress,
    /// The size of the snapshot, as far as it is known.
    pub size_bytes: u64,
    /// When the receiver installed the snapshot, or last accepted a part of its backlog. `None` during the transfer.
    pub advanced_at: Option<Instant>,
    /// The entries after this index are kept.
    kept_after: u64,
}

impl CopyState {
    /// Releases the entries that the receiver has accepted since its installation.
    fn follow_receiver(&mut self, group: &Group) {
        let core = group.core();
        let replication = core.metrics().replication.unwrap_or_default();
        let Some(Some(matched)) = replication.get(&self.progress.to) else {
            return;
        };
        if matched.index <= self.kept_after {
            return;
        }
        self.kept_after = matched.index;

        // The entries are kept until `KEEP_LOG_AFTER` has passed since `advanced_at`. Extend this time only while the
        // backlog is large. A purge always keeps the newest entries, so a receiver with a small backlog has caught up.
        let timing = &group.env.timing;
        let backlog_entries = group.applied_index().saturating_sub(matched.index);
        let backlog_bytes = core.log.bytes_after(matched.index);
        if backlog_entries > timing.log_keep_entries / 2
            || backlog_bytes > timing.log_keep_bytes / 3
        {
            self.advanced_at = Some(Instant::now());
        }
    }
}

/// One copy, from the start of its transfer until its receiver has caught up.
pub(super) struct ReplicaCopy {
    group: ShardId,
    pub state: Mutex<CopyState>,
    /// Cancelled when the entries have exceeded their limit, and are no longer kept.
    pub overtaken: CancellationToken,
}

impl ReplicaCopy {
    /// Releases the entries that the receiver has accepted, and returns the index after which it still needs the log. If
    /// these entries exceed their limit, marks the copy as overtaken, which cancels its transfer, and returns `None`.
    fn update_kept_log(&self, group: &Group) -> Option<u64> {
        let mut state = self.state.lock();
        let is_installed = state.advanced_at.is_some();
        if is_installed {
            state.follow_receiver(group);
        }

        let kept_bytes = group.core().log.bytes_after(state.kept_after);
        let limit_bytes = group.env.timing.snapshot_log_bytes.max(state.size_bytes);
        if kept_bytes <= limit_bytes {
            return Some(state.kept_after);
        }
        tracing::warn!(
            shard = %self.group, to = %state.progress.to, kept_bytes, limit_bytes,
            "too much was written during a copy, so it must be repeated: raise --snapshot-mib-per-s, or write less"
        );
        self.overtaken.cancel();
        None
    }
}
