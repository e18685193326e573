//! The name of a version, and its spellings in requests.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::api::deployment::{WorkerDeploymentOptions, WorkerDeploymentVersion};
use crate::api::enums::{VersioningBehavior, WorkerVersioningMode};
use crate::api::workflow::VersioningOverride;
use crate::api::workflow::versioning_override::{Override, PinnedOverride, PinnedOverrideBehavior};
use crate::error::{ApiError, ApiResult};

/// Stands for workers without versioning in the API's older fields.
pub const UNVERSIONED: &str = "__unversioned__";
const MAX_NAME_BYTES: usize = 255;

/// A deployment and a build id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Display, Serialize, Deserialize)]
#[display("{deployment}:{build_id}")]
pub struct WorkerVersion {
    pub deployment: String,
    pub build_id: String,
}

impl WorkerVersion {
    pub fn new(deployment: &str, build_id: &str) -> ApiResult<Self> {
        check_deployment_name(deployment)?;
        check_name("build id", build_id)?;
        Ok(Self {
            deployment: deployment.to_owned(),
            build_id: build_id.to_owned(),
        })
    }

    /// Returns the version that a request names, either as a message or in its older text field.
    pub fn requested(message: Option<&WorkerDeploymentVersion>, text: &str) -> ApiResult<Self> {
        if let Some(message) = message {
            return Self::new(&message.deployment_name, &message.build_id);
        }
        match text.split_once(['.', ':']) {
            Some((deployment, build_id)) => Self::new(deployment, build_id),
            None => Err(ApiError::invalid(
                "a version needs a deployment name and a build id",
            )),
        }
    }

    /// Returns `None` for a worker without versioning.
    pub fn of_worker(options: &Option<WorkerDeploymentOptions>) -> ApiResult<Option<Self>> {
        match options {
            Some(options)
                if options.worker_versioning_mode() == WorkerVersioningMode::Versioned =>
            {
                Self::new(&options.deployment_name, &options.build_id).map(Some)
            }
            _ => Ok(None),
        }
    }

    pub fn worker_options(&self) -> WorkerDeploymentOptions {
        WorkerDeploymentOptions {
            deployment_name: self.deployment.clone(),
            build_id: self.build_id.clone(),
            worker_versioning_mode: WorkerVersioningMode::Versioned.into(),
        }
    }

    pub fn message(&self) -> WorkerDeploymentVersion {
        WorkerDeploymentVersion {
            deployment_name: self.deployment.clone(),
            build_id: self.build_id.clone(),
        }
    }

    /// The spelling in the API's older fields.
    pub fn dotted(&self) -> String {
        format!("{}.{}", self.deployment, self.build_id)
    }
}

impl From<&WorkerDeploymentVersion> for WorkerVersion {
    fn from(message: &WorkerDeploymentVersion) -> Self {
        Self {
            deployment: message.deployment_name.clone(),
            build_id: message.build_id.clone(),
        }
    }
}

pub fn dotted_or_unversioned(version: &Option<WorkerVersion>) -> String {
    version
        .as_ref()
        .map_or(UNVERSIONED.to_owned(), WorkerVersion::dotted)
}

fn check_name(what: &str, name: &str) -> ApiResult<()> {
    let has_valid_length = (1..=MAX_NAME_BYTES).contains(&name.len());
    require!(
        has_valid_length && !name.starts_with("__") && !name.contains('\0'),
        "the {what} must have 1 to {MAX_NAME_BYTES} bytes, contain no zero byte, and not start with '__'"
    )
}

pub fn check_deployment_name(name: &str) -> ApiResult<()> {
    require!(
        !name.contains('.'),
        "worker deployment name cannot contain '.'"
    )?;
    require!(
        !name.contains(':'),
        "worker deployment name cannot contain ':'"
    )?;
    check_name("worker deployment name", name)
}

/// Returns the name of the internal queue from which only one version takes tasks.
pub fn versioned_queue(name: &str, version: Option<&WorkerVersion>) -> String {
    match version {
        Some(version) => format!("{name}\0{version}"),
        None => name.to_owned(),
    }
}

/// The inverse of [`versioned_queue`].
pub fn base_queue(name: &str) -> &str {
    name.split_once('\0').map_or(name, |(base, _)| base)
}

/// Checks an override, with which a client chooses the version of a run. Older SDKs set `behavior` and `pinned_version`
/// instead of `override`, and these fields are converted.
#[expect(deprecated, reason = "older SDKs only send these fields")]
pub fn check_override(overriding: &mut VersioningOverride) -> ApiResult<()> {
    let checked = match (overriding.r#override.take(), overriding.behavior()) {
        (Some(Override::Pinned(pinned)), _) => {
            require!(
                pinned.version.is_some(),
                "must provide version if override is pinned."
            )?;
            require!(
                pinned.behavior != 0,
                "must specify pinned override behavior if override is pinned."
            )?;
            WorkerVersion::requested(pinned.version.as_ref(), "")?;
            Override::Pinned(pinned)
        }
        (Some(Override::OneTime(once)), _) => {
            WorkerVersion::requested(once.target_deployment_version.as_ref(), "")?;
            Override::OneTime(once)
        }
        (Some(Override::AutoUpgrade(true)), _) | (_, VersioningBehavior::AutoUpgrade) => {
            Override::AutoUpgrade(true)
        }
        (_, VersioningBehavior::Pinned) => Override::Pinned(PinnedOverride {
            behavior: PinnedOverrideBehavior::Pinned.into(),
            version: Some(WorkerVersion::requested(None, &overriding.pinned_version)?.message()),
        }),
        (_, VersioningBehavior::Unspecified) => {
            return Err(ApiError::invalid("override behavior is required"));
        }
    };
    *overriding = VersioningOverride {
        r#override: Some(checked),
        ..Default::default()
    };
    Ok(())
}

/// Returns the version to which a checked override sends its run.
pub fn override_version(overriding: &VersioningOverride) -> Option<WorkerVersion> {
    match overriding.r#override.as_ref()? {
        Override::Pinned(pinned) => pinned.version.as_ref().map(Into::into),
        Override::OneTime(once) => once.target_deployment_version.as_ref().map(Into::into),
        Override::AutoUpgrade(_) => None,
    }
}
