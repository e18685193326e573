//! The admission of calls, on all ports.
//!
//! ```text
//! authenticate -> authorise the route -> quotas -> reserve -> count the call
//! ```
//!
//! A port calls [`admit`] before it reads the request. From then on, all memory of the call counts towards the caller's
//! *account*, which limits the memory of one user or, without TLS, of one connection.
//!
//! A *route* says who may make a call, and which limit counts it. A call is *relayed* if another node has passed it on
//! for its client. `GatewayNode` is the interface through which all ports reach the node.
//!
//! A call's *principal* is who the caller is, and its `user` has the rights. Each call begins as `Anonymous` with the
//! rights of root. Without TLS, it stays so, because there are no users. With TLS, `authenticate` replaces both, with
//! two exceptions: logins and public routes are not authenticated, and a route for nodes checks only the principal.

use std::sync::Arc;

use futures::future::BoxFuture;
use hyper::header::{self, AsHeaderName};
use hyper::http::request::Parts;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::audit::AuditLog;
use crate::caller::{Caller, Credential, Principal, UserPermissions};
use crate::connection_info::ConnectionInfo;
use crate::overload::{CallClass, CallLimits, QuotaPermit};
use crate::responses::InFlightResponses;
use crate::route::{AccessPolicy, CallRoute, CredentialProblem, Rejection, RulesFreshness};
use kvorum_access::KeyFingerprint;
use kvorum_client::Client;
use kvorum_memory::{CallMemory, MemoryAccount, MemoryLimit, Purpose, Reservation};
use kvorum_protocol::relay::{CALLER_HEADER, CALLER_KEY_HEADER, RELAYED_HEADER};
use kvorum_protocol::v1;
use kvorum_tls::CertificateInfo;
use kvorum_types::{ClusterId, Error, ErrorKind, Result};

/// The memory for a call in addition to its messages: its task, its headers and the buffers of its codec.
const CALL_BYTES: usize = 24 * 1024;

/// What the ports need from the node. Most methods fail with `Unavailable` while the node waits for its cluster.
pub trait GatewayNode: Send + Sync + 'static {
    /// Whether the node uses TLS, and therefore checks users.
    fn uses_tls(&self) -> bool;
    /// Whether a certificate with this common name belongs to a node.
    fn is_node_name(&self, name: &str) -> bool;
    fn cluster(&self) -> Result<ClusterId>;
    /// Fails if the addresses of this node's cluster lead to another cluster.
    fn check_no_foreign_cluster(&self) -> Result<()>;
    fn status(&self) -> v1::GetStatusReply;
    /// Whether the node can serve requests.
    fn is_ready(&self) -> bool;
    fn stopping(&self) -> &CancellationToken;

    fn memory(&self) -> &MemoryLimit;
    fn responses(&self) -> &InFlightResponses;
    fn call_limits(&self) -> &CallLimits;
    fn audit(&self) -> &AuditLog;

    /// Verifies a token.
    fn authenticate<'a>(
        &'a self,
        token: &'a str,
        freshness: RulesFreshness,
    ) -> BoxFuture<'a, Result<Principal>>;
    /// Returns the current rights. Fails with `Denied` if the user or the token is no longer valid.
    fn rights<'a>(
        &'a self,
        principal: &'a Principal,
        freshness: RulesFreshness,
    ) -> BoxFuture<'a, Result<Arc<UserPermissions>>>;
    /// Counts a connection towards the user's quota.
    fn count_connection(&self, user: &UserPermissions) -> Result<QuotaPermit>;
    /// Counts a request towards the user's quota.
    fn count_request(&self, user: &UserPermissions) -> Result<()>;

    /// Returns a client that may do everything.
    fn client(&self) -> BoxFuture<'_, Result<Client>>;
    /// Returns a client with the permissions of the user with this account.
    fn client_of<'a>(&'a self, account: &'a str) -> BoxFuture<'a, Result<Client>>;

    /// Verifies a password, and issues a token. Failed logins on all ports count together.
    fn log_in<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::LoginRequest,
    ) -> BoxFuture<'a, Result<v1::LoginReply>>;
    /// Revokes the caller's token on all nodes.
    fn log_out<'a>(&'a self, call: &'a AdmittedCall) -> BoxFuture<'a, Result<()>>;
    /// Returns all users and roles. Only the route checks the caller's permissions.
    fn list_access(&self) -> BoxFuture<'_, Result<v1::ListAccessReply>>;
    /// Changes a user or role. Only the route checks the caller's permissions.
    fn change_access<'a>(
        &'a self,
        caller: &'a Caller,
        request: v1::ChangeAccessRequest,
    ) -> BoxFuture<'a, Result<()>>;
}

/// A request without its body.
#[derive(Clone)]
pub struct CallHead {
    pub http: Parts,
    pub connection: Arc<ConnectionInfo>,
    /// From the header `grpc-timeout`.
    pub deadline: Option<Instant>,
}

