//! What a run remembers about the versions of its workers.

use serde::{Deserialize, Serialize};

use super::state::Deployments;
use super::version::{WorkerVersion, dotted_or_unversioned, override_version};
use crate::api::deployment::InheritedAutoUpgradeInfo;
use crate::api::enums::{
    ContinueAsNewVersioningBehavior as Upgrade, TaskQueueType, VersioningBehavior as Behavior,
};
use crate::api::history::{
    DeclinedTargetVersionUpgrade, WorkflowExecutionStartedEventAttributes as StartedAttributes,
};
use crate::api::workflow::versioning_override::Override;
use crate::api::workflow::{
    DeploymentVersionTransition, VersioningOverride, WorkflowExecutionVersioningInfo,
};
use crate::proto::{Proto, unwrapped};

/// In all fields, the version `None` stands for workers without versioning.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct RunVersions {
    /// The version that has completed the last workflow task, or that the run has inherited.
    pub(crate) reported: Option<WorkerVersion>,
    pub(crate) is_reported_as_pinned: bool,
    pub(crate) overridden: Option<Box<Proto<VersioningOverride>>>,
    /// The version to which the latest workflow task was sent. The sticky queue belongs to this version.
    pub route: Option<WorkerVersion>,
    /// Like `route`, for the last completed task.
    pub(crate) completed_route: Option<WorkerVersion>,
    /// The deployment's revision number when the run last moved.
    pub(crate) revision_number: i64,
    /// The `ContinueAsNewVersioningBehavior` that the previous run has chosen.
    pub(crate) upgrade: i32,
    /// The newer version about which the latest workflow task tells a pinned run.
    pub(crate) offered: Option<Box<Proto<DeclinedTargetVersionUpgrade>>>,
    /// An offer that a previous run has ignored. It is not repeated.
    pub(crate) declined: Option<Box<Proto<DeclinedTargetVersionUpgrade>>>,
}

/// Where a waiting activity goes, unless it goes to workers without versioning.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum TaskRoute {
    To(WorkerVersion),
    /// The activity waits until its run has moved to the activity's version.
    Held,
}

kvorum_types::stored!(TaskRoute);

/// The versioning fields of the first event of a child or a successor.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct InheritedVersions {
    pinned: Option<WorkerVersion>,
    upgrading: Option<Proto<InheritedAutoUpgradeInfo>>,
    overridden: Option<Proto<VersioningOverride>>,
}

impl InheritedVersions {
    pub(crate) fn without_version(self) -> Self {
        Self {
            overridden: self.overridden,
            ..Self::default()
        }
    }

    pub(crate) fn add_to(&self, started: &mut StartedAttributes) {
        started.inherited_pinned_version = self.pinned.as_ref().map(WorkerVersion::message);
        started.inherited_auto_upgrade_info = unwrapped(&self.upgrading);
        started.versioning_override = started
            .versioning_override
            .take()
            .or_else(|| unwrapped(&self.overridden));
    }
}

impl RunVersions {
    pub(crate) fn at_start(started: &StartedAttributes) -> Self {
        let pinned = started.inherited_pinned_version.as_ref();
        let upgrading = started.inherited_auto_upgrade_info.as_ref();
        Self {
            reported: pinned
                .or(upgrading.and_then(|it| it.source_deployment_version.as_ref()))
                .map(Into::into),
            is_reported_as_pinned: pinned.is_some(),
            overridden: started.versioning_override.clone().map(Proto).map(Box::new),
            revision_number: upgrading.map_or(0, |it| it.source_deployment_revision_number),
            upgrade: upgrading.map_or(0, |it| it.continue_as_new_initial_versioning_behavior),
            declined: started
                .declined_target_version_upgrade
                .clone()
                .map(Proto)
                .map(Box::new),
            ..Self::default()
        }
    }

    pub(crate) fn pinned(&self) -> Option<WorkerVersion> {
        match &self.overridden {
            Some(overridden) => override_version(overridden),
            None if self.is_reported_as_pinned => self.reported.clone(),
            None => None,
        }
    }

    /// The version under which the run is listed.
    pub(crate) fn effective(&self) -> Option<WorkerVersion> {
        self.pinned().or_else(|| self.reported.clone())
    }

    pub(crate) fn behavior(&self) -> Behavior {
        match (self.pinned(), &self.reported, &self.overridden) {
            (Some(_), ..) => Behavior::Pinned,
            (_, None, None) => Behavior::Unspecified,
            _ => Behavior::AutoUpgrade,
        }
    }

    pub(crate) fn override_kind(&self) -> Option<&Override> {
        self.overridden.as_ref()?.r#override.as_ref()
    }

    /// Returns what a new run inherits. `other_queue` is its queue, if that differs from the queue of this run.
    pub(crate) fn inherited(
        &self,
        all: &Deployments,
        other_queue: Option<&str>,
        upgrade: Upgrade,
    ) -> InheritedVersions {
        let has_queue = |it: &WorkerVersion| {
            other_queue.is_none_or(|queue| all.has_queue(it, queue, TaskQueueType::Workflow))
        };
        let Some(version) = self.effective().filter(has_queue) else {
            return InheritedVersions::default();
        };
        let pinned = if upgrade == Upgrade::Unspecified {
            self.pinned()
        } else {
            None
        };
        let is_upgrading =
            pinned.is_none() && (self.revision_number > 0 || upgrade == Upgrade::UseRampingVersion);
        let upgrading = InheritedAutoUpgradeInfo {
            source_deployment_version: Some(version.message()),
            source_deployment_revision_number: self.revision_number,
            continue_as_new_initial_versioning_behavior: upgrade.into(),
        };
        let overridden = self
            .overridden
            .as_deref()
            .filter(|it| matches!(it.r#override, Some(Override::Pinned(_))));
        InheritedVersions {
            pinned,
            upgrading: is_upgrading.then_some(Proto(upgrading)),
            overridden: overridden.cloned(),
        }
    }

    #[expect(
        deprecated,
        reason = "SDKs still read the fields that contain a version as text"
    )]
    pub(crate) fn describe(
        &self,
        is_task_running: bool,
    ) -> Option<WorkflowExecutionVersioningInfo> {
        let is_moving = is_task_running && self.route != self.reported && self.pinned().is_none();
        let behavior = if self.is_reported_as_pinned {
            Behavior::Pinned
        } else {
            Behavior::AutoUpgrade
        };
        let with_older_fields = |it: &Proto<VersioningOverride>| match it.r#override {
            Some(Override::OneTime(_)) => it.0.clone(),
            _ => VersioningOverride {
                behavior: self.behavior().into(),
                pinned_version: self
                    .pinned()
                    .map(|pinned| pinned.dotted())
                    .unwrap_or_default(),
                ..it.0.clone()
            },
        };
        (is_moving || self.behavior() != Behavior::Unspecified).then(|| {
            WorkflowExecutionVersioningInfo {
                behavior: self.reported.as_ref().map_or(0, |_| behavior.into()),
                version: self
                    .reported
                    .as_ref()
                    .map(WorkerVersion::dotted)
                    .unwrap_or_default(),
                deployment_version: self.reported.as_ref().map(WorkerVersion::message),
                versioning_override: self.overridden.as_deref().map(with_older_fields),
                version_transition: is_moving.then(|| DeploymentVersionTransition {
                    version: dotted_or_unversioned(&self.route),
                    deployment_version: self.route.as_ref().map(WorkerVersion::message),
                }),
                revision_number: self.revision_number,
                continue_as_new_initial_versioning_behavior: self.upgrade,
                ..Default::default()
            }
        })
    }
}
