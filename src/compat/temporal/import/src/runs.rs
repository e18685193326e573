//! Checks and copies the runs of one workflow id.
//!
//! The *source* is the Temporal server, and the *target* is kvorum. Runs are copied from the oldest to the latest, each
//! in *parts* of its history. The target *holds* an open run, which does nothing until it is released. A *trial*
//! rebuilds the run in memory instead. A workflow is *unsettled* while the source is in the middle of changing it.
//!
//! The caller makes one pass over a namespace like this, and repeats the copy while the source is still in use:
//!
//! ```text
//! list all runs of the source, and add each to the `known` of its workflow id
//! visit each workflow id that needs it:
//!     add the source's latest run, and those of its predecessors that the list has missed
//!     after an earlier release, stop here if the workflow has moved already
//!     read the target's `progress`
//!     copy each unfinished run, or in a trial, rebuild only the open one
//!     if the workflow can't be moved, store the reason in `known.obstacle`
//! spread the obstacles between parents and children, which must stay on the same server
//! the source is in use if a client or a worker has caused a newly copied event (`known.shows_use`)
//! ```
//!
//! Two values describe a workflow id during the copy:
//!
//! - `known` is what this command has learned about its runs in the source. A run is *finished* once it has closed and
//!   the target has its whole history. An open run is never finished, because it can still change in the source.
//! - `progress` is the state of its latest run in the target. Its run id is empty if the target has no run.
//!
//! When a run closes, its *close policy* may terminate or cancel its children. These are its *orphans*. Temporal does so
//! with a delay, during which a child still looks unaffected. So the copy waits until Temporal has applied the policy,
//! and notes the orphans in `known`, so that they are visited again.

use prost::Message;
use tokio::time::Instant;

use crate::inspection::{HistoryInspection, check_description, shows_use};
use crate::known::{CopiedRun, KnownWorkflow};
use crate::phase::ImportMode;
use crate::report::{CopyError, CopyResult};
use crate::source::{SourcePages, SourceRun, TemporalSource};
use crate::target::TargetNamespace;
use crate::tuning::{CLOSE_MARGIN_MS, MIN_SETTLING_TIME, PART_BYTES, PART_EVENTS};
use kvorum_pacing::Backoff;
use kvorum_temporal_server::WorkflowCall;
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType::AllEvent;
use kvorum_temporal_workflow::api::enums::ParentClosePolicy::{Abandon, RequestCancel};
use kvorum_temporal_workflow::api::history::history_event::Attributes as Event;
use kvorum_temporal_workflow::api::is_open;
use kvorum_temporal_workflow::machine::{ImportProgress, RunImport, Workflow};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::unix_ms;
use kvorum_temporal_workflow::{ObjectName, Proto, checks};
use kvorum_types::Result;

pub struct RunCopier {
    pub source: TemporalSource,
    pub target: TargetNamespace,
    /// The settings that the namespace has after the import.
    pub settings: Namespace,
    pub mode: ImportMode,
    /// When the command began.
    pub began_ms: u64,
    /// Whether open runs are only rebuilt in memory.
    pub is_trial: bool,
}

impl RunCopier {
    /// Checks or copies a workflow, and records the outcome in `known`. Waits for an unsettled workflow up to `until`.
    pub async fn visit(&self, id: &str, known: &mut KnownWorkflow, until: Instant) -> Result<()> {
        let mut backoff = Backoff::BACKGROUND;
        let until = until.max(Instant::now() + MIN_SETTLING_TIME);
        loop {
            match self.attempt(id, known).await {
                Ok(()) => return Ok(()),
                Err(CopyError::Unsettled(_)) if Instant::now() < until => backoff.wait().await,
                Err(error) => {
                    known.obstacle = Some(error.into_reason()?);
                    return Ok(());
                }
            }
        }
    }

    /// One attempt of [`visit`](Self::visit).
    async fn attempt(&self, id: &str, known: &mut KnownWorkflow) -> CopyResult<()> {
        checks::id("WorkflowId", id)?;
        // A trial only checks open runs, so it needs no description of a closed workflow.
        let is_closed = !known.runs.is_empty() && known.open_runs() == 0;
        let latest = if self.is_trial && is_closed {
            None
        } else {
            self.source.describe(id, "").await?
        };
        known.record_latest(latest.as_ref());
        if let Some(latest) = &latest {
            self.add_chain(latest, known).await?;
        }

        if self.mode.follows_release() && self.has_moved(id, known).await? {
            return Ok(());
        }

        let progress = self.progress(id, known).await?;
        if !self.is_trial {
            return self.copy_runs(id, latest, known, progress).await;
        }

        if let Some(run) = latest
            && is_open(run.info.status())
        {
            self.copy_run(&run, known, &ImportProgress::default())
                .await?;
        }
        Ok(())
    }

