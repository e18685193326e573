//! Reads the worker deployments of the *source*, which is the Temporal server.

use crate::phase::{ImportMode, MISSING};
use crate::report::{CopyError, CopyResult, ImportedNamespace};
use crate::schedules::wall_time_ms;
use crate::source::TemporalSource;
use kvorum_temporal_workflow::api::service as rpc;
use kvorum_temporal_workflow::deployment::{Deployment, DeploymentRequest, Deployments};
use kvorum_temporal_workflow::{ApiError, ignore_not_found};

/// Returns the requests that add the source's deployments to `existing`. Adds those that can't be moved to `skipped`.
pub async fn read_deployments(
    source: &TemporalSource,
    mode: ImportMode,
    mut existing: Deployments,
    skipped: &mut ImportedNamespace,
) -> CopyResult<Vec<DeploymentRequest>> {
    const KIND: &str = "worker deployment";

    // Forget the obstacles that an earlier call has found.
    skipped.obstacles.retain(|finding| finding.kind != KIND);
    let mut requests = Vec::new();
    for name in skipped.deployment_names(source).await? {
        match read_deployment(source, mode, &name, &mut existing).await {
            Ok(Some(request)) => requests.push(request),
            Ok(None) => {}
            Err(error) => skipped.refuse(KIND, &name, &error.into_reason()?),
        }
    }
    Ok(requests)
}

/// Returns the request that imports a deployment, or `None` if it has been deleted. Applies the request to `trial`, a copy
/// of the namespace's deployments, to find out whether it would succeed.
#[expect(deprecated, reason = "older servers only name a version as text")]
async fn read_deployment(
    source: &TemporalSource,
    mode: ImportMode,
    name: &str,
    trial: &mut Deployments,
) -> CopyResult<Option<DeploymentRequest>> {
    let unmovable = |error: ApiError| CopyError::Unmovable(error.message);
    let request = rpc::DescribeWorkerDeploymentRequest {
        namespace: source.namespace.clone(),
        deployment_name: name.to_owned(),
    };
    let original: Option<rpc::DescribeWorkerDeploymentResponse> =
        ignore_not_found(source.call(request).await)?;
    let Some(info) = original.and_then(|response| response.worker_deployment_info) else {
        return Ok(None);
    };

    let mut deployment = Deployment::import(&info)?;
    for summary in &info.version_summaries {
        let request = rpc::DescribeWorkerDeploymentVersionRequest {
            namespace: source.namespace.clone(),
            version: summary.version.clone(),
            deployment_version: summary.deployment_version.clone(),
            ..Default::default()
        };
        deployment
            .import_version(summary, source.call(request).await?)
            .map_err(unmovable)?;
    }

    // After a release, even a routing without versions may be a decision of kvorum's operator.
    match trial.get(name) {
        Ok(copy) if mode.follows_release() && routing(copy) != routing(&deployment) => {
            return Err(CopyError::Unmovable(
                "it has another current version or another ramp in kvorum: set the same ones in both servers".to_owned(),
            ));
        }
        Err(_) if !mode.copies() => return Err(CopyError::Unmovable(MISSING.to_owned())),
        _ => {}
    }

    let request = DeploymentRequest::for_import(deployment);
    *trial = trial
        .clone()
        .changed(&request, wall_time_ms())
        .map_err(unmovable)?;
    Ok(Some(request))
}

fn routing(deployment: &Deployment) -> impl PartialEq + use<> {
    let config = deployment.routing_config();
    (
        config.current_deployment_version,
        config.ramping_deployment_version,
        config.ramping_version_percentage,
    )
}
