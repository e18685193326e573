//! Ensures that this node talks to only one process for each node.
//!
//! A copy of a data directory has the same ids as the original. When a new process introduces itself as a known node,
//! this node therefore asks who runs at the known address:
//!
//! ```text
//! the new process               the node was restarted, or has two addresses     accepted
//! nothing, or another node      the node has moved                               accepted
//! another process of the node   the new process is a copy                        refused
//! no reply, but a connection    the earlier process may still be running         must retry
//! ```

use super::Transport;
use crate::DuplicateNode;
use crate::tuning::PROCESS_PROBE_TIMEOUT;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{Hello, ProbeRequest};
use kvorum_types::{Error, NodeId, NodeRecord, Result};

impl Transport {
    /// Returns `Some` if the sender of `hello` is a copy of a node that is running, and records this conflict.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the known process doesn't reply, but its connection is still open.
    pub(super) async fn find_original(&self, hello: &Hello) -> Result<Option<DuplicateNode>> {
        let from = NodeId(hello.from_node);
        // `LocalIdentity::check` handles new nodes, and those with another store or cluster.
        let Some(known) = self.peers.get(from) else {
            return Ok(None);
        };
        let has_same_ids = known.store.to_string() == hello.from_store
            && self.identity.cluster.to_string() == hello.cluster_id;
        if !has_same_ids {
            return Ok(None);
        }

        // Only one process can listen at an address. If the sender has the known address, and the connection to the
        // earlier process has ended, the node was restarted.
        let is_restart = known.grpc_addr == hello.grpc_addr && !self.is_connected(from);
        if is_restart {
            return Ok(None);
        }
        // The process that was accepted last is only opening another connection.
        if self.is_current(from, hello.from_process) {
            return Ok(None);
        }

        // Ask who runs at the known address. A timeout counts as no reply.
        let probe = tokio::time::timeout(PROCESS_PROBE_TIMEOUT, self.process_of(&known)).await;
        let Ok(Some(process_at_known_address)) = probe else {
            // While the connection to the earlier process is open, that process may only be slow to reply.
            if self.is_connected(from) {
                return Err(Error::unavailable(format!(
                    "node {} is still connected to another process of node {from}, at {}: retry",
                    self.identity.node.id, known.grpc_addr
                )));
            }
            // The node has moved.
            return Ok(None);
        };
        if process_at_known_address == hello.from_process {
            return Ok(None);
        }

        // Two processes run as the same node.
        let copy = DuplicateNode::new(&known, &hello.grpc_addr);
        self.peers
            .identity_conflicts()
            .record_duplicate(copy.clone());
        Ok(Some(copy))
    }

    /// Whether `process` has sent the last accepted Hello of `node`. Messages of other processes must be ignored.
    pub(super) fn is_current(&self, node: NodeId, process: u64) -> bool {
        self.processes.lock().get(&node) == Some(&process)
    }

    /// Returns the process that runs as `node` at the node's address, or `None` if the call fails or another store replies.
    async fn process_of(&self, node: &NodeRecord) -> Option<u64> {
        let channel = self
            .dial(node.id, &node.grpc_addr, self.ping_timeout())
            .await
            .ok()?;
        let response = NodeClient::new(channel)
            .probe(ProbeRequest::default())
            .await;
        let reply = response.ok()?.into_inner();
        if reply.store_id != node.store.to_string() {
            return None;
        }
        Some(reply.process_id)
    }
}
