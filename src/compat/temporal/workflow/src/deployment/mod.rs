//! Worker deployments: the versions of a namespace's workers, and which of them receives new tasks.
//!
//! ```text
//! first poll -> inactive -> ramping -> current -> draining -> drained
//!                   |                               ^ ^          |
//!                   +-------------------------------+ +----------+  a run is pinned to it
//! ```
//!
//! They are part of the namespace's settings. `machine::versions` applies them to a run.

mod fingerprint;
mod version;

mod state;

mod changes;
mod describe;
mod import;
mod roles;
mod run;

#[cfg(test)]
mod tests;

pub use changes::{DeploymentChange, DeploymentRequest, RoutingChange};
pub use run::{InheritedVersions, RunVersions, TaskRoute};
pub use state::{Deployment, Deployments, QueueRouting, VersionState};
pub use version::{
    UNVERSIONED, WorkerVersion, base_queue, check_deployment_name, check_override,
    override_version, versioned_queue,
};
