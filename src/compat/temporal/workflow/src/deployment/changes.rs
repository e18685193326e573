//! The requests that change a deployment. Repeating one has no further effect.
//!
//! New tasks go to the *current* version, or in part to the *ramping* one. A version that has lost its role *drains*
//! until a count finds no open run that is pinned to it.
//!
//! - A version is *routed* while it is current or ramping. It is *in use* while it is routed or draining.
//! - The *revision* of a namespace's deployments increases with each change that can affect the routing. The shards then
//!   move their waiting tasks to the right versions. The *propagated* revision is the last one that all have applied.
//! - The *conflict token* is a counter for optimistic concurrency: a request with an outdated token fails.
//! - If a deployment has a *manager*, only the client with this identity may change the routing or delete versions.
//!
//! The engine counts the pinned runs of a draining version every three minutes. A count can't see a run that is pinned
//! but not committed yet, so the engine announces such a run first. Both arrive here as `RecordRuns`:
//!
//! ```text
//! 3:00  a count is due, and begins
//! 3:01  a run is about to be pinned   RecordRuns { has_runs: true }                the next count is now due at 6:01
//! 3:02  the count has found no run    RecordRuns { has_runs: false, at_ms: 3:00 }  ignored: it began before 6:01
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::state::{Deployment, Deployments, Drainage, VersionState};
use super::version::WorkerVersion;
use crate::error::{ApiCode, ApiError, ApiResult};
use kvorum_types::codec;

