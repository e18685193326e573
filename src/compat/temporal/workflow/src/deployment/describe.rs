//! Describes deployments in the messages of Temporal's API.

#![expect(
    deprecated,
    reason = "SDKs still read the fields that contain a version as text"
)]

use prost::Message;

use super::state::{Deployment, Deployments, QueueRouting, VersionState};
use super::version::{WorkerVersion, dotted_or_unversioned};
use crate::api::common::Payload;
use crate::api::deployment::worker_deployment_info::WorkerDeploymentVersionSummary;
use crate::api::deployment::worker_deployment_version_info::VersionTaskQueueInfo;
use crate::api::deployment::{
    RoutingConfig, VersionDrainageInfo, VersionMetadata, WorkerDeploymentInfo,
    WorkerDeploymentVersionInfo,
};
use crate::api::enums::{
    RoutingConfigUpdateState as UpdateState, VersionDrainageStatus,
    WorkerDeploymentVersionStatus as Status,
};
use crate::api::queue::TaskQueueVersioningInfo;
use crate::api::service::DescribeWorkerDeploymentResponse;
use crate::api::service::list_worker_deployments_response::WorkerDeploymentSummary;
use crate::error::ApiResult;
use crate::time::timestamp;
use kvorum_types::Error;

impl QueueRouting {
    pub fn describe(&self) -> TaskQueueVersioningInfo {
        let has_ramp = self.ramping.is_some() || self.ramp_percent > 0.0;
        TaskQueueVersioningInfo {
            current_deployment_version: self.current.as_ref().map(WorkerVersion::message),
            current_version: dotted_or_unversioned(&self.current),
            ramping_deployment_version: self.ramping.as_ref().map(WorkerVersion::message),
            ramping_version: if has_ramp {
                dotted_or_unversioned(&self.ramping)
            } else {
                String::new()
            },
            ramping_version_percentage: self.ramp_percent,
            update_time: timestamp(self.changed_ms),
        }
    }
}

impl Deployment {
    pub fn routing_config(&self) -> RoutingConfig {
        let current = self.named(&self.current);
        let ramping = self
            .ramping
            .as_ref()
            .and_then(|build_id| self.named(build_id));
        let info = QueueRouting {
            current,
            ramping,
            ramp_percent: self.ramp_percent,
            ..Default::default()
        }
        .describe();
        RoutingConfig {
            current_deployment_version: info.current_deployment_version,
            current_version: info.current_version,
            ramping_deployment_version: info.ramping_deployment_version,
            ramping_version: info.ramping_version,
            ramping_version_percentage: self.ramp_percent,
            current_version_changed_time: self.current_changed_ms.and_then(timestamp),
            ramping_version_changed_time: self.ramping_changed_ms.and_then(timestamp),
            ramping_version_percentage_changed_time: self.percent_changed_ms.and_then(timestamp),
            revision_number: self.routing_changes,
        }
    }

    fn version_status(&self, version: &WorkerVersion, state: &VersionState) -> Status {
        match state.drainage {
            Some(drainage) if drainage.is_drained => Status::Drained,
            Some(_) => Status::Draining,
            None if self.current == version.build_id => Status::Current,
            None if self.is_ramping(&version.build_id) => Status::Ramping,
            None if state.queues.is_empty() => Status::Created,
            None => Status::Inactive,
        }
    }

    fn summary(
        &self,
        version: &WorkerVersion,
        state: &VersionState,
    ) -> WorkerDeploymentVersionSummary {
        let status = self.version_status(version, state);
        let drainage_status = i32::from(match status {
            Status::Drained => VersionDrainageStatus::Drained,
            Status::Draining => VersionDrainageStatus::Draining,
            _ => VersionDrainageStatus::Unspecified,
        });
        let mut current_since_time = None;
        let mut ramping_since_time = None;
        match status {
            Status::Current => current_since_time = self.current_changed_ms.and_then(timestamp),
            Status::Ramping => ramping_since_time = self.ramping_changed_ms.and_then(timestamp),
            _ => {}
        }

        WorkerDeploymentVersionSummary {
            version: version.dotted(),
            deployment_version: Some(version.message()),
            status: status.into(),
            create_time: timestamp(state.created_ms),
            drainage_status,
            drainage_info: state.drainage.map(|drainage| VersionDrainageInfo {
                status: drainage_status,
                last_changed_time: timestamp(drainage.changed_ms),
                last_checked_time: timestamp(drainage.checked_ms),
            }),
            current_since_time,
            ramping_since_time,
            routing_update_time: state.routed_ms.and_then(timestamp),
            first_activation_time: state.activated_ms.and_then(timestamp),
            last_current_time: state.last_current_ms.and_then(timestamp),
            last_deactivation_time: state.deactivated_ms.and_then(timestamp),
            ..Default::default()
        }
    }