impl CallHead {
    pub fn path(&self) -> &str {
        self.http.uri.path()
    }

    /// Returns a header. A value that is not text is returned as an empty text.
    pub fn header(&self, name: impl AsHeaderName) -> Option<&str> {
        self.http
            .headers
            .get(name)
            .map(|value| value.to_str().unwrap_or_default())
    }

    pub fn is_grpc(&self) -> bool {
        let content_type = self.http.headers.get(header::CONTENT_TYPE);
        content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
    }
}

/// A call and its authenticated caller.
pub struct AdmittedCall {
    pub node: Arc<dyn GatewayNode>,
    pub head: Box<CallHead>,
    pub route: CallRoute,
    pub caller: Caller,
    /// The caller's rights when the call was admitted.
    pub user: Arc<UserPermissions>,
    /// Counts the call towards the limit of its class.
    pub(crate) permit: Option<QuotaPermit>,
}

/// The name for callers without credentials. No user can have it.
const ANONYMOUS: &str = "(anonymous)";

/// Admits the current call. Denials are written to the audit log.
pub async fn admit(
    node: &Arc<dyn GatewayNode>,
    head: Box<CallHead>,
    route: CallRoute,
) -> Result<AdmittedCall, Rejection> {
    let caller = Caller {
        principal: Principal::Anonymous,
        addr: Some(head.connection.peer.addr()),
    };
    let mut call = AdmittedCall {
        node: node.clone(),
        head,
        route,
        caller,
        user: UserPermissions::root(),
        permit: None,
    };

    // Authenticate the caller, unless it is logging in. This node may have taken over the address of a node of a
    // *foreign* cluster, whose users it doesn't know. Report that instead of a denial, so that they try another node.
    if route.rule == AccessPolicy::Login {
        node.check_no_foreign_cluster()?;
    } else if node.uses_tls()
        && let Err(rejection) = call.authenticate().await
    {
        node.check_no_foreign_cluster()?;
        return Err(rejection);
    }

    // Count the connection and the request towards the user's quotas. A `Routing` call is not counted as a request. It
    // opens a session, whose requests are counted one by one, or fetches what a client needs to send requests, such as
    // the shard map.
    if call.is_restricted() && route.rule != AccessPolicy::Logout {
        let count = || node.count_connection(&call.user);
        call.head.connection.count_once(&call.user.account, count)?;
        if route.class != CallClass::Routing {
            node.count_request(&call.user)?;
        }
    }

    // From now on, the memory of the call counts towards the caller's account.
    let mut memory = call.account().reservation(Purpose::Requests);
    if route.rule != AccessPolicy::Nodes {
        memory.grow(CALL_BYTES)?;
    }
    CallMemory::current().open(memory);

    call.permit = node.call_limits().admit(route.class)?;
    Ok(call)
}

/// Reserves the memory for a reply whose size the request doesn't limit, and for its encoded copy.
pub fn charge_reply<R: prost::Message>(reply: R) -> Result<R> {
    kvorum_memory::charge(2 * reply.encoded_len())?;
    Ok(reply)
}

impl AdmittedCall {
    /// Identifies the caller, and checks that it may use the route.
    async fn authenticate(&mut self) -> Result<(), Rejection> {
        // A node that relays a call passes on the address of its caller.
        if let Some(from) = self.head.header(RELAYED_HEADER)
            && self.is_from_node()
            && let Ok(addr) = from.parse()
        {
            self.caller.addr = Some(addr);
        }

        self.caller.principal = match self.head.header(header::AUTHORIZATION) {
            Some(header) => self
                .principal_of_token(header)
                .await
                .map_err(|error| self.unauthenticated(error, CredentialProblem::InvalidToken))?,
            None => self
                .principal_of_certificate()
                .map_err(|error| self.unauthenticated(error, CredentialProblem::Missing))?,
        };

        // Calls between nodes also occur before there is a cluster, and therefore before there are users.
        if self.route.rule != AccessPolicy::Nodes {
            self.user = self.current_rights().await?;
        }
        let allowed = self.route.rule.check(&self.caller.principal, &self.user);
        allowed.map_err(|error| Rejection::Other(self.denied(error)))
    }

