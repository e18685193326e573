//! The gRPC services of a node. They validate requests, and pass them to the node or to its internal client,
//! which can reach all other nodes.

mod session_memory;
mod session_replies;
mod session_stream;

mod session;

pub mod access;
pub mod changelog;
pub mod cluster;
pub mod kv;
pub mod peer;
pub mod standard;
