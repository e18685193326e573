//! The progress of a replica, from which its health is derived.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_types::Timestamp;

/// What a replica has observed about the progress of its group.
#[derive(Default)]
pub struct GroupProgress {
    /// The highest commit index that a leader has sent.
    pub(super) leader_commit: AtomicU64,
    /// See [`crate::Group::note_commit`].
    pub(super) noted_commit: AtomicU64,
    pub(super) lag: Mutex<LagTracker>,
    /// When the replica was last observed hibernating.
    pub(super) hibernated: Mutex<Option<Instant>>,
    /// The timestamp of the latest freeze, and when it was first observed.
    pub(super) frozen: Mutex<Option<(Timestamp, Instant)>>,
}

/// Measures lag in time, not in entries: a replica keeps up if it reaches each observed goal within a limit.
#[derive(Default)]
pub(super) struct LagTracker {
    /// The index that the replica has to reach next, and when it was observed.
    goal: Option<(u64, Instant)>,
    pub(super) keeps_up: bool,
}

impl LagTracker {
    /// Returns whether the replica keeps up. This is false until the replica has proven it.
    pub(super) fn observe(
        &mut self,
        applied: u64,
        newest: u64,
        now: Instant,
        limit: Duration,
    ) -> bool {
        match self.goal {
            _ if applied >= newest => {
                *self = Self {
                    goal: None,
                    keeps_up: true,
                }
            }
            Some((goal, since)) if applied < goal => self.keeps_up &= now - since < limit,
            reached => {
                self.keeps_up |= reached.is_some_and(|(_, since)| now - since < limit);
                self.goal = Some((newest, now));
            }
        }
        self.keeps_up
    }
}
