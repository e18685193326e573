//! Connects [`kvorum_temporal`] to this node: the listener, authentication and permissions.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tonic::codegen::http::Extensions;
use tonic::transport::Server;

use super::access::{self, QuotaPermit, UserRights};
use super::authentication::{self, Rejection, RouteRule};
use super::caller::{Caller, Principal};
use super::connections::{self, ConnectionInfo};
use super::core::NodeCore;
use super::overload::ConcurrencyLimit;
use super::status;
use kvorum_client::Client;
use kvorum_core::access::{AccessLevel, GrantScope};
use kvorum_rpc::convert::printable;
use kvorum_temporal::{
    ApiCode, ApiError, ApiResult, NamespaceAccess, TemporalApi, TemporalCaller, TemporalNode,
};
use kvorum_tls::HttpVersion;
use kvorum_types::{Error, Result};

/// The maximum number of concurrent calls in one connection. Each poll and each wait for a result is a call.
const MAX_STREAMS: u32 = 16 * 1024;
/// The maximum number of concurrent calls in all connections.
const MAX_CALLS: u32 = 64 * 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(20);

pub fn api(core: &Arc<NodeCore>) -> Arc<TemporalApi> {
    let host = TemporalHost { core: core.clone(), calls: ConcurrencyLimit::new("Temporal calls", MAX_CALLS) };
    TemporalApi::new(Arc::new(host), core.stopping().clone())
}

/// Serves the Temporal API until the node stops. The connections count towards the same limit as those of the gRPC port.
pub async fn serve(core: Arc<NodeCore>, listener: TcpListener, connections: Arc<Semaphore>) -> Result<()> {
    let incoming =
        connections::incoming(listener, core.security().acceptor.clone(), HttpVersion::Http2, connections);
    let api = api(&core);
    let service =
        tower::service_fn(move |request| api.clone().handle(request).map(Ok::<_, Infallible>).boxed());
    Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .initial_stream_window_size(1024 * 1024)
        .initial_connection_window_size(4 * 1024 * 1024)
        .serve_with_incoming_shutdown(service, incoming, core.stopping().clone().cancelled_owned())
        .await
        .map_err(|error| Error::unavailable(format!("the server for the Temporal API failed: {error}")))
}

struct TemporalHost {
    core: Arc<NodeCore>,
    calls: ConcurrencyLimit,
}

#[tonic::async_trait]
impl TemporalNode for TemporalHost {
    async fn admit(
        &self,
        connection: &Extensions,
        authorization: Option<&str>,
        path: &'static str,
    ) -> ApiResult<Arc<dyn TemporalCaller>> {
        let unauthenticated = |message| ApiError::new(ApiCode::Unauthenticated, message);
        let connection = connection
            .get::<ConnectionInfo>()
            .ok_or_else(|| unauthenticated("the connection is unknown".to_owned()))?;
        let admitted =
            authentication::admit(&self.core, &connection.peer, authorization, (path, RouteRule::AnyGrant))
                .await;
        let (caller, user) = admitted.map_err(|rejection| match rejection {
            Rejection::Unauthenticated(error) => unauthenticated(error.message),
            Rejection::Other(error) => error.into(),
        })?;
        let exhausted = |error: Error| ApiError::new(ApiCode::ResourceExhausted, error.message);
        if let Principal::User { .. } = caller.principal {
            let gate = self.core.gate()?;
            connection.attach_once(&user.name, || gate.quotas().open_connection(&user)).map_err(exhausted)?;
            gate.quotas().count_request(&user).map_err(exhausted)?;
        }
        let permit = Some(self.calls.admit().map_err(exhausted)?);
        Ok(Arc::new(AdmittedTemporalCall { core: self.core.clone(), caller, user, path, _permit: permit }))
    }

    async fn client(&self) -> Result<Client> {
        self.core.client().await
    }

    fn cluster_id(&self) -> Option<String> {
        self.core
            .member()
            .ok()
            .filter(|member| status::is_serving(member))
            .map(|member| member.cluster().to_string())
    }
}

pub struct AdmittedTemporalCall {
    pub core: Arc<NodeCore>,
    pub caller: Caller,
    /// The caller's rights when the call was admitted.
    pub user: Arc<UserRights>,
    /// Names the call in the audit log.
    pub path: &'static str,
    pub _permit: Option<QuotaPermit>,
}

#[tonic::async_trait]
impl TemporalCaller for AdmittedTemporalCall {
    async fn check(&self, access: NamespaceAccess, namespace: &str) -> Result<()> {
        if !matches!(self.caller.principal, Principal::User { .. }) {
            return Ok(());
        }
        let checked = self.core.rights(&self.caller.principal).await.and_then(|user| {
            let level = match access {
                NamespaceAccess::Read => AccessLevel::Read,
                NamespaceAccess::Write => AccessLevel::Write,
                NamespaceAccess::Admin => AccessLevel::Admin,
                NamespaceAccess::Cluster => {
                    return RouteRule::Cluster(AccessLevel::Admin).check(&self.caller.principal, &user);
                }
            };
            match user.permissions.allows(level, GrantScope::Namespace, namespace) {
                true => Ok(()),
                false => Err(access::lacks(
                    &user,
                    level,
                    &format!("the namespace {}", printable(namespace.as_bytes())),
                )),
            }
        });
        checked.map_err(|error| self.core.security().audit.denied(&self.caller, self.path, error))
    }

    fn may_read(&self, namespace: &str) -> bool {
        self.user.permissions.allows(AccessLevel::Read, GrantScope::Namespace, namespace)
    }

    async fn audit(&self, namespace: &str, error: Option<Error>) {
        let outcome = std::future::ready(error.map_or(Ok(()), Err));
        // `record` returns the outcome, which the caller knows already.
        let _ = self.core.security().audit.record(&self.caller, (self.path, namespace), outcome).await;
    }
}
