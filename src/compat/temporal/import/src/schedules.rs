//! Checks and copies schedules.
//!
//! The original schedule keeps starting workflows during the import. The copy continues from the moment at which Temporal
//! described the original. So the target needs exactly the workflows that were started before that moment. Schedules are
//! therefore copied last, each with its latest workflows.
//!
//! ```text
//! 1. list the workflows that the schedule has started recently
//! 2. describe the schedule                  the copy continues from this moment
//! 3. copy the workflows from step 1, and those that the description names
//! 4. copy the schedule                      skipped in a trial, which only checks
//! ```
//!
//! The list comes first, so that it can't contain a workflow that was started after the description. The description
//! names the latest actions, which the list may lack.
//!
//! An *action* is one start of a workflow by a schedule.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use crate::known::KnownWorkflow;
use crate::phase::MISSING;
use crate::report::{CopyError, CopyResult};
use crate::runs::RunCopier;
use crate::source::{SourcePages, TemporalSource};
use crate::tuning::{PAGE_ENTRIES, START_MARGIN_MS};
use kvorum_temporal_scheduler::schedule::{ScheduleRecord, ScheduledRunProgress};
use kvorum_temporal_server::ScheduleCall;
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType::CloseEvent;
use kvorum_temporal_workflow::api::enums::{
    ScheduleOverlapPolicy, WorkflowExecutionStatus as Status,
};
use kvorum_temporal_workflow::api::schedule::ScheduleInfo;
use kvorum_temporal_workflow::api::{is_open, service as rpc};
use kvorum_temporal_workflow::attributes::{SCHEDULED_BY_ID, format_second};
use kvorum_temporal_workflow::time::{optional_unix_ms, unix_ms};
use kvorum_temporal_workflow::{ApiResult, Proto, ignore_not_found};

/// In place of a run id, stands for the latest run of a workflow.
const LATEST_RUN: &str = "";

pub fn wall_time_ms() -> u64 {
    kvorum_platform::unix_time().as_millis() as u64
}

pub async fn schedule_ids(source: &TemporalSource) -> ApiResult<BTreeSet<String>> {
    let mut ids = BTreeSet::new();
    let mut pages = SourcePages::default();
    while let Some(next_page_token) = pages.advance() {
        let request = rpc::ListSchedulesRequest {
            namespace: source.namespace.clone(),
            maximum_page_size: PAGE_ENTRIES,
            next_page_token,
            ..Default::default()
        };
        let page: rpc::ListSchedulesResponse = source.call(request).await?;
        ids.extend(page.schedules.into_iter().map(|entry| entry.schedule_id));
        pages.token = page.next_page_token;
    }
    Ok(ids)
}

/// Checks or copies a schedule. Returns the number of its buffered starts, or `None` if it has been deleted.
pub async fn visit_schedule(
    copier: &RunCopier,
    id: &str,
    workflows: &mut BTreeMap<String, KnownWorkflow>,
) -> CopyResult<Option<i64>> {
    let RunCopier { source, target, .. } = copier;
    let started = recently_started(copier, id).await?;

    // Build the copy from the current description.
    let request = rpc::DescribeScheduleRequest {
        namespace: source.namespace.clone(),
        schedule_id: id.to_owned(),
    };
    let original: Option<rpc::DescribeScheduleResponse> =
        ignore_not_found(source.call(request).await)?;
    let Some(mut original) = original else {
        return Ok(None);
    };

    add_hidden_workflow(copier, &mut original).await?;
    let info = original.info.clone().unwrap_or_default();
    let closed_ms = previous_closed_ms(source, &info).await?;
    let mut record =
        ScheduleRecord::import(id, original, closed_ms, &copier.settings, wall_time_ms())?;

    // A schedule with this id may exist in the target. If it is *held*, it is an earlier copy that the import has not
    // released, and may be replaced. The reply is `None` if the target has no such schedule.
    let is_held: Option<bool> = target.schedule(id, ScheduleCall::IsHeld).await?;
    let may_write = copier.mode.copies() && is_held != Some(false);
    if !may_write {
        if copier.mode.follows_release() {
            compare_with_copy(copier, id, &record).await?;
            return Ok(Some(0));
        }
        return Err(CopyError::Unmovable(
            "kvorum has another schedule with this id: delete it".to_owned(),
        ));
    }

    // Copy the workflows before the schedule.
    visit_workflows(copier, &info, started, workflows).await?;

    if !copier.is_trial {
        add_outcomes(copier, &info, &mut record).await?;
        target
            .schedule::<()>(id, ScheduleCall::Import(Box::new(record)))
            .await?;
    }
    Ok(Some(info.buffer_size))
}

