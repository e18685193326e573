//! The effect of events on the versions of a run, on its search attributes, and on its reset points.
//!
//! A *reset point* is the first workflow task that a build of the workers has completed. Also applies changes of the
//! run's priority, because they share an event with changes of its versioning override.
//!
//! With each completed workflow task, a worker *reports* its version, and whether the run is *pinned* to it, which means
//! that the run must stay on this version. A client's *override* takes precedence over the report. A *one-time* override
//! pins the run only until its version has completed a task. [`RunVersions`] stores all of this.

use serde_json::Value;

use crate::api::enums::IndexedValueType::{Keyword, KeywordList};
use crate::api::enums::VersioningBehavior as Behavior;
use crate::api::history::{
    HistoryEvent, WorkflowTaskCompletedEventAttributes, history_event::Attributes as Event,
};
use crate::api::workflow::versioning_override::Override;
use crate::api::workflow::{ResetPointInfo, ResetPoints};
use crate::deployment::{RunVersions, WorkerVersion};
use crate::limits::MAX_ID_BYTES;
use crate::machine::state::{Workflow, WorkflowRun};
use crate::proto::Proto;

const VERSION: &str = "TemporalWorkerDeploymentVersion";
const BEHAVIOR: &str = "TemporalWorkflowVersioningBehavior";
const USED_VERSIONS: &str = "TemporalUsedWorkerDeploymentVersions";
/// A run keeps this many of its latest reset points, and of the versions that it has used.
const MAX_REMEMBERED: usize = 20;

/// Returns the query for the runs that keep a version from being drained.
pub fn pinned_runs_query(version: &WorkerVersion) -> String {
    let version = version
        .to_string()
        .replace('\\', "\\\\")
        .replace('\'', "''");
    format!(
        "{VERSION} = '{version}' AND {BEHAVIOR} = 'Pinned' AND ExecutionStatus IN ('Running', 'Paused')"
    )
}

/// Removes all but the last [`MAX_REMEMBERED`] items.
fn keep_latest<T>(items: &mut Vec<T>) {
    let excess = items.len().saturating_sub(MAX_REMEMBERED);
    items.drain(..excess);
}

impl Workflow {
    /// Applies an event to the run's versions, and updates the search attributes that show them.
    pub(crate) fn track_versions(&mut self, event: &HistoryEvent, attributes: &Event) {
        let run = &mut self.head.run;
        let versions = &mut run.versions;
        // Set only if the event is the completion of a workflow task by a worker with versioning.
        let mut completed_by = None;
        let was_versioned = versions.reported.is_some() || versions.overridden.is_some();
        match attributes {
            Event::WorkflowExecutionStartedEventAttributes(started) => {
                *versions = RunVersions::at_start(started);
                run.reset_points.0 = started.prev_auto_reset_points.clone().unwrap_or_default();
                // Forget the versions to which the activities of the previous run were sent.
                self.routes.clear();
            }
            Event::WorkflowTaskCompletedEventAttributes(task) => {
                // The behavior 0 is `Unspecified`: the worker doesn't use versioning.
                if task.versioning_behavior != 0 {
                    completed_by = task.deployment_version.as_ref().map(WorkerVersion::from);
                }
                versions.reported = completed_by.clone();
                // This should be the version to which the task was sent, but the event has only the reported one. When
                // a worker completes the task, `completion.rs` corrects it after recording the event.
                versions.completed_route = completed_by.clone();
                versions.is_reported_as_pinned = task.versioning_behavior() == Behavior::Pinned;
                // A one-time override ends as soon as its version has completed a task.
                let is_one_time = matches!(versions.override_kind(), Some(Override::OneTime(_)));
                if is_one_time && versions.pinned() == completed_by {
                    versions.overridden = None;
                }
                self.add_reset_point(event, task);
            }
            Event::WorkflowExecutionOptionsUpdatedEventAttributes(options) => {
                if options.unset_versioning_override || options.versioning_override.is_some() {
                    versions.overridden =
                        options.versioning_override.clone().map(Proto).map(Box::new);
                }
                if let Some(priority) = &options.priority {
                    run.priority = Some(Proto(priority.clone()));
                    // This moves the waiting tasks in their queues, because they inherit the priority.
                    self.activities.touch(|_| true);
                    self.operations.touch(|_| true);
                }
            }
            _ => return,
        }

        // A run that has just lost its versioning needs an update too, which removes its attributes.
        if was_versioned || self.run().versions.behavior() != Behavior::Unspecified {
            self.set_version_attributes(completed_by);
        }
    }

