//! The handlers that a worker is running, so that a compensation doesn't overtake the step that it undoes.
//!
//! ```text
//! step          |---- lease ----|.. the handler is still booking ..|
//! compensation                    |.......... waits ..............|-- cancels the booking --|
//! ```

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use kvorum_definitions::saga::{CHILD_ID_SEPARATOR, TaskKind};
use kvorum_protocol::v1::SagaTask;

#[derive(Default)]
pub(super) struct RunningAttempts {
    /// The attempts by their tokens. There is at most one for each of the worker's slots.
    by_token: Mutex<HashMap<String, Attempt>>,
}

struct Attempt {
    saga_id: String,
    step: String,
    kind: String,
    fencing_token: u64,
    ended: CancellationToken,
}

impl Attempt {
    /// Whether `task` must wait until this attempt has ended. The two must be of different kinds, and there are three cases:
    ///
    /// - They belong to the same step, and this attempt was dispatched first.
    /// - `task` is a compensation, and this attempt is an action of the same saga that was dispatched first.
    /// - `task` is a compensation, and this attempt is an action of a child saga.
    ///
    /// Within a saga, fencing tokens increase with each dispatch, so they give the order.
    fn precedes(&self, task: &SagaTask) -> bool {
        // Tasks of the same kind don't undo each other. Attempts at the same task are idempotent, so they may overlap too.
        if self.kind == task.kind {
            return false;
        }
        // A compensation can also undo the effects of later steps and of child sagas, as the deletion of an order does.
        let may_be_undone =
            self.kind == TaskKind::Action.name() && task.kind == TaskKind::Compensation.name();
        match self.saga_id.strip_prefix(&task.saga_id) {
            // The same saga.
            Some("") => {
                self.fencing_token < task.fencing_token && (self.step == task.step || may_be_undone)
            }
            // The id of a child saga begins with that of its parent.
            Some(suffix) => suffix.starts_with(CHILD_ID_SEPARATOR) && may_be_undone,
            None => false,
        }
    }
}

/// An attempt counts as running until this value is dropped.
pub(super) struct AttemptGuard<'r> {
    attempts: &'r RunningAttempts,
    token: &'r str,
}

impl RunningAttempts {
    pub(super) fn begin<'r>(&'r self, task: &'r SagaTask) -> AttemptGuard<'r> {
        let attempt = Attempt {
            saga_id: task.saga_id.clone(),
            step: task.step.clone(),
            kind: task.kind.clone(),
            fencing_token: task.fencing_token,
            ended: CancellationToken::new(),
        };
        self.by_token
            .lock()
            .entry(task.token.clone())
            .or_insert(attempt);
        AttemptGuard {
            attempts: self,
            token: &task.token,
        }
    }

    /// Returns a token for each running attempt that `task` must wait for. It is cancelled when that attempt ends.
    pub(super) fn preceding(&self, task: &SagaTask) -> Vec<CancellationToken> {
        let attempts = self.by_token.lock();
        attempts
            .values()
            .filter(|other| other.precedes(task))
            .map(|other| other.ended.clone())
            .collect()
    }
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempts.by_token.lock().remove(self.token) {
            attempt.ended.cancel();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskKind::{Action, Check, Compensation};

    fn task(saga_id: &str, step: &str, kind: TaskKind, fencing_token: u64) -> SagaTask {
        SagaTask {
            saga_id: saga_id.into(),
            step: step.into(),
            kind: kind.name().into(),
            fencing_token,
            ..SagaTask::default()
        }
    }

    #[test]
    fn a_task_waits_for_the_handlers_that_it_must_not_overtake() {
        for (running, next, waits) in [
            (
                task("1", "a", Action, 1),
                task("1", "a", Compensation, 2),
                true,
            ),
            (task("1", "a", Action, 1), task("1", "a", Check, 2), true),
            (
                task("1", "a", Compensation, 1),
                task("1", "a", Action, 2),
                true,
            ),
            (
                task("1", "b", Action, 1),
                task("1", "a", Compensation, 2),
                true,
            ),
            (
                task("1/child-0-66351a2b3c4d5", "b", Action, 9),
                task("1", "a", Compensation, 2),
                true,
            ),
            (task("1", "a", Action, 1), task("1", "a", Action, 2), false),
            (
                task("1", "a", Action, 3),
                task("1", "a", Compensation, 2),
                false,
            ),
            (
                task("12", "a", Action, 1),
                task("1", "a", Compensation, 2),
                false,
            ),
        ] {
            let attempts = RunningAttempts::default();
            let guard = attempts.begin(&running);
            let ends = attempts.preceding(&next);
            assert_eq!(ends.len(), usize::from(waits), "{running:?} and {next:?}");
            drop(guard);
            assert!(ends.iter().all(CancellationToken::is_cancelled));
        }
    }
}
