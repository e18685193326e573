//! The state of the etcd API of a node, and the context of one call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::counts::KeyCounts;
use crate::errors::OrStatus;
use crate::gets::GetBatcher;
use crate::hub::WatchHub;
use crate::keys::KeyPrefix;
use crate::node::{EtcdCaller, EtcdNode};
use crate::pb::ResponseHeader;
use crate::turns::run_work;
use crate::wire::WireFormat;
use kvorum_client::Client;
use kvorum_memory::{CallMemory, FairTurns, Purpose, Reservation};
use kvorum_types::{KeyRange, Timestamp};

/// The limit for a response on nodes with plenty of memory.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024 * 1024;
/// Smaller responses are covered by the memory that each call reserves when it is admitted.
const MIN_RESERVED_BYTES: usize = 2 * 1024;
/// How long a call waits for the memory for its next response.
pub const MEMORY_PATIENCE: Duration = Duration::from_secs(20);

pub type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// The etcd API of a node.
pub struct EtcdApi {
    pub(crate) node: Arc<dyn EtcdNode>,
    pub(crate) prefix: KeyPrefix,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) gets: Arc<GetBatcher>,
    pub(crate) counts: KeyCounts,
    threads: FairTurns,
    /// The budget for the keys and values in one response, and for those that one transaction holds.
    pub(crate) max_response_bytes: usize,
    pub(crate) stopping: CancellationToken,
}

impl EtcdApi {
    /// Creates the API. All keys are stored with the prefix `prefix`. Streams end when `stopping` is cancelled.
    pub fn new(node: Arc<dyn EtcdNode>, prefix: Bytes, stopping: CancellationToken) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let (prefix, threads) = (KeyPrefix(prefix), FairTurns::new(cores.clamp(2, 8)));
        Arc::new(Self {
            hub: WatchHub::new(node.clone(), prefix.clone()),
            gets: GetBatcher::new(node.clone()),
            // A caller's share must hold the keys that were read, the response, and its encodings.
            max_response_bytes: (node.node_memory().max_bytes() / 5).min(MAX_RESPONSE_BYTES),
            node,
            prefix,
            counts: KeyCounts::default(),
            threads,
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
    pub format: WireFormat,
    pub memory: CallMemory,
    /// The memory for the next response and its encodings.
    response_memory: Arc<Mutex<Reservation>>,
}

impl EtcdCall {
    /// Creates the context of the call that the current task is handling.
    pub fn new(
        api: Arc<EtcdApi>,
        caller: Arc<dyn EtcdCaller>,
        format: WireFormat,
        requires_leader: bool,
    ) -> Self {
        let memory = CallMemory::current();
        let response_memory = Arc::new(Mutex::new(memory.reservation(Purpose::Responses)));
        Self { api, caller, requires_leader, format, memory, response_memory }
    }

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
        self.caller.check_keys(&[self.prefix().stored_range(range)], &[]).await.or_status()
    }

    /// Runs work that may be long: see [`run_work`].
    pub async fn work<T: Send + 'static>(
        &self,
        size_bytes: usize,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        run_work(&self.api.threads, &self.memory, size_bytes, work).await
    }

    /// Returns the memory for a response of this size, together with its encodings.
    pub fn encoding_bytes(&self, size_bytes: usize) -> usize {
        match self.format {
            _ if size_bytes < MIN_RESERVED_BYTES => 0,
            WireFormat::Grpc => 2 * size_bytes,
            WireFormat::Json(_) => 3 * size_bytes,
        }
    }

    /// Makes sure that there is memory for a next response of this size. Doesn't wait.
    pub fn reserve_response(&self, size_bytes: usize) -> Result<(), Status> {
        let mut memory = self.response_memory.lock();
        let missing_bytes = self.encoding_bytes(size_bytes).saturating_sub(memory.size_bytes());
        memory.grow(missing_bytes).or_status()
    }

    /// Like [`reserve_response`](Self::reserve_response), for the response to a write that has taken effect. It may exceed
    /// the caller's share.
    pub fn overdraw_response(&self, size_bytes: usize) -> Result<(), Status> {
        let mut memory = self.response_memory.lock();
        let missing_bytes = self.encoding_bytes(size_bytes).saturating_sub(memory.size_bytes());
        memory.overdraw(missing_bytes).or_status()
    }

    /// Like [`reserve_response`](Self::reserve_response), but waits. It holds no part of the memory in the meantime,
    /// because calls that each have a part would block one another.
    pub async fn wait_for_response_memory(&self, size_bytes: usize) -> Result<(), Status> {
        let needed_bytes = self.encoding_bytes(size_bytes);
        let mut memory = self.take_response_memory();
        if memory.size_bytes() < needed_bytes {
            memory.shrink_to(0);
            Box::pin(memory.grow_within(needed_bytes, MEMORY_PATIENCE)).await.or_status()?;
        }
        memory.shrink_to(needed_bytes);
        self.add_response_memory(memory);
        Ok(())
    }

    pub fn add_response_memory(&self, memory: Reservation) {
        self.response_memory.lock().merge(memory);
    }

    pub fn take_response_memory(&self) -> Reservation {
        self.response_memory.lock().split_off(usize::MAX)
    }

    /// Encodes a response. Waits for the memory, unless the handler has reserved it.
    pub async fn encode(&self, response: impl Message + 'static) -> Result<Bytes, Status> {
        if self.response_memory.lock().size_bytes() == 0 {
            self.wait_for_response_memory(response.encoded_len()).await?;
        }
        let (format, mut memory) = (self.format.clone(), self.take_response_memory());
        let (encoded, mut memory) = self
            .work(memory.size_bytes(), move || Ok((format.encode(response, &mut memory)?, memory)))
            .await?;
        memory.shrink_to(encoded.len());
        self.memory.charge_reserved(memory);
        Ok(encoded)
    }
}
