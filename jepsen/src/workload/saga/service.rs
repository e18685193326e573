//! The external service that saga tasks call.
//!
//! The service is idempotent for each step. When a step has been compensated, or a check has found that it
//! had no effect, the service rejects all older attempts at this step. It recognizes them by their fencing
//! tokens. Late calls therefore have no lasting effect.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::history::saga::{Effect, SagaValue};
use crate::history::{Function, Op, OpValue, Recorder};

pub(super) struct ExternalService {
    recorder: Arc<Recorder>,
    process: u64,
    steps: Mutex<HashMap<(String, String), StepEffect>>,
    /// The number of delayed calls that have not arrived yet.
    delayed_calls: AtomicUsize,
}

#[derive(Default)]
struct StepEffect {
    is_applied: bool,
    /// The service rejects actions with this fencing token or a lower one.
    max_rejected: u64,
}

impl ExternalService {
    pub(super) fn new(recorder: Arc<Recorder>) -> Self {
        let process = recorder.new_process();
        Self {
            recorder,
            process,
            steps: Mutex::default(),
            delayed_calls: AtomicUsize::new(0),
        }
    }

    /// Executes a call. For a check, returns whether the effect of the step is applied. For other calls,
    /// returns whether the call was accepted.
    pub(super) fn call(&self, saga: &str, step: &str, kind: &str, fence: u64) -> bool {
        let mut steps = self.steps.lock();
        let step_effect = steps.entry((saga.to_owned(), step.to_owned())).or_default();
        let refused = kind == "action" && fence <= step_effect.max_rejected;
        match kind {
            "action" if !refused => step_effect.is_applied = true,
            "compensation" => {
                step_effect.is_applied = false;
                step_effect.max_rejected = step_effect.max_rejected.max(fence);
            }
            "check" if !step_effect.is_applied => {
                step_effect.max_rejected = step_effect.max_rejected.max(fence)
            }
            _ => {}
        }
        let response = if kind == "check" {
            step_effect.is_applied
        } else {
            !refused
        };
        let effect = Effect {
            step: step.to_owned(),
            kind: kind.to_owned(),
            fence,
            refused,
        };
        let invoke = Op::invoke(
            self.process,
            Function::Effect,
            OpValue::Saga(SagaValue::Effect(effect)),
        )
        .with_key(saga);
        // Record the call while the lock is held, so that the history has the same order as the calls. Errors
        // of the recorder are ignored here: the clients use the same recorder, so they encounter the errors
        // too, and abort the run.
        let done = invoke.ok(invoke.value.clone());
        let _ = self
            .recorder
            .record(invoke)
            .and_then(|_| self.recorder.record(done));
        response
    }

    pub(super) fn start_delayed_call(&self) {
        self.delayed_calls.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn finish_delayed_call(&self) {
        self.delayed_calls.fetch_sub(1, Ordering::SeqCst);
    }

    pub(super) fn has_delayed_calls(&self) -> bool {
        self.delayed_calls.load(Ordering::SeqCst) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_attempts_are_rejected_after_a_compensation() {
        let service = ExternalService::new(Arc::new(Recorder::in_memory()));
        assert!(service.call("s", "a", "action", 1));
        assert!(service.call("s", "a", "check", 2));
        assert!(service.call("s", "a", "compensation", 3));
        assert!(!service.call("s", "a", "action", 2) && !service.call("s", "a", "check", 4));
        assert!(!service.call("s", "a", "action", 4) && service.call("s", "a", "action", 5));
        assert!(service.call("s", "b", "action", 1));
        assert_eq!(service.recorder.len(), 16);
    }
}
