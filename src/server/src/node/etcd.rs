//! Connects [`kvorum_etcd`] to this node: the listener, authentication, and the shared state.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::codegen::http::Extensions;
use tonic::transport::Server;

use super::access::{self, QuotaPermit};
use super::authentication::{self, MAX_LOGINS, Rejection, RouteRule};
use super::caller::{Caller, Principal};
use super::connections::{self, ConnectionInfo};
use super::core::NodeCore;
use super::etcd_record::{self, EtcdRecordCall};
use super::overload::ConcurrencyLimit;
use super::services::AccessService;
use kvorum_client::Client;
use kvorum_core::access::AccessLevel;
use kvorum_etcd::{EtcdApi, EtcdCaller, EtcdNode, EtcdRecord, EtcdRule, to_status};
use kvorum_raft::task;
use kvorum_rpc::v1;
use kvorum_tls::HttpVersion;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// The maximum number of concurrent calls in one connection. Kubernetes opens a stream for each watch.
const MAX_STREAMS: u32 = 16 * 1024;
/// The maximum number of streams and waiting locks in all connections.
const MAX_WAITS: u32 = 64 * 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(20);
const ADVERTISE_PAUSE: Duration = Duration::from_millis(200);

/// Serves the etcd API until the node stops. The connections count towards the same limit as those of the gRPC port.
pub async fn serve(
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    (listener, addr): (TcpListener, SocketAddr),
    connections: Arc<Semaphore>,
) -> Result<()> {
    let stopping = core.stopping().clone();
    task::spawn(stopping.clone().run_until_cancelled_owned(advertise(core.clone(), addr)));
    let incoming =
        connections::incoming(listener, core.security().acceptor.clone(), HttpVersion::Both, connections);
    let (prefix, max_calls) = (core.config().etcd_prefix.clone(), core.config().max_requests);
    let (calls, logins) =
        (ConcurrencyLimit::new("etcd calls", max_calls), ConcurrencyLimit::new("logins", MAX_LOGINS));
    let waits = ConcurrencyLimit::new("etcd streams and waiting locks", MAX_WAITS);
    let api =
        EtcdApi::new(Arc::new(EtcdHost { core, access, calls, waits, logins }), prefix, stopping.clone());
    let service =
        tower::service_fn(move |request| api.clone().handle(request).map(Ok::<_, Infallible>).boxed());
    Server::builder()
        .accept_http1(true)
        .max_concurrent_streams(MAX_STREAMS)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .initial_stream_window_size(1024 * 1024)
        .initial_connection_window_size(4 * 1024 * 1024)
        .serve_with_incoming_shutdown(service, incoming, stopping.cancelled_owned())
        .await
        .map_err(|error| Error::unavailable(format!("the server for the etcd API failed: {error}")))
}

/// Publishes the URL for `MemberList`. If the node listens on all addresses, the URL has the host of `--advertise`.
async fn advertise(core: Arc<NodeCore>, addr: SocketAddr) {
    let scheme = if core.security().uses_tls() { "https" } else { "http" };
    let url = match core.record().grpc_addr.rsplit_once(':') {
        Some((host, _)) if addr.ip().is_unspecified() => format!("{scheme}://{host}:{}", addr.port()),
        _ => format!("{scheme}://{addr}"),
    };
    loop {
        if let Ok(member) = core.member() {
            match etcd_record::call(&member, EtcdRecordCall::Advertise(member.record().id.0, url.clone()))
                .await
            {
                Ok(_) => return,
                Err(error) => tracing::debug!(%error, "can't publish the URL of the etcd API yet; retrying"),
            }
        }
        tokio::time::sleep(ADVERTISE_PAUSE).await;
    }
}

struct EtcdHost {
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    calls: ConcurrencyLimit,
    /// Calls that may never end have their own limit, so that they can't block the others.
    waits: ConcurrencyLimit,
    logins: ConcurrencyLimit,
}

