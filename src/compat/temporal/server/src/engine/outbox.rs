//! Delivers the messages of a workflow to other workflows.

use std::collections::BTreeMap;

use futures::future::join_all;

use super::state::WorkflowEngine;
use crate::calls::WorkflowCall;
use crate::tuning::OUTBOX_BATCH_MESSAGES;
use kvorum_memory::REQUEST_COPIES;
use kvorum_process_driver::WorkKind;
use kvorum_temporal_workflow::machine::{MessageKey, MessageReceipt, OutboxMessage, Workflow};
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName};
use kvorum_types::codec;

/// The memory for the delivery of a message, in addition to its data.
const DELIVERY_BYTES: usize = 8 * 1024;

pub type OutboxMessages = Vec<(MessageKey, OutboxMessage)>;

pub fn next_batch(workflow: &Workflow) -> OutboxMessages {
    workflow
        .outbox()
        .take(OUTBOX_BATCH_MESSAGES)
        .map(|(key, message)| (*key, message.clone()))
        .collect()
}

impl WorkflowEngine {
    /// Sends a batch of messages, and removes those with a final result from the outbox. A permanent error is a final
    /// result too. Fails if there are only temporary errors.
    pub(super) async fn deliver_batch(
        &self,
        name: &ObjectName,
        batch: OutboxMessages,
    ) -> ApiResult<()> {
        let mut memory = self.driver.caches.work_memory(WorkKind::Coordination);
        let batch = &batch;
        memory.add(
            REQUEST_COPIES * codec::encode_message(batch).len() + DELIVERY_BYTES * batch.len(),
        )?;

        // Different receivers get their messages concurrently. Messages are identified by their index in the batch.
        let mut by_receiver: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, (_, message)) in batch.iter().enumerate() {
            by_receiver.entry(&message.to).or_default().push(index);
        }

        let deliveries = by_receiver
            .into_values()
            .map(|indexes| self.deliver_in_order(name, batch, indexes));
        let mut receipts: Vec<_> = join_all(deliveries).await.into_iter().flatten().collect();
        receipts.sort_by_key(|(index, _)| *index);

        // A message with a temporary error stays in the outbox, so only the other receipts are confirmed.
        let mut final_receipts: Vec<(usize, MessageReceipt)> = Vec::new();
        let mut temporary_error = None;
        for (index, receipt) in receipts {
            match receipt {
                Err(error) if error.is_temporary() => temporary_error = Some(error),
                receipt => final_receipts.push((index, receipt)),
            }
        }
        if final_receipts.is_empty()
            && let Some(error) = temporary_error
        {
            return Err(error);
        }

        let confirmed = self.advance(name, |transition| {
            for (index, receipt) in &final_receipts {
                let (key, message) = &batch[*index];
                transition.confirm(*key, message, receipt);
            }
        });
        confirmed.await
    }

    /// Delivers messages to one workflow, up to the first one that has to be retried.
    async fn deliver_in_order(
        &self,
        sender: &ObjectName,
        batch: &OutboxMessages,
        indexes: Vec<usize>,
    ) -> Vec<(usize, MessageReceipt)> {
        let mut receipts = Vec::new();
        for index in indexes {
            let (key, message) = &batch[index];
            let receipt = match message.nexus() {
                // An operation or a callback must not get lost, so every error causes a retry.
                Some(nexus) => match Box::pin(self.deliver_nexus(sender, *key, nexus)).await {
                    // `deliver_nexus` has stored the result itself, so `confirm` ignores this receipt.
                    Ok(()) => Ok(String::new()),
                    Err(error) => Err(ApiError::unavailable(error.message)),
                },
                None => {
                    let receiver = ObjectName::new(&sender.namespace, &message.to);
                    self.router
                        .workflow(&receiver, WorkflowCall::Receive(message.clone()))
                        .await
                }
            };
            let must_retry = receipt.as_ref().is_err_and(ApiError::is_temporary);
            receipts.push((index, receipt));
            if must_retry {
                break;
            }
        }
        receipts
    }
}