    /// Adds a run, and those of its predecessors that no list has shown yet.
    async fn add_chain(&self, latest: &SourceRun, known: &mut KnownWorkflow) -> CopyResult<()> {
        // Follow the first event of each new run to its predecessor, until a run is known or missing.
        let mut predecessor = self.add_run(latest, known).await?;
        while let Some(run_id) = predecessor {
            let Some(run) = self.source.describe(&latest.workflow_id, &run_id).await? else {
                break;
            };
            predecessor = self.add_run(&run, known).await?;
        }
        Ok(())
    }

    /// Adds a run. If it was not known, returns the id of the run that it continues, if any.
    async fn add_run(
        &self,
        run: &SourceRun,
        known: &mut KnownWorkflow,
    ) -> CopyResult<Option<String>> {
        if known.runs.contains_key(&run.run_id) {
            known.add(&run.info);
            return Ok(None);
        }

        let first_event = self.source.event(run, AllEvent).await?;
        known.add(&run.info);
        match first_event.and_then(|event| event.attributes) {
            Some(Event::WorkflowExecutionStartedEventAttributes(started))
                if !started.continued_execution_run_id.is_empty() =>
            {
                Ok(Some(started.continued_execution_run_id))
            }
            _ => Ok(None),
        }
    }

    /// Returns the state of the workflow id in the target, and checks that it comes from the source.
    async fn progress(&self, id: &str, known: &mut KnownWorkflow) -> CopyResult<ImportProgress> {
        let progress = self.target.progress(id).await?;
        let is_known = |known: &KnownWorkflow| {
            progress.run_id.is_empty() || known.runs.contains_key(&progress.run_id)
        };
        // The target's run may be one that no list of the source has shown, so ask the source for it.
        if !is_known(known)
            && let Some(run) = self.source.describe(id, &progress.run_id).await?
        {
            known.add(&run.info);
        }

        // A held run comes from an import. Any other run must be a closed run of the source.
        if progress.is_held || (is_known(known) && !progress.is_running) {
            return Ok(progress);
        }
        Err(CopyError::Unmovable(format!(
            "kvorum has another workflow with this id: delete its run {}",
            progress.run_id
        )))
    }

    /// Copies all unfinished runs of a workflow id. `latest` is the source's latest run, and `progress` is the target's state.
    async fn copy_runs(
        &self,
        id: &str,
        mut latest: Option<SourceRun>,
        known: &mut KnownWorkflow,
        mut progress: ImportProgress,
    ) -> CopyResult<()> {
        let latest_id = latest
            .as_ref()
            .map(|run| run.run_id.clone())
            .unwrap_or_default();
        let run_ids = known.unfinished_runs(&latest_id, &progress.run_id);

        // The open run that the previous visit has copied, with its number of transitions in the source at that time.
        let last_copy = known.copied.take();
        for run_id in run_ids {
            let is_latest = run_id == latest_id;

            // `is_begun` means that the target holds this run, so the copy continues it. If the target has the run
            // without holding it, an earlier command has finished it.
            let is_begun = run_id == progress.run_id && progress.is_held;
            if !is_begun && self.target.describe(id, &run_id).await?.is_some() {
                known.record_copy(&run_id, true);
                continue;
            }

            let run = if is_latest {
                latest.take()
            } else {
                self.source.describe(id, &run_id).await?
            };
            let Some(run) = run else {
                // The run has been deleted from the source.
                known.runs.remove(&run_id);
                continue;
            };

            // The target can only append a run after its latest one, and only if that one has closed. Two things can
            // therefore be in the way of a run that has not begun:
            //
            // - The target holds another run. That run has been deleted from the source, or belongs after this one.
            // - The target already has the source's latest run, which must remain the latest.
            //
            // In both cases, delete the target's latest run, and start over. If it is still in the source, it is copied
            // again later.
            let target_has_latest = !latest_id.is_empty() && progress.run_id == latest_id;
            if !is_begun && (progress.is_held || target_has_latest) {
                self.delete_copy(id, &progress.run_id, known).await?;
                return Box::pin(self.attempt(id, known)).await;
            }

            // An open run is copied again only if it has changed since its last copy.
            let state = CopiedRun {
                run_id: run_id.clone(),
                state_transitions: run.info.state_transition_count,
            };
            let is_up_to_date = is_begun && last_copy.as_ref() == Some(&state);
            if !is_up_to_date {
                progress = self.copy_run(&run, known, &progress).await?;
            }
            known.copied = if progress.is_held { Some(state) } else { None };

            // Only the latest run can be open. If another one is, the source has changed since `latest` was read.
            if progress.is_held && !is_latest {
                return Err(CopyError::Unsettled(
                    "its runs have changed during the copy".to_owned(),
                ));
            }
            let is_finished = !progress.is_held;
            known.record_copy(&run_id, is_finished);
        }
        Ok(())
    }

