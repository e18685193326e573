//! The public service for users, roles and tokens.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;

use crate::tuning::UPGRADE_TIMEOUT;
use kvorum_access::{AcceptedCertificates, AccessChange, Grant, UserRecord, check_user_name};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    AdmittedCall, CallRoute, Caller, Credential, GrpcMethod, GrpcService, MAX_LOGIN_BYTES,
    Principal, charge_reply, no_grants,
};
use kvorum_permissions::PasswordAuthenticator;
use kvorum_protocol::v1::change_access_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_types::{ClusterVersion, Error, Result};

const DEFAULT_TOKEN_LIFETIME_S: u32 = 3600;
const MAX_TOKEN_LIFETIME_S: u32 = 30 * 24 * 3600;

pub fn methods() -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Access", CallRoute::LOGIN, ())
        .max_request_bytes(MAX_LOGIN_BYTES)
        .unary("Login", |call, request: v1::LoginRequest| async move {
            call.node.log_in(&call.caller, request).await
        })
        .route(CallRoute::LOGOUT)
        .unary("Logout", |call, _: v1::LogoutRequest| async move {
            call.node.log_out(&call).await.map(|()| v1::LogoutReply {})
        })
        .route(CallRoute::ANY_GRANT)
        .unary("GetCaller", |call, _: v1::GetCallerRequest| async move {
            let user = call.caller.principal.name().unwrap_or_default().to_owned();
            let grants = call.user.permissions.grants();
            let grants = grants.iter().map(grant_to_proto).collect();
            charge_reply(v1::GetCallerReply { user, grants })
        })
        .route(CallRoute::ADMIN)
        .unary("ListAccess", |call, _: v1::ListAccessRequest| async move {
            call.node.list_access().await
        })
        .unary(
            "ChangeAccess",
            |call, request: v1::ChangeAccessRequest| async move {
                call.node
                    .change_access(&call.caller, request)
                    .await
                    .map(|()| v1::ChangeAccessReply {})
            },
        )
        .finish()
}

/// Manages users and roles for all ports.
pub struct AccessService {
    core: Arc<NodeLifecycle>,
    passwords: PasswordAuthenticator,
}

impl AccessService {
    pub fn new(core: Arc<NodeLifecycle>) -> Self {
        Self {
            core,
            passwords: PasswordAuthenticator::default(),
        }
    }

    pub async fn log_in(
        &self,
        caller: &Caller,
        request: v1::LoginRequest,
    ) -> Result<v1::LoginReply> {
        let v1::LoginRequest {
            user: name,
            password,
            lifetime_s,
            renew_on_use,
        } = request;
        let addr = match caller.addr {
            Some(addr) if self.core.security.uses_tls() => addr,
            _ => {
                return Err(Error::invalid(
                    "this node doesn't use TLS, and needs no login",
                ));
            }
        };
        if lifetime_s > MAX_TOKEN_LIFETIME_S {
            return Err(Error::invalid(format!(
                "the token would be valid for {lifetime_s} s, but the limit is {MAX_TOKEN_LIFETIME_S} s (30 days)"
            )));
        }
        let lifetime_s = if lifetime_s == 0 {
            DEFAULT_TOKEN_LIFETIME_S
        } else {
            lifetime_s
        };

        // The audit log names the user only if the name is well-formed.
        let mut caller = Caller {
            principal: Principal::Anonymous,
            addr: Some(addr),
        };
        let audit = &self.core.security.audit;
        check_user_name(&name)
            .map_err(|error| audit.denied(&caller, "login", Error::denied(error.message)))?;
        caller.principal = Principal::User {
            name: name.as_str().into(),
            credential: Credential::Account(name.as_str().into()),
        };
        let denied = |error| audit.denied(&caller, "login", error);

        // An unknown user is treated like a wrong password.
        let snapshot = self.core.admission()?.rules.latest().await?;
        let user = snapshot.users.get(&name).cloned();
        let hash = user
            .as_ref()
            .and_then(|user| user.record.password_hash.clone());
        self.passwords
            .verify(addr.ip(), name, password, hash)
            .await
            .map_err(denied)?;
        let user =
            user.ok_or_else(|| Error::corrupt("the password of an unknown user was accepted"))?;
        if user.permissions.grants().is_empty() {
            return Err(denied(no_grants(&user)));
        }

        let lifetime = kvorum_permissions::TokenLifetime {
            seconds: lifetime_s,
            renew_on_use,
        };
        let version = self.core.cluster_version(Duration::ZERO).await?;
        let token =
            kvorum_permissions::issue_token(&user.name, user.record.token_key, lifetime, version);
        let reply = async { Ok(v1::LoginReply { token, lifetime_s }) };
        audit.record(&caller, ("login", ""), reply).await
    }

