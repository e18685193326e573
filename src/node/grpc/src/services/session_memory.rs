//! The memory of a session: a stream whose messages each contain many requests. All of it counts towards the *account*
//! of the session's caller, which limits the memory of one user or connection.
//!
//! A message reserves the memory for all its requests, in three steps. Each request then takes its part:
//!
//! ```text
//! header -> reserve for the message -> receive -> reserve for decoding -> decode -> reserve for executing
//! ```
//!
//! An account has two limits. Its *share* is half of the node's memory that the other accounts leave. A message that
//! doesn't fit into the share waits. Its *quota* is an optional limit that an administrator sets for a user. A request
//! that arrives while the quota is used up fails, but the session continues.
//!
//! A *call* (`CallMemory`) is the scope to which running code charges its memory. The whole session is one call, and each
//! of its requests gets another one, so that the request's memory is returned when it ends.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tonic::Status;

use crate::tuning::{MAX_INLINE_DECODED_BYTES, MAX_REPLIES, SESSION_MEMORY_TIMEOUT};
use kvorum_gateway::tuning::STREAM_WINDOW_BYTES;
use kvorum_gateway::{KVORUM_DIALECT, MessageReader, decode_request, decode_request_into, status};
use kvorum_memory::{
    CallMemory, MemoryAccount, MemoryLimit, OwnWork, Purpose, REQUEST_COPIES, Reservation,
};
use kvorum_platform::task;
use kvorum_protocol::convert;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{SessionRequest, SessionRequests};
use kvorum_requests::reply_memory::{REQUEST_OVERHEAD_BYTES, ReplyMemory};
use kvorum_types::{Error, Result, limits};

const PATH: &str = "/kvorum.v1.Kv/Session";

pub struct SessionMemory {
    limit: Arc<MemoryLimit>,
    call: CallMemory,
    account: MemoryAccount,
}

/// A decoded message.
pub struct ReceivedMessage {
    pub requests: Vec<SessionRequest>,
    pub memory: MessageMemory,
}

/// The memory of a message that its requests have not taken.
pub struct MessageMemory(Reservation);

/// Keeps the rest of a message's memory until all of its requests have ended, because they share its buffer.
pub type SharedMessageMemory = Arc<OnceLock<MessageMemory>>;

/// The part of a message's memory that belongs to one request.
pub struct RequestMemory {
    reserved: Reservation,
    /// An error if the caller had reached its quota when the request arrived.
    quota: Result<(), Box<Error>>,
}

/// The memory that a request holds until its reply is sent.
pub struct ResponseMemory {
    _overhead: Reservation,
    pub reply: ReplyMemory,
}

impl SessionMemory {
    /// Uses the account of the current call.
    pub fn new(limit: Arc<MemoryLimit>) -> Self {
        let call = CallMemory::current();
        let account = call.account().unwrap_or(limit.node_account()).clone();
        Self {
            limit,
            call,
            account,
        }
    }

    /// Receives and decodes a message, and reserves the memory for all of its requests. Returns `None` at the end of the
    /// stream.
    pub async fn receive(
        &self,
        messages: &mut MessageReader,
    ) -> Result<Option<ReceivedMessage>, Status> {
        let Some(header) = messages.header().await? else {
            return Ok(None);
        };

        // Reserve for the copies of the data, and receive it.
        let mut memory = self.account.reservation(Purpose::Requests);
        let copies_bytes = REQUEST_COPIES * header.size_bytes;
        self.grow(&mut memory, copies_bytes, 0).await?;
        let (encoded, mut memory) = messages.message(header, memory).await?;

        // Reserve for the structs, and decode them.
        let encoded_bytes = encoded.len();
        let decoded_bytes = (KVORUM_DIALECT.decoded_bytes)(PATH, &encoded).map_err(status)?;
        self.grow(&mut memory, decoded_bytes, encoded_bytes).await?;
        let mut message = decode(encoded, decoded_bytes, MessageMemory(memory)).await?;

        // Reserve for executing each request.
        let overhead_bytes = message.requests.len() * REQUEST_OVERHEAD_BYTES;
        let allocated_bytes = encoded_bytes + decoded_bytes;
        self.grow(&mut message.memory.0, overhead_bytes, allocated_bytes)
            .await?;
        Ok(Some(message))
    }

    /// Grows a reservation by `more_bytes`, and waits for the memory if necessary. `allocated_bytes` is the part of the
    /// reservation that is really in use.
    async fn grow(
        &self,
        memory: &mut Reservation,
        more_bytes: usize,
        allocated_bytes: usize,
    ) -> Result<(), Status> {
        match memory.grow(more_bytes) {
            Ok(()) => return Ok(()),
            Err(error) if !error.overloaded => return Err(status(error)),
            Err(_) => {}
        }

        // The memory is short, so wait for it. A part of the reservation is for copies that don't exist yet. Give that
        // part back, and request it again together with `more_bytes`. Otherwise, two sessions could each wait for the
        // memory that the other one has reserved but doesn't use.
        let missing_bytes = memory.size_bytes() + more_bytes - allocated_bytes;
        memory.shrink_to(allocated_bytes);
        let _window = self.reserve_window()?;
        let grown = Box::pin(memory.grow_within(missing_bytes, SESSION_MEMORY_TIMEOUT));
        grown.await.map_err(status)
    }

