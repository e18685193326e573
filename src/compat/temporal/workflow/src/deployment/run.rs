//! What a run remembers about the versions of its workers, and what its children and successors inherit.
//!
//! A *pinned* run stays on one version. Any other run follows the routing of its deployment. The worker reports which
//! of the two applies, and an *override* from a client takes precedence. A *successor* is the run that follows after a
//! retry or a continue-as-new. With the latter, a pinned run can ask for an *upgrade* to a newer version.
//!
//! A run has several versions, which differ while it moves from one to another:
//!
//! ```text
//! route       where the latest workflow task was sent
//! reported    what the worker of the last completed task has said about itself
//! pinned      where the run must stay: the version of the override, or else the reported one if the worker pins it
//! effective   the pinned version, or else the reported one
//! ```
//!
//! If the routing selects another version than the one to which its worker has pinned a run, each workflow task *offers*
//! an upgrade: its event says that the target version has changed. The workflow's code may then continue as new. If it
//! does so without asking for the upgrade, it has *declined* the offer. The successor remembers the declined version, so
//! that the same offer doesn't make it continue as new again and again.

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
    /// Whether the run is pinned to `reported`, unless an override says otherwise.
    pub(crate) is_reported_as_pinned: bool,
    /// A client's override: it pins the run, lets it follow the routing, or moves it to a version for one task.
    pub(crate) overridden: Option<Box<Proto<VersioningOverride>>>,
    /// The version to which the latest workflow task was sent. The sticky queue belongs to this version.
    pub route: Option<WorkerVersion>,
    /// The version to which the last completed workflow task was sent. It differs from `reported` only if the worker
    /// reports another version than the one with which it polls.
    pub(crate) completed_route: Option<WorkerVersion>,
    /// The deployment's revision number when the run last moved.
    pub(crate) revision_number: i64,
    /// The `ContinueAsNewVersioningBehavior` that the previous run has chosen.
    pub(crate) upgrade: i32,
    /// The upgrade that the latest workflow task offers. It has the type of `declined`, because it becomes the
    /// successor's `declined` if the run doesn't take it.
    pub(crate) offered: Option<Box<Proto<DeclinedTargetVersionUpgrade>>>,
    /// A version that was `offered` to a previous run, which didn't upgrade to it. It is not offered again.
    pub(crate) declined: Option<Box<Proto<DeclinedTargetVersionUpgrade>>>,
}

/// Where a waiting activity goes. An activity for workers without versioning has no `TaskRoute`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum TaskRoute {
    To(WorkerVersion),
    /// The activity is in no queue. It waits until its run has completed a workflow task on the activity's version, so
    /// that older workflow code doesn't receive the result of a newer activity. This is unrelated to the hold of an import.
    Held,
}

kvorum_types::stored!(TaskRoute);

/// The versioning fields of the first event of a child or a successor.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct InheritedVersions {
    /// The version to which the new run is pinned from its start.
    pinned: Option<WorkerVersion>,
    /// For a new run that follows the routing: the version and the revision of the run from which it inherits.
    upgrading: Option<Proto<InheritedAutoUpgradeInfo>>,
    overridden: Option<Proto<VersioningOverride>>,
}

impl InheritedVersions {
    /// Keeps only the override.
    pub(crate) fn without_version(self) -> Self {
        Self {
            overridden: self.overridden,
            ..Self::default()
        }
    }

    /// Sets the fields in the first event of the new run. An override of that run takes precedence.
    pub(crate) fn add_to(&self, started: &mut StartedAttributes) {
        started.inherited_pinned_version = self.pinned.as_ref().map(WorkerVersion::message);
        started.inherited_auto_upgrade_info = unwrapped(&self.upgrading);
        if started.versioning_override.is_none() {
            started.versioning_override = unwrapped(&self.overridden);
        }
    }
}