    /// Revokes the token of a call, and waits until no node accepts it.
    pub async fn log_out(&self, call: &AdmittedCall) -> Result<()> {
        let Principal::User {
            name,
            credential: Credential::Token(token),
        } = &call.caller.principal
        else {
            return Err(Error::invalid(
                "the request was not authenticated with a token, so there is none to revoke. Nothing was done",
            ));
        };
        let member = self.core.member()?;
        let admission = self.core.admission()?;
        let revoke = async {
            self.check_version("revoking a single token").await?;
            let _turn = admission.quotas.logout_turn(&call.user).await;
            let change = AccessChange::LogOut(kvorum_permissions::logout_of(token));
            kvorum_permissions::change_rules(&member, name, change).await
        };
        call.audited(("logout", ""), revoke).await?;
        admission.rules.wait_for_all_nodes().await;
        Ok(())
    }

    /// Checks that all nodes can enforce a revocation.
    async fn check_version(&self, action: &str) -> Result<()> {
        let version = self.core.cluster_version(UPGRADE_TIMEOUT).await?;
        let needed = ClusterVersion::REVOCATIONS;
        if version >= needed {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{action} needs cluster version {needed}, but the cluster has version {version}. Nothing was changed: \
             finish the upgrade, or end the user's access with `kvorum user set-password` or `kvorum user drop`"
        )))
    }

    pub async fn list(&self) -> Result<v1::ListAccessReply> {
        let snapshot = self.core.admission()?.rules.latest().await?;
        let users = snapshot.rules.users.iter().map(|(name, user)| v1::User {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            has_password: user.password_hash.is_some(),
            certificates: Some(certificates_to_proto(
                &snapshot.rules.identity(name).certificates,
            )),
            quota: Some(v1::Quota {
                connections: Some(user.quota.connections),
                requests_per_s: Some(user.quota.requests_per_s),
                memory_mib: Some(user.quota.memory_mib),
            }),
        });
        let roles = snapshot.rules.roles.iter();
        let roles = roles.map(|(name, grants)| v1::Role {
            name: name.clone(),
            grants: grants.iter().map(grant_to_proto).collect(),
        });
        charge_reply(v1::ListAccessReply {
            users: users.collect(),
            roles: roles.collect(),
        })
    }

    pub async fn change(&self, caller: &Caller, request: v1::ChangeAccessRequest) -> Result<()> {
        let what = request
            .what
            .ok_or_else(|| Error::invalid("the request has no change: set one of its fields"))?;
        let change = self.change_from_proto(what).await?;
        let (action, details) = describe(&change);
        let target = format!("{} {details}", request.name);
        let member = self.core.member()?;
        let change = kvorum_permissions::change_rules(&member, &request.name, change);
        self.core
            .security
            .audit
            .record(caller, (action, target.trim_end()), change)
            .await
    }

    async fn change_from_proto(&self, what: What) -> Result<AccessChange> {
        Ok(match what {
            What::CreateUser(user) => {
                let grants = user.grants.into_iter().map(grant_from_proto);
                let grants = grants.collect::<Result<Vec<_>>>()?;
                let record = UserRecord {
                    roles: user.roles.into_iter().collect(),
                    password_hash: self.passwords.hash(user.password).await?,
                    token_key: kvorum_permissions::new_token_key(),
                    ..UserRecord::default()
                };
                if grants.is_empty() {
                    AccessChange::CreateUser(record)
                } else {
                    AccessChange::CreateUserWithRole(record, grants)
                }
            }
            What::DropUser(_) => {
                if self.core.cluster_version(UPGRADE_TIMEOUT).await? >= ClusterVersion::REVOCATIONS
                {
                    AccessChange::RetireUser
                } else {
                    AccessChange::DropUser
                }
            }
            What::SetCertificates(certificates) => {
                self.check_version("setting the certificates of a user")
                    .await?;
                AccessChange::SetCertificates(certificates_from_proto(&certificates)?)
            }
            What::SetPassword(password) => AccessChange::SetPassword(
                self.passwords.hash(password).await?,
                kvorum_permissions::new_token_key(),
            ),
            What::AddRole(role) => AccessChange::AddRole(role),
            What::RemoveRole(role) => AccessChange::RemoveRole(role),
            What::SetQuota(v1::Quota {
                connections,
                requests_per_s,
                memory_mib,
            }) => AccessChange::SetQuota {
                connections,
                requests_per_s,
                memory_mib,
            },
            What::CreateRole(_) => AccessChange::CreateRole,
            What::DropRole(_) => AccessChange::DropRole,
            What::Grant(added) => AccessChange::Grant(grant_from_proto(added)?),
            // A grant is revoked by its scope and target, so any valid level will do.
            What::Revoke(removed) => {
                let level = "write".into();
                AccessChange::Revoke(grant_from_proto(v1::Grant { level, ..removed })?)
            }
        })
    }
}

