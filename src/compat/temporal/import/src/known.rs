//! What the import has learned about one workflow id of the *source*, which is the Temporal server. The *target* is
//! kvorum.
//!
//! A workflow id can have many runs. The import *visits* a workflow to copy them, and repeats this until no client or worker
//! has changed the source. A run passes through these states:
//!
//! - *Open*: it is still running at the source. Its copy can become outdated, so it needs another visit.
//! - *Closed*: it has ended at the source, but the target may lack some of its events.
//! - *Finished*: it is closed, and the target has all of it. It needs no further visit.
//!
//! The copy of an open run is *held*: it doesn't act at the target. At the end, the import *releases* it, and it continues
//! there. A workflow has then *moved*.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::SourceRun;
use kvorum_temporal_workflow::api::is_open;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::time::unix_ms;

/// What the import knows about a workflow id of the source.
#[derive(Default)]
pub struct KnownWorkflow {
    /// By run id.
    pub(crate) runs: BTreeMap<String, KnownRun>,
    /// The open run that this command has copied.
    pub(crate) copied: Option<CopiedRun>,
    /// The workflow ids of the pending children.
    pub children: Vec<String>,
    /// The workflow ids of the children to which a recently closed run has applied its close policy.
    pub orphans: Vec<String>,
    /// The task queues of the latest run and of its pending activities, if this run is open.
    pub queues: BTreeSet<String>,
    /// The reason why the workflow can't be moved.
    pub obstacle: Option<String>,
    pub warnings: Vec<String>,
    /// The warnings about closed runs, which a later run doesn't replace.
    pub closed_warnings: BTreeSet<String>,
    /// Whether a copied event shows that a client or a worker uses the source.
    pub shows_use: bool,
}

/// The state in which an open run was copied.
#[derive(PartialEq, Eq)]
pub(crate) struct CopiedRun {
    pub run_id: String,
    /// Temporal's count of the changes of the run. Another count means that the run has changed since it was copied.
    pub state_transitions: i64,
}

#[derive(Default)]
pub(crate) struct KnownRun {
    started_ms: u64,
    /// Whether the run is known to have closed. It may not have been copied yet.
    is_closed: bool,
    /// Whether the target has a complete copy of the closed run. An open run is never finished, because it can still
    /// change after it was copied.
    pub is_finished: bool,
}

/// The place of a run in the order of copying. Runs are compared field by field, and `false` comes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CopyOrder {
    /// The source's latest run comes last.
    is_latest: bool,
    /// False for the target's latest run, whose copy has already begun. It therefore comes first.
    is_new_to_target: bool,
    started_ms: u64,
    run_id: String,
}

impl KnownWorkflow {
    /// Adds a run that a list or a description has shown.
    pub fn add(&mut self, info: &WorkflowExecutionInfo) {
        let run_id = info.execution.clone().unwrap_or_default().run_id;
        let run = self.runs.entry(run_id).or_default();
        // Lists lag behind, and can show a closed run as open.
        run.is_closed |= !is_open(info.status());
        run.started_ms = unix_ms(&info.start_time);
    }

    pub fn open_runs(&self) -> usize {
        self.runs.values().filter(|run| !run.is_closed).count()
    }

    pub fn closed_runs(&self) -> usize {
        self.runs.values().filter(|run| run.is_closed).count()
    }

    /// Whether the import has work left for this workflow: it can be moved, and either none of its runs is known yet, or
    /// one of them is not finished.
    pub fn needs_visit(&self) -> bool {
        self.obstacle.is_none()
            && (self.runs.is_empty() || self.runs.values().any(|run| !run.is_finished))
    }

    /// Whether the target has a complete copy of an open run, which may be released.
    pub fn is_releasable(&self) -> bool {
        self.obstacle.is_none() && self.copied.is_some()
    }

    /// Returns the ids of the runs that need more work, in the order of copying. `latest_id` is the source's latest run, and
    /// `target_id` is the target's.
    pub(crate) fn unfinished_runs(&self, latest_id: &str, target_id: &str) -> Vec<String> {
        let mut order = BTreeSet::new();
        for (run_id, run) in &self.runs {
            if run.is_finished {
                continue;
            }
            order.insert(CopyOrder {
                is_latest: run_id == latest_id,
                is_new_to_target: run_id != target_id,
                started_ms: run.started_ms,
                run_id: run_id.clone(),
            });
        }
        order.into_iter().map(|place| place.run_id).collect()
    }

    /// Records whether the copy of a run is closed. Only an open one needs more work.
    pub(crate) fn record_copy(&mut self, run_id: &str, is_closed: bool) {
        if let Some(run) = self.runs.get_mut(run_id) {
            run.is_closed = is_closed;
            run.is_finished = is_closed;
        }
    }

    /// Remembers the children and the queues of the latest run, if it is open.
    pub(crate) fn record_latest(&mut self, run: Option<&SourceRun>) {
        self.children.clear();
        self.queues.clear();
        let Some(run) = run else { return };
        if !is_open(run.info.status()) {
            return;
        }

        for child in &run.description.pending_children {
            self.children.push(child.workflow_id.clone());
        }
        for activity in &run.description.pending_activities {
            if let Some(options) = &activity.activity_options
                && let Some(queue) = &options.task_queue
            {
                self.queues.insert(queue.name.clone());
            }
        }
        self.queues.insert(run.info.task_queue.clone());
    }
}
