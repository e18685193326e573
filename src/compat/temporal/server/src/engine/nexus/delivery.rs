//! Delivers the Nexus messages in a workflow's outbox.
//!
//! With Nexus, a workflow (the *caller*) starts an operation at a named *endpoint*, whose *target* is a queue in some namespace.
//! A worker of this queue (the *handler*) serves it. A transition can't call other shards, so it leaves a message in its outbox:
//!
//! - `FindEndpoint` asks for the target of an endpoint.
//! - `SignalWithStart` executes the operation of the *system endpoint*, which the server handles without a worker.
//! - `Callbacks` sends the outcome of a handler's workflow or update to the callers that wait for it.
//!
//! After the delivery, another transition of the *sender*, the workflow that owns the outbox, *confirms* the message: it
//! stores the result.

use prost::{Message, Name};

use crate::calls::{NexusCall, WorkflowCall};
use crate::engine::state::WorkflowEngine;
use crate::tuning::BATCH_CALLBACKS;
use kvorum_temporal_workflow::api::common::{Link, Payload};
use kvorum_temporal_workflow::api::enums::TaskQueueType;
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::service::{
    SignalWithStartWorkflowExecutionRequest, SignalWithStartWorkflowExecutionResponse,
};
use kvorum_temporal_workflow::deployment::versioned_queue;
use kvorum_temporal_workflow::machine::MessageKey;
use kvorum_temporal_workflow::nexus::answer::{NexusAnswer, NexusOutcome};
use kvorum_temporal_workflow::nexus::callers::refusing_list;
use kvorum_temporal_workflow::nexus::endpoint::{name_of, target_of};
use kvorum_temporal_workflow::nexus::failures::handler_failure;
use kvorum_temporal_workflow::nexus::operation::{CallbackReceiver, NexusMessage, NexusTarget};
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName, Proto, checks, require};

impl WorkflowEngine {
    /// Delivers a message, and stores its result. After an error, the message is still in the outbox.
    pub(crate) async fn deliver_nexus(
        &self,
        sender: &ObjectName,
        key: MessageKey,
        message: &NexusMessage,
    ) -> ApiResult<()> {
        match message {
            NexusMessage::FindEndpoint { id, name } => {
                let target = self.find_target(sender, id, name).await?;
                self.advance(sender, |transition| {
                    transition.confirm_endpoint(key, target.as_ref())
                })
                .await
            }
            NexusMessage::SignalWithStart {
                request_id,
                link,
                input,
            } => {
                let answer = match self
                    .signal_with_start(&sender.namespace, request_id, link, input)
                    .await
                {
                    Err(error) if !error.is_temporary() => {
                        NexusAnswer::handler_failed("BAD_REQUEST", &error.message)
                    }
                    answer => answer?,
                };
                self.advance(sender, |transition| {
                    transition.confirm_system_operation(key, answer.clone())
                })
                .await
            }
            NexusMessage::Callbacks { outcome, receivers } => {
                let receipts = self
                    .send_callback_batch(&sender.namespace, receivers, outcome)
                    .await?;
                self.advance(sender, |transition| {
                    transition.confirm_callbacks(key, &receipts)
                })
                .await
            }
        }
    }

