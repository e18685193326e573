//! The ways to reach another node: directly, or through a *relay* (rule R14 in docs/architecture/rules.md).
//!
//! ```text
//! node 1 ── cut ── node 2
//!    └─── node 3 ───┘          node 3 passes the stream on, without decoding it
//! ```
//!
//! Both ends see an ordinary connection, with its handshake. So Raft, timestamps, transactions and snapshots all work
//! across a cut link. Each node says in its heartbeat which nodes it can't reach directly.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::BoxFuture;
use rand::seq::{IndexedRandom, SliceRandom};
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::Transport;
use crate::tuning::{MAX_SUGGESTED_RELAYS, STREAM_WINDOW_BYTES};
use kvorum_duplex::{FrameWriter, ReplyReader};
use kvorum_protocol::relay::NODE_HEADER;
use kvorum_tls::Connector;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result};

const LINK_PATH: &str = "/kvorum.internal.v1.Node/Channel";

/// The call that carries the frames of a link.
pub type LinkCall = (FrameWriter, ReplyReader);

/// A connection whose calls arrive at one node.
pub type PeerChannel = InterceptedService<Channel, RelayHeader>;

/// Names the destination in each call to a relay.
#[derive(Clone)]
pub struct RelayHeader(Option<MetadataValue<Ascii>>);

impl Interceptor for RelayHeader {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(destination) = &self.0 {
            request
                .metadata_mut()
                .insert(NODE_HEADER, destination.clone());
        }
        Ok(request)
    }
}

impl Transport {
    /// The time limit for connecting to a node and receiving its Hello.
    pub(super) fn connect_timeout(&self) -> Duration {
        (self.timing.election_max * 2).max(Duration::from_secs(2))
    }

    /// A connection is usually closed if a ping gets no reply for this long.
    pub fn ping_timeout(&self) -> Duration {
        self.connect_timeout() * 3 / 2
    }

    pub(super) async fn connect_directly(&self, to: NodeId, address: &str) -> Result<LinkCall> {
        self.open_link(to, address, HeaderMap::new()).await
    }

    pub(super) async fn connect_through(&self, relay: NodeId, to: NodeId) -> Result<LinkCall> {
        let mut metadata = MetadataMap::new();
        metadata.insert(NODE_HEADER, self.destination(to));
        self.open_link(relay, &self.address_of(relay), metadata.into_headers())
            .await
    }

    async fn open_link(
        &self,
        node: NodeId,
        address: &str,
        metadata: HeaderMap,
    ) -> Result<LinkCall> {
        let endpoint = self.endpoint(node, address, self.ping_timeout())?;
        let silence_limit = self.ping_interval() + self.ping_timeout();
        let open = |dial| -> BoxFuture<'_, _> {
            let metadata = metadata.clone();
            Box::pin(
                async move { kvorum_duplex::open(&dial, LINK_PATH, metadata, silence_limit).await },
            )
        };
        let opened = self.connector.connect_and(&endpoint, &open).await;
        opened.map_err(|error| no_connection(node, address, &error))
    }

    /// Opens a separate connection to a node for bulk data. On the shared connection, this data would delay
    /// other frames. It also delays the pings of its own connection.
    pub async fn connect_dedicated(
        &self,
        to: NodeId,
        ping_timeout: Duration,
    ) -> Result<PeerChannel> {
        if self.faults.is_blocked(to) {
            return Err(Error::unavailable("blocked by an injected network fault"));
        }
        let next_hop = self.relay_to(to).unwrap_or(to);
        let header = RelayHeader((next_hop != to).then(|| self.destination(to)));
        let channel = self
            .dial(next_hop, &self.address_of(next_hop), ping_timeout)
            .await?;
        Ok(InterceptedService::new(channel, header))
    }

    /// Opens a gRPC connection to an address.
    pub(super) async fn dial(
        &self,
        node: NodeId,
        address: &str,
        ping_timeout: Duration,
    ) -> Result<Channel> {
        let endpoint = self.endpoint(node, address, ping_timeout)?;
        let connected = self.connector.connect(&endpoint).await;
        connected.map_err(|error| no_connection(node, address, &error))
    }

    /// Returns the value of the header that names a node to a relay.
    fn destination(&self, to: NodeId) -> MetadataValue<Ascii> {
        let destination = format!("{}/{to}", self.identity.cluster);
        destination.parse().expect("ids are ASCII")
    }

    fn ping_interval(&self) -> Duration {
        self.connect_timeout() / 2
    }

    fn endpoint(&self, node: NodeId, address: &str, ping_timeout: Duration) -> Result<Endpoint> {
        if address.is_empty() {
            return Err(Error::unavailable(format!(
                "the address of node {node} is unknown: if the node is running, add its address to --join"
            )));
        }
        Ok(Connector::endpoint(address)?
            .connect_timeout(self.connect_timeout())
            .tcp_nodelay(true)
            .http2_keep_alive_interval(self.ping_interval())
            .keep_alive_timeout(ping_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(STREAM_WINDOW_BYTES))
    }

    /// Returns the known nodes to which this node has no working direct connection.
    pub fn without_direct_link(&self) -> BTreeSet<NodeId> {
        self.peers
            .ids()
            .into_iter()
            .filter(|node| !self.is_connected_directly(*node))
            .collect()
    }

    /// Chooses a relay to a node at random.
    pub(super) fn choose_relay(&self, to: NodeId) -> Option<NodeId> {
        self.possible_relays(to).choose(&mut rand::rng()).copied()
    }

    /// Returns the addresses of up to [`MAX_SUGGESTED_RELAYS`] relays to a node, chosen at random.
    pub fn relay_addresses(&self, to: NodeId) -> Vec<String> {
        let mut relays = self.possible_relays(to);
        relays.shuffle(&mut rand::rng());
        relays.truncate(MAX_SUGGESTED_RELAYS);
        relays.iter().map(|relay| self.address_of(*relay)).collect()
    }

    /// Returns the nodes that have a working direct connection to `to`, and to which this node has one.
    fn possible_relays(&self, to: NodeId) -> Vec<NodeId> {
        if bugs::on(Bug::NoRelay) {
            return Vec::new();
        }
        let can_relay = |relay: NodeId| {
            let link = self.existing_link(relay);
            link.is_some_and(|link| link.is_direct() && link.can_relay_to(to))
        };
        let mut relays = self.peers.ids();
        relays.retain(|relay| *relay != to && can_relay(*relay));
        relays
    }
}

fn no_connection(node: NodeId, address: &str, error: &Error) -> Error {
    Error::unavailable(format!(
        "can't connect to node {node} at {address}: {error}"
    ))
}
