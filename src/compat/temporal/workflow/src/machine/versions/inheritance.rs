//! The worker versions with which new runs begin: children, and *successors*, which follow a run after a retry, a cron
//! interval or a continue-as-new.
//!
//! A *pinned* run stays on one version. It is *offered* an upgrade when there is a newer one, and *declines* the offer if
//! its successor stays pinned.

use crate::api::enums::{
    ContinueAsNewInitiator as Initiator, ContinueAsNewVersioningBehavior as Upgrade,
};
use crate::api::history::WorkflowExecutionStartedEventAttributes as StartedAttributes;
use crate::api::queue::TaskQueue;
use crate::deployment::InheritedVersions;
use crate::machine::state::Workflow;

impl Workflow {
    /// Returns what a new run in `queue` inherits from the latest run.
    pub(crate) fn inherited_versions(
        &self,
        queue: &Option<TaskQueue>,
        upgrade: Upgrade,
    ) -> InheritedVersions {
        let other_queue = match queue {
            Some(queue) if queue.name != self.run().queue => Some(queue.name.as_str()),
            _ => None,
        };
        self.run()
            .versions
            .inherited(&self.settings.deployments, other_queue, upgrade)
    }

    /// Sets the versioning fields of `next`, the first event of a successor. For a retry, `next` arrives with the fields of the
    /// previous attempt.
    pub(crate) fn pass_on_versions(
        &self,
        next: &mut StartedAttributes,
        upgrade: Upgrade,
        now_ms: u64,
    ) {
        let versions = &self.run().versions;
        let inherited = self.inherited_versions(&next.task_queue, upgrade);

        // A cron run never inherits the version, and a continue-as-new always does. A retry inherits it only if the
        // previous attempt has itself inherited a version of the same kind, pinned or auto-upgrading. `next` still has the
        // fields of that attempt's first event, so they tell.
        let keeps_version = match next.initiator() {
            Initiator::CronSchedule => false,
            Initiator::Retry if versions.pinned().is_some() => {
                next.inherited_pinned_version.is_some()
            }
            Initiator::Retry => next.inherited_auto_upgrade_info.is_some(),
            _ => true,
        };
        next.versioning_override = None;
        if keeps_version {
            inherited.add_to(next);
        } else {
            inherited.without_version().add_to(next);
        }

        // Record which upgrade has been declined. Only a continue-as-new can decline the current offer, because only there
        // does the workflow's code choose. Without such an offer, the upgrade that was declined earlier is passed on.
        // A successor that doesn't inherit a pinned version has declined nothing.
        let offered = match next.initiator() {
            Initiator::CronSchedule | Initiator::Retry => None,
            _ => versions.offered.as_deref(),
        };
        next.declined_target_version_upgrade = None;
        if next.inherited_pinned_version.is_some()
            && let Some(declined) = offered.or(versions.declined.as_deref())
        {
            next.declined_target_version_upgrade = Some(declined.0.clone());
        }

        // The reset points of this run expire together with its history.
        let expires_ms = now_ms + self.settings.retention_ms;
        next.prev_auto_reset_points = self.run().auto_reset_points(Some(expires_ms));
    }
}