    /// Remembers a completed task as a point to which the run can be reset, if it is the first task of its build.
    #[expect(
        deprecated,
        reason = "workers without versioning report their build id in these fields"
    )]
    fn add_reset_point(
        &mut self,
        event: &HistoryEvent,
        task: &WorkflowTaskCompletedEventAttributes,
    ) {
        let build_id = match (&task.deployment_version, &task.worker_version) {
            (Some(version), _) => version.build_id.as_str(),
            (None, Some(version)) => version.build_id.as_str(),
            (None, None) => "",
        };
        if build_id.len() + task.binary_checksum.len() > MAX_ID_BYTES {
            return;
        }

        let points = &mut self.head.run.reset_points.points;
        let is_known = points.iter().any(|point| {
            point.build_id == build_id && point.binary_checksum == task.binary_checksum
        });
        if is_known {
            return;
        }

        // A batch reset to a build id uses only *resettable* points: those without pending children or unsent messages.
        // The outbox can also contain messages of earlier runs. Runs are numbered, and `head.runs` is the current number.
        let has_unsent_messages = self
            .outbox
            .keys()
            .any(|(run_number, _)| *run_number == self.head.runs);
        points.push(ResetPointInfo {
            build_id: build_id.to_owned(),
            binary_checksum: task.binary_checksum.clone(),
            first_workflow_task_completed_id: event.event_id,
            create_time: event.event_time,
            resettable: self.children.is_empty() && !has_unsent_messages,
            ..Default::default()
        });
        keep_latest(points);
    }

    /// Sets the search attributes for the run's versions. `completed_by` is the version that has just completed a
    /// workflow task, if any. It is added to the list of used versions.
    fn set_version_attributes(&mut self, completed_by: Option<WorkerVersion>) {
        let mut all_used: Vec<String> = match self.attribute(USED_VERSIONS) {
            Some(stored) => serde_json::from_slice(&stored.data).unwrap_or_default(),
            None => Vec::new(),
        };
        if let Some(used) = completed_by.map(|version| version.to_string())
            && !all_used.contains(&used)
        {
            all_used.push(used);
        }
        keep_latest(&mut all_used);

        // An attribute whose value is `None` is removed.
        let versions = &self.run().versions;
        let deployment = versions
            .effective()
            .map(|version| Value::from(version.deployment));
        let version = versions
            .effective()
            .map(|version| Value::from(version.to_string()));
        let behavior = match versions.behavior() {
            Behavior::Unspecified => None,
            behavior => Some(Value::from(format!("{behavior:?}"))),
        };
        let all_used = if all_used.is_empty() {
            None
        } else {
            Some(Value::from(all_used))
        };
        let build_ids = versions
            .pinned()
            .map(|version| Value::from(vec![format!("pinned:{version}")]));

        self.set_attribute("TemporalWorkerDeployment", Keyword, deployment);
        self.set_attribute(VERSION, Keyword, version);
        self.set_attribute(BEHAVIOR, Keyword, behavior);
        self.set_attribute(USED_VERSIONS, KeywordList, all_used);
        self.set_attribute("BuildIds", KeywordList, build_ids);
    }
}

impl WorkflowRun {
    /// Returns the first workflow task of each build in this chain of runs. `expires_ms` is when this run is deleted.
    pub(crate) fn auto_reset_points(&self, expires_ms: Option<u64>) -> Option<ResetPoints> {
        let mut all = self.reset_points.0.clone();
        if all.points.is_empty() {
            return None;
        }

        // The points of this run are stored without its id.
        for point in &mut all.points {
            if point.run_id.is_empty() {
                point.run_id = self.id.clone();
                point.expire_time = expires_ms.and_then(crate::time::timestamp);
            }
        }
        Some(all)
    }
}
