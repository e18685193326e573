//! The state of the etcd API of a node, and the context of one call.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::budget::MemoryBudget;
use crate::counts::KeyCounts;
use crate::errors::OrStatus;
use crate::gets::GetBatcher;
use crate::hub::WatchHub;
use crate::keys::KeyPrefix;
use crate::node::{EtcdCaller, EtcdNode};
use crate::pb::ResponseHeader;
use kvorum_client::Client;
use kvorum_types::{KeyRange, Timestamp};

const MIB: usize = 1024 * 1024;

pub type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// The etcd API of a node.
pub struct EtcdApi {
    pub(crate) node: Arc<dyn EtcdNode>,
    pub(crate) prefix: KeyPrefix,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) gets: Arc<GetBatcher>,
    pub(crate) counts: KeyCounts,
    pub(crate) requests: MemoryBudget,
    pub(crate) responses: MemoryBudget,
    pub(crate) watchers: MemoryBudget,
    pub(crate) stopping: CancellationToken,
}

impl EtcdApi {
    /// Creates the API. All keys are stored with the prefix `prefix`. Streams end when `stopping` is cancelled.
    pub fn new(node: Arc<dyn EtcdNode>, prefix: Bytes, stopping: CancellationToken) -> Arc<Self> {
        let prefix = KeyPrefix(prefix);
        Arc::new(Self {
            hub: WatchHub::new(node.clone(), prefix.clone()),
            gets: GetBatcher::new(node.clone()),
            node,
            prefix,
            counts: KeyCounts::default(),
            requests: MemoryBudget::new(256 * MIB, "requests: retry later"),
            responses: MemoryBudget::new(
                1024 * MIB,
                "the keys of responses: set a limit, or use RangeStream",
            ),
            watchers: MemoryBudget::new(256 * MIB, "watchers: use fewer watchers, or another node"),
            stopping,
        })
    }
}

#[derive(Clone)]
pub struct EtcdCall {
    pub api: Arc<EtcdApi>,
    pub caller: Arc<dyn EtcdCaller>,
    /// Whether the client wants its streams to end if the node loses contact with the cluster.
    pub requires_leader: bool,
}

impl EtcdCall {
    pub fn client(&self) -> &Client {
        self.caller.client()
    }

    pub fn prefix(&self) -> &KeyPrefix {
        &self.api.prefix
    }

    pub fn header(&self, revision: Timestamp) -> Option<ResponseHeader> {
        let (cluster_id, member_id, _) = self.api.node.identity();
        // Each shard has its own Raft term.
        Some(ResponseHeader { cluster_id, member_id, revision: revision.0.cast_signed(), raft_term: 1 })
    }

    /// Returns a header for calls that don't depend on keys. Its revision may be outdated.
    pub fn recent_header(&self) -> Option<ResponseHeader> {
        self.header(self.api.node.identity().2)
    }

    pub async fn check_read(&self, range: &KeyRange) -> Result<(), Status> {
        self.caller.check_read(&self.prefix().stored_range(range)).await.or_status()
    }
}