impl RunVersions {
    /// Returns the versions of a run after its first event.
    pub(crate) fn at_start(started: &StartedAttributes) -> Self {
        let mut versions = Self {
            overridden: started.versioning_override.clone().map(Proto).map(Box::new),
            declined: started
                .declined_target_version_upgrade
                .clone()
                .map(Proto)
                .map(Box::new),
            ..Self::default()
        };
        if let Some(upgrading) = &started.inherited_auto_upgrade_info {
            versions.reported = upgrading.source_deployment_version.as_ref().map(Into::into);
            versions.revision_number = upgrading.source_deployment_revision_number;
            versions.upgrade = upgrading.continue_as_new_initial_versioning_behavior;
        }

        if let Some(pinned) = &started.inherited_pinned_version {
            versions.reported = Some(pinned.into());
            versions.is_reported_as_pinned = true;
        }
        versions
    }

    /// Returns the version that the run must stay on, if any. An override takes precedence over the worker's report.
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
        if self.pinned().is_some() {
            Behavior::Pinned
        } else if self.reported.is_some() || self.overridden.is_some() {
            Behavior::AutoUpgrade
        } else {
            Behavior::Unspecified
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
        let mut inherited = InheritedVersions::default();
        let Some(version) = self.effective() else {
            return inherited;
        };

        // A version that doesn't poll the new run's queue could never execute it.
        if let Some(queue) = other_queue
            && !all.has_queue(&version, queue, TaskQueueType::Workflow)
        {
            return inherited;
        }

        // A pin is inherited unless the run asks for an upgrade.
        if upgrade == Upgrade::Unspecified {
            inherited.pinned = self.pinned();
        }

        // Without a pin, the new run follows the routing, and begins with what this run knows about it.
        let has_routing_state = self.revision_number > 0 || upgrade == Upgrade::UseRampingVersion;
        if inherited.pinned.is_none() && has_routing_state {
            inherited.upgrading = Some(Proto(InheritedAutoUpgradeInfo {
                source_deployment_version: Some(version.message()),
                source_deployment_revision_number: self.revision_number,
                continue_as_new_initial_versioning_behavior: upgrade.into(),
            }));
        }

        if matches!(self.override_kind(), Some(Override::Pinned(_))) {
            inherited.overridden = self.overridden.as_deref().cloned();
        }
        inherited
    }

    /// Returns `None` for a run without versioning.
    #[expect(
        deprecated,
        reason = "SDKs still read the fields that contain a version as text"
    )]
    pub(crate) fn describe(
        &self,
        is_task_running: bool,
    ) -> Option<WorkflowExecutionVersioningInfo> {
        // The run is moving while a task is running on another version than the last one.
        let is_moving = is_task_running && self.route != self.reported && self.pinned().is_none();
        if !is_moving && self.behavior() == Behavior::Unspecified {
            return None;
        }

        let mut info = WorkflowExecutionVersioningInfo {
            revision_number: self.revision_number,
            continue_as_new_initial_versioning_behavior: self.upgrade,
            ..Default::default()
        };
        if let Some(reported) = &self.reported {
            let behavior = if self.is_reported_as_pinned {
                Behavior::Pinned
            } else {
                Behavior::AutoUpgrade
            };
            info.behavior = behavior.into();
            info.version = reported.dotted();
            info.deployment_version = Some(reported.message());
        }

        if let Some(Proto(overridden)) = self.overridden.as_deref() {
            let mut overridden = overridden.clone();
            // The older fields can't express a one-time override.
            if !matches!(overridden.r#override, Some(Override::OneTime(_))) {
                overridden.behavior = self.behavior().into();
                overridden.pinned_version = self
                    .pinned()
                    .map(|pinned| pinned.dotted())
                    .unwrap_or_default();
            }
            info.versioning_override = Some(overridden);
        }

        if is_moving {
            info.version_transition = Some(DeploymentVersionTransition {
                version: dotted_or_unversioned(&self.route),
                deployment_version: self.route.as_ref().map(WorkerVersion::message),
            });
        }
        Some(info)
    }
}
