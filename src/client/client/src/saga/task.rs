//! The task that a worker passes to a handler.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use crate::decode::variant;
use kvorum_definitions::saga::{Failure, TaskKind};
use kvorum_protocol::v1;
use kvorum_types::Result;

/// The details of one attempt at a task.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaTask {
    /// Identifies the attempt when its result or a heartbeat is reported.
    pub token: String,
    /// The saga's id.
    pub saga_id: String,
    /// The name of the definition.
    pub saga: String,
    /// The version of the definition.
    pub version: u32,
    /// The step's name.
    pub step: String,
    /// Whether to run the step's action, its compensation or its check.
    pub kind: TaskKind,
    /// The name of the handler to call.
    pub handler: String,
    /// The task's queue.
    pub queue: String,
    /// Whether the task is a transaction of this store.
    pub is_txn: bool,
    /// The number of the attempt, starting at 1.
    pub attempt: u32,
    /// Increases with each dispatched task of the saga, so that services can reject outdated requests.
    pub fencing_token: u64,
    /// A key that is the same for all attempts at the task.
    pub idempotency_key: String,
    /// The saga's input.
    pub input: Bytes,
    /// The outputs of the completed steps, by name.
    pub outputs: BTreeMap<String, Bytes>,
    /// The time limit of this attempt. After it, another attempt may start.
    pub lease_ms: u64,
    /// The maximum time between heartbeats. 0 if none are required.
    pub heartbeat_ms: u64,
}

impl SagaTask {
    pub(super) fn decode(task: v1::SagaTask) -> Result<Self> {
        Ok(Self {
            kind: variant(&task.kind, TaskKind::from_name)?,
            outputs: task.outputs.into_iter().collect(),
            token: task.token,
            saga_id: task.saga_id,
            saga: task.saga,
            version: task.version,
            step: task.step,
            handler: task.handler,
            queue: task.queue,
            is_txn: task.is_txn,
            attempt: task.attempt,
            fencing_token: task.fencing_token,
            idempotency_key: task.idempotency_key,
            input: task.input,
            lease_ms: task.lease_ms,
            heartbeat_ms: task.heartbeat_ms,
        })
    }
}

/// A task for a handler of a [`SagaWorker`](super::SagaWorker): one attempt at a step, at its compensation,
/// or at its check, which finds out whether the step took effect. Cheap to clone.
#[derive(Clone)]
pub struct Task {
    task: Arc<SagaTask>,
    cancelled: CancellationToken,
}

impl Task {
    pub(super) fn new(task: v1::SagaTask, cancelled: CancellationToken) -> Result<Self> {
        Ok(Self {
            task: Arc::new(SagaTask::decode(task)?),
            cancelled,
        })
    }

    /// Returns all details of the task.
    pub fn info(&self) -> &SagaTask {
        &self.task
    }

    /// Returns the id of the saga.
    pub fn saga_id(&self) -> &str {
        &self.task.saga_id
    }

    /// Returns the name of the step.
    pub fn step(&self) -> &str {
        &self.task.step
    }

    /// Returns the number of this attempt, starting with 1.
    pub fn attempt(&self) -> u32 {
        self.task.attempt
    }

    /// Returns the idempotency key. All attempts at a step have the same key. The step's compensation and its
    /// check have other keys. Pass the key to external services, so that they can recognise repeated
    /// requests.
    pub fn idempotency_key(&self) -> &str {
        &self.task.idempotency_key
    }

    /// Returns the saga's input.
    pub fn input(&self) -> &Bytes {
        &self.task.input
    }

    /// Decodes the saga's input from JSON.
    ///
    /// # Errors
    ///
    /// A permanent failure if the input is not valid JSON for `T`. The failure states that the attempt had no
    /// effect.
    pub fn input_json<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        from_json("the saga's input", &self.task.input)
    }

    /// Returns the output of an earlier step. A compensation can also read the output of its own step, if
    /// that output is known.
    pub fn output(&self, step: &str) -> Option<&Bytes> {
        self.task.outputs.get(step)
    }

    /// Decodes the output of an earlier step from JSON. Returns `None` if the step has not been completed.
    ///
    /// # Errors
    ///
    /// As for [`input_json`](Self::input_json).
    pub fn output_json<T: DeserializeOwned>(&self, step: &str) -> Result<Option<T>, Failure> {
        self.output(step)
            .map(|output| from_json("the step's output", output))
            .transpose()
    }

    /// Returns whether the attempt has been cancelled, because the saga is being compensated or another
    /// attempt may have started. Handlers that take long should check this from time to time.
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.is_cancelled()
    }

    /// Waits until the attempt is cancelled.
    pub async fn cancelled(&self) {
        self.cancelled.cancelled().await;
    }
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task")
            .field("saga", &self.task.saga_id)
            .field("step", &self.task.step)
            .field("kind", &self.task.kind)
            .field("attempt", &self.task.attempt)
            .finish_non_exhaustive()
    }
}

fn from_json<T: DeserializeOwned>(what: &str, json: &[u8]) -> Result<T, Failure> {
    kvorum_types::json::parse_json(json)
        .map_err(|error| Failure::refused(format!("{what} is not the expected JSON: {error}")))
}
