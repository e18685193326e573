//! Signals: named messages from clients, for which steps of a saga can wait. A signal that arrives early is stored until
//! its step consumes it. A saga accepts only signals that one of its steps will consume, so that useless ones can't fill
//! it.

use std::collections::BTreeSet;

use super::apply::SagaMachine;
use super::event::{HistoryEntryKind, TransitionError};
use super::state::{AfterCompensation, SagaPhase, Signal};
use super::{StepKind, TaskStatus};
use kvorum_definitions::saga::limits;

impl SagaMachine<'_> {
    /// Stores a signal, and lets a step that is waiting for it consume it.
    ///
    /// The last check fails after the state has changed. This is safe because `apply` works on a copy of the state,
    /// which it discards after an error.
    pub(super) fn signal(&mut self, signal: Signal) -> Result<(), TransitionError> {
        self.check_open()?;
        self.check_is_awaited(&signal.name)?;
        let total_bytes = self
            .state
            .carried_bytes()
            .saturating_add(signal.payload.len() as u64);
        if total_bytes > limits::MAX_SAGA_BYTES as u64 {
            return Err(TransitionError::invalid_state(format!(
                "with this signal, the saga's input, outputs and signals would have {total_bytes} bytes, over the \
                 limit of {}: store large values under their own keys, and send the keys",
                limits::MAX_SAGA_BYTES
            )));
        }

        // The signals that no step has consumed yet have a size limit. A step that is already waiting normally consumes
        // its signal at once, so that it doesn't count. But in a paused saga, this signal stays stored. Raise the limit
        // for it, so that it is accepted even if signals for later steps have used up the limit.
        let mut max_waiting_bytes = limits::MAX_SAGA_PAYLOAD_BYTES;
        if self.is_waiting_for(&signal.name) {
            max_waiting_bytes += limits::MAX_SAGA_PAYLOAD_BYTES;
        }

        self.record(
            None,
            HistoryEntryKind::Signalled {
                name: signal.name.clone(),
            },
        );
        self.state.signals.push(signal);
        self.advance();

        // Check the limit only now, when `advance` has removed the signals that steps could consume.
        let waiting_bytes: usize = self
            .state
            .signals
            .iter()
            .map(|signal| signal.payload.len())
            .sum();
        if waiting_bytes > max_waiting_bytes {
            return Err(TransitionError::invalid_state(format!(
                "with this signal, the signals that no step has consumed yet would have {waiting_bytes} bytes, over \
                 the limit of {max_waiting_bytes}: send it again when its step is waiting and the saga is not paused"
            )));
        }
        Ok(())
    }

    fn is_waiting_for(&self, name: &str) -> bool {
        self.definition
            .steps()
            .iter()
            .zip(&self.state.steps)
            .any(|(step, state)| {
                let has_name =
                    matches!(&step.kind, StepKind::Signal { signal, .. } if signal == name);
                has_name && state.action.status == TaskStatus::Running
            })
    }

    /// Fails unless more steps still need a signal with this name than there are such signals stored.
    fn check_is_awaited(&self, name: &str) -> Result<(), TransitionError> {
        // After a reset, the steps from this stage on run again, and need new signals even if they are done.
        let first_repeated_stage = match self.state.phase {
            SagaPhase::Halting {
                then: AfterCompensation::Reset { stage },
            }
            | SagaPhase::Compensating {
                then: AfterCompensation::Reset { stage },
            } => stage,
            _ => usize::MAX,
        };
        let mut names = BTreeSet::new();
        let mut open_steps = 0;
        for (step, state) in self.definition.steps().iter().zip(&self.state.steps) {
            let StepKind::Signal { signal, .. } = &step.kind else {
                continue;
            };
            names.insert(signal.as_str());
            let is_open =
                state.action.status != TaskStatus::Done || step.stage >= first_repeated_stage;
            if signal == name && is_open {
                open_steps += 1;
            }
        }

        if !names.contains(name) {
            let expected = if names.is_empty() {
                "it has no signal steps".to_owned()
            } else {
                format!(
                    "expected one of: {}",
                    names.into_iter().collect::<Vec<_>>().join(", ")
                )
            };
            return Err(TransitionError::invalid_state(format!(
                "no step of the saga waits for the signal {name:?}; {expected}"
            )));
        }
        let stored = self
            .state
            .signals
            .iter()
            .filter(|signal| signal.name == name);
        if stored.count() >= open_steps {
            return Err(TransitionError::invalid_state(format!(
                "every step that waits for the signal {name:?} has already received one, so this one was not stored"
            )));
        }
        Ok(())
    }
}
