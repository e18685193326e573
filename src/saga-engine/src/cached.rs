//! The copy of a saga that an engine keeps in memory.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::definition_cache::share_bytes;
use crate::wire::Payloads;
use kvorum_runtime::{CacheTicket, LockedObject};
use kvorum_saga_core::{CommittedStep, Definition, Failure, SagaState, StepState};
use kvorum_types::Timestamp;

pub(super) struct CachedSaga {
    pub(super) state: SagaState,
    pub(super) definition: Arc<Definition>,
    pub(super) payloads: Payloads,
    /// The commit timestamp of the state row.
    pub(super) stored_ts: Timestamp,
    /// The timestamp at which this copy in memory was last known to match the saga's stored rows.
    pub(super) as_of: Timestamp,
    /// The time on this node's clock at which `as_of` was determined.
    pub(super) checked_at: Instant,
    /// Records of steps that workers have completed with their own transactions, each with its key. Contains
    /// only records that are not part of `state` yet.
    pub(super) committed_steps: Vec<(Bytes, CommittedStep)>,
    /// Whether the saga was started by a user's transaction, and no engine has processed it yet.
    pub(super) started_by_txn: bool,
    /// The memory for the input, the outputs and the signals. `None` if there was no room for them, and they were
    /// dropped. The copy then only remembers the leases, and the saga must be read again before its next event.
    pub(super) memory: Option<CacheTicket>,
}

impl CachedSaga {
    /// Estimates the memory of this copy. All sagas of a definition share the memory of the definition.
    fn size_bytes(&self) -> usize {
        let tasks = self.state.steps.iter().flat_map(|step| [&step.action, &step.compensation, &step.check]);
        let failure_bytes = |failure: &Failure| failure.message.len() + failure.kind.len();
        let text_bytes = tasks.map(|task| task.worker.len() + task.failure.as_ref().map_or(0, failure_bytes));
        self.state.carried_bytes() as usize
            + self.state.steps.len() * size_of::<StepState>()
            + text_bytes.sum::<usize>()
            + share_bytes(&self.definition)
    }
}

/// A locked saga, or `None` if it isn't in memory. Unlocking it applies the node's budget for caches.
pub(super) struct LockedSaga(pub(super) LockedObject<CachedSaga>);

impl Deref for LockedSaga {
    type Target = Option<CachedSaga>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for LockedSaga {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Drop for LockedSaga {
    fn drop(&mut self) {
        let Some(saga) = self.0.as_mut() else { return };
        let size_bytes = saga.size_bytes();
        if saga.memory.take_if(|memory| !memory.resize(size_bytes)).is_none() {
            return;
        }
        match saga.state.has_running_task(&saga.definition) {
            true => (saga.payloads, saga.state.signals) = Default::default(),
            false => *self.0 = None,
        }
    }
}
