//! Imports a deployment from the descriptions that another server gives.

#![expect(deprecated, reason = "older servers only name a version as text")]

use prost::Message;

use super::state::{Deployment, Drainage, VersionState};
use super::version::{UNVERSIONED, WorkerVersion, check_deployment_name};
use crate::api::deployment::worker_deployment_info::WorkerDeploymentVersionSummary;
use crate::api::deployment::{WorkerDeploymentInfo, WorkerDeploymentVersion};
use crate::api::enums::VersionDrainageStatus;
use crate::api::service::DescribeWorkerDeploymentVersionResponse;
use crate::error::ApiResult;
use crate::time::{optional_unix_ms, unix_ms};

/// Returns the build id of a version that is given as a message or as text. It is empty for workers without versioning.
fn build_id(message: &Option<WorkerDeploymentVersion>, text: &str) -> ApiResult<String> {
    match (message, text) {
        (Some(version), _) => Ok(version.build_id.clone()),
        (None, "" | UNVERSIONED) => Ok(String::new()),
        (None, text) => Ok(WorkerVersion::requested(None, text)?.build_id),
    }
}

impl Deployment {
    /// Returns the deployment without its versions.
    pub fn import(original: &WorkerDeploymentInfo) -> ApiResult<Self> {
        check_deployment_name(&original.name)?;
        let routing = original.routing_config.clone().unwrap_or_default();
        let ramping = build_id(
            &routing.ramping_deployment_version,
            &routing.ramping_version,
        )?;
        let current = build_id(
            &routing.current_deployment_version,
            &routing.current_version,
        )?;

        // A ramp can also lead to workers without versioning, whose build id is empty.
        let has_ramp = !ramping.is_empty() || routing.ramping_version_percentage > 0.0;

        Ok(Self {
            name: original.name.clone(),
            created_ms: unix_ms(&original.create_time),
            current,
            ramping: if has_ramp { Some(ramping) } else { None },
            ramp_percent: routing.ramping_version_percentage,
            current_changed_ms: optional_unix_ms(&routing.current_version_changed_time),
            ramping_changed_ms: optional_unix_ms(&routing.ramping_version_changed_time),
            percent_changed_ms: optional_unix_ms(&routing.ramping_version_percentage_changed_time),
            routing_changes: routing.revision_number,
            modifier: original.last_modifier_identity.clone(),
            manager: original.manager_identity.clone(),
            ..Self::default()
        })
    }

    /// Adds a version, with its metadata, its drainage and its queues.
    pub fn import_version(
        &mut self,
        summary: &WorkerDeploymentVersionSummary,
        original: DescribeWorkerDeploymentVersionResponse,
    ) -> ApiResult<()> {
        let version =
            WorkerVersion::requested(summary.deployment_version.as_ref(), &summary.version)?;
        let info = original.worker_deployment_version_info.unwrap_or_default();
        let is_routed = self.is_routed(&version.build_id);
        let created_ms = unix_ms(&info.create_time);
        let metadata = info.metadata.unwrap_or_default().entries.into_iter();
        let mut state = VersionState {
            created_ms,
            metadata: metadata
                .map(|(name, value)| (name, value.encode_to_vec().into()))
                .collect(),
            modifier: info.last_modifier_identity,
            routed_ms: optional_unix_ms(&info.routing_changed_time),
            activated_ms: optional_unix_ms(&summary.first_activation_time),
            last_current_ms: optional_unix_ms(&summary.last_current_time),
            deactivated_ms: optional_unix_ms(&summary.last_deactivation_time),
            ..VersionState::default()
        };
        if is_routed && state.activated_ms.is_none() {
            state.activated_ms = Some(created_ms);
        }

        let drainage = info.drainage_info.unwrap_or_default();
        // A version that is neither current nor ramping drains, or has drained, if it has had such a role before. Temporal
        // sets the status only some time after it has changed the routing, so the status may still be unspecified (0). An
        // activation time then shows that the version has had a role.
        if !is_routed && (drainage.status != 0 || state.activated_ms.is_some()) {
            state.drainage = Some(Drainage {
                is_drained: drainage.status() == VersionDrainageStatus::Drained,
                changed_ms: unix_ms(&drainage.last_changed_time),
                checked_ms: unix_ms(&drainage.last_checked_time),
            });
        }

        // Older servers list the queues in another field.
        for queue in original.version_task_queues {
            state
                .queues
                .entry(queue.name)
                .or_default()
                .insert(queue.r#type);
        }

        for queue in info.task_queue_infos {
            state
                .queues
                .entry(queue.name)
                .or_default()
                .insert(queue.r#type);
        }

        state.check_limits()?;
        self.versions.insert(version.build_id, state);
        Ok(())
    }

    /// Replaces this deployment with an imported one. Workers may already poll kvorum, so the versions and queues that
    /// exist here are kept. Fails if this deployment already has a routing, and the imported one differs from it.
    pub(super) fn adopt(&mut self, imported: &Self) -> ApiResult<()> {
        let routes_like = |other: &Self| {
            self.current == other.current
                && self.ramping == other.ramping
                && self.ramp_percent == other.ramp_percent
        };
        require!(
            routes_like(imported) || routes_like(&Self::default()),
            "it has another current version or another ramp in kvorum: set the same ones in both servers"
        )?;

        // The imported state replaces the own one, but no counter may go back.
        let own = std::mem::replace(self, imported.clone());
        self.conflict_token = own.conflict_token;
        self.revision = own.revision;
        self.routing_changes = self.routing_changes.max(own.routing_changes);
        for (build_id, state) in own.versions {
            let merged = self
                .versions
                .entry(build_id)
                .or_insert_with(|| state.clone());
            // The other server may consider a version unused, although runs in kvorum are still pinned to it.
            if state.is_in_use() && !merged.is_in_use() {
                merged.drainage = state.drainage;
            }
            for (name, kinds) in state.queues {
                merged.queues.entry(name).or_default().extend(kinds);
            }
            merged.check_limits()?;
        }
        Ok(())
    }
}
