//! Task tokens. A worker receives one with each task, and sends it back with the result.

use serde::{Deserialize, Serialize};

use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::keys::ObjectName;
use kvorum_types::codec;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerToken {
    pub workflow: ObjectName,
    /// In a token built from a `...ById` request, an empty run id means the current run.
    pub run_id: String,
    pub task: TokenTask,
}

/// Workers keep tokens during upgrades, so add new variants only at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TokenTask {
    /// Contains a number that uniquely identifies the workflow task within its run.
    Workflow(u64),
    Activity {
        scheduled_id: i64,
        /// Unlike the number of the attempt, this number is never reset.
        start: u64,
    },
    /// The current attempt of the activity with this id.
    ActivityId(String),
    Query(u128),
    /// A request of a Nexus operation. The token names the caller, but a worker of the handler has it.
    Nexus {
        scheduled_id: i64,
        dispatch: u64,
    },
}

impl WorkerToken {
    pub fn encode(&self) -> Vec<u8> {
        codec::encode_message(self)
    }

    /// Decodes a token. Unless `namespace` is empty, the token must belong to it.
    pub fn decode(token: &[u8], namespace: &str) -> ApiResult<Self> {
        require!(!token.is_empty(), "Task token not set on request.")?;
        let token: Self =
            codec::decode_message(token, "the task token").map_err(|_| malformed())?;
        checks::id("WorkflowId", token.workflow.public_id()).map_err(|_| malformed())?;
        checks::run_id(&token.run_id).map_err(|_| malformed())?;

        let is_same = namespace.is_empty() || namespace == token.workflow.namespace;
        require!(
            is_same,
            "Operation requested with a token from a different namespace."
        )?;
        Ok(token)
    }
}

/// The error for a token that can't be decoded, or that belongs to another kind of task.
pub fn malformed() -> ApiError {
    ApiError::invalid("Error deserializing task token.")
}