    /// Deletes a run in the target, and notes that it must be copied again.
    async fn delete_copy(
        &self,
        id: &str,
        run_id: &str,
        known: &mut KnownWorkflow,
    ) -> CopyResult<()> {
        let delete = WorkflowCall::Delete(run_id.to_owned());
        self.target.workflow::<()>(id, delete).await?;
        if let Some(deleted) = known.runs.get_mut(run_id) {
            deleted.is_finished = false;
        }
        Ok(())
    }

    /// Sends the events that the target lacks, and the description of an open run. `before` is the target's state before
    /// the copy, and the result is its state afterwards.
    async fn copy_run(
        &self,
        run: &SourceRun,
        known: &mut KnownWorkflow,
        before: &ImportProgress,
    ) -> CopyResult<ImportProgress> {
        let is_open = is_open(run.info.status());
        if is_open {
            check_description(run)?;
        } else if unix_ms(&run.info.close_time) + CLOSE_MARGIN_MS >= self.began_ms {
            // The run has closed during this command or shortly before it, so its children may still be changing.
            self.add_orphans(run, known).await?;
        }

        let mut trial = Workflow::new(ObjectName::new(&self.settings.name, &run.workflow_id));
        trial.limits = self.settings.limits();

        // If the target already has the beginning of this run, continue after its last event.
        let copied_id = if before.run_id == run.run_id {
            before.last_event_id
        } else {
            0
        };

        // Inspect all events, but send only the new ones, in parts of a limited size.
        let mut part = self.empty_part(run, before);
        let mut part_bytes = 0;
        let mut pages = SourcePages::default();
        let mut inspection = HistoryInspection::default();
        while let Some(events) = self.source.events(run, AllEvent, &mut pages).await? {
            for event in events {
                inspection.add(&self.settings.name, &event);
                if event.event_id > copied_id {
                    known.shows_use |= shows_use(&event);
                    part_bytes += event.encoded_len();
                    part.events.push(Proto(event));
                }
                if part_bytes >= PART_BYTES || part.events.len() >= PART_EVENTS {
                    self.send(&mut trial, part).await?;
                    part = self.empty_part(run, before);
                    part_bytes = 0;
                }
            }
        }

        if is_open {
            known.warnings = inspection.finish(run)?;
            known.warnings.extend(self.lost_results(run).await?);
        } else {
            known.warnings = Vec::new();
            if has_pending_callback(run) {
                let warning =
                    "Temporal is still delivering a completion callback, and kvorum won't";
                known.closed_warnings.insert(warning.to_owned());
            }
        }

        // The target holds an open run until it is released. So its answer shows whether the history has ended as expected.
        if is_open {
            part.description = Some(Box::new(Proto(run.description.clone())));
        }
        let progress = self.send(&mut trial, part).await?;
        if progress.is_held != is_open {
            return Err(CopyError::Unmovable(format!(
                "the history of its run {} is incomplete",
                run.run_id
            )));
        }
        Ok(progress)
    }

    /// Adds the children to which a closed run's close policy applies. Fails until Temporal has applied it.
    async fn add_orphans(&self, closed: &SourceRun, known: &mut KnownWorkflow) -> CopyResult<()> {
        let mut outcome = Ok(());
        for pending in &closed.description.pending_children {
            if pending.parent_close_policy() == Abandon {
                continue;
            }
            let id = &pending.workflow_id;
            let Some(child) = self.source.describe(id, "").await? else {
                continue;
            };

            let is_affected = close_policy_applies(closed, &child, &pending.run_id);

            // A cancellation is only a request, so a child that has received it may stay open.
            let child_extended = child.description.workflow_extended_info.as_ref();
            let is_canceled = pending.parent_close_policy() == RequestCancel
                && child_extended.is_none_or(|extended| extended.cancel_requested);
            if is_affected && is_open(child.info.status()) && !is_canceled {
                // If the parent stays in Temporal, so does this child.
                known.children.push(id.clone());
                outcome = Err(CopyError::Unsettled(format!(
                    "Temporal hasn't applied its close policy to the child {id:?} yet: repeat the command"
                )));
            }
            known.orphans.push(id.clone());
        }
        outcome
    }

