//! The *route* of a gRPC method or an HTTP path: who may call it, and which limit counts its calls. `admit` enforces
//! the route, and returns a `Rejection` if the call is refused.

use derive_more::From;
use tonic::{Code, Status};

use crate::caller::{Principal, UserPermissions, lacks};
use crate::overload::CallClass;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_protocol::convert;
use kvorum_types::{Error, Result};

/// The maximum size of a login. It is small, because anyone can send one.
pub const MAX_LOGIN_BYTES: usize = 16 * 1024;

/// The conditions for the admission of a gRPC method or an HTTP path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CallRoute {
    /// Who may make the call.
    pub rule: AccessPolicy,
    /// Which limit counts the call.
    pub class: CallClass,
    pub freshness: RulesFreshness,
}

/// How recent the *rules* must be against which a call is checked: this node's copy of all users and roles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RulesFreshness {
    /// At most a second old. Without a quorum, the call fails.
    Current,
    /// Without a quorum, the last known rules admit the users who may read the status of the cluster.
    LastKnown,
}

impl CallRoute {
    pub const LOGIN: Self = Self::new(AccessPolicy::Login, CallClass::Login);
    /// For information that clients need before they log in. Credentials are ignored.
    pub const PUBLIC: Self = Self::new(AccessPolicy::Login, CallClass::Other);
    pub const LOGOUT: Self = Self::new(AccessPolicy::Logout, CallClass::Other);
    pub const NODES: Self = Self::new(AccessPolicy::Nodes, CallClass::Other);
    pub const DATA: Self = Self::new(AccessPolicy::AnyGrant, CallClass::Data);
    pub const WAITING: Self = Self::new(AccessPolicy::AnyGrant, CallClass::Waiting);
    pub const ROUTING: Self = Self::new(AccessPolicy::AnyGrant, CallClass::Routing);
    pub const ANY_GRANT: Self = Self::new(AccessPolicy::AnyGrant, CallClass::Other);
    pub const READ_CLUSTER: Self = Self::cluster(AccessLevel::Read);
    pub const WRITE_CLUSTER: Self = Self::cluster(AccessLevel::Write);
    pub const ADMIN: Self = Self::cluster(AccessLevel::Admin);

    /// For status and metrics, which are needed most when the cluster is down.
    pub const STATUS: Self = Self {
        freshness: RulesFreshness::LastKnown,
        ..Self::READ_CLUSTER
    };
    /// For the cluster map and the caller's own permissions, which a client needs before it can show the status.
    pub const DISCOVERY: Self = Self {
        freshness: RulesFreshness::LastKnown,
        ..Self::ROUTING
    };

    const fn new(rule: AccessPolicy, class: CallClass) -> Self {
        Self {
            rule,
            class,
            freshness: RulesFreshness::Current,
        }
    }

    const fn cluster(level: AccessLevel) -> Self {
        Self::new(AccessPolicy::Cluster(level), CallClass::Other)
    }
}

/// Who may use a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessPolicy {
    /// Everyone: the call is a login, or precedes one.
    Login,
    /// Every authenticated caller, even without grants, and regardless of its quotas for requests and connections.
    Logout,
    Nodes,
    /// Users with at least one grant. The cluster checks each request that the handler makes for them.
    AnyGrant,
    Cluster(AccessLevel),
}

impl AccessPolicy {
    pub fn check(self, principal: &Principal, user: &UserPermissions) -> Result<()> {
        match self {
            Self::Nodes if !matches!(principal, Principal::Node) => Err(Error::denied(
                "only nodes may make this call: use a certificate from `kvorum cert create-node`, or add its common \
                 name to --node-names on all nodes",
            )),
            Self::AnyGrant if user.permissions.grants().is_empty() => Err(no_grants(user)),
            Self::Cluster(level) if !user.permissions.allows_any(level, GrantScope::Cluster) => {
                Err(lacks(user, level, "the cluster"))
            }
            _ => Ok(()),
        }
    }
}

pub fn no_grants(user: &UserPermissions) -> Error {
    Error::denied(format!(
        "user {} has no permissions: add a role with `kvorum user add-role`",
        user.name
    ))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CredentialProblem {
    Missing,
    InvalidToken,
    /// The certificate is valid, but no user has its name, or this user doesn't accept it.
    UnknownUser,
}

/// Why a call was refused.
#[derive(Debug, From)]
pub enum Rejection {
    Unauthenticated(Error, CredentialProblem),
    #[from]
    Other(Error),
}

impl Rejection {
    /// Converts the rejection for kvorum's own API.
    pub fn into_status(self) -> Status {
        match self {
            Self::Unauthenticated(error, _) => {
                let status = convert::error_to_status(&error);
                Status::with_metadata(
                    Code::Unauthenticated,
                    status.message(),
                    status.metadata().clone(),
                )
            }
            Self::Other(error) => convert::error_to_status(&error),
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Unauthenticated(error, _) | Rejection::Other(error) => error,
        }
    }
}
