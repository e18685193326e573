//! Connects [`kvorum_etcd`] to this node: the listener, authentication, and the shared state.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use tokio::net::TcpListener;
use tonic::Status;
use tonic::codegen::http::Extensions;

use kvorum_api::admission::{self, CallOrigin, CallRoute};
use kvorum_api::authentication::{Rejection, RouteRule};
use kvorum_api::connections::{self, ConnectionInfo, ConnectionSlots, StreamWindow};
use kvorum_api::services::AccessService;
use kvorum_client::Client;
use kvorum_cluster::etcd_record::{self, EtcdRecordCall};
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_core::access::AccessLevel;
use kvorum_etcd::{EtcdApi, EtcdCaller, EtcdNode, EtcdRecord, EtcdRule, to_status};
use kvorum_node::access::{self, QuotaPermit};
use kvorum_node::caller::{Caller, Principal};
use kvorum_node::requests::overload::CallClass;
use kvorum_raft::task;
use kvorum_rpc::v1;
use kvorum_tls::HttpVersion;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// The maximum number of concurrent calls in one connection. Kubernetes opens a stream for each watch.
const MAX_STREAMS: u32 = 16 * 1024;
/// The maximum flow-control window of a stream. Below 2 GiB of memory, the window shrinks with the memory.
const MAX_WINDOW_BYTES: u32 = 256 * 1024;
const KEEP_ALIVE: Duration = Duration::from_secs(20);
const ADVERTISE_PAUSE: Duration = Duration::from_millis(200);

/// Serves the etcd API until the node stops. The connections count towards the same limit as those of the gRPC port.
pub async fn serve(
    core: Arc<NodeCore>,
    access: Arc<AccessService>,
    (listener, addr): (TcpListener, SocketAddr),
    connections: ConnectionSlots,
) -> Result<()> {
    let stopping = core.stopping().clone();
    task::spawn(stopping.clone().run_until_cancelled_owned(advertise(core.clone(), addr)));
    let incoming =
        connections::incoming(listener, core.security().acceptor.clone(), HttpVersion::Both, connections)
            .map_ok(connections::IncomingConnection::combine_writes);
    let window_bytes =
        u32::try_from(core.config().memory_mib.saturating_mul(128)).unwrap_or(u32::MAX).min(MAX_WINDOW_BYTES);
    let host = EtcdHost { core: core.clone(), access, window_bytes };
    let api = EtcdApi::new(Arc::new(host), core.config().etcd_prefix.clone(), stopping.clone());
    let service = tower::service_fn(move |request| {
        let (core, handler) = (core.clone(), api.clone().handle(request));
        async move { Ok::<_, Infallible>(admission::serve(&core, handler).await) }.boxed()
    });
    admission::grpc_server(MAX_STREAMS, KEEP_ALIVE)
        .accept_http1(true)
        .initial_stream_window_size(window_bytes)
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
    window_bytes: u32,
    access: Arc<AccessService>,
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
        let (rule, class) = match rule {
            EtcdRule::Login => (RouteRule::Login, CallClass::Login),
            EtcdRule::AnyGrant => (RouteRule::AnyGrant, CallClass::Data),
            EtcdRule::Waiting => (RouteRule::AnyGrant, CallClass::Waiting),
            EtcdRule::Operator => (RouteRule::Cluster(AccessLevel::Write), CallClass::Data),
            EtcdRule::Admin => (RouteRule::Cluster(AccessLevel::Admin), CallClass::Data),
        };
        let refused = |rejection| match rejection {
            Rejection::Unauthenticated(error) => {
                kvorum_etcd::with_details(kvorum_etcd::invalid_token(), &error.message)
            }
            Rejection::Other(error) => to_status(error),
        };
        let authorization = token.map(|token| format!("Bearer {token}"));
        let origin = CallOrigin::of(connection, authorization.as_deref()).map_err(refused)?;
        let admitted =
            admission::admit(&self.core, origin, CallRoute { path, rule, class }).await.map_err(refused)?;
        let streaming = connection.get::<ConnectionInfo>().filter(|_| class == CallClass::Waiting);
        let window = streaming.map(|connection| connection.reserve_window(self.window_bytes as usize));
        let window = window.transpose().map_err(to_status)?;
        let mut caller = admitted.caller;
        if let Principal::User { token: Some(token), .. } = &mut caller.principal {
            token.expires_unix_s = u64::MAX;
        }
        let client = match rule {
            RouteRule::Login => self.core.client_without_rights().await,
            _ => caller.clone().scope(self.core.client_for_caller()).await,
        };
        let (client, _permit) = (client.map_err(to_status)?, admitted.permit);
        let (core, access) = (self.core.clone(), self.access.clone());
        Ok(Arc::new(AdmittedEtcdCall { core, access, caller, path, rule, client, _permit, _window: window }))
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

    fn node_memory(&self) -> kvorum_memory::MemoryAccount {
        self.core.memory().node_account().clone()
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
    _permit: Option<QuotaPermit>,
    _window: Option<StreamWindow>,
}

impl AdmittedEtcdCall {
    /// Checks the caller's current rights, and writes a denial to the audit log.
    async fn check(&self, reads: &[KeyRange], writes: &[KeyRange]) -> Result<()> {
        if !matches!(self.caller.principal, Principal::User { .. }) {
            return Ok(());
        }
        let checked = self.core.rights(&self.caller.principal).await.and_then(|user| {
            for (level, ranges) in [(AccessLevel::Read, reads), (AccessLevel::Write, writes)] {
                if !ranges.iter().all(|range| user.permissions.allows_range(level, range)) {
                    return Err(access::lacks(&user, level, "the requested keys"));
                }
            }
            self.rule.check(&self.caller.principal, &user)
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
        self.check(&[], &[]).await
    }

    async fn check_keys(&self, reads: &[KeyRange], writes: &[KeyRange]) -> Result<()> {
        self.check(reads, writes).await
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