    /// The newest version comes first.
    fn summaries(&self) -> Vec<WorkerDeploymentVersionSummary> {
        let mut versions = Vec::from_iter(self.versions());
        versions.sort_by_key(|(_, state)| state.created_ms);
        versions
            .iter()
            .rev()
            .map(|(version, state)| self.summary(version, state))
            .collect()
    }

    fn list_entry(&self) -> WorkerDeploymentSummary {
        let summaries = self.summaries();
        let with_status = |status| {
            summaries
                .iter()
                .find(|summary| summary.status() == status)
                .cloned()
        };
        WorkerDeploymentSummary {
            name: self.name.clone(),
            create_time: timestamp(self.created_ms),
            routing_config: Some(self.routing_config()),
            latest_version_summary: summaries.first().cloned(),
            current_version_summary: with_status(Status::Current),
            ramping_version_summary: with_status(Status::Ramping),
        }
    }
}

impl Deployments {
    pub fn describe(&self, name: &str) -> ApiResult<DescribeWorkerDeploymentResponse> {
        let deployment = self.get(name)?;
        let state = if deployment.revision > self.propagated_revision {
            UpdateState::InProgress
        } else {
            UpdateState::Completed
        };
        let info = WorkerDeploymentInfo {
            name: deployment.name.clone(),
            version_summaries: deployment.summaries(),
            create_time: timestamp(deployment.created_ms),
            routing_config: Some(deployment.routing_config()),
            last_modifier_identity: deployment.modifier.clone(),
            manager_identity: deployment.manager.clone(),
            routing_config_update_state: state.into(),
        };
        Ok(DescribeWorkerDeploymentResponse {
            conflict_token: deployment.conflict_token(),
            worker_deployment_info: Some(info),
        })
    }

    pub fn describe_version(
        &self,
        version: &WorkerVersion,
    ) -> ApiResult<WorkerDeploymentVersionInfo> {
        let state = self.version(version).ok_or_else(VersionState::not_found)?;
        let deployment = self.get(&version.deployment)?;
        let summary = deployment.summary(version, state);
        let mut metadata = VersionMetadata::default();
        for (name, value) in &state.metadata {
            let damaged = |error: prost::DecodeError| {
                Error::corrupt(format!("the metadata of {version} is damaged: {error}"))
            };
            metadata
                .entries
                .insert(name.clone(), Payload::decode(&value[..]).map_err(damaged)?);
        }

        let queues = state.queues().map(|(name, kind)| VersionTaskQueueInfo {
            name: name.to_owned(),
            r#type: kind.into(),
        });
        Ok(WorkerDeploymentVersionInfo {
            version: summary.version,
            status: summary.status,
            deployment_version: summary.deployment_version,
            create_time: summary.create_time,
            routing_changed_time: summary.routing_update_time,
            current_since_time: summary.current_since_time,
            ramping_since_time: summary.ramping_since_time,
            ramp_percentage: if summary.ramping_since_time.is_some() {
                deployment.ramp_percent
            } else {
                0.0
            },
            task_queue_infos: queues.collect(),
            drainage_info: summary.drainage_info,
            metadata: if state.metadata.is_empty() {
                None
            } else {
                Some(metadata)
            },
            last_modifier_identity: state.modifier.clone(),
            ..Default::default()
        })
    }

    /// Lists the deployments whose names follow `after`.
    pub fn list(&self, after: &[u8]) -> Vec<WorkerDeploymentSummary> {
        self.by_name
            .values()
            .filter(|deployment| deployment.name.as_bytes() > after)
            .map(Deployment::list_entry)
            .collect()
    }
}
