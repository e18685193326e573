//! The sender of a request, and its rights.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, LazyLock};

use kvorum_access::{
    AcceptedCertificates, AccessLevel, KeyFingerprint, NODE_USER, Permissions, ROOT_USER,
    RevokedTokens, TokenId, TokenKey, UserRecord, name_of_account,
};
use kvorum_types::Error;

/// An authenticated caller.
#[derive(Clone, Debug)]
pub struct Caller {
    pub principal: Principal,
    /// The address of the connection. `None` for calls within this process.
    pub addr: Option<SocketAddr>,
}

#[derive(Clone, Debug)]
pub enum Principal {
    /// A caller without credentials. If the node doesn't use TLS, every caller is anonymous and has full access. With
    /// TLS, such a caller can only log in.
    Anonymous,
    /// This node or another node of the cluster.
    Node,
    Root,
    /// A user who has authenticated with a certificate or a token. The user may have been dropped since then.
    User {
        name: Arc<str>,
        credential: Credential,
    },
}

/// How a user was identified. This is checked again for each request, because another user may have the name by then.
#[derive(Clone, Debug)]
pub enum Credential {
    Token(VerifiedToken),
    Certificate(KeyFingerprint),
    /// A node acts for the user with this [account](UserPermissions::account).
    Account(Arc<str>),
}

/// A token with a correct signature. It is valid until it expires or is revoked, or until the user gets another key.
#[derive(Clone, Copy, Debug)]
pub struct VerifiedToken {
    pub id: TokenId,
    pub key: TokenKey,
    pub expires_unix_s: u64,
}

impl Principal {
    /// Returns the principal of a verified certificate.
    pub fn certified(name: &str, key: KeyFingerprint) -> Self {
        Self::named(name, Credential::Certificate(key))
    }

    /// Returns the principal for whom a node acts.
    pub fn of_account(account: &str) -> Self {
        Self::named(
            name_of_account(account),
            Credential::Account(account.into()),
        )
    }

    fn named(name: &str, credential: Credential) -> Self {
        match name {
            NODE_USER => Self::Node,
            ROOT_USER => Self::Root,
            name => Self::User {
                name: name.into(),
                credential,
            },
        }
    }

    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Anonymous => None,
            Self::Node => Some(NODE_USER),
            Self::Root => Some(ROOT_USER),
            Self::User { name, .. } => Some(name),
        }
    }
}

impl Caller {
    pub const THIS_NODE: Self = Self {
        principal: Principal::Node,
        addr: None,
    };
}

/// A user, and what this user may do.
pub struct UserPermissions {
    pub name: String,
    /// The name, with a suffix if an earlier user had it. Leases and used quotas belong to the account.
    pub account: String,
    pub record: UserRecord,
    pub permissions: Permissions,
    pub certificates: AcceptedCertificates,
    pub revoked_tokens: RevokedTokens,
}

impl UserPermissions {
    /// Returns the user's quota for memory, or 0 if there is none.
    pub fn memory_quota_bytes(&self) -> usize {
        usize::try_from(u64::from(self.record.quota.memory_mib) << 20).unwrap_or(usize::MAX)
    }

    pub fn root() -> Arc<Self> {
        static ROOT: LazyLock<Arc<UserPermissions>> = LazyLock::new(|| {
            let permissions = Permissions::unrestricted();
            Arc::new(UserPermissions {
                name: ROOT_USER.into(),
                account: ROOT_USER.into(),
                record: UserRecord::default(),
                permissions,
                certificates: AcceptedCertificates::Any,
                revoked_tokens: RevokedTokens::default(),
            })
        });
        ROOT.clone()
    }
}

/// Returns the error for a missing permission. `what` is the object of the request.
pub fn lacks(user: &UserPermissions, level: AccessLevel, what: &str) -> Error {
    Error::denied(format!(
        "user {} has no {} permission for {what}. Nothing was done: an administrator can grant it with `kvorum role \
         grant`",
        user.name,
        level.name()
    ))
}

/// Returns the part of an address that identifies a machine. A single machine can usually use all addresses of an IPv6
/// network with a prefix of 64 bits.
pub fn machine_of(addr: IpAddr) -> IpAddr {
    match addr.to_canonical() {
        IpAddr::V6(addr) => Ipv6Addr::from_bits(addr.to_bits() >> 64 << 64).into(),
        addr => addr,
    }
}
