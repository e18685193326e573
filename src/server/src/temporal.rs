//! Connects [`kvorum_temporal`] to this node: the listener, authentication and permissions.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::TcpListener;
use tonic::codegen::http::Extensions;

use kvorum_api::admission::{self, AdmittedCall, CallOrigin, CallRoute};
use kvorum_api::authentication::{Rejection, RouteRule};
use kvorum_api::connections::{self, ConnectionSlots};
use kvorum_client::Client;
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::status;
use kvorum_core::access::{AccessLevel, GrantScope};
use kvorum_node::access::{self, QuotaPermit, UserRights};
use kvorum_node::caller::{Caller, Principal};
use kvorum_node::requests::overload::CallClass;
use kvorum_rpc::convert::printable;
use kvorum_temporal::{
    ApiCode, ApiError, ApiResult, NamespaceAccess, TemporalApi, TemporalCaller, TemporalNode,
};
use kvorum_tls::HttpVersion;
use kvorum_types::{Error, Result};

/// The maximum number of concurrent calls in one connection. Each poll and each wait for a result is a call.
const MAX_STREAMS: u32 = 16 * 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(20);

pub fn api(core: &Arc<NodeCore>) -> Arc<TemporalApi> {
    let host = TemporalHost { core: core.clone() };
    TemporalApi::new(Arc::new(host), core.stopping().clone())
}

/// Serves the Temporal API until the node stops. The connections count towards the same limit as those of the gRPC port.
pub async fn serve(core: Arc<NodeCore>, listener: TcpListener, connections: ConnectionSlots) -> Result<()> {
    let incoming =
        connections::incoming(listener, core.security().acceptor.clone(), HttpVersion::Http2, connections);
    let (api, stopping) = (api(&core), core.stopping().clone());
    let service = tower::service_fn(move |request| {
        let (core, handler) = (core.clone(), api.clone().handle(request));
        async move { Ok::<_, Infallible>(admission::serve(&core, handler).await) }.boxed()
    });
    admission::grpc_server(MAX_STREAMS, KEEP_ALIVE)
        .serve_with_incoming_shutdown(service, incoming, stopping.cancelled_owned())
        .await
        .map_err(|error| Error::unavailable(format!("the server for the Temporal API failed: {error}")))
}

struct TemporalHost {
    core: Arc<NodeCore>,
}

#[tonic::async_trait]
impl TemporalNode for TemporalHost {
    async fn admit(
        &self,
        connection: &Extensions,
        authorization: Option<&str>,
        path: &'static str,
    ) -> ApiResult<Arc<dyn TemporalCaller>> {
        let refused = |rejection| match rejection {
            Rejection::Unauthenticated(error) => ApiError::new(ApiCode::Unauthenticated, error.message),
            Rejection::Other(error) if error.overloaded => {
                ApiError::new(ApiCode::ResourceExhausted, error.message)
            }
            Rejection::Other(error) => error.into(),
        };
        let origin = CallOrigin::of(connection, authorization).map_err(refused)?;
        let route = CallRoute { path, rule: RouteRule::AnyGrant, class: CallClass::Waiting };
        let AdmittedCall { caller, user, permit } =
            admission::admit(&self.core, origin, route).await.map_err(refused)?;
        Ok(Arc::new(AdmittedTemporalCall { core: self.core.clone(), caller, user, path, _permit: permit }))
    }

    async fn client(&self) -> Result<Client> {
        self.core.client().await
    }

    fn cluster_id(&self) -> Option<String> {
        self.core.member().ok().map(|member| member.cluster().to_string())
    }

    fn is_ready(&self) -> bool {
        self.core.member().is_ok_and(|member| status::is_serving(&member))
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
