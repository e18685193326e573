//! The handshake of a connection. Both nodes first send a Hello that identifies the sender and the expected
//! receiver.

use std::sync::Arc;

use tonic::Status;

use crate::health::RollbackDetector;
use crate::{AddressBook, StoredVersion};
use kvorum_protocol::internal::v1::Hello;
use kvorum_types::{
    ClusterId, ClusterVersion, Error, ErrorKind, NodeId, NodeRecord, Result, StoreId,
    SupportedVersions,
};

#[derive(Clone)]
pub struct LocalIdentity {
    pub cluster: ClusterId,
    pub node: NodeRecord,
    /// Must be the same on all nodes, because each node judges the silence of the others by its own timing.
    pub election_max_ms: u64,
    pub version: Arc<StoredVersion>,
    pub rollback_detector: Arc<RollbackDetector>,
}

impl LocalIdentity {
    pub fn hello(&self, to: NodeId) -> Hello {
        Hello {
            cluster_id: self.cluster.to_string(),
            from_node: self.node.id.0,
            from_store: self.node.store.to_string(),
            from_process: crate::process_id(),
            to_node: to.0,
            grpc_addr: self.node.grpc_addr.clone(),
            http_addr: self.node.http_addr.clone(),
            zone: self.node.zone.clone(),
            version: self.node.version.clone(),
            election_max_ms: self.election_max_ms,
            cluster_version: self.version.get().0,
            min_cluster_version: self.version.supported().min.0,
            max_cluster_version: self.version.supported().max.0,
            log_marks: self.rollback_detector.marks_for(to),
        }
    }

    /// Verifies the Hello of another node, records its addresses and returns its id. If the other node has
    /// stored a newer cluster version, stores this version, too.
    ///
    /// # Errors
    ///
    /// `Invalid` for another election timeout, a malformed id, or a wrong destination node.
    /// `Denied` for another cluster, if one of the two nodes doesn't support the cluster version, or if the
    /// node's store id has changed: the node has then lost its data.
    pub fn check(&self, hello: &Hello, peers: &AddressBook) -> Result<NodeId> {
        let sender = format!("node {}", hello.from_node);
        let sender_versions = SupportedVersions::sent_by(
            &sender,
            hello.min_cluster_version,
            hello.max_cluster_version,
        )?;

        self.check_configuration(hello, peers)?;
        let store: StoreId = hello.from_store.parse()?;
        let from = NodeId(hello.from_node);
        if from == self.node.id && store == self.node.store {
            return Err(Error::invalid(format!(
                "node {from} has connected to itself: check the configured addresses"
            )));
        }

        // Both nodes must support the newer one of their stored versions.
        let version = self
            .version
            .get()
            .max(ClusterVersion(hello.cluster_version));
        sender_versions.check(&sender, "the cluster", version)?;
        let this_node = format!("node {}", self.node.id);
        self.version
            .supported()
            .check(&this_node, "the cluster", version)?;

        // The log of a wiped node is unrelated to the old one. `learn` rejects such a node.
        if peers.get(from).is_some_and(|known| known.store == store) {
            self.rollback_detector.check(from, &hello.log_marks)?;
        }

        // Store what the Hello has shown.
        peers.learn(&NodeRecord {
            id: from,
            store,
            grpc_addr: hello.grpc_addr.clone(),
            http_addr: hello.http_addr.clone(),
            zone: hello.zone.clone(),
            version: hello.version.clone(),
        })?;
        self.rollback_detector.accept(from, &hello.log_marks)?;
        self.version.raise(version)?;
        Ok(from)
    }

    /// Checks that the sender belongs to this cluster, has dialled the node that it meant, and has the same timing.
    fn check_configuration(&self, hello: &Hello, peers: &AddressBook) -> Result<()> {
        let cluster: ClusterId = hello.cluster_id.parse()?;
        if cluster != self.cluster {
            peers.identity_conflicts().record_foreign_caller(
                cluster,
                NodeId(hello.from_node),
                &hello.grpc_addr,
            );
            return Err(Error::denied(format!(
                "node {} belongs to cluster {cluster}, but node {} to cluster {}: check the addresses, \
                 because nodes of different clusters can't communicate",
                hello.from_node, self.node.id, self.cluster
            )));
        }

        if hello.to_node != self.node.id.0 {
            return Err(Error::invalid(format!(
                "node {} expected node {} at this address, but this is node {}: check the configured \
                 addresses",
                hello.from_node, hello.to_node, self.node.id
            )));
        }

        if hello.election_max_ms != self.election_max_ms {
            return Err(Error::invalid(format!(
                "node {} uses an election timeout of {} ms, but node {} uses {} ms. All nodes must \
                 use the same value: start them with the same --election-timeout",
                hello.from_node, hello.election_max_ms, self.node.id, self.election_max_ms
            )));
        }
        Ok(())
    }
}

/// Converts the error of a rejected handshake or snapshot to a gRPC status.
pub fn refusal(error: &Error) -> Status {
    match error.kind {
        ErrorKind::Denied => Status::permission_denied(&error.message),
        ErrorKind::Invalid => Status::failed_precondition(&error.message),
        ErrorKind::TooOld => Status::out_of_range(&error.message),
        ErrorKind::Corrupt => Status::data_loss(&error.message),
        _ => Status::unavailable(&error.message),
    }
}
