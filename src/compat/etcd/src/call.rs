//! The state of the etcd API of a node, and the context of one call.
//!
//! Before a call builds a large response, it reserves the *response memory*, for the response and its encodings. After
//! encoding, only the size of the encoded bytes stays reserved.
//!
//! Each caller may use only a *share* of the node's memory. There are three ways to reserve the response memory, which
//! differ in what happens if that share is used up:
//!
//! - [`EtcdCall::reserve_response`] fails at once.
//! - [`EtcdCall::wait_for_response_memory`] waits for up to `MEMORY_TIMEOUT`.
//! - [`EtcdCall::overdraw_response`] exceeds the share, and fails only far above it, or if the node has almost no memory
//!   left. It is for writes that have taken effect, whose callers need the result.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use prost_reflect::MethodDescriptor;
use tonic::Status;

use crate::errors::{self, OrStatus, to_status};
use crate::events::hub::WatchHub;
use crate::gets::GetBatcher;
use crate::json;
use crate::keys::KeyPrefix;
use crate::node::{AlarmCache, EtcdNode};
use crate::pb::{AlarmType, ResponseHeader};
use crate::tuning::{MEMORY_TIMEOUT, MIN_RESERVED_BYTES};
use kvorum_access::AccessLevel;
use kvorum_client::Client;
use kvorum_gateway::{AdmittedCall, GatewayNode, UserPermissions, encode_frame, lacks, run_work};
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_types::{KeyRange, Timestamp};

/// The limit for a response on nodes with plenty of memory.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024 * 1024;
/// The limit of etcd's own client.
pub const MAX_FRAME_BYTES: usize = i32::MAX as usize;

/// The etcd API of a node.
pub struct EtcdApi {
    pub(crate) node: Arc<dyn EtcdNode>,
    pub(crate) alarms: AlarmCache,
    pub(crate) prefix: KeyPrefix,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) gets: Arc<GetBatcher>,
    /// When this node last answered a serializable read without the cluster.
    pub(crate) cut_off_at: Mutex<Option<tokio::time::Instant>>,
    /// The budget for the keys and values in one response, and for those that one transaction holds.
    pub(crate) max_response_bytes: usize,
}

impl EtcdApi {
    /// Creates the API. All keys are stored with the prefix `prefix`.
    pub fn new(
        gateway: &Arc<dyn GatewayNode>,
        node: Arc<dyn EtcdNode>,
        prefix: KeyPrefix,
    ) -> Arc<Self> {
        Arc::new(Self {
            alarms: AlarmCache::default(),
            hub: WatchHub::new(gateway.clone(), node.clone(), prefix.clone()),
            gets: GetBatcher::new(gateway.clone()),
            // A caller's share must hold the keys that were read, the response, and its encodings.
            max_response_bytes: (gateway.memory().node_account().max_bytes() / 5)
                .min(MAX_RESPONSE_BYTES),
            node,
            prefix,
            cut_off_at: Mutex::default(),
        })
    }
}

#[derive(Clone)]
pub struct EtcdCall {
    pub api: Arc<EtcdApi>,
    pub admitted: Arc<AdmittedCall>,
    pub client: Client,
    /// The method, if the call uses JSON instead of gRPC.
    json: Option<MethodDescriptor>,
    pub memory: CallMemory,
    /// The memory for the next response and its encodings.
    response_memory: Arc<Mutex<Reservation>>,
}

impl EtcdCall {
    /// Creates the context of the call that the current task is handling.
    pub async fn new(api: Arc<EtcdApi>, admitted: Arc<AdmittedCall>) -> Result<Self, Status> {
        let client = admitted.client().await.or_status()?;
        let memory = CallMemory::current();
        let json = admitted.head.http.extensions.get().cloned();
        let response_memory = Arc::new(Mutex::new(memory.reservation(Purpose::Responses)));
        Ok(Self {
            api,
            admitted,
            client,
            json,
            memory,
            response_memory,
        })
    }

    pub fn is_json(&self) -> bool {
        self.json.is_some()
    }

    pub fn prefix(&self) -> &KeyPrefix {
        &self.api.prefix
    }

    pub fn header(&self, revision: Timestamp) -> Option<ResponseHeader> {
        let identity = self.api.node.identity();
        // Each shard has its own Raft term.
        Some(ResponseHeader {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            revision: revision.0.cast_signed(),
            raft_term: 1,
        })
    }

    /// Returns a header for calls that don't depend on keys. Its revision may be outdated.
    pub fn recent_header(&self) -> Option<ResponseHeader> {
        self.header(self.api.node.identity().newest_seen)
    }

    /// Returns a new timestamp.
    pub async fn now(&self) -> Result<Timestamp, Status> {
        self.client.timestamp().await.or_status()
    }

    /// Whether the client wants its streams to end if the node loses contact with the cluster.
    pub fn requires_leader(&self) -> bool {
        crate::leader::is_required(&self.admitted.head)
    }

    /// Checks that the caller would still be admitted, and may read and write these stored keys. The permission to
    /// write doesn't include the permission to read.
    pub async fn check_keys(&self, reads: &[KeyRange], writes: &[KeyRange]) -> Result<(), Status> {
        let check = |user: &UserPermissions| {
            if !reads
                .iter()
                .all(|range| user.permissions.allows_range(AccessLevel::Read, range))
            {
                return Err(lacks(user, AccessLevel::Read, "the requested keys"));
            }
            if !writes
                .iter()
                .all(|range| user.permissions.allows_change(range))
            {
                return Err(lacks(user, AccessLevel::Write, "the requested keys"));
            }
            self.admitted
                .route
                .rule
                .check(&self.admitted.caller.principal, user)
        };
        self.check(&check).await
    }

