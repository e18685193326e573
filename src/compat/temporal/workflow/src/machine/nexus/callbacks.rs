//! The handler's side of Nexus operations: attaches callbacks, and sends an outcome to them.
//!
//! The *handler* of an operation starts a workflow or an update, and attaches a *callback* to it: the address to which
//! the outcome must be sent. A *chain* consists of a run and those that continue it, such as its retries.
//!
//! A callback belongs to a run or to one of its updates. An empty `update_id` stands for the run.
//!
//! ```text
//! Standby (waiting) ── the outcome is in the outbox ──> Scheduled ── delivered ──> Succeeded or Failed
//! ```

use prost::Message;

use crate::api::common::Callback;
use crate::api::enums::CallbackState;
use crate::api::history::workflow_execution_options_updated_event_attributes::WorkflowUpdateOptionsUpdate;
use crate::api::history::{
    HistoryEvent, WorkflowExecutionOptionsUpdatedEventAttributes as OptionsUpdated,
};
use crate::api::update;
use crate::error::ApiResult;
use crate::limits::{MAX_CALLBACKS, MAX_CALLBACKS_BYTES};
use crate::machine::retry::cut_causes;
use crate::machine::state::{MessageBody, MessageKey, UpdateProgress};
use crate::machine::transition::WorkflowTransition;
use crate::machine::updates::abandoned_update;
use crate::nexus::answer::NexusOutcome;
use crate::nexus::callback::{CallbackAddress, operation_token};
use crate::nexus::failures::callback_failure;
use crate::nexus::operation::{AttachedCallback, CallbackReceiver, NexusMessage};
use crate::time::timestamp;

fn is_waiting(callback: &AttachedCallback) -> bool {
    callback.info.state() == CallbackState::Standby
}

/// Returns the event that attaches callbacks to an update, or to the run if `update_id` is empty.
fn attachment(
    update_id: &str,
    request_id: &str,
    attached_completion_callbacks: Vec<Callback>,
) -> OptionsUpdated {
    let update_id = update_id.to_owned();
    let attached_request_id = request_id.to_owned();
    if update_id.is_empty() {
        return OptionsUpdated {
            attached_request_id,
            attached_completion_callbacks,
            ..Default::default()
        };
    }

    let update = WorkflowUpdateOptionsUpdate {
        update_id,
        attached_request_id,
        attached_completion_callbacks,
    };
    OptionsUpdated {
        workflow_update_options: vec![update],
        ..Default::default()
    }
}

