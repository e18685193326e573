//! The handlers that a worker is running, so that a compensation doesn't overtake the step that it undoes.
//!
//! ```text
//! step          |---- lease ----|.. the handler is still booking ..|
//! compensation                    |.......... waits ..............|-- cancels the booking --|
//! ```

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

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
        self.by_token.lock().entry(task.token.clone()).or_insert(attempt);
        AttemptGuard { attempts: self, token: &task.token }
    }

    /// Returns the ends of the earlier attempts that `task` must not overtake: those of the same step, but of another kind.
    /// Attempts of the same kind are idempotent, so they may overlap.
    pub(super) fn preceding(&self, task: &SagaTask) -> Vec<CancellationToken> {
        let precedes = |other: &&Attempt| {
            other.saga_id == task.saga_id
                && other.step == task.step
                && other.kind != task.kind
                && other.fencing_token < task.fencing_token
        };
        self.by_token.lock().values().filter(precedes).map(|other| other.ended.clone()).collect()
    }
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        if let Some(attempt) = self.attempts.by_token.lock().remove(self.token) {
            attempt.ended.cancel();
        }
    }
}
