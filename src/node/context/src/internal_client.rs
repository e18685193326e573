//! The client that a node uses for its own requests, and for those of its features.

use std::sync::Arc;

use tokio::sync::OnceCell;

use kvorum_client::Client;
use kvorum_routing::Dialer;
use kvorum_types::{NodeRecord, Result};

/// Connects a [`Client`] to the cluster when it is first needed.
pub struct InternalClient {
    dialer: Arc<dyn Dialer>,
    own: NodeRecord,
    client: OnceCell<Client>,
}

impl InternalClient {
    /// Creates a client that prefers the node `own`. `dialer` connects to this node and to its peers.
    pub fn new(dialer: Arc<dyn Dialer>, own: NodeRecord) -> Self {
        Self {
            dialer,
            own,
            client: OnceCell::new(),
        }
    }

    /// Returns the client. It sends requests to other nodes if they lead the requested shards.
    ///
    /// # Errors
    ///
    /// `Unavailable` if no node is reachable.
    pub async fn get(&self) -> Result<Client> {
        self.client
            .get_or_try_init(|| self.connect())
            .await
            .cloned()
    }

    async fn connect(&self) -> Result<Client> {
        Client::builder()
            .dialer(self.dialer.clone())
            .endpoints([self.own.grpc_addr.clone()])
            .prefer_node(self.own.id)
            .zone(self.own.zone.clone())
            .connect()
            .await
    }
}
