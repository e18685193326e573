//! Checks and applies the requests that create and change a schedule. A rejected request changes nothing.
//!
//! The *specification* of a schedule yields times, and each time causes an *action*: one start of the workflow. A
//! schedule is *active* unless it is paused, or has used up a limited number of actions. An action is *overdue* if its
//! time has passed but has not been handled yet, for example after an outage.

use prost::Message;

use super::record::{PendingBackfill, ScheduleDefinition, ScheduleRecord, WaitingAction};
use crate::tuning::REMEMBERED_REQUEST_IDS;
use kvorum_temporal_workflow::api::common::{Memo, SearchAttributes};
use kvorum_temporal_workflow::api::enums::{
    ScheduleOverlapPolicy, TaskQueueKind, WorkflowIdReusePolicy,
};
use kvorum_temporal_workflow::api::schedule::{Schedule, SchedulePatch, schedule_action};
use kvorum_temporal_workflow::api::workflow::NewWorkflowExecutionInfo;
use kvorum_temporal_workflow::api::{details, service};
use kvorum_temporal_workflow::attributes::AttributeValue;
use kvorum_temporal_workflow::calendar::{ActionTime, canonical_spec};
use kvorum_temporal_workflow::deployment::check_override;
use kvorum_temporal_workflow::limits::{MAX_ID_BYTES, MAX_PAYLOAD_BYTES};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{duration, optional_ms, unix_ms};
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName, Proto, checks, require};

/// Temporal implements a schedule as a workflow whose id has this prefix. Its error messages show that id.
const ID_PREFIX: &str = "temporal-sys-scheduler:";

/// The length of the time that is appended to the id of each workflow.
const ID_SUFFIX_BYTES: usize = "-2026-12-17T19:24:30Z".len();
// The whole record is written for each action, so it must stay small.
const MAX_DEFINITION_BYTES: usize = MAX_PAYLOAD_BYTES;
const MAX_SPEC_BYTES: usize = 64 * 1024;
const MAX_MEMO_BYTES: usize = 256 * 1024;
const MAX_NOTE_BYTES: usize = 16 * 1024;
const MAX_BACKFILLS: usize = 1000;
const DEFAULT_CATCHUP_WINDOW_MS: u64 = 365 * 24 * 3_600_000;
const MIN_CATCHUP_WINDOW_MS: u64 = 10_000;

pub fn schedule_not_found(id: &str) -> ApiError {
    ApiError::not_found(format!("workflow not found for ID: {ID_PREFIX}{id}"))
}

pub fn check_schedule_id(id: &str) -> ApiResult<()> {
    require!(!id.is_empty(), "ScheduleId is not set on request.")?;
    checks::size("WorkflowId", ID_PREFIX.len() + id.len(), MAX_ID_BYTES)
}

impl ScheduleRecord {
    pub fn create(
        mut request: service::CreateScheduleRequest,
        namespace: &Namespace,
        now_ms: u64,
    ) -> ApiResult<Self> {
        check_schedule_id(&request.schedule_id)?;
        checks::id("RequestId", &request.request_id)?;
        check_labels(&request.memo, &mut request.search_attributes, namespace)?;
        let mut record = Self {
            name: ObjectName::new(&namespace.name, &request.schedule_id),
            definition: definition(request.schedule.unwrap_or_default(), namespace)?,
            memo: request.memo.map(Proto),
            search_attributes: request.search_attributes.map(Proto),
            created_ms: now_ms,
            revision: 1,
            create_request_id: request.request_id,
            handled_until_ms: now_ms,
            ..Self::default()
        };
        let no_request_id = "";
        record.patch(
            request.initial_patch.unwrap_or_default(),
            no_request_id,
            now_ms,
        )?;
        Ok(record)
    }

    /// Answers a request to create this schedule again. Only a repetition of the original request succeeds.
    pub fn check_repeated_create(&self, request_id: &str) -> ApiResult<()> {
        if request_id == self.create_request_id {
            return Ok(());
        }
        let message = format!("schedule {:?} is already registered", self.name.id);
        Err(ApiError::already_exists(
            message,
            &details::WorkflowExecutionAlreadyStartedFailure::default(),
        ))
    }

