//! Frame kinds, and the encoding of errors in responses. A *frame* is one request or response between two nodes. A
//! message on their connection carries many frames.

use bytes::Bytes;

use kvorum_protocol::convert::{error_from_proto, error_to_proto};
use kvorum_protocol::internal::v1::Frame;
use kvorum_types::Error;

/// The kind of a frame. The numbers are part of the network protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
pub enum FrameKind {
    /// One `AppendEntriesRequest`, answered with a `StreamAppendResult`. Used for heartbeats.
    Append = 1,
    /// Opens a stream of append requests for a group. No body.
    AppendOpen = 2,
    /// The next `AppendEntriesRequest` of a stream.
    AppendItem = 3,
    /// The response to the oldest unacknowledged request of a stream: a `StreamAppendResult`.
    AppendReply = 4,
    /// Closes a stream. No body.
    AppendClose = 5,
    /// A `VoteRequest`, answered with a `VoteResponse`.
    Vote = 6,
    /// Like `Vote`, but only asks whether the node would vote for the candidate.
    PreVote = 7,
    /// A `TransferLeaderRequest`, answered with a `TransferLeaderResponse`.
    TransferLeader = 8,
    /// A small call between nodes. The frame's `group` field holds the [`CallId`](super::CallId), and the caller defines
    /// the body.
    Call = 9,
    /// The response to an `Append`, `Vote`, `PreVote`, `TransferLeader`, `Call`, `Hibernation`, `NodeHeartbeat`,
    /// `VoteQuery` or `CommonEntry`.
    Reply = 10,
    /// A message about the hibernation of several groups. The `group` field is 0.
    Hibernation = 11,
    /// A request for the health of the node. It has no body, and the `group` field is 0.
    NodeHeartbeat = 12,
    /// A part of an encoded frame, whose total size is in the `group` field.
    Piece = 13,
    /// A position in the `group` field, which the receiver sends back. No body.
    Receipt = 14,
    /// A request for the stored votes of several groups. The `group` field is 0.
    VoteQuery = 15,
    /// A `CommonEntryQuery`, answered with a `CommonEntry`.
    CommonEntry = 16,
}

impl FrameKind {
    /// Returns the kind of a frame.
    ///
    /// # Errors
    ///
    /// `Invalid` for an unknown kind.
    pub fn of(frame: &Frame) -> Result<Self, Error> {
        Self::try_from(frame.kind.cast_signed()).map_err(|_| {
            Error::invalid(format!(
                "unknown frame kind {}: this version supports kinds 1 to 16",
                frame.kind
            ))
        })
    }
}

pub fn frame(call: u64, kind: FrameKind, group: u64, body: Bytes) -> Frame {
    Frame {
        call,
        kind: kind as u32,
        group,
        body,
        error: None,
    }
}

pub fn reply(call: u64, kind: FrameKind, result: Result<Bytes, Error>) -> Frame {
    match result {
        Ok(body) => frame(call, kind, 0, body),
        Err(error) => Frame {
            error: Some(error_to_proto(&error)),
            ..frame(call, kind, 0, Bytes::new())
        },
    }
}

pub fn reply_result(frame: Frame) -> Result<Bytes, Error> {
    match frame.error {
        Some(error) => Err(error_from_proto(error)),
        None => Ok(frame.body),
    }
}

/// Returns the approximate size of a frame in a message.
pub fn frame_bytes(frame: &Frame) -> usize {
    const HEADER_BYTES: usize = 32;
    let error_bytes = frame.error.as_ref().map_or(0, prost::Message::encoded_len);
    HEADER_BYTES + frame.body.len() + error_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{ErrorKind, LeaderHint, Moved, NodeId};

    #[test]
    fn kinds_have_unique_numbers_and_unknown_ones_are_rejected() {
        let kinds = [
            FrameKind::Append,
            FrameKind::AppendOpen,
            FrameKind::AppendItem,
            FrameKind::AppendReply,
            FrameKind::AppendClose,
            FrameKind::Vote,
            FrameKind::PreVote,
            FrameKind::TransferLeader,
            FrameKind::Call,
            FrameKind::Reply,
            FrameKind::Hibernation,
            FrameKind::NodeHeartbeat,
        ];
        for (number, kind) in (1..).zip(kinds) {
            assert_eq!(kind as u32, number);
            assert_eq!(FrameKind::of(&frame(1, kind, 0, Bytes::new())), Ok(kind));
        }
        let unknown = Frame {
            kind: 99,
            ..Frame::default()
        };
        assert!(
            FrameKind::of(&unknown)
                .expect_err("unknown")
                .message
                .contains("99")
        );
    }

    #[test]
    fn errors_keep_their_details() {
        for kind in ErrorKind::ALL {
            let sent = Error {
                overloaded: true,
                disk_full: true,
                retry_after_ms: 7,
                ..Error::new(kind, "why")
            };
            assert_eq!(
                reply_result(reply(1, FrameKind::Reply, Err(sent.clone()))),
                Err(sent)
            );
        }
        let leader = LeaderHint {
            node: NodeId(3),
            grpc_addr: "a:1".into(),
        };
        let sent = Error::moved(
            "elsewhere",
            Moved {
                shard: None,
                leader: Some(leader),
            },
        );
        assert_eq!(
            reply_result(reply(1, FrameKind::Reply, Err(sent.clone()))),
            Err(sent)
        );
    }
}
