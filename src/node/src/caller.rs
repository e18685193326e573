//! The origin of a request.

use std::net::SocketAddr;
use std::sync::Arc;

use kvorum_core::access::{NODE_USER, ROOT_USER, TokenKey};
use kvorum_types::{Error, Result};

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
        token: Option<VerifiedToken>,
    },
}

/// A token with a correct signature. It is valid until it expires, or until the user gets another key.
#[derive(Clone, Copy, Debug)]
pub struct VerifiedToken {
    pub key: TokenKey,
    pub expires_unix_s: u64,
}

tokio::task_local! {
    static CURRENT: Caller;
}

impl Principal {
    /// Returns the principal for the name in a verified certificate, or for a name that a node has forwarded.
    pub fn named(name: &str) -> Self {
        match name {
            NODE_USER => Self::Node,
            ROOT_USER => Self::Root,
            name => Self::User { name: name.into(), token: None },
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
    pub const THIS_NODE: Self = Self { principal: Principal::Node, addr: None };

    /// Runs the handler of a gRPC call. In the handler, [`current`](Self::current) returns this caller.
    pub fn scope<F: Future>(self, handler: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, handler)
    }

    /// Returns the caller of the gRPC call that this task is handling.
    ///
    /// # Errors
    ///
    /// `Denied` outside of such a call.
    pub fn current() -> Result<Self> {
        CURRENT.try_with(Self::clone).map_err(|_| Error::denied("the caller of this request is unknown"))
    }
}