    pub fn update(
        &mut self,
        mut request: service::UpdateScheduleRequest,
        namespace: &Namespace,
        now_ms: u64,
    ) -> ApiResult<()> {
        if self.is_repeated(&request.request_id)? {
            return Ok(());
        }

        let is_current =
            request.conflict_token.is_empty() || request.conflict_token == self.conflict_token();
        require!(is_current, precondition, "mismatched conflict token")?;
        check_labels(&request.memo, &mut request.search_attributes, namespace)?;
        let definition = definition(request.schedule.unwrap_or_default(), namespace)?;

        self.replace_definition(definition, now_ms)?;
        if let Some(memo) = request.memo {
            self.memo = Some(Proto(memo));
        }
        if let Some(attributes) = request.search_attributes {
            self.search_attributes = Some(Proto(attributes));
        }
        self.updated_ms = Some(now_ms);
        self.revision += 1;
        self.remember(&request.request_id);
        Ok(())
    }

    /// Replaces the definition, and decides what becomes of the times that have passed but have not been handled.
    fn replace_definition(&mut self, definition: ScheduleDefinition, now_ms: u64) -> ApiResult<()> {
        let will_be_paused = definition.state.paused;
        let keeps_times = definition.spec == self.definition.spec && self.is_active();
        if keeps_times {
            // The overdue actions stay valid. But an unpause would skip them, so enqueue them before a pause.
            if will_be_paused {
                self.enqueue_due_times(now_ms);
            }
            self.definition = definition;
            return Ok(());
        }

        // The specification is new, or the schedule was inactive. In both cases, its past times must cause no actions.
        // Before they are skipped, enqueue the actions that are overdue under the old definition. Only an update that
        // pauses the schedule may lose some of these.
        if !will_be_paused {
            self.check_overdue_actions_fit(now_ms)?;
        }
        self.enqueue_due_times(now_ms);
        self.definition = definition;
        self.skip_past_times(now_ms);
        Ok(())
    }

    /// Fails if more actions are overdue than one call of `enqueue_due_times` takes. An update that changes the times
    /// makes one such call, and then skips all past times. So it would lose the remaining actions.
    fn check_overdue_actions_fit(&self, now_ms: u64) -> ApiResult<()> {
        if !self.is_active() {
            return Ok(());
        }
        let mut trial = self.clone();
        trial.enqueue_due_times(now_ms);
        let next = trial.compiled_spec().after(trial.handled_until_ms).next();
        if next.is_none_or(|time| time.due_ms > now_ms) {
            return Ok(());
        }
        Err(ApiError::unavailable(
            "the schedule is catching up with overdue actions, which new times would drop. Nothing was changed: retry \
             later, or pause the schedule to skip them",
        ))
    }

    pub fn patch(&mut self, patch: SchedulePatch, request_id: &str, now_ms: u64) -> ApiResult<()> {
        if self.is_repeated(request_id)? {
            return Ok(());
        }

        checks::size(
            "Notes",
            patch.pause.len().max(patch.unpause.len()),
            MAX_NOTE_BYTES,
        )?;
        let has_capacity = self.backfills.len() + patch.backfill_request.len() <= MAX_BACKFILLS;
        require!(
            has_capacity,
            precondition,
            "a schedule can have at most {MAX_BACKFILLS} unfinished backfills"
        )?;

        if let Some(trigger) = patch.trigger_immediately {
            let time_ms = if trigger.scheduled_time.is_some() {
                unix_ms(&trigger.scheduled_time)
            } else {
                now_ms
            };
            let time = ActionTime {
                nominal_ms: time_ms,
                due_ms: time_ms,
            };
            self.enqueue(WaitingAction::manual(time, trigger.overlap_policy));
        }

        for backfill in &patch.backfill_request {
            self.backfills.push_back(PendingBackfill {
                // Both ends of the range are included.
                handled_until_ms: unix_ms(&backfill.start_time).saturating_sub(1),
                end_ms: unix_ms(&backfill.end_time),
                overlap_policy: backfill.overlap_policy,
            });
        }

        // A patch asks for a pause or an unpause by setting the notes for it.
        if !patch.pause.is_empty() {
            self.set_paused(true, patch.pause, now_ms);
        }
        if !patch.unpause.is_empty() {
            self.set_paused(false, patch.unpause, now_ms);
        }
        self.remember(request_id);
        Ok(())
    }

    fn set_paused(&mut self, paused: bool, notes: String, now_ms: u64) {
        if !self.is_active() {
            // The times that have passed while the schedule was paused, or had no actions left, must cause no actions.
            self.skip_past_times(now_ms);
        } else if paused {
            // After an outage, times from before the pause can still be unhandled. Enqueue their actions now, because
            // the unpause would skip them.
            self.enqueue_due_times(now_ms);
        }
        self.definition.state.paused = paused;
        self.definition.state.notes = notes;
        self.revision += 1;
    }

