//! Authentication with passwords and tokens. Certificates need no support here, because TLS sends them.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use kvorum_protocol::v1::access_client::AccessClient;
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, ErrorKind, Result};

/// A secret with which a client authenticates. It is sent only over TLS.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Credentials {
    /// A password. The client exchanges it for a token, and renews the token before it expires.
    Password {
        /// The user's name.
        user: String,
        /// The user's password.
        password: String,
    },
    /// A token from `kvorum login`. When it expires, all calls fail with `Denied`.
    Token(String),
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Password { user, .. } => f
                .debug_struct("Password")
                .field("user", user)
                .finish_non_exhaustive(),
            Self::Token(_) => f.write_str("Token(..)"),
        }
    }
}

/// Adds a token to each gRPC call, if the client uses tokens. Can also name the node that must answer.
#[derive(Clone, Default)]
pub struct BearerToken {
    header: Option<AsciiMetadataValue>,
    node: Option<AsciiMetadataValue>,
    /// The time at which a new token should be requested. `None` if the client can't request one.
    pub(crate) renew_at: Option<Instant>,
}

impl BearerToken {
    fn new(token: &str, renew_at: Option<Instant>) -> Result<Self> {
        let header = AsciiMetadataValue::try_from(format!("Bearer {}", token.trim()));
        let mut header = header
            .map_err(|_| Error::invalid("the token is malformed: get one with `kvorum login`"))?;
        header.set_sensitive(true);
        Ok(Self {
            header: Some(header),
            node: None,
            renew_at,
        })
    }

    pub(crate) fn for_node(self, to: &super::link::NodeAddress) -> Result<Self> {
        let node = AsciiMetadataValue::try_from(format!("{}/{}", to.cluster_id, to.node));
        Ok(Self {
            node: Some(node.map_err(|_| Error::invalid("the ID of the cluster is malformed"))?),
            ..self
        })
    }

    pub(crate) fn add_to(&self, metadata: &mut MetadataMap) {
        if let Some(header) = &self.header {
            metadata.insert("authorization", header.clone());
        }
        if let Some(node) = &self.node {
            metadata.insert(kvorum_protocol::relay::NODE_HEADER, node.clone());
        }
    }
}

impl Interceptor for BearerToken {
    fn call(
        &mut self,
        mut request: tonic::Request<()>,
    ) -> Result<tonic::Request<()>, tonic::Status> {
        self.add_to(request.metadata_mut());
        Ok(request)
    }
}

/// A gRPC connection to one node that sends the client's credentials with each call.
pub type AuthenticatedChannel = InterceptedService<Channel, BearerToken>;

/// The current token of a client. All nodes accept the same token.
#[derive(Default)]
pub(crate) struct TokenSource {
    credentials: Option<Credentials>,
    current: Mutex<Option<BearerToken>>,
}

impl TokenSource {
    pub fn new(credentials: Option<Credentials>) -> Self {
        Self {
            credentials,
            current: Mutex::default(),
        }
    }

    /// Returns the token. If necessary, first logs in over `channel`, which is awaited only then.
    pub async fn get(&self, channel: impl Future<Output = Result<Channel>>) -> Result<BearerToken> {
        let (user, password) = match &self.credentials {
            None => return Ok(BearerToken::default()),
            Some(Credentials::Token(token)) => return BearerToken::new(token, None),
            Some(Credentials::Password { user, password }) => (user.clone(), password.clone()),
        };
        let sent = Instant::now();
        if let Some(token) = &*self.current.lock()
            && token.renew_at.is_some_and(|renew_at| renew_at > sent)
        {
            return Ok(token.clone());
        }

        let reply = AccessClient::new(channel.await?)
            .login(v1::LoginRequest {
                user,
                password,
                ..Default::default()
            })
            .await;
        let reply = reply.map_err(|status| read_error(&status))?.into_inner();

        // Renew early, so that requests on the old session can finish before its token expires.
        let renew_at = sent + Duration::from_secs(reply.lifetime_s.into()) * 3 / 4;
        let token = BearerToken::new(&reply.token, Some(renew_at))?;
        *self.current.lock() = Some(token.clone());
        Ok(token)
    }

    /// Converts the status of a failed call to an error. If the node has rejected a token that the client can renew,
    /// discards the token, and returns `Unavailable`, so that the call is retried.
    pub fn error_for(&self, status: &tonic::Status) -> Error {
        let error = read_error(status);
        if status.code() == tonic::Code::Unauthenticated
            && matches!(self.credentials, Some(Credentials::Password { .. }))
        {
            self.current.lock().take();
            return Error::unavailable(error.message);
        }
        error
    }
}

/// Converts the status of a failed call that changes nothing to an error. It is never `Undetermined`.
fn read_error(status: &tonic::Status) -> Error {
    if let Some(cause) = std::error::Error::source(status) {
        return kvorum_tls::connection_error(cause);
    }
    let error = convert::error_from_status(status);
    match error.kind {
        ErrorKind::Undetermined => Error::unavailable(error.message),
        _ => error,
    }
}
