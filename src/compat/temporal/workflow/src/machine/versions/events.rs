//! The effect of events on the versions of a run, on its search attributes, and on its reset points.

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

impl Workflow {
    pub(crate) fn track_versions(&mut self, event: &HistoryEvent, attributes: &Event) {
        let run = &mut self.head.run;
        let versions = &mut run.versions;
        let mut used = None;
        let was_versioned = versions.reported.is_some() || versions.overridden.is_some();
        match attributes {
            Event::WorkflowExecutionStartedEventAttributes(started) => {
                *versions = RunVersions::at_start(started);
                run.reset_points.0 = started.prev_auto_reset_points.clone().unwrap_or_default();
                self.routes.clear();
            }
            Event::WorkflowTaskCompletedEventAttributes(task) => {
                if task.versioning_behavior != 0 {
                    used = task.deployment_version.as_ref().map(WorkerVersion::from);
                }
                (versions.reported, versions.completed_route) = (used.clone(), used.clone());
                versions.is_reported_as_pinned = task.versioning_behavior() == Behavior::Pinned;
                if matches!(versions.override_kind(), Some(Override::OneTime(_)))
                    && versions.pinned() == used
                {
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
        if was_versioned || self.run().versions.behavior() != Behavior::Unspecified {
            self.set_version_attributes(used);
        }
    }

    #[expect(
        deprecated,
        reason = "workers without versioning report their build id in these fields"
    )]
    fn add_reset_point(
        &mut self,
        event: &HistoryEvent,
        task: &WorkflowTaskCompletedEventAttributes,
    ) {
        let build_id = task.deployment_version.as_ref().map(|it| &*it.build_id);
        let build_id = build_id
            .or(task.worker_version.as_ref().map(|it| &*it.build_id))
            .unwrap_or_default();
        let points = &mut self.head.run.reset_points.points;
        if build_id.len() + task.binary_checksum.len() > MAX_ID_BYTES
            || points
                .iter()
                .any(|it| it.build_id == build_id && it.binary_checksum == task.binary_checksum)
        {
            return;
        }
        points.push(ResetPointInfo {
            build_id: build_id.to_owned(),
            binary_checksum: task.binary_checksum.clone(),
            first_workflow_task_completed_id: event.event_id,
            create_time: event.event_time,
            resettable: self.children.is_empty()
                && self.outbox.keys().all(|(run, _)| *run != self.head.runs),
            ..Default::default()
        });
        points.drain(..points.len().saturating_sub(MAX_REMEMBERED));
    }

    fn set_version_attributes(&mut self, used: Option<WorkerVersion>) {
        let stored = self.attribute(USED_VERSIONS);
        let mut all_used: Vec<String> = stored
            .and_then(|it| serde_json::from_slice(&it.data).ok())
            .unwrap_or_default();
        let new = used
            .map(|it| it.to_string())
            .filter(|it| !all_used.contains(it));
        all_used.extend(new);
        all_used.drain(..all_used.len().saturating_sub(MAX_REMEMBERED));
        let versions = &self.run().versions;
        let behavior = Some(versions.behavior()).filter(|it| *it != Behavior::Unspecified);
        let values: [(&str, _, Option<Value>); 5] = [
            (
                "TemporalWorkerDeployment",
                Keyword,
                versions.effective().map(|it| it.deployment.into()),
            ),
            (
                VERSION,
                Keyword,
                versions.effective().map(|it| it.to_string().into()),
            ),
            (
                BEHAVIOR,
                Keyword,
                behavior.map(|it| format!("{it:?}").into()),
            ),
            (
                USED_VERSIONS,
                KeywordList,
                (!all_used.is_empty()).then(|| all_used.into()),
            ),
            (
                "BuildIds",
                KeywordList,
                versions
                    .pinned()
                    .map(|it| vec![format!("pinned:{it}")].into()),
            ),
        ];
        for (name, kind, value) in values {
            self.set_attribute(name, kind, value);
        }
    }
}

impl WorkflowRun {
    /// Returns the first workflow task of each build in this chain of runs. `expires_ms` is when this run is deleted.
    pub(crate) fn auto_reset_points(&self, expires_ms: Option<u64>) -> Option<ResetPoints> {
        let mut all = self.reset_points.0.clone();
        for own in all
            .points
            .iter_mut()
            .filter(|point| point.run_id.is_empty())
        {
            (own.run_id, own.expire_time) =
                (self.id.clone(), expires_ms.and_then(crate::time::timestamp));
        }
        (!all.points.is_empty()).then_some(all)
    }
}
