//! The versions with which children and successors begin.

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
        let other_queue = queue
            .as_ref()
            .map(|queue| &*queue.name)
            .filter(|name| *name != self.run().queue);
        self.run()
            .versions
            .inherited(&self.settings.deployments, other_queue, upgrade)
    }

    /// Sets the versioning fields of a successor's first event. For a retry, it has those of the previous attempt.
    pub(crate) fn pass_on_versions(
        &self,
        next: &mut StartedAttributes,
        upgrade: Upgrade,
        now_ms: u64,
    ) {
        let versions = &self.run().versions;
        let inherited = self.inherited_versions(&next.task_queue, upgrade);
        let (keeps_version, offered) = match next.initiator() {
            Initiator::CronSchedule => (false, None),
            Initiator::Retry if versions.pinned().is_some() => {
                (next.inherited_pinned_version.is_some(), None)
            }
            Initiator::Retry => (next.inherited_auto_upgrade_info.is_some(), None),
            _ => (true, versions.offered.as_deref()),
        };
        next.versioning_override = None;
        if keeps_version {
            inherited.add_to(next);
        } else {
            inherited.without_version().add_to(next);
        }

        // Only a run that stays pinned has declined an upgrade.
        next.declined_target_version_upgrade = None;
        if next.inherited_pinned_version.is_some()
            && let Some(declined) = offered.or(versions.declined.as_deref())
        {
            next.declined_target_version_upgrade = Some(declined.0.clone());
        }
        next.prev_auto_reset_points = self
            .run()
            .auto_reset_points(Some(now_ms + self.settings.retention_ms));
    }
}