    /// `header` is the value of the header `authorization`.
    async fn principal_of_token(&self, header: &str) -> Result<Principal> {
        match header.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
                self.node
                    .authenticate(token.trim(), self.route.freshness)
                    .await
            }
            _ => Err(Error::denied(
                "the header `authorization` must have the form `Bearer TOKEN`",
            )),
        }
    }

    fn principal_of_certificate(&self) -> Result<Principal> {
        if self.is_from_node() {
            // A node that relays a call names its caller.
            return match [CALLER_HEADER, CALLER_KEY_HEADER].map(|name| self.head.header(name)) {
                [Some(name), Some(key)] => Ok(Principal::certified(name, key.parse()?)),
                [Some(name), None] => Ok(Principal::of_account(name)),
                [None, _] => Ok(Principal::Node),
            };
        }
        match self.certificate() {
            Some(certificate) => {
                let key = KeyFingerprint(certificate.key_sha256);
                Ok(Principal::certified(&certificate.name, key))
            }
            None => Err(Error::denied(
                "the request has no credentials: use a certificate (--tls-cert and --tls-key), a password (--user), or \
                 a token (KVORUM_TOKEN)",
            )),
        }
    }

    fn certificate(&self) -> Option<&CertificateInfo> {
        let certificate = self.head.connection.peer.certificate();
        certificate.filter(|certificate| !certificate.name.is_empty())
    }

    fn is_from_node(&self) -> bool {
        self.certificate()
            .is_some_and(|certificate| self.node.is_node_name(&certificate.name))
    }

    async fn current_rights(&self) -> Result<Arc<UserPermissions>, Rejection> {
        let user = self
            .node
            .rights(&self.caller.principal, self.route.freshness)
            .await;

        // If the user is denied, the problem depends on whether it has sent a certificate or a token.
        let problem = match self.caller.principal {
            Principal::User {
                credential: Credential::Token(_),
                ..
            } => CredentialProblem::InvalidToken,
            _ => CredentialProblem::UnknownUser,
        };
        user.map_err(|error| self.unauthenticated(error, problem))
    }

    fn unauthenticated(&self, error: Error, problem: CredentialProblem) -> Rejection {
        match error.kind {
            ErrorKind::Denied => Rejection::Unauthenticated(self.denied(error), problem),
            _ => Rejection::Other(error),
        }
    }

    fn denied(&self, error: Error) -> Error {
        self.node
            .audit()
            .denied(&self.caller, self.head.path(), error)
    }

    /// Returns the account towards which the call's memory counts.
    fn account(&self) -> MemoryAccount {
        let memory = self.node.memory();
        match &self.caller.principal {
            Principal::Node => memory.node_account().clone(),
            Principal::Root | Principal::User { .. } => {
                let account = memory.user_account(&self.user.account);
                account.set_quota(self.user.memory_quota_bytes());
                account
            }
            // All logins share an account, because anyone can open more connections.
            Principal::Anonymous if self.node.uses_tls() => memory.user_account(ANONYMOUS),
            Principal::Anonymous => match &self.head.connection.account {
                Some(account) => account.clone(),
                None => memory.connection_account(),
            },
        }
    }

    /// Reserves the memory for the buffers of a stream, until the result is dropped.
    pub fn reserve_stream_buffers(&self, size_bytes: usize) -> Result<Reservation> {
        kvorum_memory::reserve(Purpose::Streams, size_bytes)
    }

    /// Like [`reserve_stream_buffers`](Self::reserve_stream_buffers), until the call ends.
    pub fn keep_stream_buffers(&self, size_bytes: usize) -> Result<()> {
        let memory = self.reserve_stream_buffers(size_bytes)?;
        CallMemory::current().keep(memory);
        Ok(())
    }

    /// Reserves the memory for a connection that the call opens, until the result is dropped.
    pub fn reserve_connection_buffers(&self, size_bytes: usize) -> Result<Reservation> {
        kvorum_memory::reserve(Purpose::Connections, size_bytes)
    }

    /// Whether the caller is a user whose permissions depend on roles, and can change during the call.
    pub fn is_restricted(&self) -> bool {
        matches!(self.caller.principal, Principal::User { .. })
    }

    /// Checks that the credentials are still valid, and applies `check` to the current rights of a restricted caller.
    /// Denials are written to the audit log.
    pub async fn check(
        &self,
        check: &(dyn Fn(&UserPermissions) -> Result<()> + Sync),
    ) -> Result<(), Rejection> {
        if self.is_restricted() {
            let user = self.current_rights().await?;
            check(&user).map_err(|error| self.denied(error))?;
        }
        Ok(())
    }

    /// Checks that the caller would still be admitted.
    pub async fn check_valid(&self) -> Result<(), Rejection> {
        self.check(&|user| match self.route.class {
            // A session checks the permissions for each of its requests.
            CallClass::Routing => Ok(()),
            _ => self.route.rule.check(&self.caller.principal, user),
        })
        .await
    }

    /// Returns a client with the caller's permissions. During a login with TLS, it has none.
    pub async fn client(&self) -> Result<Client> {
        if self.is_restricted() {
            self.node.client_of(&self.user.account).await
        } else if self.node.uses_tls() {
            self.node
                .client_of(self.caller.principal.name().unwrap_or(ANONYMOUS))
                .await
        } else {
            self.node.client().await
        }
    }

    /// Runs an administrative action, and writes it to the audit log. `entry` contains the action and its target.
    pub async fn audited<T>(
        &self,
        entry: (&str, &str),
        run: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.node.audit().record(&self.caller, entry, run).await
    }
}
