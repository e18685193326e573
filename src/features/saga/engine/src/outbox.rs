//! Delivery of messages between sagas: a parent starts, cancels or terminates its children, and a child
//! notifies its parent when it has ended.
//!
//! This is a [transactional outbox] without a message broker: the sender's engine delivers the messages
//! itself.
//!
//! A message stays in the outbox, which is part of the sender's stored state, until its delivery has been
//! recorded there. After a crash or a lost reply, a message may be sent again. A repeated message has no
//! effect.
//!
//! ```text
//! parent: step 2 starts -> outbox [StartChild]      child: ends -> outbox [NotifyParent]
//!         deliver to the child's shard                     deliver to the parent's shard
//!         outbox []                                        outbox []
//! ```
//!
//! [transactional outbox]: https://microservices.io/patterns/data/transactional-outbox.html

use bytes::Bytes;

use crate::cached::CachedSaga;
use crate::engine::SagaEngine;
use kvorum_memory::REQUEST_COPIES;
use kvorum_process_driver::WorkKind;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_request::What;
use kvorum_saga_core::{
    OutboxEntry, ParentSaga, SagaEvent, SagaMessage, SagaOutcome, StepKind, TaskToken, check_id,
};
use kvorum_types::{Error, ErrorKind, Result};

/// A copy of what is needed to deliver the messages of a saga, their *sender*.
pub struct OutboxContext {
    id: String,
    created_ms: u64,
    /// The children to which the messages go.
    children: Vec<Child>,
    /// The saga's input, which its children receive too.
    input: Bytes,
    /// The output of the last step that has one. The parent receives it.
    output: Bytes,
    priority: u8,
    parent: Option<ParentSaga>,
    outcome: Option<SagaOutcome>,
    messages: Vec<OutboxEntry>,
}

/// A child saga.
struct Child {
    /// The attempt of the parent's step that runs the child.
    token: TaskToken,
    id: String,
    key_prefix: String,
    /// The name and the version of the child's definition.
    name: String,
    version: u32,
}

/// What a parent asks of one of its children.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ChildAction {
    Start,
    Cancel,
    Terminate,
}

impl ChildAction {
    /// Returns the value for the field `end` of the request. All three actions use the same request.
    fn end_field(self) -> &'static str {
        match self {
            Self::Start => "",
            Self::Cancel => "cancel",
            Self::Terminate => "terminate",
        }
    }
}

impl OutboxContext {
    pub fn new(saga: &CachedSaga) -> Self {
        let CachedSaga {
            id,
            state,
            payloads,
            ..
        } = saga;
        Self {
            id: id.to_owned(),
            created_ms: state.created_ms,
            children: state
                .outbox
                .iter()
                .filter_map(|entry| receiving_child(saga, &entry.message))
                .collect(),
            input: payloads.input.clone(),
            output: payloads
                .outputs
                .last_key_value()
                .map(|(_, output)| output.clone())
                .unwrap_or_default(),
            priority: state.priority,
            parent: state.parent.clone(),
            outcome: state.outcome(),
            messages: state.outbox.clone(),
        }
    }

    /// Estimates the memory for this value, and for one request at a time.
    fn memory_bytes(&self) -> usize {
        const DELIVERY_BYTES: usize = 8 * 1024;
        const ENTRY_BYTES: usize = 256;
        let entries = self.messages.len() + self.children.len();
        DELIVERY_BYTES
            + ENTRY_BYTES * entries
            + REQUEST_COPIES * (self.input.len() + self.output.len())
    }
}