    /// Returns a warning for each pending child that had closed before its parent was reset.
    async fn lost_results(&self, parent: &SourceRun) -> CopyResult<Vec<String>> {
        let started_ms = unix_ms(&parent.info.start_time);
        let mut warnings = Vec::new();
        let extended = parent.description.workflow_extended_info.as_ref();
        let was_reset =
            extended.is_some_and(|extended| unix_ms(&extended.original_start_time) < started_ms);
        if !was_reset {
            return Ok(warnings);
        }

        for pending in &parent.description.pending_children {
            let has_started = !pending.run_id.is_empty();
            if !has_started {
                continue;
            }

            let is_lost = match self.source.describe(&pending.workflow_id, "").await? {
                Some(child) if child.info.first_run_id == pending.run_id => {
                    let closed_ms = unix_ms(&child.info.close_time);
                    let has_closed = closed_ms > 0;
                    has_closed && closed_ms < started_ms
                }
                // The child has been deleted, or another workflow has its id.
                _ => true,
            };
            if is_lost {
                warnings.push(format!(
                    "as in Temporal, it never receives the result of the child {:?}, which closed before its reset: \
                     terminate it in kvorum, and reset it there",
                    pending.workflow_id
                ));
            }
        }
        Ok(warnings)
    }

    fn empty_part(&self, run: &SourceRun, before: &ImportProgress) -> RunImport {
        let started_ms = unix_ms(&run.info.start_time);
        RunImport {
            run_id: run.run_id.clone(),
            previous_run_id: before.run_id.clone(),
            request_id: start_request_id(run),
            started_ms,
            execution_ms: unix_ms(&run.info.execution_time).max(started_ms),
            ..RunImport::default()
        }
    }

    /// Sends a part to the target, or applies it to `trial` if this is only a trial.
    async fn send(&self, trial: &mut Workflow, part: RunImport) -> CopyResult<ImportProgress> {
        if !self.is_trial {
            return Ok(self
                .target
                .workflow(&trial.name.id, WorkflowCall::Import(part))
                .await?);
        }
        let mut transition = trial.begin(self.began_ms, 0);
        let progress = transition.import(&part)?;
        transition.finish();
        Ok(progress)
    }
}

/// Returns whether the close policy of `parent` applies to `child`, which is the latest run with the workflow id of one
/// of its pending children. `first_run_id` is the run that the parent has started.
fn close_policy_applies(parent: &SourceRun, child: &SourceRun, first_run_id: &str) -> bool {
    // If the parent has closed because of a reset, its new run takes the children over.
    let extended = parent.description.workflow_extended_info.as_ref();
    if extended.is_some_and(|extended| !extended.reset_run_id.is_empty()) {
        return false;
    }

    // Another workflow may have reused the child's id.
    let is_same_child = child.info.parent_execution == parent.info.execution
        && child.info.first_run_id == first_run_id;
    let began_before_close = unix_ms(&child.info.start_time) <= unix_ms(&parent.info.close_time);
    is_same_child && began_before_close
}

/// Returns the id of the request that has started a run. If there are several, returns the smallest.
fn start_request_id(run: &SourceRun) -> String {
    let Some(extended) = &run.description.workflow_extended_info else {
        return String::new();
    };
    let starts = extended
        .request_id_infos
        .iter()
        .filter(|(_, info)| info.event_id == 1);
    starts.map(|(id, _)| id.clone()).min().unwrap_or_default()
}

fn has_pending_callback(closed: &SourceRun) -> bool {
    use kvorum_temporal_workflow::api::enums::CallbackState::{BackingOff, Blocked, Scheduled};
    closed
        .description
        .callbacks
        .iter()
        .any(|callback| matches!(callback.state(), Scheduled | BackingOff | Blocked))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_several_start_requests_the_smallest_id_is_copied() {
        // Each map has its own iteration order.
        for _ in 0..64 {
            let mut run = SourceRun::default();
            let requests = &mut run
                .description
                .workflow_extended_info
                .get_or_insert_default()
                .request_id_infos;
            for (id, event_id) in [("a", 5), ("b", 1), ("c", 1)] {
                requests.entry(id.to_owned()).or_default().event_id = event_id;
            }
            assert_eq!(start_request_id(&run), "b");
        }
    }
}