    /// Returns the queue that serves an endpoint, or the failure that the caller's workflow receives.
    ///
    /// An outer error is an error of this attempt, and leaves the message in the outbox. The inner result is the answer to the
    /// message.
    async fn find_target(
        &self,
        caller: &ObjectName,
        id: &str,
        name: &str,
    ) -> ApiResult<Result<NexusTarget, Failure>> {
        let endpoint = self.router.find_endpoint(id, name).await?;
        let not_registered = || handler_failure("NOT_FOUND", "endpoint not registered");
        let Some(endpoint) = &endpoint else {
            return Ok(Err(not_registered()));
        };
        let Some(worker) = target_of(endpoint) else {
            return Ok(Err(not_registered()));
        };
        let name = name_of(endpoint);

        let namespace = match self.routed_namespace(&worker.namespace).await {
            Err(error) if !error.is_temporary() => {
                return Ok(Err(handler_failure(
                    "UNAVAILABLE",
                    "the endpoint's target namespace doesn't exist",
                )));
            }
            result => result?,
        };
        // Without users, every client can reach the target's workers directly.
        let is_allowed_by_default = !self.has_users || caller.namespace == worker.namespace;
        if let Some(key) = refusing_list(
            &namespace.data,
            name,
            &caller.namespace,
            is_allowed_by_default,
        ) {
            let message = format!(
                "the namespace {:?} may not call the endpoint {name:?}, so this attempt was not sent. An administrator \
                 of the endpoint's target namespace can add it to the list {key}",
                caller.namespace
            );
            return Ok(Err(handler_failure("UNAUTHORIZED", &message)));
        }

        // The caller's workflow id selects the version of the handler's workers.
        let routing = namespace
            .deployments
            .routing(&worker.task_queue, TaskQueueType::Nexus);
        let version = routing.target(&caller.id);
        Ok(Ok(NexusTarget {
            namespace: worker.namespace.clone(),
            queue: versioned_queue(&worker.task_queue, version.as_ref()),
        }))
    }

    /// Sends an outcome to the first receivers. Returns the number of each callback that needs no further attempt, and its
    /// result: success or a permanent error.
    ///
    /// A temporary error ends the batch, and the remaining receivers stay in the message. The error is only returned if
    /// there are no results to store.
    async fn send_callback_batch(
        &self,
        namespace: &str,
        receivers: &[CallbackReceiver],
        outcome: &NexusOutcome,
    ) -> ApiResult<Vec<(u64, ApiResult<()>)>> {
        let mut receipts = Vec::new();
        for receiver in receivers.iter().take(BATCH_CALLBACKS) {
            match self.send_callback(namespace, receiver, outcome).await {
                Err(error) if error.is_temporary() => {
                    if receipts.is_empty() {
                        return Err(error);
                    }
                    break;
                }
                receipt => receipts.push((receiver.number, receipt)),
            }
        }
        Ok(receipts)
    }

    async fn send_callback(
        &self,
        namespace: &str,
        receiver: &CallbackReceiver,
        outcome: &NexusOutcome,
    ) -> ApiResult<()> {
        let address = receiver
            .address
            .as_ref()
            .ok_or_else(|| ApiError::invalid("invalid callback token"))?;
        let call = NexusCall::Callback(
            namespace.to_owned(),
            Box::new(receiver.clone()),
            outcome.clone(),
        );
        self.router
            .workflow(&address.caller, WorkflowCall::Nexus(call))
            .await
    }

    /// Executes the operation of the system endpoint, which only reaches the caller's namespace.
    async fn signal_with_start(
        &self,
        namespace: &str,
        request_id: &str,
        link: &Link,
        input: &Payload,
    ) -> ApiResult<NexusAnswer> {
        let mut request = SignalWithStartWorkflowExecutionRequest::decode(&input.data[..])
            .map_err(|error| ApiError::invalid(format!("the input is malformed: {error}")))?;
        let is_own = request.namespace.is_empty() || request.namespace == namespace;
        require!(
            is_own,
            "Namespace in request does not match the namespace of the caller"
        )?;
        request.namespace = namespace.to_owned();
        request.request_id = request_id.to_owned();
        request.links = vec![link.clone()];

        let (mut start, signal) = checks::signal_with_start(request)?;
        let namespace = self.router.namespace(namespace).await?;
        self.router
            .check_attributes(&namespace, &mut start.search_attributes)
            .await?;
        let response = self.router.signal_with_start(start, signal).await?;

        // The result of the operation is the encoded response.
        let metadata = [
            ("encoding".to_owned(), b"binary/protobuf".to_vec()),
            (
                "messageType".to_owned(),
                SignalWithStartWorkflowExecutionResponse::full_name().into_bytes(),
            ),
        ];
        let result = Payload {
            metadata: metadata.into(),
            data: response.encode_to_vec(),
            ..Payload::default()
        };
        let outcome = NexusOutcome::Completed(Some(Proto(result)));
        let links = response.signal_link.into_iter().collect();
        Ok(NexusAnswer::Finished(outcome, links))
    }
}
