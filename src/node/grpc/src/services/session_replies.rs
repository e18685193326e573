//! Combines the replies of a session into messages.
//!
//! A reply is encoded as soon as its request ends, because its encoding is usually much smaller than its struct. The
//! concatenation of two encoded `SessionReplies` is a valid message with the replies of both.

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::session_memory::ResponseMemory;
use crate::tuning::{MAX_REPLIES, MAX_REPLIES_BYTES};
use kvorum_gateway::{FRAME_HEADER_BYTES, finish_frame};

use kvorum_protocol::v1::SessionReply;
use kvorum_types::limits;

/// The number of the field `SessionReplies.replies`.
const REPLIES_FIELD: u32 = 1;
/// The maximum size of the field number and the length before a reply.
const MAX_PREFIX_BYTES: usize = 6;

/// The slot and the memory that a request holds until its reply is sent.
pub struct ReplyResources {
    pub _slot: OwnedSemaphorePermit,
    pub memory: ResponseMemory,
}

/// A message with encoded replies. It keeps the resources of each reply, a `T`, until it is sent.
pub struct ReplyMessage<T = ReplyResources> {
    /// Begins with space for the header, unless there are no replies.
    frame: Vec<u8>,
    held: Vec<T>,
}

impl<T> Default for ReplyMessage<T> {
    fn default() -> Self {
        Self {
            frame: Vec::new(),
            held: Vec::new(),
        }
    }
}

impl<T> ReplyMessage<T> {
    fn has_capacity(&self, replies: usize, size_bytes: usize) -> bool {
        self.held.len() + replies <= MAX_REPLIES
            && self.frame.len() + size_bytes <= MAX_REPLIES_BYTES
    }

    /// Removes and returns all replies, if there are any.
    pub fn take(&mut self) -> Option<Self> {
        if self.held.is_empty() {
            return None;
        }
        Some(std::mem::take(self))
    }

    /// Adds a reply. If there is no room for it, removes and returns the earlier ones.
    #[must_use]
    pub fn push(&mut self, reply: &SessionReply, held: T) -> Option<Self> {
        let size_bytes = reply.encoded_len();
        let full = if self.has_capacity(1, MAX_PREFIX_BYTES + size_bytes) {
            None
        } else {
            self.take()
        };

        self.frame
            .reserve(FRAME_HEADER_BYTES + MAX_PREFIX_BYTES + size_bytes);
        if self.frame.is_empty() {
            self.frame.resize(FRAME_HEADER_BYTES, 0);
        }
        encode_key(REPLIES_FIELD, WireType::LengthDelimited, &mut self.frame);
        encode_varint(size_bytes as u64, &mut self.frame);
        reply.encode_raw(&mut self.frame);
        self.held.push(held);
        full
    }

    /// Adds the replies of another message, or returns `other` if there is no room. Neither may be empty.
    #[must_use]
    pub fn append(&mut self, other: Self) -> Option<Self> {
        let replies = &other.frame[FRAME_HEADER_BYTES..];
        if !self.has_capacity(other.held.len(), replies.len()) {
            return Some(other);
        }
        self.frame.extend_from_slice(replies);
        self.held.extend(other.held);
        None
    }

    /// Returns the message, which must not be empty, with its header.
    pub fn into_frame(self) -> Result<Bytes, Status> {
        finish_frame(self.frame, limits::MAX_MESSAGE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_protocol::v1::SessionReplies;
    use kvorum_protocol::v1::session_reply::Reply;

    fn replies(sizes_bytes: &[usize]) -> Vec<SessionReply> {
        let reply = |(call, size_bytes): (u64, &usize)| SessionReply {
            call,
            reply: Some(Reply::Feature(vec![7; *size_bytes].into())),
        };
        (0..).zip(sizes_bytes).map(reply).collect()
    }

    fn messages(replies: &[SessionReply]) -> Vec<ReplyMessage<()>> {
        let mut message = ReplyMessage::default();
        let mut full: Vec<_> = replies
            .iter()
            .filter_map(|reply| message.push(reply, ()))
            .collect();
        full.extend(message.take());
        full
    }

    #[track_caller]
    fn assert_contains(message: ReplyMessage<()>, replies: &[SessionReply]) {
        assert_eq!(message.held.len(), replies.len());
        let expected = SessionReplies {
            replies: replies.to_vec(),
        }
        .encode_to_vec();
        assert!(message.into_frame().expect("fits") == kvorum_gateway::frame(&expected));
    }

    #[test]
    fn messages_are_limited_in_count_and_size_and_have_the_generated_encoding() {
        let replies = replies(&[&[200; MAX_REPLIES + 2][..], &[MAX_REPLIES_BYTES, 0]].concat());
        let mut rest = &replies[..];
        for (message, count) in messages(&replies).into_iter().zip([MAX_REPLIES, 2, 1, 1]) {
            assert_contains(message, rest.split_off(..count).expect("enough replies"));
        }
        assert!(rest.is_empty());
    }

    #[test]
    fn a_message_is_appended_as_a_whole_or_not_at_all() {
        let replies = replies(&[1, 2, 3, MAX_REPLIES_BYTES]);
        let [mut first, small, large] =
            [0..1, 1..3, 3..4].map(|part| messages(&replies[part]).remove(0));
        assert!(first.append(small).is_none());
        assert_contains(first.append(large).expect("no room"), &replies[3..]);
        assert_contains(first, &replies[..3]);
    }

    #[test]
    fn a_reply_above_the_limit_is_an_error() {
        let status = messages(&replies(&[limits::MAX_MESSAGE_BYTES]))
            .remove(0)
            .into_frame()
            .expect_err("too large");
        assert_eq!(status.code(), tonic::Code::OutOfRange);
    }
}