    /// Applies `check` to the current rights of a restricted caller.
    pub async fn check(
        &self,
        check: &(dyn Fn(&UserPermissions) -> kvorum_types::Result<()> + Sync),
    ) -> Result<(), Status> {
        self.admitted
            .check(check)
            .await
            .map_err(|rejection| to_status(rejection.into()))
    }

    /// Checks that no activated alarm blocks a write. Corruption blocks all writes, and other alarms only those that
    /// need space.
    pub async fn check_alarms(&self, needs_space: bool) -> Result<(), Status> {
        let alarms = self.api.alarms.get(&*self.api.node).await;
        // Corruption has the highest number of all alarms.
        let worst = alarms.iter().map(|(_, kind)| *kind).max();
        let status = match worst.map(AlarmType::try_from) {
            Some(Ok(AlarmType::Corrupt)) => errors::corrupt(),
            Some(_) if needs_space => errors::no_space(),
            _ => return Ok(()),
        };
        Err(errors::with_details(
            status,
            "an alarm is active. Nothing was done: fix its cause, and run `etcdctl alarm disarm`",
        ))
    }

    pub async fn check_read(&self, range: &KeyRange) -> Result<(), Status> {
        self.check_keys(&[self.prefix().stored_range(range)], &[])
            .await
    }

    /// Runs work that may be long: see [`run_work`].
    pub async fn work<T: Send + 'static>(
        &self,
        size_bytes: usize,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        run_work(&self.memory, size_bytes, work).await.or_status()?
    }

    /// Returns the memory for a response of this size, together with its encodings.
    pub fn encoding_bytes(&self, size_bytes: usize) -> usize {
        if size_bytes < MIN_RESERVED_BYTES {
            return 0;
        }
        let copies = if self.is_json() { 3 } else { 2 };
        copies * size_bytes
    }

    /// Makes sure that there is memory for a next response of this size. Doesn't wait.
    pub fn reserve_response(&self, size_bytes: usize) -> Result<(), Status> {
        let mut memory = self.response_memory.lock();
        let missing_bytes = self
            .encoding_bytes(size_bytes)
            .saturating_sub(memory.size_bytes());
        memory.grow(missing_bytes).or_status()
    }

    /// Like [`reserve_response`](Self::reserve_response), for the response to a write that has taken effect. It may exceed
    /// the caller's share.
    pub fn overdraw_response(&self, size_bytes: usize) -> Result<(), Status> {
        let mut memory = self.response_memory.lock();
        let missing_bytes = self
            .encoding_bytes(size_bytes)
            .saturating_sub(memory.size_bytes());
        memory.overdraw(missing_bytes).or_status()
    }

    /// Like [`reserve_response`](Self::reserve_response), but waits. It holds no part of the memory in the meantime,
    /// because calls that each have a part would block one another.
    pub async fn wait_for_response_memory(&self, size_bytes: usize) -> Result<(), Status> {
        let needed_bytes = self.encoding_bytes(size_bytes);
        let mut memory = self.take_response_memory();
        if memory.size_bytes() < needed_bytes {
            memory.shrink_to(0);
            Box::pin(memory.grow_within(needed_bytes, MEMORY_TIMEOUT))
                .await
                .or_status()?;
        }
        memory.shrink_to(needed_bytes);
        self.add_response_memory(memory);
        Ok(())
    }

    pub fn add_response_memory(&self, memory: Reservation) {
        self.response_memory.lock().merge(memory);
    }

    /// Moves all of the response memory to the caller. The call then has none.
    pub fn take_response_memory(&self) -> Reservation {
        self.response_memory.lock().split_off(usize::MAX)
    }

    /// Encodes a response. Waits for the memory, unless the handler has reserved it.
    pub async fn encode(&self, response: impl Message + 'static) -> Result<Bytes, Status> {
        let size_bytes = response.encoded_len();
        if size_bytes < MIN_RESERVED_BYTES && self.json.is_none() {
            self.response_memory.lock().shrink_to(0);
            return encode_frame(&response, MAX_FRAME_BYTES);
        }
        let encode = Box::new(move || encode_frame(&response, MAX_FRAME_BYTES));
        Box::pin(self.encode_with_memory(size_bytes, encode)).await
    }

    async fn encode_with_memory(
        &self,
        size_bytes: usize,
        encode: Box<dyn FnOnce() -> Result<Bytes, Status> + Send>,
    ) -> Result<Bytes, Status> {
        if self.response_memory.lock().size_bytes() == 0 {
            self.wait_for_response_memory(size_bytes).await?;
        }
        let method = self.json.clone();
        let mut memory = self.take_response_memory();
        let work = self.work(memory.size_bytes(), move || match method {
            Some(method) => Ok((json::response(&method, &encode()?, &mut memory)?, memory)),
            None => Ok((encode()?, memory)),
        });
        let (encoded, mut memory) = work.await?;
        memory.shrink_to(encoded.len());
        self.memory.charge_reserved(memory);
        Ok(encoded)
    }
}

/// Returns the start of a gRPC frame whose message consists of `head` and `rest_bytes` further bytes. Together, they must
/// not exceed [`MAX_FRAME_BYTES`].
pub fn first_piece(head: &impl Message, rest_bytes: usize) -> Bytes {
    // A frame begins with the byte 0, for "not compressed", and the length of its message.
    let length = ((head.encoded_len() + rest_bytes) as u32).to_be_bytes();
    [&[0][..], &length, &head.encode_to_vec()].concat().into()
}
