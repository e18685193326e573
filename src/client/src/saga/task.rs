//! The task that a worker passes to a handler.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::sync::CancellationToken;

use super::SagaTask;
use kvorum_definitions::saga::Failure;
use kvorum_types::{Error, Result};

/// A task for a handler of a [`SagaWorker`](super::SagaWorker): one attempt at a step, at its compensation,
/// or at its check, which finds out whether the step took effect. Cheap to clone.
#[derive(Clone)]
pub struct Task {
    task: Arc<SagaTask>,
    cancelled: CancellationToken,
}

impl Task {
    pub(super) fn new(task: SagaTask, cancelled: CancellationToken) -> Self {
        Self { task: Arc::new(task), cancelled }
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
        self.output(step).map(|output| from_json("the step's output", output)).transpose()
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
    serde_json::from_slice(json)
        .map_err(|error| Failure::refused(format!("{what} is not the expected JSON: {error}")))
}

pub(super) fn to_json<T: Serialize + ?Sized>(value: &T) -> Result<Bytes> {
    match serde_json::to_vec(value) {
        Ok(json) => Ok(json.into()),
        Err(error) => Err(Error::invalid(format!("the value can't be represented as JSON: {error}"))),
    }
}
