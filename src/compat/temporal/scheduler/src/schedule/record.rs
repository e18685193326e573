//! The stored state of a schedule.
//!
//! An *action* is one start of the schedule's workflow. Its *nominal* time comes from the specification, and its *due*
//! time adds the jitter. A *backfill* requests the actions of a range of times, and a *trigger* requests a single one.
//! The *overlap policy* decides what happens to an action while an earlier workflow is still running.
//!
//! A schedule does no I/O. Its caller, the *driver*, stores the record, and then starts or stops the workflows. An
//! action moves through these fields:
//!
//! ```text
//! due ── enqueue ──> waiting ── overlap policy ──> starting ── the driver starts the workflow ──> running
//! ```

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use kvorum_temporal_workflow::api::common::{Memo, Payloads, SearchAttributes, WorkflowExecution};
use kvorum_temporal_workflow::api::enums::ScheduleOverlapPolicy;
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::schedule::{
    ScheduleActionResult, SchedulePolicies, ScheduleSpec, ScheduleState,
};
use kvorum_temporal_workflow::api::workflow::NewWorkflowExecutionInfo;
use kvorum_temporal_workflow::calendar::{ActionTime, CompiledSpec};
use kvorum_temporal_workflow::{ObjectName, Proto};

/// The maximum number of actions that wait for the running workflow. Further actions are dropped.
pub(crate) const MAX_WAITING_ACTIONS: usize = 1000;

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ScheduleRecord {
    pub name: ObjectName,
    pub(super) definition: ScheduleDefinition,
    pub(super) memo: Option<Proto<Memo>>,
    pub(super) search_attributes: Option<Proto<SearchAttributes>>,
    pub(super) created_ms: u64,
    pub(super) updated_ms: Option<u64>,
    /// Increases with every change of the definition. It is the conflict token. It is 0 while an import holds the schedule.
    pub(super) revision: u64,
    pub(super) create_request_id: String,
    /// The ids of the latest updates and patches, so that repeated requests have no effect.
    pub(super) recent_request_ids: VecDeque<String>,

    /// All nominal times up to this one have been handled.
    pub(super) handled_until_ms: u64,
    pub(super) backfills: VecDeque<PendingBackfill>,
    /// The actions that are due, and that the overlap policy has not let start yet.
    pub(super) waiting: Vec<WaitingAction>,
    /// The starts that have been decided, and that the driver has yet to perform.
    pub(super) starting: VecDeque<PlannedStart>,
    /// The number of starts that were planned so far. It makes their request ids unique.
    pub(super) planned_count: u64,
    /// Workflows that were started with the policy `AllowAll` are not tracked.
    pub(super) running: Option<TrackedWorkflow>,

    pub(super) last_result: Option<Proto<Payloads>>,
    pub(super) last_failure: Option<Proto<Failure>>,
    pub(super) recent_actions: VecDeque<Proto<ScheduleActionResult>>,
    pub(super) counters: ScheduleCounters,
}

kvorum_types::stored!(ScheduleRecord);

/// The part of a schedule that an update replaces. All defaults are filled in.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ScheduleDefinition {
    pub(super) spec: Proto<ScheduleSpec>,
    pub(super) workflow: Proto<NewWorkflowExecutionInfo>,
    pub(super) policies: Proto<SchedulePolicies>,
    pub(super) state: Proto<ScheduleState>,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct ScheduleCounters {
    pub(super) started: i64,
    /// The times that were older than the catch-up window.
    pub(super) missed: i64,
    /// The actions that the overlap policy has discarded.
    pub(super) skipped: i64,
    /// The actions that didn't fit into the buffer, or exceeded the limited number of actions.
    pub(super) dropped: i64,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct PendingBackfill {
    pub(super) handled_until_ms: u64,
    pub(super) end_ms: u64,
    pub(super) overlap_policy: i32,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct WaitingAction {
    pub(super) nominal_ms: u64,
    pub(super) due_ms: u64,
    /// If it is unspecified, the schedule's current policy applies.
    pub(super) overlap_policy: i32,
    /// Whether a trigger or a backfill caused the action. Pauses and limits don't apply to such actions.
    pub(super) is_manual: bool,
}

impl WaitingAction {
    pub(super) fn manual(time: ActionTime, overlap_policy: i32) -> Self {
        Self {
            nominal_ms: time.nominal_ms,
            due_ms: time.due_ms,
            overlap_policy,
            is_manual: true,
        }
    }
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct PlannedStart {
    pub(super) action: WaitingAction,
    pub(super) workflow_id: String,
    pub(super) request_id: String,
    /// Whether the workflow becomes the schedule's running workflow.
    pub(super) is_tracked: bool,
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct TrackedWorkflow {
    pub(super) workflow_id: String,
    pub(super) first_run_id: String,
    /// The latest known run. Retries and continue-as-new create further runs.
    pub(super) run_id: String,
    /// A waiting action with the policy `CancelOther` or `TerminateOther` makes the driver stop this workflow. Once the
    /// workflow has received that request, this field has the policy, so that the request is not sent again.
    pub(super) stopped_for: Option<i32>,
}

impl TrackedWorkflow {
    pub(super) fn new(workflow_id: String, run_id: String) -> Self {
        Self {
            workflow_id,
            first_run_id: run_id.clone(),
            run_id,
            stopped_for: None,
        }
    }
}

impl ScheduleRecord {
    pub fn conflict_token(&self) -> Vec<u8> {
        self.revision.to_be_bytes().to_vec()
    }

    /// Returns the run whose progress the driver must report.
    pub fn tracked_run(&self) -> Option<WorkflowExecution> {
        let running = self.running.as_ref()?;
        Some(WorkflowExecution {
            workflow_id: running.workflow_id.clone(),
            run_id: running.run_id.clone(),
        })
    }

    pub(super) fn compiled_spec(&self) -> CompiledSpec {
        CompiledSpec::new(&self.definition.spec, xxh3_64(self.name.id.as_bytes()))
    }

    /// Whether the specification may cause actions now.
    pub(super) fn is_active(&self) -> bool {
        let state = &self.definition.state;
        !state.paused && (!state.limited_actions || state.remaining_actions > 0)
    }

    /// Whether the action waits for the end of a pause. Temporal discards such an action.
    pub(super) fn is_suspended(&self, action: &WaitingAction) -> bool {
        self.definition.state.paused && !action.is_manual
    }

    /// Returns the waiting actions that are not suspended.
    pub(super) fn eligible_actions(&self) -> impl Iterator<Item = &WaitingAction> {
        self.waiting
            .iter()
            .filter(|action| !self.is_suspended(action))
    }

    pub(super) fn overlap_policy(&self, action: &WaitingAction) -> ScheduleOverlapPolicy {
        match ScheduleOverlapPolicy::try_from(action.overlap_policy) {
            Ok(ScheduleOverlapPolicy::Unspecified) | Err(_) => {
                self.definition.policies.overlap_policy()
            }
            Ok(policy) => policy,
        }
    }

    pub(super) fn enqueue(&mut self, action: WaitingAction) {
        if self.waiting.len() < MAX_WAITING_ACTIONS {
            self.waiting.push(action);
            // As in Temporal, each new action makes the driver repeat its request to cancel or terminate the running
            // workflow, if a policy calls for one. The request may then reach a later run.
            if let Some(running) = &mut self.running {
                running.stopped_for = None;
            }
        } else {
            self.counters.dropped += 1;
        }
    }
}