    fn is_repeated(&self, request_id: &str) -> ApiResult<bool> {
        checks::length("RequestId", request_id)?;
        Ok(self
            .recent_request_ids
            .iter()
            .any(|known| known == request_id))
    }

    fn remember(&mut self, request_id: &str) {
        if !request_id.is_empty() {
            self.recent_request_ids.truncate(REMEMBERED_REQUEST_IDS - 1);
            self.recent_request_ids.push_front(request_id.to_owned());
        }
    }
}

/// Checks the memo and the search attributes of the schedule itself, and removes attributes without a value.
fn check_labels(
    memo: &Option<Memo>,
    attributes: &mut Option<SearchAttributes>,
    namespace: &Namespace,
) -> ApiResult<()> {
    checks::size(
        "Memo",
        memo.as_ref().map_or(0, Memo::encoded_len),
        MAX_MEMO_BYTES,
    )?;
    namespace.check_search_attributes(attributes)?;
    if let Some(attributes) = attributes {
        attributes.indexed_fields.retain(|name, payload| {
            let values = namespace
                .attribute_type(name)
                .and_then(|value_type| AttributeValue::decode(payload, value_type));
            values.is_some_and(|values| !values.is_empty())
        });
    }
    Ok(())
}

/// Checks a requested schedule, and fills in its defaults.
fn definition(schedule: Schedule, namespace: &Namespace) -> ApiResult<ScheduleDefinition> {
    checks::size("Schedule", schedule.encoded_len(), MAX_DEFINITION_BYTES)?;
    let spec = canonical_spec(schedule.spec.unwrap_or_default())?;

    // The structured form of a cron string is larger than its text.
    checks::size("ScheduleSpec", spec.encoded_len(), MAX_SPEC_BYTES)?;
    let Some(schedule_action::Action::StartWorkflow(mut workflow)) =
        schedule.action.and_then(|action| action.action)
    else {
        return Err(ApiError::invalid("The schedule has no action."));
    };

    check_workflow(&mut workflow)?;
    namespace.check_search_attributes(&mut workflow.search_attributes)?;
    let mut policies = schedule.policies.unwrap_or_default();
    if policies.overlap_policy() == ScheduleOverlapPolicy::Unspecified {
        policies.set_overlap_policy(ScheduleOverlapPolicy::Skip);
    }

    let window_ms = optional_ms(&policies.catchup_window).unwrap_or(DEFAULT_CATCHUP_WINDOW_MS);
    policies.catchup_window = duration(window_ms.max(MIN_CATCHUP_WINDOW_MS));
    let state = Proto(schedule.state.unwrap_or_default());
    Ok(ScheduleDefinition {
        spec: Proto(spec),
        workflow: Proto(workflow),
        policies: Proto(policies),
        state,
    })
}

fn check_workflow(workflow: &mut NewWorkflowExecutionInfo) -> ApiResult<()> {
    use WorkflowIdReusePolicy::{AllowDuplicate, Unspecified};
    checks::size(
        "WorkflowId",
        workflow.workflow_id.len() + ID_SUFFIX_BYTES,
        MAX_ID_BYTES,
    )?;
    checks::workflow_type(&workflow.workflow_type)?;
    checks::queue(&workflow.task_queue)?;
    if let Some(queue) = &mut workflow.task_queue {
        queue.set_kind(TaskQueueKind::Normal);
    }
    checks::not_negative(
        "WorkflowExecutionTimeoutSeconds",
        &workflow.workflow_execution_timeout,
    )?;
    checks::not_negative("WorkflowRunTimeoutSeconds", &workflow.workflow_run_timeout)?;
    checks::not_negative(
        "WorkflowTaskTimeoutSeconds",
        &workflow.workflow_task_timeout,
    )?;
    checks::priority(&workflow.priority)?;
    require!(
        workflow.cron_schedule.is_empty(),
        "Scheduled workflow must not contain CronSchedule"
    )?;
    let has_default_policy = matches!(
        workflow.workflow_id_reuse_policy(),
        Unspecified | AllowDuplicate
    );
    require!(
        has_default_policy,
        "Scheduled workflow must not contain WorkflowIDReusePolicy"
    )?;
    if let Some(overriding) = &mut workflow.versioning_override {
        check_override(overriding)?;
    }
    if let Some(policy) = &mut workflow.retry_policy {
        checks::retry_policy(policy)?;
    }
    Ok(())
}
