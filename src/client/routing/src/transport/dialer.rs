//! The dialer that connects over gRPC.
//!
//! An address doesn't always lead to the intended node, for two reasons:
//!
//! - A host name can resolve to several IP addresses, some of which belong to nodes that are not in a cluster yet. The
//!   connector tries them until a call succeeds, and later connections try that IP address first.
//! - The client may be unable to reach the address that a node advertises. Calls then go through a *relay*: the address
//!   from which the client has received the cluster's map.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{self, BoxFuture};
use parking_lot::Mutex;
use tonic::transport::Channel;

use super::credentials::{AuthenticatedChannel, BearerToken, Credentials, TokenSource};
use super::link::{Dialer, Link, NodeAddress};
use super::routes::{NodeRoutes, endpoint};
use super::session_link::SessionLink;
use super::wrong_port;
use crate::tuning::CONNECT_TIMEOUT;
use kvorum_protocol::v1::{self, cluster_client::ClusterClient};
use kvorum_tls::{Connector, Dial, TlsFiles};
use kvorum_types::{Error, NodeId, Result, limits};

/// The default [`Dialer`], which connects over gRPC. Clones share their connections and their token.
#[derive(Clone, Default)]
pub struct GrpcDialer {
    routes: Arc<NodeRoutes>,
    /// The idle channels whose last request for a map or a status has succeeded, by address.
    channels: Arc<Mutex<HashMap<String, Channel>>>,
    /// The address at which each node has last returned its status.
    reached_at: Arc<Mutex<HashMap<NodeAddress, String>>>,
}

impl GrpcDialer {
    /// Creates a dialer that uses TLS if `tls` is set.
    ///
    /// # Errors
    /// `Invalid` if a file can't be used, or if there are credentials without TLS.
    pub fn new(tls: Option<TlsFiles>, credentials: Option<Credentials>) -> Result<Self> {
        if tls.is_none() && credentials.is_some() {
            return Err(Error::invalid(
                "passwords and tokens are sent only over TLS: set the certificate of the CA, with --tls-ca or \
                 KVORUM_TLS_CA",
            ));
        }
        Ok(Self::with_routes(NodeRoutes {
            connector: Connector::new(tls)?,
            tokens: TokenSource::new(credentials),
            ..NodeRoutes::default()
        }))
    }

    /// Creates the dialer of a node's internal client. `find_relays` returns the addresses of a few nodes that can
    /// probably reach a given node. They are tried in turn if that node doesn't reply at its own address.
    pub fn with_relays(
        connector: Connector,
        find_relays: impl Fn(NodeId) -> Vec<String> + Send + Sync + 'static,
    ) -> Self {
        Self::with_routes(NodeRoutes {
            connector,
            relay_finder: Some(Box::new(find_relays)),
            ..NodeRoutes::default()
        })
    }

    fn with_routes(routes: NodeRoutes) -> Self {
        Self {
            routes: Arc::new(routes),
            ..Self::default()
        }
    }

    /// Opens a connection to whichever node has the address. `timeout` is the time limit for each call.
    ///
    /// # Errors
    /// `Unavailable` if no node can be reached. `Denied` if a certificate or the password is rejected.
    pub async fn connect(&self, addr: &str, timeout: Duration) -> Result<AuthenticatedChannel> {
        let find_member = async {
            let has_several_ips = self.routes.connector.is_ambiguous(&endpoint(addr)?).await?;
            if !has_several_ips {
                return Ok(());
            }
            // The map itself is not needed. Only a member of a cluster can provide it, so a successful request makes
            // the connector prefer a member's IP address. If there is no member, any IP address will do.
            if let Err(error) = self.map(addr).await {
                tracing::debug!(addr, %error, "no address of this name has provided the map");
            }
            Ok(())
        };
        in_time(timeout, find_member)
            .await
            .map_err(|error| no_connection(addr, &error))?;
        let (channel, token) = self.open(addr, timeout).await?;
        Ok(AuthenticatedChannel::new(channel, token))
    }

    /// Like [`connect`](Self::connect), for one particular node. The caller must be allowed to read its status.
    pub async fn connect_to(
        &self,
        to: &NodeAddress,
        timeout: Duration,
    ) -> Result<AuthenticatedChannel> {
        let known = self.reached_at.lock().get(to).cloned();
        let addr = match known {
            Some(addr) => addr,
            None => in_time(timeout, self.find(to)).await?.0,
        };
        let (channel, token) = self.open(&addr, timeout).await?;
        Ok(AuthenticatedChannel::new(channel, token.for_node(to)?))
    }

    /// Records that `addr` has provided a map, and can therefore relay calls to the nodes in it.
    pub fn set_relay(&self, addr: &str, map: &v1::GetMapReply) {
        self.routes
            .relays
            .lock()
            .insert(map.cluster_id.clone(), addr.to_owned());
    }

    /// Converts the status of a failed read at `addr` to an error.
    pub async fn explain(&self, addr: &str, status: &tonic::Status) -> Error {
        self.check_port(addr, self.routes.tokens.error_for(status))
            .await
    }

