//! Authenticates each gRPC and HTTP call before its request is decoded, and checks that the caller may use the route.
//!
//! Routes for data only require that the user has some permission. [`RequestGate`](kvorum_node::requests::gate::RequestGate) checks
//! each of their requests. A route that [`RouteRule::of`] doesn't know is only open to administrators.

use std::sync::Arc;

use tonic::{Code, Status};

use kvorum_cluster::lifecycle::NodeCore;
use kvorum_core::access::{AccessLevel, GrantScope};
use kvorum_node::access::{self, UserRights};
use kvorum_node::caller::{Caller, Principal};
use kvorum_rpc::convert;
use kvorum_tls::RemotePeer;
use kvorum_types::{Error, ErrorKind, Result};

/// Who may use a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouteRule {
    /// Everyone, because the request itself contains the credentials.
    Login,
    Nodes,
    /// Users with at least one grant.
    AnyGrant,
    /// Like `AnyGrant`. The number of concurrent calls is limited, too.
    Data,
    Cluster(AccessLevel),
}

impl RouteRule {
    pub fn of(path: &str) -> Self {
        match path.trim_start_matches('/').split_once('/').unwrap_or_default() {
            ("kvorum.internal.v1.Node", _) => Self::Nodes,
            ("kvorum.v1.Access", "Login") => Self::Login,
            ("kvorum.v1.Access", "GetCaller")
            | ("kvorum.v1.Cluster", "GetMap")
            | ("grpc.health.v1.Health" | "grpc.reflection.v1.ServerReflection", _)
            // These calls can take a long time, and have their own limits.
            | ("kvorum.v1.Kv", "Session")
            | ("kvorum.v1.Saga", "Wait" | "PollTasks") => Self::AnyGrant,
            ("kvorum.v1.Kv" | "kvorum.v1.Changelog" | "kvorum.v1.Index" | "kvorum.v1.Saga" | "kvorum.v1.Leases", _) => Self::Data,
            ("kvorum.v1.Cluster", "GetStatus" | "GetDiagnostics" | "GetPlacement") => Self::Cluster(AccessLevel::Read),
            ("kvorum.v1.Cluster", "Checksum" | "Compact" | "ChangePlacement") => Self::Cluster(AccessLevel::Write),
            _ => Self::Cluster(AccessLevel::Admin),
        }
    }

    pub fn check(self, principal: &Principal, user: &UserRights) -> Result<()> {
        match self {
            Self::Nodes if !matches!(principal, Principal::Node) => Err(Error::denied(
                "only nodes may make this call: use a certificate from `kvorum cert create-node`",
            )),
            Self::AnyGrant | Self::Data if user.permissions.grants().is_empty() => Err(no_grants(user)),
            Self::Cluster(level) if !user.permissions.allows_any(level, GrantScope::Cluster) => {
                Err(access::lacks(user, level, "the cluster"))
            }
            _ => Ok(()),
        }
    }
}

pub fn no_grants(user: &UserRights) -> Error {
    Error::denied(format!("user {} has no permissions: add a role with `kvorum user add-role`", user.name))
}

/// Why a call was not admitted.
pub enum Rejection {
    /// The credentials are missing or invalid.
    Unauthenticated(Error),
    Other(Error),
}

impl Rejection {
    pub fn of_credentials(error: Error) -> Self {
        if error.kind == ErrorKind::Denied { Self::Unauthenticated(error) } else { Self::Other(error) }
    }

    pub fn into_error(self) -> Error {
        let (Self::Unauthenticated(error) | Self::Other(error)) = self;
        error
    }

    pub fn into_status(self) -> Status {
        match self {
            Self::Unauthenticated(error) => {
                let status = convert::error_to_status(&error);
                Status::with_metadata(Code::Unauthenticated, status.message(), status.metadata().clone())
            }
            Self::Other(error) => convert::error_to_status(&error),
        }
    }
}

/// Authenticates a caller, and checks that it may use a route. `authorization` is the HTTP header of this name.
/// Denials are written to the audit log.
pub async fn authenticate(
    core: &NodeCore,
    peer: &RemotePeer,
    authorization: Option<&str>,
    (path, rule): (&str, RouteRule),
) -> Result<(Caller, Arc<UserRights>), Rejection> {
    let mut caller = Caller { principal: Principal::Anonymous, addr: Some(peer.addr()) };
    if !core.security().uses_tls() || rule == RouteRule::Login {
        return Ok((caller, UserRights::root()));
    }
    let audit = &core.security().audit;
    let unauthenticated =
        |caller: &Caller, error| Rejection::of_credentials(audit.denied(caller, path, error));
    caller.principal =
        principal(core, peer, authorization).await.map_err(|error| unauthenticated(&caller, error))?;
    let user = core.rights(&caller.principal).await.map_err(|error| unauthenticated(&caller, error))?;
    rule.check(&caller.principal, &user)
        .map_err(|error| Rejection::Other(audit.denied(&caller, path, error)))?;
    Ok((caller, user))
}

async fn principal(core: &NodeCore, peer: &RemotePeer, authorization: Option<&str>) -> Result<Principal> {
    match (authorization.map(|header| header.split_once(' ')), peer.certificate_name()) {
        (Some(Some((scheme, token))), _) if scheme.eq_ignore_ascii_case("bearer") => {
            core.gate()?.rules().authenticate(token.trim()).await
        }
        (Some(_), _) => Err(Error::denied("the header `authorization` must have the form `Bearer TOKEN`")),
        (None, Some(name)) => Ok(Principal::named(name)),
        (None, None) => Err(Error::denied(
            "the request has no credentials: use a certificate (--tls-cert and --tls-key), a password (--user), or a \
             token (KVORUM_TOKEN)",
        )),
    }
}
