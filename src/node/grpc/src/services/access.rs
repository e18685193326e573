//! The public service for users, roles and tokens.

use std::sync::Arc;

use itertools::Itertools;

use kvorum_access::{AccessChange, Grant, UserRecord, check_user_name};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{
    CallRoute, Caller, GrpcMethod, GrpcService, MAX_LOGIN_BYTES, Principal, charge_reply, no_grants,
};
use kvorum_member::access::{self, PasswordAuthenticator};
use kvorum_protocol::v1::change_access_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, Result};

const DEFAULT_TOKEN_LIFETIME_S: u32 = 3600;
const MAX_TOKEN_LIFETIME_S: u32 = 30 * 24 * 3600;

pub fn methods() -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Access", CallRoute::LOGIN, ())
        .max_request_bytes(MAX_LOGIN_BYTES)
        .unary("Login", |call, request: v1::LoginRequest| async move {
            call.node.log_in(&call.caller, request).await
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
            token: None,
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

        let lifetime = access::TokenLifetime {
            seconds: lifetime_s,
            renew_on_use,
        };
        let token = access::issue_token(&user.name, user.record.token_key, lifetime);
        let reply = async { Ok(v1::LoginReply { token, lifetime_s }) };
        audit.record(&caller, ("login", ""), reply).await
    }

    pub async fn list(&self) -> Result<v1::ListAccessReply> {
        let snapshot = self.core.admission()?.rules.latest().await?;
        let users = snapshot.rules.users.iter().map(|(name, user)| v1::User {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            has_password: user.password_hash.is_some(),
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
        let change = access::change_rules(&member, &request.name, change);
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
                    token_key: access::new_token_key(),
                    ..UserRecord::default()
                };
                if grants.is_empty() {
                    AccessChange::CreateUser(record)
                } else {
                    AccessChange::CreateUserWithRole(record, grants)
                }
            }
            What::DropUser(_) => AccessChange::DropUser,
            What::SetPassword(password) => AccessChange::SetPassword(
                self.passwords.hash(password).await?,
                access::new_token_key(),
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
        AccessChange::DropUser => ("user.drop", String::new()),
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
