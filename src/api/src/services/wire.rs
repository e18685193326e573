//! Encodes and decodes gRPC messages, and knows what decoding each request costs.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes};
use prost::Message;
use tonic::Status;

use kvorum_memory::{DecodeCosts, FRAME_HEADER_BYTES, MessageCost, ReceiveError};
use kvorum_rpc::{DESCRIPTORS, convert};
use kvorum_types::{Result, limits};

pub const SESSION_PATH: &str = "/kvorum.v1.Kv/Session";

/// Returns the estimator for the requests of a method.
///
/// # Errors
///
/// `Unimplemented` if there is no such method.
pub fn request_cost(path: &str) -> Result<MessageCost<'static>, Status> {
    static COSTS: LazyLock<Result<DecodeCosts>> =
        LazyLock::new(|| DecodeCosts::new(&[DESCRIPTORS, tonic_health::pb::FILE_DESCRIPTOR_SET]));
    let costs = COSTS.as_ref().map_err(convert::error_to_status)?;
    costs.request(path).ok_or_else(|| Status::unimplemented("this node has no such method"))
}

/// Explains why a message of at most `max_bytes` was not received.
pub fn receive_status(error: ReceiveError<Status>, max_bytes: usize) -> Status {
    match error {
        ReceiveError::TooLarge(size_bytes) => Status::out_of_range(format!(
            "the message has {size_bytes} bytes, but the limit is {max_bytes}. Nothing was done: send fewer keys or \
             smaller values at once"
        )),
        ReceiveError::Refused(error) => convert::error_to_status(&error),
        ReceiveError::Late => {
            Status::deadline_exceeded("the request has not arrived in time. Nothing was done")
        }
        ReceiveError::Malformed => {
            Status::invalid_argument("the request is incomplete, or is not a gRPC message. Nothing was done")
        }
        ReceiveError::Body(status) => status,
    }
}

/// Decodes a message with its header.
pub fn decode<M: Message + Default>(frame: Bytes) -> Result<M, Status> {
    if frame.first() != Some(&0) {
        return Err(Status::unimplemented("compressed messages are not supported. Nothing was done"));
    }
    M::decode(frame.slice(FRAME_HEADER_BYTES..))
        .map_err(|error| Status::invalid_argument(format!("{error}. Nothing was done")))
}

/// Encodes a message with its header.
pub fn encode(message: &impl Message) -> Result<Bytes, Status> {
    let size_bytes = message.encoded_len();
    if size_bytes > limits::MAX_MESSAGE_BYTES {
        return Err(Status::out_of_range(format!(
            "the reply has {size_bytes} bytes, but the limit is {}: read fewer keys at once",
            limits::MAX_MESSAGE_BYTES
        )));
    }
    let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + size_bytes);
    frame.put_u8(0);
    frame.put_u32(size_bytes as u32);
    message.encode_raw(&mut frame);
    Ok(frame.into())
}
