//! When the timers and timeouts of a workflow are due.

use super::state::{ActivityPhase, PendingActivity, Workflow, WorkflowRun};
use crate::api::enums::TimeoutType;
use crate::time::earlier;

impl Workflow {
    /// Returns when the next timer fires, or the next timeout expires.
    pub fn due_ms(&self) -> Option<u64> {
        let run = self.run();
        if self.is_held() || !run.is_running() {
            return None;
        }

        let mut due_ms = earlier(run.run_expires_ms(), run.task_due_ms());
        if run.is_delayed && !run.is_paused() {
            due_ms = earlier(due_ms, Some(run.execution_ms));
        }
        for timer in self.timers.values() {
            due_ms = earlier(due_ms, Some(timer.due_ms));
        }
        for operation in self.operations.values() {
            due_ms = earlier(due_ms, operation.due_ms());
        }
        for activity in self.activities.values() {
            due_ms = earlier(due_ms, activity.due_ms());
        }
        due_ms
    }
}

impl WorkflowRun {
    /// Returns when the run times out: by its own timeout or by that of its chain, whichever is earlier.
    pub(super) fn run_expires_ms(&self) -> Option<u64> {
        let own_ms = match self.run_timeout_ms {
            None | Some(0) => None,
            Some(timeout_ms) => Some(self.execution_ms + timeout_ms),
        };
        earlier(own_ms, self.expires_ms)
    }

    /// Returns the timeout of a workflow task. If a task fails repeatedly, SDKs stop reporting the failure, and let the
    /// task time out. So the timeout is also the pause between attempts. As a backoff, the fourth attempt gets 5 s
    /// more, and this addition doubles with each attempt, up to 10 minutes.
    pub(super) fn attempt_timeout_ms(&self, attempt: i32) -> u64 {
        let backoff_ms: u64 = if attempt < 4 {
            0
        } else {
            5_000 << (attempt - 4).min(7)
        };
        self.task_timeout_ms + backoff_ms.min(600_000)
    }

    /// Returns when the pending workflow task times out.
    pub(super) fn task_due_ms(&self) -> Option<u64> {
        let task = self.task.as_ref()?;
        match &task.started {
            Some(started) => Some(started.at_ms + self.attempt_timeout_ms(task.attempt)),
            None => task
                .sticky
                .as_ref()
                .map(|sticky| task.scheduled_ms + sticky.timeout_ms),
        }
    }
}

/// One of the timeouts of an activity.
#[derive(Clone, Copy)]
struct ActivityTimeout {
    kind: TimeoutType,
    from_ms: u64,
    /// 0 if the activity doesn't have this timeout.
    length_ms: u64,
}

impl ActivityTimeout {
    /// Returns the timeout that expires first.
    fn first_of(timeouts: &[Self]) -> Option<Self> {
        let active = timeouts.iter().filter(|timeout| timeout.length_ms > 0);
        active
            .min_by_key(|timeout| timeout.from_ms + timeout.length_ms)
            .copied()
    }
}

impl PendingActivity {
    pub fn expires_ms(&self) -> Option<u64> {
        if self.schedule_to_close_ms == 0 {
            return None;
        }
        Some(self.scheduled_ms + self.schedule_to_close_ms)
    }

    /// Returns when the earliest timeout of the current attempt expires, and its type. Within one millisecond, the
    /// timeout that began first expires first.
    pub fn timeout(&self) -> Option<(u64, TimeoutType)> {
        // Temporal needs about a second to notice a shorter timeout. Activities that succeed there must not fail here.
        const MIN_TIMEOUT_MS: u64 = 1_000;
        let total = ActivityTimeout {
            kind: TimeoutType::ScheduleToClose,
            from_ms: self.scheduled_ms,
            length_ms: self.schedule_to_close_ms,
        };
        let waiting = ActivityTimeout {
            kind: TimeoutType::ScheduleToStart,
            from_ms: self.ready_ms,
            length_ms: self.schedule_to_start_ms,
        };

        // Of timeouts that expire at the same time, the first in the list wins, so the lists are ordered by when the
        // timeouts began. The first attempt begins to wait together with the total timeout, and then reports
        // `ScheduleToStart`. A paused activity doesn't wait for a worker, so only its total timeout runs.
        let first = match self.phase {
            ActivityPhase::Running(started_ms) => {
                let attempt = ActivityTimeout {
                    kind: TimeoutType::StartToClose,
                    from_ms: started_ms,
                    length_ms: self.start_to_close_ms,
                };
                let heartbeat = ActivityTimeout {
                    kind: TimeoutType::Heartbeat,
                    from_ms: started_ms.max(self.heartbeat_ms),
                    length_ms: self.heartbeat_timeout_ms,
                };
                ActivityTimeout::first_of(&[total, attempt, heartbeat])?
            }
            _ if self.is_paused => ActivityTimeout::first_of(&[total])?,
            _ if self.attempt == 1 => ActivityTimeout::first_of(&[waiting, total])?,
            _ => ActivityTimeout::first_of(&[total, waiting])?,
        };
        let due_ms = first.from_ms + first.length_ms.max(MIN_TIMEOUT_MS);
        Some((due_ms, first.kind))
    }

    /// Returns when the activity times out or its backoff ends, whichever is earlier.
    pub fn due_ms(&self) -> Option<u64> {
        let timeout_ms = self.timeout().map(|(due_ms, _)| due_ms);
        if self.phase == ActivityPhase::BackingOff && !self.is_paused {
            return earlier(timeout_ms, Some(self.ready_ms));
        }
        timeout_ms
    }
}