    /// Improves the error if `addr` is not a gRPC port. This is checked only for connections without TLS.
    async fn check_port(&self, addr: &str, error: Error) -> Error {
        if self.routes.connector.is_encrypted() {
            error
        } else {
            wrong_port::explain(addr, error).await
        }
    }

    async fn open(&self, addr: &str, timeout: Duration) -> Result<(Channel, BearerToken)> {
        let endpoint = Connector::endpoint(addr)?
            .connect_timeout(timeout.min(2 * CONNECT_TIMEOUT))
            .timeout(timeout);
        let channel = self
            .routes
            .connector
            .connect(&endpoint)
            .await
            .map_err(|error| no_connection(addr, &error))?;
        let token = self.routes.tokens.get(future::ok(channel.clone())).await?;
        Ok((channel, token))
    }

    /// Asks a node for its status, directly or through a relay. Also returns the address that has worked.
    async fn find(&self, to: &NodeAddress) -> Result<(String, v1::GetStatusReply)> {
        let get_status = |dial: Dial, token| {
            async move { self.get_status(dial.channel().await?, token).await }.boxed()
        };
        let (addr, status) = self.routes.reach(to, &get_status).await?;
        self.reached_at.lock().insert(to.clone(), addr.clone());
        Ok((addr, status))
    }

    /// Makes a call at `addr`. The connection is kept for the next call only if this one succeeds. After a failure, the
    /// next call connects again, and may then find a working node at another IP address of the same host name.
    async fn call_at<'a, T: Send + 'a>(
        &self,
        addr: &str,
        call: &(dyn Fn(Channel, BearerToken) -> BoxFuture<'a, Result<T>> + Sync),
    ) -> Result<T> {
        let start = |channel: Channel| -> BoxFuture<'_, Result<(T, Channel)>> {
            Box::pin(async move {
                let token = self.routes.tokens.get(future::ok(channel.clone())).await?;
                Ok((call(channel.clone(), token).await?, channel))
            })
        };
        let idle = self.channels.lock().remove(addr);
        let result = match idle {
            Some(channel) => start(channel).await,
            None => {
                let start = &start;
                let connect =
                    |dial: Dial| async move { start(dial.channel().await?).await }.boxed();
                let connector = &self.routes.connector;
                connector.connect_and(&endpoint(addr)?, &connect).await
            }
        };
        match result {
            Ok((reply, channel)) => {
                self.channels.lock().insert(addr.to_owned(), channel);
                Ok(reply)
            }
            Err(error) => Err(self.check_port(addr, error).await),
        }
    }

    fn get_map(
        &self,
        channel: Channel,
        token: BearerToken,
    ) -> BoxFuture<'_, Result<v1::GetMapReply>> {
        async { self.message(cluster(channel, token).get_map(v1::GetMapRequest {}).await) }.boxed()
    }

    fn get_status(
        &self,
        channel: Channel,
        token: BearerToken,
    ) -> BoxFuture<'_, Result<v1::GetStatusReply>> {
        async {
            let reply = cluster(channel, token)
                .get_status(v1::GetStatusRequest {})
                .await;
            self.message(reply)
        }
        .boxed()
    }

    fn message<T>(&self, reply: Result<tonic::Response<T>, tonic::Status>) -> Result<T> {
        reply
            .map(tonic::Response::into_inner)
            .map_err(|status| self.routes.tokens.error_for(&status))
    }
}

fn no_connection(addr: &str, error: &Error) -> Error {
    Error::new(
        error.kind,
        format!("can't connect to a node at {addr}: {error}"),
    )
}

async fn in_time<T>(timeout: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(timeout, call)
        .await
        .map_err(|_| Error::unavailable("no reply within the deadline"))?
}

fn cluster(channel: Channel, token: BearerToken) -> ClusterClient<AuthenticatedChannel> {
    ClusterClient::with_interceptor(channel, token)
        .max_decoding_message_size(limits::MAX_MESSAGE_BYTES)
}

impl Dialer for GrpcDialer {
    fn link(&self, to: &NodeAddress) -> Arc<dyn Link> {
        Arc::new(SessionLink::new(to.clone(), self.routes.clone()))
    }

    fn map(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        let dialer = self.clone();
        let addr = addr.to_owned();
        Box::pin(async move {
            let map = dialer
                .call_at(&addr, &|channel, token| dialer.get_map(channel, token))
                .await?;
            dialer.set_relay(&addr, &map);
            Ok(map)
        })
    }

    fn status(&self, addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        let dialer = self.clone();
        let addr = addr.to_owned();
        Box::pin(async move {
            dialer
                .call_at(&addr, &|channel, token| dialer.get_status(channel, token))
                .await
        })
    }

    fn status_of(&self, to: &NodeAddress) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        let dialer = self.clone();
        let to = to.clone();
        Box::pin(async move { Ok(dialer.find(&to).await?.1) })
    }
}
