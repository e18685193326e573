//! Compares a workflow with the copy that an earlier command has made, and that may have continued in kvorum.
//!
//! A copy begins as a prefix of its original's history. After the release, the two histories *fork*: both servers fire
//! the same timers and apply the same timeouts, with their own events. A copy is *outdated* only if a client or a
//! worker has used the original since.
//!
//! ```text
//! Temporal   started  signaled  timer fired                 the copy has the last use, so the workflow has moved
//! kvorum     started  signaled  task started  completed
//!
//! Temporal   started  signaled  signaled                    the copy is outdated
//! kvorum     started  signaled  task started  completed
//! ```
//!
//! A workflow that has forked is never written again, so nothing that happened in kvorum is lost.

use crate::inspection::{SCHEDULER_IDENTITY, check_description, shows_use};
use crate::known::KnownWorkflow;
use crate::phase::MISSING;
use crate::report::{CopyError, CopyResult};
use crate::runs::RunCopier;
use crate::source::{SourcePages, SourceRun};
use kvorum_temporal_server::ScheduleCall;
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType::AllEvent;
use kvorum_temporal_workflow::api::enums::WorkflowExecutionStatus::Terminated;
use kvorum_temporal_workflow::api::history::{HistoryEvent, history_event::Attributes as Event};
use kvorum_temporal_workflow::api::is_open;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::time::unix_ms;

const ADVICE: &str = "To keep the copy, delete the original. To replace the copy, delete all its runs in kvorum, and use \
                      --again";

impl RunCopier {
    /// Returns true if the target has all that it needs of a workflow, and false if the rest must be copied. Fails if
    /// the target lacks something that must not be copied.
    pub(crate) async fn has_moved(&self, id: &str, known: &mut KnownWorkflow) -> CopyResult<bool> {
        let progress = self.target.progress(id).await?;
        let continues_copy = progress.is_held && self.mode.copies();
        let mut has_forked = false;
        let mut lacks_run = false;
        // The visit that continues a copy doesn't find the warnings of its finished runs again.
        if !continues_copy {
            known.warnings.clear();
        }
        for run_id in known.unfinished_runs("", "") {
            if continues_copy && run_id == progress.run_id {
                continue;
            }
            let Some(original) = self.source.describe(id, &run_id).await? else {
                known.runs.remove(&run_id);
                continue;
            };
            let copy = self.target.describe(id, &run_id).await?;
            if copy
                .as_ref()
                .is_some_and(|copy| have_same_end(&original.info, copy))
            {
                known.record_copy(&run_id, true);
                continue;
            }

            match (copy, self.last_use(&original).await?) {
                // This is a way to clean up after a rehearsal, so the workflow must not count as moved.
                (Some(copy), _)
                    if copy.status() == Terminated && is_open(original.info.status()) =>
                {
                    return Err(CopyError::Unmovable(format!(
                        "it is open in Temporal, but terminated in kvorum. {ADVICE}"
                    )));
                }
                (Some(_), last_use) => {
                    if let Some(event) = last_use
                        && !self.target.has_event(id, &run_id, &event).await?
                    {
                        return Err(outdated());
                    }
                    // A worker can have a task of which the history shows nothing.
                    if is_open(original.info.status()) {
                        check_description(&original)?;
                    }
                    has_forked = true;
                }
                // A retry or a cron schedule has begun this run, as it does in the target.
                (None, None) if has_forked => {}
                (None, None) if self.has_moved_schedule(&original).await? => {
                    if progress.run_id.is_empty() {
                        let warning = "it is not copied, because its schedule has moved to kvorum. If a trigger or a \
                                       backfill has started it, repeat that in kvorum";
                        known.warnings.push(warning.to_owned());
                    }
                    has_forked = true;
                }
                (None, _) => lacks_run = true,
            }
        }

        if !lacks_run {
            return Ok(!continues_copy);
        }
        let has_own_run = !progress.run_id.is_empty()
            && !progress.is_held
            && !known.runs.contains_key(&progress.run_id);
        if has_forked || has_own_run {
            Err(outdated())
        } else if self.mode.copies() {
            Ok(false)
        } else {
            Err(CopyError::Unmovable(MISSING.to_owned()))
        }
    }

    /// Returns the last event of a run that a client or a worker has caused.
    async fn last_use(&self, run: &SourceRun) -> CopyResult<Option<HistoryEvent>> {
        let mut last = None;
        let mut pages = SourcePages::default();
        while let Some(events) = self.source.events(run, AllEvent, &mut pages).await? {
            last = events.into_iter().rfind(shows_use).or(last);
        }
        Ok(last)
    }

    /// Returns whether a schedule has started the run, and the target has a copy of it that this command won't replace.
    /// That copy starts its own workflows for the same times.
    async fn has_moved_schedule(&self, run: &SourceRun) -> CopyResult<bool> {
        let first = self.source.event(run, AllEvent).await?;
        let Some(Event::WorkflowExecutionStartedEventAttributes(started)) =
            first.and_then(|event| event.attributes)
        else {
            return Ok(false);
        };
        let prefix = format!("{SCHEDULER_IDENTITY}{}-", self.settings.name);
        let Some(id) = started.identity.strip_prefix(&prefix) else {
            return Ok(false);
        };
        let is_held: Option<bool> = self.target.schedule(id, ScheduleCall::IsHeld).await?;
        Ok(is_held.is_some_and(|is_held| !(is_held && self.mode.copies())))
    }
}

fn outdated() -> CopyError {
    CopyError::Unmovable(format!(
        "Temporal has changes that its copy in kvorum lacks. {ADVICE}"
    ))
}

/// Returns whether a run had already closed when it was copied, so that its copy is complete.
fn have_same_end(original: &WorkflowExecutionInfo, copy: &WorkflowExecutionInfo) -> bool {
    let end =
        |run: &WorkflowExecutionInfo| (run.status, run.history_length, unix_ms(&run.close_time));
    !is_open(original.status()) && end(original) == end(copy)
}
