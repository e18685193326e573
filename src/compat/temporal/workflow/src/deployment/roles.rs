//! Changes which version of a deployment is *current*, and which one is *ramping*.
//!
//! New tasks go to the current version, except for a percentage that goes to the ramping one. A version that has lost
//! its role *drains* until a count finds no open run that is pinned to it.
//!
//! A *deployment* is a group of workers, and each of its *versions* is identified by a *build id*. A version is *routed* while it
//! is current or ramping. A run that is *pinned* to a version keeps using it after it has lost its role.

use super::changes::{DeploymentRequest, RoutingChange};
use super::state::{Deployment, Drainage};
use super::version::dotted_or_unversioned;
use crate::error::{ApiError, ApiResult};

/// The role that a [`RoutingChange`] asks for.
#[derive(Clone, Copy)]
enum RequestedRole {
    Current,
    /// A ramp of 0% to the empty build id removes the ramp.
    Ramping {
        percent: f32,
    },
}

impl RequestedRole {
    fn of(change: &RoutingChange) -> Self {
        match change.ramp_percent {
            None => Self::Current,
            Some(percent) => Self::Ramping { percent },
        }
    }
}

/// The build ids of the versions that receive new tasks. The empty build id stands for workers without versioning.
#[derive(Clone, PartialEq)]
struct VersionRoles {
    current: String,
    ramping: Option<String>,
    ramp_percent: f32,
}

impl VersionRoles {
    /// Returns the roles after a version has taken `role`.
    fn after(&self, build_id: &str, role: RequestedRole) -> Self {
        let mut roles = self.clone();
        match role {
            RequestedRole::Current => {
                roles.current = build_id.to_owned();
                // A ramp ends when its version becomes current.
                if self.ramping.as_deref() == Some(build_id) {
                    roles.ramping = None;
                    roles.ramp_percent = 0.0;
                }
            }
            RequestedRole::Ramping { percent } => {
                let removes_ramp = build_id.is_empty() && percent <= 0.0;
                roles.ramping = if removes_ramp {
                    None
                } else {
                    Some(build_id.to_owned())
                };
                roles.ramp_percent = percent;
            }
        }
        roles
    }
}

impl Deployment {
    /// Makes a version current, or sets the ramp.
    pub(super) fn route(
        &mut self,
        request: &DeploymentRequest,
        change: &RoutingChange,
        now_ms: u64,
    ) -> ApiResult<()> {
        let build_id = &*request.build_id;
        let identity = &*request.identity;

        // Each change invalidates the conflict token, so the retry of a successful request has an outdated one. It must
        // still succeed, so a request that changes nothing returns before its token is checked.
        let old = self.roles();
        let new = old.after(build_id, RequestedRole::of(change));
        if new == old {
            return Ok(());
        }

        self.use_token(&change.conflict_token, identity)?;
        let name = dotted_or_unversioned(&self.named(&new.current));
        let is_distinct = new.ramping.as_ref() != Some(&new.current);
        require!(
            is_distinct,
            precondition,
            "requested ramping version {name} is already current"
        )?;
        self.check_manager(identity)?;
        if !build_id.is_empty() {
            self.activate(build_id, change, now_ms)?;
        }

        // The versions that have lost their role begin to drain.
        self.set_roles(new, now_ms);
        if let Some(ramping) = &old.ramping {
            self.drain_if_unrouted(ramping, now_ms);
        }
        self.drain_if_unrouted(&old.current, now_ms);
        Ok(())
    }

    fn roles(&self) -> VersionRoles {
        VersionRoles {
            current: self.current.clone(),
            ramping: self.ramping.clone(),
            ramp_percent: self.ramp_percent,
        }
    }

    /// Stores new roles, and the time of the change for each part that differs.
    fn set_roles(&mut self, new: VersionRoles, now_ms: u64) {
        if new.current != self.current {
            self.current = new.current;
            self.current_changed_ms = Some(now_ms);
        }
        if new.ramping != self.ramping || new.ramp_percent != self.ramp_percent {
            self.ramp_percent = new.ramp_percent;
            self.percent_changed_ms = Some(now_ms);
        }
        if new.ramping != self.ramping {
            self.ramping = new.ramping;
            self.ramping_changed_ms = Some(now_ms);
        }
        self.routing_changes += 1;
    }

    /// Checks that a version may become current or ramping, and ends its drainage.
    fn activate(&mut self, build_id: &str, change: &RoutingChange, now_ms: u64) -> ApiResult<()> {
        let name = &self.name;
        let is_current = matches!(RequestedRole::of(change), RequestedRole::Current);
        // A version becomes known when its first worker polls. With `allows_no_pollers`, an unknown one is created below.
        let is_usable = change.allows_no_pollers || self.versions.contains_key(build_id);
        require!(
            is_usable,
            not_found,
            "build ID '{build_id}' not found in Worker Deployment '{name}'"
        )?;

        // `lacks_queues` means that the current version has queues in use that this version doesn't poll. Such a version
        // can't get a new role. But if it is already ramping, it may still change its percentage.
        let gets_new_role = is_current || !self.is_ramping(build_id);
        if change.lacks_queues && gets_new_role {
            let role = if is_current { "current" } else { "ramping" };
            return Err(ApiError::precondition(format!(
                "proposed {role} version '{name}:{build_id}' is missing active task queues from the current version; these \
                 would become unversioned if it is set as the {role} version"
            )));
        }

        let version = self.add_version(build_id, "", now_ms);
        version.routed_ms = Some(now_ms);
        version.deactivated_ms = None;
        version.drainage = None;
        version.activated_ms.get_or_insert(now_ms);
        if is_current {
            version.last_current_ms = Some(now_ms);
        }
        Ok(())
    }

    fn drain_if_unrouted(&mut self, build_id: &str, now_ms: u64) {
        if self.is_routed(build_id) {
            return;
        }
        let Some(version) = self.versions.get_mut(build_id) else {
            return;
        };
        version.routed_ms = Some(now_ms);
        version.deactivated_ms = Some(now_ms);
        version.drainage = Some(Drainage {
            is_drained: false,
            changed_ms: now_ms,
            checked_ms: now_ms,
        });
    }
}
