//! The formats in which earlier programs have stored sagas: version 1, and that of commit ea700281, whose sagas arrive
//! through backups.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::rows::encode_history;
use super::{
    Failure, HistoryEntry, HistoryEntryKind, KeyScope, OutboxEntry, ParentSaga, PauseCause,
    SagaOutcome, SagaPhase, SagaState, Signal, StepState, TaskKind, TaskState,
};
use kvorum_definitions::saga::keys::{SAGA_CLOSED, SAGA_HISTORY, SAGA_OPEN};
use kvorum_types::Result;
use kvorum_types::codec::keyspace::PARTITIONED;
use kvorum_types::codec::{self, Replaces};

#[derive(Serialize, Deserialize)]
pub(super) struct SagaStateV1<Step = StepState> {
    name: String,
    version: u32,
    created_ms: u64,
    closed_ms: u64,
    priority: u8,
    attributes: BTreeMap<String, String>,
    parent: Option<ParentSaga>,
    input_hash: u64,
    phase: SagaPhase,
    stage: usize,
    pause: Option<PauseCause>,
    paused_ms: u64,
    reason: String,
    deadline_ms: Option<u64>,
    steps: Vec<Step>,
    fence: u64,
    history_len: u64,
    input_bytes: u64,
    signals: Vec<Signal>,
    seen_requests: Vec<u128>,
    outbox: Vec<OutboxEntry>,
    last_message_id: u64,
}

impl<Step: Into<StepState>> From<SagaStateV1<Step>> for SagaState {
    fn from(old: SagaStateV1<Step>) -> Self {
        Self {
            name: old.name,
            version: old.version,
            created_ms: old.created_ms,
            closed_ms: old.closed_ms,
            priority: old.priority,
            attributes: old.attributes,
            parent: old.parent,
            input_hash: old.input_hash,
            phase: old.phase,
            stage: old.stage,
            pause: old.pause,
            paused_ms: old.paused_ms,
            reason: old.reason,
            deadline_ms: old.deadline_ms,
            steps: old.steps.into_iter().map(Into::into).collect(),
            fence: old.fence,
            history_len: old.history_len,
            input_bytes: old.input_bytes,
            signals: old.signals,
            seen_requests: old.seen_requests,
            outbox: old.outbox,
            last_message_id: old.last_message_id,
            key_scope: KeyScope::StartTime,
            started_children: BTreeMap::new(),
        }
    }
}

impl Replaces<SagaStateV1> for SagaState {
    /// No node of version 1 runs beside this program.
    fn to_previous(&self) -> Option<SagaStateV1> {
        None
    }
}

type PrereleaseSagaState = SagaStateV1<PrereleaseStep>;

#[derive(Serialize, Deserialize)]
struct PrereleaseStep {
    action: TaskState,
    compensation: TaskState,
    check: TaskState,
    output_bytes: u64,
}

impl From<PrereleaseStep> for StepState {
    fn from(old: PrereleaseStep) -> Self {
        Self {
            action: old.action,
            compensation: old.compensation,
            check: old.check,
            output_bytes: old.output_bytes,
            generation: 0,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct PrereleaseHistoryRow(Vec<PrereleaseEntry>);

#[derive(Serialize, Deserialize)]
struct PrereleaseEntry {
    at_ms: u64,
    step: Option<usize>,
    #[serde(with = "PrereleaseEntryKind")]
    kind: HistoryEntryKind,
}

/// The variants of [`HistoryEntryKind`], with the last two in the opposite order.
#[derive(Serialize, Deserialize)]
#[serde(remote = "HistoryEntryKind")]
enum PrereleaseEntryKind {
    Started,
    Waiting,
    Dispatched {
        kind: TaskKind,
        attempt: u32,
        worker: String,
    },
    Returned {
        kind: TaskKind,
    },
    Completed {
        kind: TaskKind,
        attempt: u32,
    },
    AttemptFailed {
        kind: TaskKind,
        attempt: u32,
        failure: Failure,
        backoff_ms: u64,
    },
    Failed {
        kind: TaskKind,
        attempts: u32,
        failure: Failure,
    },
    Withdrawn {
        kind: TaskKind,
    },
    Signalled {
        name: String,
    },
    Compensating {
        reason: String,
    },
    CancelRequested {
        reason: String,
    },
    TooLateToCompensate,
    TimedOut,
    Paused {
        reason: String,
    },
    Resumed,
    RetryRequested,
    Resolved {
        is_done: bool,
    },
    ResetRequested,
    ResetCompleted,
    ChildClosed {
        outcome: SagaOutcome,
    },
    OutputOmitted {
        size_bytes: u64,
    },
    Closed {
        outcome: SagaOutcome,
        not_compensated: Vec<String>,
    },
}

kvorum_types::stored!(SagaStateV1, PrereleaseSagaState, PrereleaseHistoryRow);

/// Converts the value of a row that commit ea700281 has written. The values of rows other than the states and histories
/// of sagas are returned unchanged.
///
/// # Errors
///
/// `Corrupt` if the value is malformed.
pub fn convert_prerelease_row(key: &[u8], value: Bytes) -> Result<Bytes> {
    match key {
        [PARTITIONED, _, SAGA_OPEN | SAGA_CLOSED, ..] => {
            let old: PrereleaseSagaState = codec::decode(&value, "the state of a saga")?;
            let state = SagaState {
                key_scope: KeyScope::Prerelease,
                ..old.into()
            };
            Ok(state.encode())
        }
        [PARTITIONED, _, SAGA_HISTORY, ..] => {
            let PrereleaseHistoryRow(old) = codec::decode(&value, "the history of a saga")?;
            let convert =
                |PrereleaseEntry { at_ms, step, kind }| HistoryEntry { at_ms, step, kind };
            Ok(encode_history(&Vec::from_iter(
                old.into_iter().map(convert),
            )))
        }
        _ => Ok(value),
    }
}
