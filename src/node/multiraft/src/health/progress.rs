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
    /// The latest freeze of the replica for a merge.
    pub(super) frozen: Mutex<Option<ObservedFreeze>>,
}

pub(super) struct ObservedFreeze {
    /// Tells the freezes of a replica apart.
    pub timestamp: Timestamp,
    pub first_observed: Instant,
}

/// The index that a replica has to reach next.
#[derive(Clone, Copy)]
struct Goal {
    index: u64,
    set_at: Instant,
}

/// Measures lag in time, not in entries: a replica keeps up if it reaches each observed goal within a limit.
///
/// The *goal* is the newest index at some moment. Once the replica has applied it, the newest index becomes the next goal:
///
/// ```text
/// time    applied    newest    goal    keeps up, with a limit of 2 s
/// 0 s     10         20        20      not proven yet
/// 1 s     25         90        90      yes: 20 was reached in time
/// 4 s     80         95        90      no
/// ```
#[derive(Default)]
pub(super) struct LagTracker {
    goal: Option<Goal>,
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
        if applied >= newest {
            self.goal = None;
            self.keeps_up = true;
            return true;
        }

        let next_goal = Goal {
            index: newest,
            set_at: now,
        };
        let Some(goal) = self.goal else {
            self.goal = Some(next_goal);
            return self.keeps_up;
        };

        let is_reached = applied >= goal.index;
        let is_in_time = now - goal.set_at < limit;
        match (is_reached, is_in_time) {
            (true, true) => self.keeps_up = true,
            (false, false) => self.keeps_up = false,
            // The replica still has time to reach the goal, so the previous result remains.
            (false, true) => {}
            // The replica has reached the goal at some time since the last observation. That may have been before or
            // after the limit, so the previous result remains.
            (true, false) => {}
        }
        if is_reached {
            self.goal = Some(next_goal);
        }
        self.keeps_up
    }
}