/// Fails unless the target has the schedule with the same definition. Its copy must stay, because it may be running.
async fn compare_with_copy(
    copier: &RunCopier,
    id: &str,
    original: &ScheduleRecord,
) -> CopyResult<()> {
    let Some(Proto(copy)) = copier.target.schedule(id, ScheduleCall::Describe).await? else {
        return Err(CopyError::Unmovable(MISSING.to_owned()));
    };
    let definition = |description: rpc::DescribeScheduleResponse| {
        let mut schedule = description.schedule.unwrap_or_default();
        // Each server counts its own actions.
        schedule.state.get_or_insert_default().remaining_actions = 0;
        (schedule, description.memo, description.search_attributes)
    };
    if definition(original.describe(copier.began_ms)) != definition(copy) {
        return Err(CopyError::Unmovable(
            "it differs from its copy in kvorum. To keep the copy, delete the original. To replace the copy, delete it, \
             and use --again"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Returns the ids of the workflows that the schedule `id` has started since the import began.
async fn recently_started(copier: &RunCopier, id: &str) -> CopyResult<BTreeSet<String>> {
    let mut started = BTreeSet::new();
    let since = format_second(copier.began_ms.saturating_sub(START_MARGIN_MS));
    let quoted = id.replace('\\', "\\\\").replace('\'', "\\'");
    let query = format!("{SCHEDULED_BY_ID} = '{quoted}' AND StartTime > '{since}'");
    let listing = copier.source.visit_runs(&query, |run| {
        if let Some(execution) = &run.execution {
            started.insert(execution.workflow_id.clone());
        }
        Ok(())
    });
    listing.await?;
    Ok(started)
}

/// Checks or copies the workflows in `started`, and those that the schedule's description names. Fails if one that is
/// still running can't be moved. A closed one doesn't block the schedule.
async fn visit_workflows(
    copier: &RunCopier,
    info: &ScheduleInfo,
    mut started: BTreeSet<String>,
    workflows: &mut BTreeMap<String, KnownWorkflow>,
) -> CopyResult<()> {
    for action in &info.recent_actions {
        if let Some(run) = &action.start_workflow_result {
            started.insert(run.workflow_id.clone());
        }
    }
    for run in &info.running_workflows {
        started.insert(run.workflow_id.clone());
    }
    let until = Instant::now() + copier.source.retry_timeout;
    for workflow_id in started {
        let known = workflows.entry(workflow_id.clone()).or_default();
        if known.needs_visit() {
            copier.visit(&workflow_id, known, until).await?;
        }
        let is_running = info
            .running_workflows
            .iter()
            .any(|run| run.workflow_id == workflow_id);
        if is_running && known.obstacle.is_some() {
            return Err(CopyError::Unmovable(format!(
                "its running workflow {workflow_id:?} can't be moved"
            )));
        }
    }
    Ok(())
}

/// Adds the workflow for which the schedule waits, if the description omits it because it is paused or has just closed.
/// Describing a schedule makes it notice closed workflows, so only those that closed since the import began count.
async fn add_hidden_workflow(
    copier: &RunCopier,
    original: &mut rpc::DescribeScheduleResponse,
) -> ApiResult<()> {
    let policy = original
        .schedule
        .as_ref()
        .and_then(|schedule| Some(schedule.policies.as_ref()?.overlap_policy()));
    let info = original.info.get_or_insert_default();
    if !info.running_workflows.is_empty() || policy == Some(ScheduleOverlapPolicy::AllowAll) {
        return Ok(());
    }

    // The schedule waits for the workflow of its last action, as long as it believes that one to be running.
    let Some(action) = info.recent_actions.last() else {
        return Ok(());
    };
    let started = match &action.start_workflow_result {
        Some(started) if action.start_workflow_status() == Status::Running => started.clone(),
        _ => return Ok(()),
    };
    let Some(run) = copier
        .source
        .describe(&started.workflow_id, LATEST_RUN)
        .await?
    else {
        return Ok(());
    };

    let is_hidden =
        run.info.status() == Status::Paused || unix_ms(&run.info.close_time) >= copier.began_ms;
    if run.info.first_run_id == started.run_id && is_hidden {
        info.running_workflows.push(started);
    }
    Ok(())
}

/// Returns the close time of the latest workflow that the schedule knows to be closed.
async fn previous_closed_ms(
    source: &TemporalSource,
    info: &ScheduleInfo,
) -> ApiResult<Option<u64>> {
    let action = info
        .recent_actions
        .iter()
        .rfind(|action| action.start_workflow_status() != Status::Running);
    let Some(started) = action.and_then(|action| action.start_workflow_result.as_ref()) else {
        return Ok(None);
    };
    let run = source.describe(&started.workflow_id, LATEST_RUN).await?;
    Ok(run.and_then(|run| optional_unix_ms(&run.info.close_time)))
}

/// Returns the outcome of a run if it has completed or failed.
async fn result_of(
    source: &TemporalSource,
    workflow_id: &str,
    run_id: &str,
) -> ApiResult<Option<ScheduledRunProgress>> {
    let Some(run) = source.describe(workflow_id, run_id).await? else {
        return Ok(None);
    };
    if is_open(run.info.status()) {
        return Ok(None);
    }

    let close_event = source.event(&run, CloseEvent).await?;
    let progress = close_event.and_then(ScheduledRunProgress::from_event);
    match progress {
        Some(ScheduledRunProgress::Completed(_) | ScheduledRunProgress::Failed(_)) => Ok(progress),
        _ => Ok(None),
    }
}

/// Adds the last result and the last failure, which the next workflow receives, and the latest run of the running workflow.
async fn add_outcomes(
    copier: &RunCopier,
    info: &ScheduleInfo,
    record: &mut ScheduleRecord,
) -> ApiResult<()> {
    for action in &info.recent_actions {
        // An action whose workflow the schedule doesn't track keeps the status `Running`. Older servers give no status.
        let status = action.start_workflow_status();
        let started = action.start_workflow_result.clone().unwrap_or_default();
        if !matches!(
            status,
            Status::Completed | Status::Failed | Status::Unspecified
        ) {
            continue;
        }

        // The first run is preferred, because the latest one may come from a reset or from another start.
        for run_id in [started.run_id.as_str(), LATEST_RUN] {
            if let Some(progress) = result_of(&copier.source, &started.workflow_id, run_id).await? {
                record.import_progress(progress);
                break;
            }
        }
    }

    if let Some(running) = record.tracked_run() {
        // The first run of a long chain may have reached the end of its retention period.
        let run_id = copier.target.progress(&running.workflow_id).await?.run_id;
        record.import_progress(ScheduledRunProgress::Continued(run_id));
    }
    Ok(())
}