/// The maximum number of deployments of a namespace, of versions of a deployment, and of queues of a version.
const MAX_ENTRIES: usize = 100;
/// The maximum size of a namespace's deployments. Every node keeps a copy.
const MAX_BYTES: usize = 1024 * 1024;
const MAX_METADATA_BYTES: usize = 16 * 1024;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeploymentRequest {
    pub deployment: String,
    /// Empty if the change concerns no version.
    pub build_id: String,
    pub identity: String,
    pub change: DeploymentChange,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum DeploymentChange {
    Create {
        request_id: String,
    },
    CreateVersion {
        request_id: String,
    },
    /// A worker polls a queue. `kind` is a `TaskQueueType`.
    AddQueue {
        name: String,
        kind: i32,
    },
    Route(RoutingChange),
    SetManager {
        manager: String,
        conflict_token: Vec<u8>,
    },
    /// The values are encoded payloads.
    SetMetadata {
        upserts: Vec<(String, Bytes)>,
        removals: Vec<String>,
    },
    /// Says whether open runs are pinned to the version. It is either the result of a count that has begun at `at_ms`, or
    /// the notice that a run is about to be pinned, in which `has_runs` is true.
    RecordRuns {
        has_runs: bool,
        at_ms: u64,
    },
    /// `is_automatic` is true if the version makes room for a new one.
    DeleteVersion {
        skips_drainage: bool,
        has_pollers: bool,
        is_automatic: bool,
    },
    Delete,
    Import(Box<Deployment>),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RoutingChange {
    /// `None` makes the version current.
    pub ramp_percent: Option<f32>,
    pub conflict_token: Vec<u8>,
    pub allows_no_pollers: bool,
    /// Whether the current version has queues in use that this one doesn't poll.
    pub lacks_queues: bool,
}

impl DeploymentChange {
    /// Whether the change can turn a draining version into one that is not in use.
    fn ends_use(&self) -> bool {
        match self {
            Self::DeleteVersion { skips_drainage, .. } => *skips_drainage,
            Self::RecordRuns { has_runs, .. } => !has_runs,
            _ => false,
        }
    }

    fn affects_routing(&self) -> bool {
        matches!(
            self,
            Self::AddQueue { .. } | Self::Route(_) | Self::Import(_)
        )
    }

    /// Whether the change can make a deployment larger even without adding a version.
    fn adds_data(&self) -> bool {
        matches!(
            self,
            Self::AddQueue { .. } | Self::SetMetadata { .. } | Self::Import(_)
        )
    }
}

impl DeploymentRequest {
    pub fn for_version(version: &WorkerVersion, identity: &str, change: DeploymentChange) -> Self {
        Self {
            deployment: version.deployment.clone(),
            build_id: version.build_id.clone(),
            identity: identity.to_owned(),
            change,
        }
    }

    pub fn for_import(imported: Deployment) -> Self {
        let deployment = imported.name.clone();
        let change = DeploymentChange::Import(Box::new(imported));
        Self {
            deployment,
            build_id: String::new(),
            identity: String::new(),
            change,
        }
    }

    pub fn version(&self) -> WorkerVersion {
        WorkerVersion {
            deployment: self.deployment.clone(),
            build_id: self.build_id.clone(),
        }
    }
}

fn check_limit(what: &str, value: usize, limit: usize) -> ApiResult<()> {
    if value <= limit {
        return Ok(());
    }
    let message = format!(
        "the {what} would be {value}, over the limit of {limit}. Nothing was changed: delete unused ones"
    );
    Err(ApiError::new(ApiCode::ResourceExhausted, message))
}

/// Fails with `AlreadyExists` unless the request is the one that has created the object.
fn check_repeated(stored_id: &str, request_id: &str, what: &str) -> ApiResult<()> {
    if stored_id == request_id {
        Ok(())
    } else {
        Err(ApiError::new(
            ApiCode::AlreadyExists,
            format!("{what} already exists"),
        ))
    }
}

impl VersionState {
    pub(super) fn check_limits(&self) -> ApiResult<()> {
        check_limit(
            "number of the version's task queues",
            self.queues.len(),
            MAX_ENTRIES,
        )?;
        let size_bytes = codec::encode_message(&self.metadata).len();
        require!(
            size_bytes <= MAX_METADATA_BYTES,
            "the metadata would have {size_bytes} bytes, over the limit of {MAX_METADATA_BYTES}"
        )
    }
}

impl Deployments {
    /// Returns the deployments after a request.
    pub fn changed(mut self, request: &DeploymentRequest, now_ms: u64) -> ApiResult<Self> {
        use DeploymentChange as Change;
        let name = &request.deployment;
        let old_bytes = codec::encode_message(&self).len();

        // Some changes create a missing deployment, and for others nothing remains to be done.
        let mut deployment = match self.get(name) {
            Ok(deployment) => deployment.clone(),
            Err(not_found) => match &request.change {
                Change::Create { request_id } => {
                    Deployment::created_by(request, request_id, now_ms)
                }
                Change::AddQueue { .. } | Change::Import(_) => {
                    Deployment::created_by(request, "", now_ms)
                }
                Change::Route(routing) if routing.allows_no_pollers => {
                    Deployment::created_by(request, "", now_ms)
                }
                Change::Delete | Change::DeleteVersion { .. } | Change::RecordRuns { .. } => {
                    return Ok(self);
                }
                _ => return Err(not_found),
            },
        };

        // An announcement must not end the first interval before `confirm_propagation` has had the chance to restart it.
        // That protects the announced run too, and until then no count can drain the version.
        if matches!(request.change, Change::RecordRuns { has_runs: true, .. })
            && deployment.revision > self.propagated_revision
            && self
                .version(&request.version())
                .is_some_and(VersionState::is_in_first_interval)
        {
            return Ok(self);
        }
        deployment.apply(request, now_ms)?;

        if matches!(request.change, Change::Delete) {
            self.by_name.remove(name);
            return Ok(self);
        }
        if self.by_name.get(name) == Some(&deployment) {
            return Ok(self);
        }

        // After a change of the routing, tasks may still wait in the queue of their old version, until their shard moves
        // them. Shards only search the queues of versions that are in use. So a version must stay in use until all shards
        // have applied the deployment's last revision.
        if request.change.ends_use() && deployment.revision > self.propagated_revision {
            let message =
                "waiting tasks are still moving between versions. Nothing was changed: retry";
            return Err(ApiError::new(ApiCode::Unavailable, message));
        }

        if request.change.affects_routing() {
            self.revision += 1;
            deployment.revision = self.revision;
        }
        self.insert_within_limits(deployment, request, old_bytes)?;
        Ok(self)
    }

    /// Stores the deployment that a request has changed. `old_bytes` is the size of all deployments before the request.
    fn insert_within_limits(
        &mut self,
        deployment: Deployment,
        request: &DeploymentRequest,
        old_bytes: usize,
    ) -> ApiResult<()> {
        let name = &request.deployment;
        let has_grown = match self.by_name.get(name) {
            Some(old) => {
                request.change.adds_data() || old.versions.len() < deployment.versions.len()
            }
            None => true,
        };

        let versions = deployment.versions.len();
        check_limit("number of the deployment's versions", versions, MAX_ENTRIES)?;
        self.by_name.insert(name.clone(), deployment);
        let what = "number of the namespace's deployments";
        check_limit(what, self.by_name.len(), MAX_ENTRIES)?;

        // Only growth is limited, so that a rollback also works at the limit.
        if has_grown {
            let what = "size of the namespace's versions in bytes";
            let size_bytes = codec::encode_message(&*self).len();
            check_limit(what, size_bytes, MAX_BYTES.max(old_bytes))?;
        }
        Ok(())
    }

    /// Like [`changed`](Self::changed), but first deletes `old` if it is still unused and the request's version needs room.
    pub fn replaced(
        mut self,
        old: &WorkerVersion,
        request: &DeploymentRequest,
        now_ms: u64,
    ) -> ApiResult<Self> {
        if self.replaceable_versions(&request.version()).contains(old) {
            let deletion = DeploymentChange::DeleteVersion {
                skips_drainage: false,
                has_pollers: false,
                is_automatic: true,
            };
            self = self.changed(&DeploymentRequest::for_version(old, "", deletion), now_ms)?;
        }
        self.changed(request, now_ms)
    }

    /// If there is no room for a new version, returns the versions that may be deleted for it, the oldest first.
    pub fn replaceable_versions(&self, new: &WorkerVersion) -> Vec<WorkerVersion> {
        let Some(deployment) = self.by_name.get(&new.deployment) else {
            return Vec::new();
        };
        if deployment.versions.len() < MAX_ENTRIES || self.version(new).is_some() {
            return Vec::new();
        }

        let mut unused: Vec<_> = deployment
            .versions()
            .filter(|(_, state)| !state.is_in_use())
            .collect();
        unused.sort_by_key(|(_, state)| state.created_ms);
        unused.into_iter().map(|(version, _)| version).collect()
    }
}

impl Deployment {
    /// Returns an empty deployment. `request_id` is empty if the request creates it only as a side effect.
    fn created_by(request: &DeploymentRequest, request_id: &str, now_ms: u64) -> Self {
        Self {
            name: request.deployment.clone(),
            request_id: request_id.to_owned(),
            created_ms: now_ms,
            conflict_token: now_ms,
            modifier: request.identity.clone(),
            ..Self::default()
        }
    }

    fn apply(&mut self, request: &DeploymentRequest, now_ms: u64) -> ApiResult<()> {
        let DeploymentRequest {
            deployment,
            build_id,
            identity,
            change,
        } = request;
        match change {
            DeploymentChange::Create { request_id } => {
                let what = format!("Worker Deployment with name {deployment:?}");
                check_repeated(&self.request_id, request_id, &what)?;
            }
            DeploymentChange::CreateVersion { request_id } => {
                let what = format!("Worker Deployment Version \"{deployment}.{build_id}\"");
                let version = self.add_version(build_id, request_id, now_ms);
                check_repeated(&version.request_id, request_id, &what)?;
                version.modifier.clone_from(identity);
            }
            DeploymentChange::AddQueue { name, kind } => {
                let version = self.add_version(build_id, "", now_ms);
                version
                    .queues
                    .entry(name.clone())
                    .or_default()
                    .insert(*kind);
                version.check_limits()?;
            }
            DeploymentChange::Route(routing) => self.route(request, routing, now_ms)?,
            DeploymentChange::SetManager {
                manager,
                conflict_token,
            } => {
                if *manager != self.manager {
                    self.use_token(conflict_token, identity)?;
                    self.manager.clone_from(manager);
                }
            }
            DeploymentChange::SetMetadata { upserts, removals } => {
                let version = self
                    .versions
                    .get_mut(build_id)
                    .ok_or_else(VersionState::not_found)?;
                version.metadata.extend(upserts.iter().cloned());
                for name in removals {
                    version.metadata.remove(name);
                }
                version.modifier.clone_from(identity);
                version.check_limits()?;
            }
            DeploymentChange::RecordRuns { has_runs, at_ms } => {
                self.record_runs(build_id, *has_runs, *at_ms, now_ms)
            }
            DeploymentChange::Import(imported) => self.adopt(imported)?,
            DeploymentChange::DeleteVersion {
                skips_drainage,
                has_pollers,
                is_automatic,
            } => {
                if !is_automatic && self.versions.contains_key(build_id) {
                    self.check_manager(identity)?;
                    self.modifier.clone_from(identity);
                }
                self.delete_version(build_id, *skips_drainage, *has_pollers)?;
            }
            DeploymentChange::Delete => {
                if !self.versions.is_empty() {
                    return Err(ApiError::precondition(
                        "deployment has versions, can't be deleted",
                    ));
                }
            }
        }
        Ok(())
    }

    /// Updates the drainage of a version that is neither current nor ramping: see [`DeploymentChange::RecordRuns`].
    fn record_runs(&mut self, build_id: &str, has_runs: bool, at_ms: u64, now_ms: u64) {
        if self.is_routed(build_id) {
            return;
        }
        let Some(version) = self.versions.get_mut(build_id) else {
            return;
        };

        // A count that began before `due_ms` may have missed an announced run, so it can't drain the version.
        let was_due = version
            .drainage
            .is_some_and(|drainage| drainage.due_ms() <= at_ms);
        if !has_runs && !was_due {
            return;
        }

        let is_drained = !has_runs;
        let changed_ms = match version.drainage {
            Some(old) if old.is_drained == is_drained => old.changed_ms,
            _ => now_ms,
        };
        version.drainage = Some(Drainage {
            is_drained,
            changed_ms,
            checked_ms: now_ms,
        });
    }

    /// Returns a version, after creating it if necessary.
    pub(super) fn add_version(
        &mut self,
        build_id: &str,
        request_id: &str,
        created_ms: u64,
    ) -> &mut VersionState {
        let new = VersionState {
            request_id: request_id.to_owned(),
            created_ms,
            ..VersionState::default()
        };
        self.versions.entry(build_id.to_owned()).or_insert(new)
    }

    /// Checks the conflict token of a request, if it has one, and invalidates it for later requests.
    pub(super) fn use_token(&mut self, token: &[u8], identity: &str) -> ApiResult<()> {
        let is_current = token.is_empty() || token == self.conflict_token();
        require!(is_current, precondition, "conflict token mismatch")?;
        self.conflict_token += 1;
        identity.clone_into(&mut self.modifier);
        Ok(())
    }

    pub(super) fn check_manager(&self, identity: &str) -> ApiResult<()> {
        require!(
            self.manager.is_empty() || self.manager == identity,
            precondition,
            "ManagerIdentity '{}' is set and does not match user identity '{identity}'; to proceed, set your own identity \
             as the ManagerIdentity, remove the ManagerIdentity, or wait for the other client to do so",
            self.manager
        )
    }

    /// Removes a version, if it exists. Fails if it is still needed.
    fn delete_version(
        &mut self,
        build_id: &str,
        skips_drainage: bool,
        has_pollers: bool,
    ) -> ApiResult<()> {
        let reason = match self.versions.get(build_id) {
            Some(_) if self.is_routed(build_id) => "is current or ramping",
            Some(version) if version.is_in_use() && !skips_drainage => "is draining",
            Some(_) if has_pollers => "has active pollers",
            _ => {
                self.versions.remove(build_id);
                return Ok(());
            }
        };
        Err(ApiError::precondition(format!(
            "version '{}:{build_id}' cannot be deleted since it {reason}",
            self.name
        )))
    }
}