#[tonic::async_trait]
impl EtcdNode for EtcdHost {
    async fn admit(
        &self,
        connection: &Extensions,
        token: Option<&str>,
        path: &'static str,
        rule: EtcdRule,
    ) -> Result<Arc<dyn EtcdCaller>, Status> {
        let connection = connection.get::<ConnectionInfo>().ok_or_else(kvorum_etcd::invalid_token)?;
        let (rule, limit) = match rule {
            EtcdRule::Login => (RouteRule::Login, &self.logins),
            EtcdRule::AnyGrant => (RouteRule::AnyGrant, &self.calls),
            EtcdRule::Waiting => (RouteRule::AnyGrant, &self.waits),
            EtcdRule::Operator => (RouteRule::Cluster(AccessLevel::Write), &self.calls),
            EtcdRule::Admin => (RouteRule::Cluster(AccessLevel::Admin), &self.calls),
        };
        let authorization = token.map(|token| format!("Bearer {token}"));
        let admitted =
            authentication::admit(&self.core, &connection.peer, authorization.as_deref(), (path, rule)).await;
        let (mut caller, user) = admitted.map_err(|rejection| match rejection {
            Rejection::Unauthenticated(error) => {
                kvorum_etcd::with_details(kvorum_etcd::invalid_token(), &error.message)
            }
            Rejection::Other(error) => to_status(error),
        })?;
        if let Principal::User { token, .. } = &mut caller.principal {
            let gate = self.core.gate().map_err(to_status)?;
            connection.attach_once(&user.name, || gate.quotas().open_connection(&user)).map_err(to_status)?;
            gate.quotas().count_request(&user).map_err(to_status)?;
            token.iter_mut().for_each(|token| token.expires_unix_s = u64::MAX);
        }
        let client = match rule {
            RouteRule::Login => self.core.client_without_rights().await,
            _ => caller.clone().scope(self.core.client_for_caller()).await,
        };
        let (client, _permit) = (client.map_err(to_status)?, limit.admit().map_err(to_status)?);
        let (core, access) = (self.core.clone(), self.access.clone());
        Ok(Arc::new(AdmittedEtcdCall { core, access, caller, path, rule, client, _permit }))
    }

    async fn client(&self) -> Result<Client> {
        self.core.client().await
    }

    async fn record(&self) -> Result<(EtcdRecord, Timestamp)> {
        etcd_record::call(&*self.core.member()?, EtcdRecordCall::Read).await
    }

    fn identity(&self) -> (u64, u64, Timestamp) {
        let Ok(member) = self.core.member() else { return Default::default() };
        (member.cluster().0 as u64, member.record().id.0, member.timestamps().newest_seen())
    }

    fn status(&self) -> v1::GetStatusReply {
        self.core.status()
    }

    fn has_users(&self) -> bool {
        self.core.security().uses_tls()
    }
}

struct AdmittedEtcdCall {
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    caller: Caller,
    path: &'static str,
    rule: RouteRule,
    client: Client,
    _permit: QuotaPermit,
}

impl AdmittedEtcdCall {
    /// Checks the caller's current rights, and writes a denial to the audit log.
    async fn check(&self, range: Option<&KeyRange>) -> Result<()> {
        if !matches!(self.caller.principal, Principal::User { .. }) {
            return Ok(());
        }
        let checked = self.core.rights(&self.caller.principal).await.and_then(|user| match range {
            Some(range) if !user.permissions.allows_range(AccessLevel::Read, range) => {
                Err(access::lacks(&user, AccessLevel::Read, "the requested keys"))
            }
            _ => self.rule.check(&self.caller.principal, &user),
        });
        checked.map_err(|error| match error.kind {
            ErrorKind::Denied => self.core.security().audit.denied(&self.caller, self.path, error),
            _ => error,
        })
    }
}

#[tonic::async_trait]
impl EtcdCaller for AdmittedEtcdCall {
    fn client(&self) -> &Client {
        &self.client
    }

    async fn check_valid(&self) -> Result<()> {
        self.check(None).await
    }

    async fn check_read(&self, range: &KeyRange) -> Result<()> {
        self.check(Some(range)).await
    }

    async fn compact(&self, revision: i64) -> Result<()> {
        let member = self.core.member()?;
        let compact = etcd_record::call(&member, EtcdRecordCall::Compact(revision));
        let audit = &self.core.security().audit;
        audit.record(&self.caller, ("etcd.compact", &revision.to_string()), compact).await.map(drop)
    }

    async fn log_in(&self, request: v1::LoginRequest) -> Result<v1::LoginReply> {
        self.caller.clone().scope(self.access.log_in(request)).await
    }

    async fn list_access(&self) -> Result<v1::ListAccessReply> {
        self.access.list().await
    }

    async fn change_access(&self, request: v1::ChangeAccessRequest) -> Result<()> {
        self.caller.clone().scope(self.access.change(request)).await.map(drop)
    }
}