/// Returns the child to which `sender` sends a message, or `None` if the message is not for a child.
fn receiving_child(sender: &CachedSaga, message: &SagaMessage) -> Option<Child> {
    let token = match *message {
        SagaMessage::StartChild { token }
        | SagaMessage::CancelChild { token }
        | SagaMessage::TerminateChild { token } => token,
        SagaMessage::NotifyParent => return None,
    };
    let CachedSaga { id, state, .. } = sender;
    let index = token.task.step;
    let step = sender.definition.step(index)?;
    let StepKind::Child { saga, version } = &step.kind else {
        return None;
    };
    Some(Child {
        token,
        id: state.child_id(id, index, token.fence),
        key_prefix: state.child_key_prefix(id, index, &step.name),
        name: saga.clone(),
        version: version.unwrap_or_default(),
    })
}

impl SagaEngine {
    pub(crate) async fn deliver_all(&self, sender: &OutboxContext) -> Result<()> {
        let mut memory = self.driver.caches.work_memory(WorkKind::Coordination);
        memory.add(sender.memory_bytes())?;
        for entry in &sender.messages {
            self.deliver_message(sender, &entry.message).await?;
            let event = SagaEvent::MessageDelivered { id: entry.id };
            self.apply_event(&sender.id, event).await?;
        }
        Ok(())
    }

    async fn deliver_message(&self, sender: &OutboxContext, message: &SagaMessage) -> Result<()> {
        let (token, action) = match *message {
            SagaMessage::StartChild { token } => (token, ChildAction::Start),
            SagaMessage::CancelChild { token } => (token, ChildAction::Cancel),
            SagaMessage::TerminateChild { token } => (token, ChildAction::Terminate),
            SagaMessage::NotifyParent => return self.notify_parent(sender).await,
        };
        match self.send_to_child(sender, token, action).await {
            // The child was not started, and another attempt would fail too. So the step fails.
            Err(error) if error.kind == ErrorKind::Invalid && action == ChildAction::Start => {
                tracing::warn!(id = sender.id, %error, "can't start a child saga");
                let created_ms = sender.created_ms;
                let why = error.message;
                let event = SagaEvent::ChildStartFailed {
                    token,
                    created_ms,
                    why,
                };
                self.apply_event(&sender.id, event).await.map(drop)
            }
            // The child has already ended, or was never started.
            Err(error) if error.kind == ErrorKind::Invalid => Ok(()),
            result => result,
        }
    }

    async fn notify_parent(&self, sender: &OutboxContext) -> Result<()> {
        let (Some(parent), Some(outcome)) = (&sender.parent, sender.outcome) else {
            return Ok(());
        };
        let closed = v1::SagaChildClosed {
            parent: parent.id.clone(),
            parent_created_unix_ms: parent.created_ms,
            token: parent.token.to_text(&parent.id),
            outcome: outcome.name().to_owned(),
            output: sender.output.clone(),
        };
        match self
            .client
            .connection()
            .saga_request(&parent.id, What::ChildClosed(closed))
            .await
        {
            // The parent no longer exists, or its id belongs to a newer saga. So the message is no
            // longer needed.
            Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Sends the request that starts, cancels or terminates the child saga of the step that `token` names.
    async fn send_to_child(
        &self,
        sender: &OutboxContext,
        token: TaskToken,
        action: ChildAction,
    ) -> Result<()> {
        let child = sender.children.iter().find(|child| child.token == token);
        let Child {
            id,
            key_prefix,
            name,
            version,
            ..
        } = child.ok_or_else(|| Error::invalid("the step is not a child saga"))?;
        check_id(id)?;
        let start = v1::SagaStart {
            id: id.clone(),
            name: name.clone(),
            version: *version,
            input: sender.input.clone(),
            priority: u32::from(sender.priority),
            ..v1::SagaStart::default()
        };
        let child = v1::SagaChildStart {
            start: Some(start),
            parent: sender.id.clone(),
            parent_created_unix_ms: sender.created_ms,
            token: token.to_text(&sender.id),
            end: action.end_field().to_owned(),
            key_prefix: key_prefix.clone(),
        };
        self.client
            .connection()
            .saga_request(id, What::StartChild(child))
            .await
            .map(drop)
    }
}
