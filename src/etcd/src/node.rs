//! What the etcd API needs from the node that serves it, in addition to the gateway.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use kvorum_types::{Result, Timestamp};

/// The state that all nodes share. It is stored in the system shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EtcdRecord {
    /// The revision of the last `Compact` call. Earlier revisions can't be read or watched.
    pub compacted: Option<i64>,
    /// The URL of each node's etcd API, by node id.
    pub client_urls: BTreeMap<u64, String>,
}

kvorum_types::stored!(EtcdRecord);

#[tonic::async_trait]
pub trait EtcdNode: Send + Sync + 'static {
    /// Returns the shared state and a new timestamp.
    async fn record(&self) -> Result<(EtcdRecord, Timestamp)>;

    /// Raises the compacted revision.
    async fn compact(&self, revision: i64) -> Result<()>;

    /// Returns a number for the cluster, the id of this node, and the newest timestamp that this node has received.
    fn identity(&self) -> (u64, u64, Timestamp);
}