impl WorkflowTransition<'_> {
    /// Checks that the run has room for further callbacks.
    pub(crate) fn check_callback_limit(&self, added: &[Callback]) -> ApiResult<()> {
        if added.is_empty() {
            return Ok(());
        }

        let count = self.workflow.callbacks.len();
        let attached = self
            .workflow
            .callbacks
            .values()
            .filter_map(|attached| attached.info.callback.as_ref());
        let size_bytes: usize = attached.chain(added).map(Message::encoded_len).sum();
        require!(
            count + added.len() <= MAX_CALLBACKS && size_bytes <= MAX_CALLBACKS_BYTES,
            precondition,
            "cannot attach more than {MAX_CALLBACKS} callbacks or {MAX_CALLBACKS_BYTES} bytes of callbacks to a \
             workflow ({count} callbacks already attached)"
        )
    }

    /// Attaches a request's callbacks to a known update, unless the response can contain the outcome already.
    pub(crate) fn attach_to_update(
        &mut self,
        id: &str,
        request: Option<&update::Request>,
    ) -> ApiResult<()> {
        let Some(request) = request else {
            return Ok(());
        };

        let callbacks = &request.completion_callbacks;
        let are_attached = callbacks
            .iter()
            .all(|callback| self.workflow.has_callback(Some(callback), id));
        if are_attached || !self.run().is_running() {
            return Ok(());
        }

        match self.workflow.update(id) {
            // Admission has no event. The callbacks enter the history with the event that accepts the update.
            Some(UpdateProgress::Admitted { .. }) => {
                self.check_callback_limit(callbacks)?;
                self.workflow
                    .add_update_callbacks(Some(request), timestamp(self.now_ms));
            }
            Some(UpdateProgress::Accepted(_)) => {
                self.check_callback_limit(callbacks)?;
                let event = self.event(attachment(id, &request.request_id, callbacks.clone()));
                self.deliver(HistoryEvent {
                    worker_may_ignore: true,
                    links: request.links.clone(),
                    ..event
                });
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the callbacks that have not been sent yet.
    pub(crate) fn waiting_callbacks(&self) -> Vec<AttachedCallback> {
        self.workflow
            .callbacks
            .values()
            .filter(|attached| is_waiting(attached))
            .cloned()
            .collect()
    }

    /// Returns the callbacks that the next run of the chain takes over.
    pub(crate) fn inherited_callbacks(&self) -> Vec<Callback> {
        let of_run = self
            .waiting_callbacks()
            .into_iter()
            .filter(|attached| attached.update_id.is_empty());
        of_run
            .filter_map(|attached| attached.info.0.callback)
            .collect()
    }

    /// Gives the run that a reset has created the waiting callbacks of the run that it replaces.
    pub(crate) fn adopt_callbacks(&mut self, waiting: Vec<AttachedCallback>) {
        for attached in waiting {
            let callback = attached.info.0.callback;
            if self
                .workflow
                .has_callback(callback.as_ref(), &attached.update_id)
            {
                continue;
            }

            let callbacks = callback.into_iter().collect();
            let event = self.event(attachment(&attached.update_id, "", callbacks));
            self.append(HistoryEvent {
                worker_may_ignore: true,
                ..event
            });
        }

        // The new run doesn't know some of the updates, so their callbacks would wait forever.
        self.abandon_update_callbacks(|progress| progress.is_none());
    }

    /// Sends the callbacks of a run that is about to close. `last_event` is `None` if the chain continues.
    pub(crate) fn close_callbacks(&mut self, last_event: Option<&HistoryEvent>) {
        self.abandon_update_callbacks(|_| true);
        if let Some(event) = last_event {
            self.send_callbacks("", || NexusOutcome::of_run(event.attributes.as_ref()));
        }
    }

    /// Fails the waiting callbacks of the updates that will never complete. `is_lost` decides this from the progress of an
    /// update, which is `None` if the run doesn't know the update.
    fn abandon_update_callbacks(&mut self, is_lost: fn(Option<&UpdateProgress>) -> bool) {
        for AttachedCallback { update_id, .. } in self.waiting_callbacks() {
            let belongs_to_run = update_id.is_empty();
            if belongs_to_run {
                continue;
            }

            match self.workflow.update(&update_id) {
                // Completing an update sends its callbacks. So this one can only be waiting because a reset has copied
                // the completed update from an earlier run. That run has sent the outcome, so drop the callback.
                Some(UpdateProgress::Completed(_)) => self
                    .workflow
                    .callbacks
                    .retain(|attached| attached.update_id != update_id),
                progress if is_lost(progress) => {
                    self.end_update_callbacks(&update_id, || {
                        NexusOutcome::failed(abandoned_update())
                    });
                }
                _ => {}
            }
        }
    }

    /// Sends or drops the callbacks of an update that is about to end.
    ///
    /// If no worker has accepted the update yet, the handler's call that has requested it is still waiting. The response
    /// to this call contains the outcome, so the callbacks are dropped. This doesn't apply to an update that a reset has
    /// admitted again, which has no `request`.
    pub(crate) fn end_update_callbacks(
        &mut self,
        id: &str,
        outcome: impl FnOnce() -> NexusOutcome,
    ) {
        if let Some(UpdateProgress::Admitted {
            request: Some(_), ..
        }) = self.workflow.update(id)
        {
            self.workflow
                .callbacks
                .retain(|attached| attached.update_id != id || !is_waiting(attached));
        } else {
            self.send_callbacks(id, outcome);
        }
    }

    /// Puts a message with the outcome into the outbox, for the waiting callbacks of an update, or of the run if
    /// `update_id` is empty.
    fn send_callbacks(&mut self, update_id: &str, outcome: impl FnOnce() -> NexusOutcome) {
        let mut receivers = Vec::new();
        for (number, attached) in self.workflow.callbacks.iter() {
            if attached.update_id != update_id || !is_waiting(attached) {
                continue;
            }
            let callback = attached.info.callback.as_ref();
            receivers.push(CallbackReceiver {
                number: *number,
                address: callback.and_then(CallbackAddress::of),
                token: callback.map_or("", operation_token).to_owned(),
                link: attached.link.clone(),
            });
        }

        let Some(first) = receivers.first() else {
            return;
        };

        // The message needs a position in the outbox that no other message of the run has. Other messages use positive
        // event ids. A callback is sent only once, so the negated number of the first receiver is unique.
        let position = -first.number.cast_signed();
        for receiver in &receivers {
            if let Some(callback) = self.workflow.callbacks.get_mut(&receiver.number) {
                callback.info.set_state(CallbackState::Scheduled);
            }
        }

        let mut outcome = outcome();
        if let NexusOutcome::Failed(failure) = &mut outcome {
            cut_causes(failure);
        }
        self.workflow
            .send_nexus(position, NexusMessage::Callbacks { outcome, receivers });
    }

    /// Removes receivers from the message `key`. `receipts` contains the number of each callback, and its final result.
    pub fn confirm_callbacks(&mut self, key: MessageKey, receipts: &[(u64, ApiResult<()>)]) {
        let workflow = &mut *self.workflow;
        let Some(entry) = workflow.outbox.get_mut(&key) else {
            return;
        };
        let MessageBody::Nexus(message) = &mut entry.body else {
            return;
        };
        let NexusMessage::Callbacks { receivers, .. } = &mut **message else {
            return;
        };

        receivers.retain(|receiver| {
            receipts
                .iter()
                .all(|(number, _)| *number != receiver.number)
        });
        if receivers.is_empty() {
            workflow.outbox.remove(&key);
        }

        // Only the callbacks of the latest run are still stored.
        let (run_number, _) = key;
        if run_number != workflow.head.runs {
            return;
        }

        for (number, receipt) in receipts {
            let Some(AttachedCallback { info, .. }) = workflow.callbacks.get_mut(number) else {
                continue;
            };
            info.set_state(if receipt.is_ok() {
                CallbackState::Succeeded
            } else {
                CallbackState::Failed
            });
            info.attempt = 1;
            info.last_attempt_complete_time = timestamp(self.now_ms);
            info.last_attempt_failure = receipt
                .as_ref()
                .err()
                .map(|error| callback_failure(&error.message));
        }
    }
}