    /// Reserves memory for the data that arrives while the session doesn't read: HTTP/2 lets the client send up to one
    /// *window* of it. The reservation may exceed the account's share, and never waits.
    pub fn reserve_window(&self) -> Result<Reservation, Status> {
        let size_bytes = STREAM_WINDOW_BYTES as usize;
        let mut memory = self.account.reservation(Purpose::Connections);
        let Err(error) = memory.overdraw(size_bytes) else {
            return Ok(memory);
        };

        // `overdraw` fails if the account is far above its share, or if the node's memory is nearly used up. In the second
        // case, other accounts may be the cause. `reserve_for_read` still serves an account that uses little memory, so try
        // it once, without waiting.
        let fallback = self.call.reserve_for_read(size_bytes, Duration::ZERO);
        fallback
            .now_or_never()
            .unwrap_or(Err(error))
            .map_err(status)
    }

    /// Returns the call in which a request runs, unless there is no memory for it, and the memory for its response.
    /// `delegated_user` is the user for whom a node has forwarded the request.
    pub fn begin_request(
        &self,
        memory: RequestMemory,
        request: Option<&Request>,
        delegated_user: Option<&str>,
    ) -> (Result<CallMemory>, ResponseMemory) {
        let RequestMemory {
            mut reserved,
            quota,
        } = memory;
        let request_account = self.request_account(delegated_user);
        let account = request_account.as_ref().unwrap_or(&self.account);
        let response = ResponseMemory {
            _overhead: reserved.split_off(REQUEST_OVERHEAD_BYTES),
            reply: ReplyMemory::new(account, memory_timeout(request)),
        };

        let call = match quota {
            Ok(()) => open_call(reserved, request_account),
            Err(error) => Err(*error),
        };
        (call, response)
    }

    /// Returns the account of a request, unless it is that of the session. The session of another node has no limit, so
    /// that it never waits. Instead, each of its requests can be refused.
    fn request_account(&self, delegated_user: Option<&str>) -> Option<MemoryAccount> {
        match delegated_user {
            Some(user) => Some(self.limit.user_account(user)),
            None if self.account.belongs_to_node() => {
                Some(self.limit.own_account(OwnWork::PeerRequests).clone())
            }
            None => None,
        }
    }
}

impl MessageMemory {
    /// Takes the part of one request.
    ///
    /// The message has reserved for `REQUEST_COPIES` copies of its data. One of them is the received buffer, which all
    /// requests share, so its memory stays with the message. The request takes the other copies of its own data.
    pub fn split_off(&mut self, request: &SessionRequest) -> RequestMemory {
        let size_bytes = (REQUEST_COPIES - 1) * request.encoded_len() + REQUEST_OVERHEAD_BYTES;
        let quota = self.0.check_quota().map_err(Box::new);
        RequestMemory {
            reserved: self.0.split_off(size_bytes),
            quota,
        }
    }
}

/// Decodes a message whose structs need `decoded_bytes`.
async fn decode(
    encoded: Bytes,
    decoded_bytes: usize,
    memory: MessageMemory,
) -> Result<ReceivedMessage, Status> {
    if decoded_bytes <= MAX_INLINE_DECODED_BYTES {
        // Allocate the list in advance. `decoded_bytes` includes three structs for each request, so the division
        // estimates the number of requests.
        let count = decoded_bytes / (3 * size_of::<SessionRequest>());
        let requests = Vec::with_capacity(count.min(MAX_REPLIES));
        let SessionRequests { requests } =
            decode_request_into(SessionRequests { requests }, encoded)?;
        return Ok(ReceivedMessage { requests, memory });
    }

    // The thread keeps the memory, because it continues even if the session ends.
    let decoded = task::spawn_blocking(move || {
        let SessionRequests { requests } = decode_request(encoded)?;
        Ok(ReceivedMessage { requests, memory })
    });
    let aborted = |error| Status::internal(format!("decoding was aborted: {error}"));
    decoded.await.map_err(aborted)?
}

/// Returns the memory scope in which one request runs. It keeps `reserved` until the request ends.
fn open_call(
    mut reserved: Reservation,
    request_account: Option<MemoryAccount>,
) -> Result<CallMemory> {
    if let Some(account) = request_account {
        let size_bytes = reserved.size_bytes();
        reserved = account.reservation(Purpose::Requests);
        reserved.grow(size_bytes)?;
    }

    let call = CallMemory::unopened();
    call.open(reserved);
    Ok(call)
}

/// Returns how long a request may wait for memory: four fifths of its time, so that the client gets the refusal before its
/// deadline.
fn memory_timeout(request: Option<&Request>) -> Duration {
    let deadline_ms = match request.and_then(convert::raw_header) {
        Some(header) if header.deadline_ms > 0 => {
            limits::MAX_DEADLINE_MS.min(header.deadline_ms.into())
        }
        _ => limits::DEFAULT_DEADLINE_MS,
    };
    Duration::from_millis(deadline_ms * 4 / 5)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_requests_of_another_node_have_a_share() {
        const MIB: usize = 1 << 20;
        let limit = Arc::new(MemoryLimit::new(256 * MIB));
        let call = CallMemory::unopened();
        call.open(limit.node_account().reservation(Purpose::Requests));
        let session = call.enter(|| SessionMemory::new(limit.clone()));
        let begin = |_| {
            let mut reserved = session.account.reservation(Purpose::Requests);
            reserved
                .grow(MIB + REQUEST_OVERHEAD_BYTES)
                .expect("the session never waits");
            let memory = RequestMemory {
                reserved,
                quota: Ok(()),
            };
            session.begin_request(memory, None, None).0.ok()
        };
        let _running: Vec<_> = (0..300).filter_map(begin).collect();
        assert_eq!(limit.used_bytes(Purpose::Requests), 127 * MIB);
    }
}
