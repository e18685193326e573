//! The encoding of data that is stored on disk or in the log: ordered keys, keyspace prefixes and versioned
//! values.
//!
//! Stored data does not depend on the protobuf messages of the network protocol.

pub mod keyspace;
pub mod ordered;
mod versioned;

pub use versioned::{
    Replaces, Stored, decode, decode_message, decode_prefix, encode, encode_into, encode_message,
    encode_message_into,
};
