//! The public service for users, roles and tokens.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::authentication::no_grants;
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_core::access::{AccessChange, Grant, UserRecord};
use kvorum_node::access::{self, Passwords};
use kvorum_node::caller::{Caller, Principal};
use kvorum_rpc::v1::access_server::Access;
use kvorum_rpc::v1::change_access_request::What;
use kvorum_rpc::{convert, v1, validate};
use kvorum_types::{Error, Result};

const DEFAULT_TOKEN_LIFETIME_S: u32 = 3600;
const MAX_TOKEN_LIFETIME_S: u32 = 30 * 24 * 3600;

pub struct AccessService {
    core: Arc<NodeCore>,
    passwords: Passwords,
}

/// Reserves the memory for a reply and for its encoded copy.
fn charged<R: prost::Message>(reply: R) -> Result<R> {
    kvorum_memory::charge(2 * reply.encoded_len()).map(|()| reply)
}

impl AccessService {
    /// The maximum size of a request. It is small, because anyone can send a request to log in.
    pub const MAX_REQUEST_BYTES: usize = 16 * 1024;

    pub fn new(core: Arc<NodeCore>) -> Self {
        Self { core, passwords: Passwords::default() }
    }

    pub async fn log_in(&self, request: v1::LoginRequest) -> Result<v1::LoginReply> {
        let v1::LoginRequest { user: name, password, lifetime_s } = request;
        let (Some(addr), true) = (Caller::current()?.addr, self.core.security().uses_tls()) else {
            return Err(Error::invalid("this node doesn't use TLS, and needs no login"));
        };
        if lifetime_s > MAX_TOKEN_LIFETIME_S {
            return Err(Error::invalid(format!(
                "the token would be valid for {lifetime_s} s, but the limit is {MAX_TOKEN_LIFETIME_S} s (30 days)"
            )));
        }
        let lifetime_s = if lifetime_s == 0 { DEFAULT_TOKEN_LIFETIME_S } else { lifetime_s };
        let mut caller = Caller { principal: Principal::Anonymous, addr: Some(addr) };
        let audit = &self.core.security().audit;
        validate::name("a user", &name)
            .map_err(|error| audit.denied(&caller, "login", Error::denied(error.message)))?;
        caller.principal = Principal::User { name: name.as_str().into(), token: None };
        let denied = |error| audit.denied(&caller, "login", error);
        let user = self.core.gate()?.rules().latest().await?.users.get(&name).cloned();
        let hash = user.as_ref().and_then(|user| user.record.password_hash.clone());
        self.passwords.verify(addr.ip(), name, password, hash).await.map_err(denied)?;
        let user = user.ok_or_else(|| Error::corrupt("the password of an unknown user was accepted"))?;
        if user.permissions.grants().is_empty() {
            return Err(denied(no_grants(&user)));
        }
        let token = access::issue_token(&user.name, user.record.token_key, lifetime_s);
        audit.record(&caller, ("login", ""), async { Ok(v1::LoginReply { token, lifetime_s }) }).await
    }

    async fn caller(&self) -> Result<v1::GetCallerReply> {
        let principal = Caller::current()?.principal;
        let grants =
            self.core.rights(&principal).await?.permissions.grants().iter().map(grant_to_proto).collect();
        charged(v1::GetCallerReply { user: principal.name().unwrap_or_default().to_owned(), grants })
    }

    pub async fn list(&self) -> Result<v1::ListAccessReply> {
        let snapshot = self.core.gate()?.rules().latest().await?;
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
        charged(v1::ListAccessReply { users: users.collect(), roles: roles.collect() })
    }

    pub async fn change(&self, request: v1::ChangeAccessRequest) -> Result<v1::ChangeAccessReply> {
        let what =
            request.what.ok_or_else(|| Error::invalid("the request has no change: set one of its fields"))?;
        let change = self.change_from_proto(what).await?;
        let (action, details) = describe(&change);
        let target = format!("{} {details}", request.name);
        let member = self.core.member()?;
        self.core
            .audited((action, target.trim_end()), access::change_rules(&member, &request.name, change))
            .await?;
        Ok(v1::ChangeAccessReply {})
    }