/// Returns the action and its details for the audit log, without secrets.
fn describe(change: &AccessChange) -> (&'static str, String) {
    match change {
        AccessChange::CreateUser(user) => ("user.create", user.roles.iter().join(",")),
        AccessChange::CreateUserWithRole(user, grants) => {
            let roles = user.roles.iter().cloned();
            let grants = grants.iter().map(Grant::to_string);
            ("user.create", roles.chain(grants).join(","))
        }
        AccessChange::DropUser | AccessChange::RetireUser => ("user.drop", String::new()),
        AccessChange::SetCertificates(certificates) => {
            let details = match certificates {
                AcceptedCertificates::Any => "any".to_owned(),
                AcceptedCertificates::WithKeys(keys) => keys.iter().join(","),
            };
            ("user.set_certificates", details)
        }
        AccessChange::LogOut(_) => ("logout", String::new()),
        AccessChange::SetPassword(..) => ("user.set_password", String::new()),
        AccessChange::AddRole(role) => ("user.add_role", role.clone()),
        AccessChange::RemoveRole(role) => ("user.remove_role", role.clone()),
        AccessChange::SetQuota {
            connections,
            requests_per_s,
            memory_mib,
        } => {
            let limits = [
                ("connections", connections),
                ("requests_per_s", requests_per_s),
                ("memory_mib", memory_mib),
            ];
            let mut details = Vec::new();
            for (name, limit) in limits {
                if let Some(limit) = limit {
                    details.push(format!("{name}={limit}"));
                }
            }
            ("user.set_quota", details.join(" "))
        }
        AccessChange::CreateRole => ("role.create", String::new()),
        AccessChange::DropRole => ("role.drop", String::new()),
        AccessChange::Grant(grant) => ("role.grant", grant.to_string()),
        AccessChange::Revoke(grant) => (
            "role.revoke",
            format!(
                "{} {}",
                grant.scope.name(),
                convert::printable(&grant.target)
            ),
        ),
    }
}

fn certificates_from_proto(
    certificates: &v1::AcceptedCertificates,
) -> Result<AcceptedCertificates> {
    let v1::AcceptedCertificates { any, keys } = certificates;
    match any {
        false => {
            let keys = keys.iter().map(|key| key.parse());
            Ok(AcceptedCertificates::WithKeys(keys.collect::<Result<_>>()?))
        }
        true if keys.is_empty() => Ok(AcceptedCertificates::Any),
        true => Err(Error::invalid(
            "the request has both `any` and `keys`. Nothing was changed: set only one of them",
        )),
    }
}

fn certificates_to_proto(certificates: &AcceptedCertificates) -> v1::AcceptedCertificates {
    match certificates {
        AcceptedCertificates::Any => v1::AcceptedCertificates {
            any: true,
            keys: Vec::new(),
        },
        AcceptedCertificates::WithKeys(keys) => v1::AcceptedCertificates {
            any: false,
            keys: keys.iter().map(ToString::to_string).collect(),
        },
    }
}

fn grant_from_proto(grant: v1::Grant) -> Result<Grant> {
    Grant::new(grant.level.parse()?, grant.scope.parse()?, grant.target)
}

fn grant_to_proto(grant: &Grant) -> v1::Grant {
    v1::Grant {
        level: grant.level.name().into(),
        scope: grant.scope.name().into(),
        target: grant.target.clone(),
    }
}
