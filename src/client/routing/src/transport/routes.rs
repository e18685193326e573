//! Finds a way to a node. Its address is only a hint: each call names the node, and any other node relays it.
//!
//! ```text
//! client ─────────── advertised address ───────────▶ node 2      tried first
//! client ──▶ last source of the map ──▶ node 1 ──▶ node 2      after a failure, or 300 ms
//! ```
//!
//! Between these two, a node's internal client tries the nodes whose heartbeats report a working link to node 2.

use std::collections::HashMap;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tonic::transport::Endpoint;

use super::credentials::{BearerToken, TokenSource};
use super::link::NodeAddress;
use crate::tuning;
use kvorum_tls::{Connector, Dial, first_success};
use kvorum_types::{Error, ErrorCause, ErrorKind, NodeId, Result};

/// Opens a connection, and makes its first call.
pub type NodeCall<'c, 'a, T> = &'c (dyn Fn(Dial, BearerToken) -> BoxFuture<'a, Result<T>> + Sync);

/// Returns the addresses of a few nodes that can probably reach the given node, in the order in which to try them.
pub type RelayFinder = Box<dyn Fn(NodeId) -> Vec<String> + Send + Sync>;

#[derive(Default)]
pub struct NodeRoutes {
    pub connector: Connector,
    pub tokens: TokenSource,
    /// For each cluster, the address from which its map was last received.
    pub relays: Mutex<HashMap<String, String>>,
    /// If this is set, its relays are tried before the source of the map.
    pub relay_finder: Option<RelayFinder>,
}

/// An outcome of the direct or a relayed attempt that makes the others unnecessary.
enum FinalOutcome<T> {
    /// The call has succeeded on a connection to `addr`.
    Reached { addr: String, value: T },
    /// The node has refused the direct call, and would refuse a relayed one, too.
    Overloaded(Error),
}

pub fn endpoint(addr: &str) -> Result<Endpoint> {
    if addr.is_empty() {
        return Err(Error::unavailable(
            "the node's address is unknown: start it with the other nodes in --join",
        ));
    }
    Ok(Connector::endpoint(addr)?
        .connect_timeout(tuning::CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(tuning::PING_INTERVAL)
        .keep_alive_timeout(tuning::PING_TIMEOUT)
        .max_frame_size(tuning::MAX_FRAME_BYTES)
        .initial_stream_window_size(tuning::STREAM_WINDOW_BYTES)
        .initial_connection_window_size(tuning::CONNECTION_WINDOW_BYTES))
}

impl NodeRoutes {
    /// Makes a call to a node on a new connection, directly or through a relay. Also returns the address that has worked.
    pub async fn reach<'a, T: Send + 'a>(
        &self,
        to: &NodeAddress,
        call: NodeCall<'_, 'a, T>,
    ) -> Result<(String, T)> {
        // `first_success` returns the first `Ok`, which ends the other attempts. After an `Err`, it waits for them.
        let mut attempts: Vec<BoxFuture<'_, Result<FinalOutcome<T>>>> = vec![Box::pin(async {
            match self.call_at(&to.addr, to, call).await {
                Ok(value) => Ok(FinalOutcome::Reached {
                    addr: to.addr.to_string(),
                    value,
                }),
                Err(error) if error.overloaded => Ok(FinalOutcome::Overloaded(error)),
                Err(error) => Err(error),
            }
        })];

        for relay in self.relays_to(to) {
            attempts.push(Box::pin(async move {
                let result = self.call_at(&relay, to, call).await;
                let value = result.map_err(|error| {
                    // Any other error may come from the relay, and says nothing about the node. So the caller may retry.
                    if is_refusal(&error) {
                        error
                    } else {
                        Error::unavailable(format!("through {relay}: {error}"))
                    }
                })?;
                Ok(FinalOutcome::Reached { addr: relay, value })
            }));
        }
        match first_success(attempts).await? {
            FinalOutcome::Reached { addr, value } => Ok((addr, value)),
            FinalOutcome::Overloaded(error) => Err(error),
        }
    }

    /// Returns the addresses through which to try to reach a node.
    fn relays_to(&self, to: &NodeAddress) -> Vec<String> {
        let mut relays = match &self.relay_finder {
            Some(find_relays) => find_relays(to.node),
            None => Vec::new(),
        };
        if let Some(map_source) = self.relays.lock().get(&to.cluster_id)
            && !relays.contains(map_source)
        {
            relays.push(map_source.clone());
        }
        relays.retain(|relay| **relay != *to.addr);
        relays
    }

    /// Makes a call to a node on a new connection to `addr`.
    pub async fn call_at<'a, T: Send + 'a>(
        &self,
        addr: &str,
        to: &NodeAddress,
        call: NodeCall<'_, 'a, T>,
    ) -> Result<T> {
        let start = |dial: Dial| -> BoxFuture<'_, Result<T>> {
            Box::pin(async move {
                let token = self.tokens.get(dial.channel()).await?.for_node(to)?;
                call(dial, token).await
            })
        };
        self.connector
            .connect_and(&endpoint(addr)?, &start)
            .await
            .map_err(|error| {
                // These errors suggest that another host has taken over the address. The node may still be reachable
                // through a relay or at a new address, so don't report a permanent error.
                let is_stranger = error.kind == ErrorKind::Invalid
                    || error.has_cause(ErrorCause::UntrustedCertificate);
                if is_stranger {
                    Error::unavailable(error.message)
                } else {
                    error
                }
            })
    }
}

/// Returns whether a node of the right cluster has refused the call.
fn is_refusal(error: &Error) -> bool {
    let is_denied = error.kind == ErrorKind::Denied && !error.has_cause(ErrorCause::OtherCluster);
    is_denied || error.overloaded
}
