//! How a parent saga reacts to its child sagas. The parent starts, cancels and terminates a child with
//! messages in its outbox.

use bytes::Bytes;

use super::apply::SagaMachine;
use super::event::{HistoryEntryKind, TransitionError};
use super::state::{SagaMessage, SagaOutcome};
use super::{Failure, StepKind, TaskToken};
use kvorum_definitions::saga::limits;

impl SagaMachine<'_> {
    /// Fails with `NoChange` unless `token` is the running attempt of a step that is a child saga.
    fn check_waits_for_child(&self, token: TaskToken) -> Result<(), TransitionError> {
        let is_child = matches!(
            self.step_kind(token.task.step),
            Some(StepKind::Child { .. })
        );
        if is_child && self.check_current(token).is_ok() {
            Ok(())
        } else {
            Err(TransitionError::NoChange)
        }
    }

    /// Fails the step whose child can't be started. `created_ms` is the start time of the parent that has sent the
    /// message. If it differs, the event is meant for another saga that had the same id.
    pub(super) fn child_start_failed(
        &mut self,
        token: TaskToken,
        created_ms: u64,
        why: String,
    ) -> Result<(), TransitionError> {
        if created_ms != self.state.created_ms {
            return Err(TransitionError::NoChange);
        }
        self.check_waits_for_child(token)?;
        self.state
            .outbox
            .retain(|entry| entry.message != SagaMessage::StartChild { token });
        let failure = Failure::refused(format!("the child saga can't be started: {why}"));
        self.fail_task(token.task, failure);
        self.advance();
        Ok(())
    }

    /// Completes or fails the step of a child that has closed. Sets `outcome_unknown` if the step fails although the
    /// child may have had effects.
    pub(super) fn child_closed(
        &mut self,
        token: TaskToken,
        outcome: SagaOutcome,
        output: Bytes,
    ) -> Result<(), TransitionError> {
        self.check_waits_for_child(token)?;
        self.record(
            Some(token.task.step),
            HistoryEntryKind::ChildClosed { outcome },
        );
        // The outbox may still contain the message that started the child, if its delivery was never
        // acknowledged. Remove the message. Otherwise, it would start the child again once the child's id is
        // free.
        self.state
            .outbox
            .retain(|entry| entry.message != SagaMessage::StartChild { token });

        let total_bytes = self
            .state
            .carried_bytes()
            .saturating_add(output.len() as u64);
        if outcome == SagaOutcome::Completed && total_bytes <= limits::MAX_SAGA_BYTES as u64 {
            self.complete_task(token.task, output);
        } else if outcome == SagaOutcome::Completed {
            // The child has taken effect, so the step's compensation must run.
            self.task_mut(token.task)?.outcome_unknown = true;
            let why = format!(
                "with the output of the child saga, the saga would have {total_bytes} bytes, over the limit of {}",
                limits::MAX_SAGA_BYTES
            );
            self.fail_task(token.task, Failure::invalid_result(why));
        } else {
            // A compensated or cancelled child has undone its steps. A terminated one has not.
            let did_nothing = outcome != SagaOutcome::Terminated;
            let task = self.task_mut(token.task)?;
            if !did_nothing {
                task.outcome_unknown = true;
            }
            let kind = outcome.name().to_owned();
            let message = format!("the child saga was {kind}");
            self.fail_task(
                token.task,
                Failure {
                    message,
                    kind,
                    is_final: true,
                    did_nothing,
                },
            );
        }
        self.advance();
        Ok(())
    }

    pub(super) fn message_delivered(&mut self, id: u64) -> Result<(), TransitionError> {
        let Some(index) = self.state.outbox.iter().position(|entry| entry.id == id) else {
            return Err(TransitionError::NoChange);
        };
        self.state.outbox.remove(index);
        self.change.must_store = true;
        Ok(())
    }
}