    async fn change_from_proto(&self, what: What) -> Result<AccessChange> {
        let grant = |grant: v1::Grant| Grant::new(grant.level.parse()?, grant.scope.parse()?, grant.target);
        Ok(match what {
            What::CreateUser(user) => AccessChange::CreateUser(UserRecord {
                roles: user.roles.into_iter().collect(),
                password_hash: self.passwords.hash(user.password).await?,
                token_key: access::new_token_key(),
                ..UserRecord::default()
            }),
            What::DropUser(_) => AccessChange::DropUser,
            What::SetPassword(password) => {
                AccessChange::SetPassword(self.passwords.hash(password).await?, access::new_token_key())
            }
            What::AddRole(role) => AccessChange::AddRole(role),
            What::RemoveRole(role) => AccessChange::RemoveRole(role),
            What::SetQuota(v1::Quota { connections, requests_per_s, memory_mib }) => {
                AccessChange::SetQuota { connections, requests_per_s, memory_mib }
            }
            What::CreateRole(_) => AccessChange::CreateRole,
            What::DropRole(_) => AccessChange::DropRole,
            What::Grant(added) => AccessChange::Grant(grant(added)?),
            What::Revoke(removed) => {
                AccessChange::Revoke(grant(v1::Grant { level: "read".into(), ..removed })?)
            }
        })
    }
}

/// Returns the action and its details for the audit log, without secrets.
fn describe(change: &AccessChange) -> (&'static str, String) {
    match change {
        AccessChange::CreateUser(user) => {
            ("user.create", Vec::from_iter(user.roles.iter().cloned()).join(","))
        }
        AccessChange::DropUser => ("user.drop", String::new()),
        AccessChange::SetPassword(..) => ("user.set_password", String::new()),
        AccessChange::AddRole(role) => ("user.add_role", role.clone()),
        AccessChange::RemoveRole(role) => ("user.remove_role", role.clone()),
        AccessChange::SetQuota { connections, requests_per_s, memory_mib } => {
            let limits = [
                ("connections", connections),
                ("requests_per_s", requests_per_s),
                ("memory_mib", memory_mib),
            ];
            let set = limits.iter().filter_map(|(name, limit)| Some(format!("{name}={}", (**limit)?)));
            ("user.set_quota", set.collect::<Vec<_>>().join(" "))
        }
        AccessChange::CreateRole => ("role.create", String::new()),
        AccessChange::DropRole => ("role.drop", String::new()),
        AccessChange::Grant(grant) => ("role.grant", grant.to_string()),
        AccessChange::Revoke(grant) => {
            ("role.revoke", format!("{} {}", grant.scope.name(), convert::printable(&grant.target)))
        }
    }
}

fn grant_to_proto(grant: &Grant) -> v1::Grant {
    v1::Grant {
        level: grant.level.name().into(),
        scope: grant.scope.name().into(),
        target: grant.target.clone(),
    }
}

fn respond<T>(done: Result<T>) -> Result<Response<T>, Status> {
    done.map(Response::new).map_err(|error| convert::error_to_status(&error))
}

#[tonic::async_trait]
impl Access for AccessService {
    async fn login(&self, request: Request<v1::LoginRequest>) -> Result<Response<v1::LoginReply>, Status> {
        respond(self.log_in(request.into_inner()).await)
    }

    async fn get_caller(
        &self,
        _: Request<v1::GetCallerRequest>,
    ) -> Result<Response<v1::GetCallerReply>, Status> {
        respond(self.caller().await)
    }

    async fn list_access(
        &self,
        _: Request<v1::ListAccessRequest>,
    ) -> Result<Response<v1::ListAccessReply>, Status> {
        respond(self.list().await)
    }

    async fn change_access(
        &self,
        request: Request<v1::ChangeAccessRequest>,
    ) -> Result<Response<v1::ChangeAccessReply>, Status> {
        respond(self.change(request.into_inner()).await)
    }
}
