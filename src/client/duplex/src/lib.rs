//! A *duplex connection* carries one streaming gRPC call directly over TCP or TLS. Sessions and the links between nodes
//! use it, because they need neither the streams nor the flow control of HTTP/2, and would pay for both in each request.
//!
//! ```text
//! client   preface  HEAD (path, metadata)    DATA  DATA  HEARTBEAT  DATA
//! node     preface  HEAD (metadata)          DATA  HEARTBEAT  DATA  HEAD (trailers)
//!
//! a frame  kind (1 byte) | size (4 bytes) | payload
//! ```
//!
//! The payloads of the DATA frames together are the body of the gRPC call. So a node [serves](serve) the call with the
//! same handlers, checks and limits as one that has arrived over HTTP/2. Closing the connection cancels the call.
//!
//! A proxy speaks only HTTP/2. The client then [runs](open) the node's side itself, and lets it forward the call.

#![allow(missing_docs, reason = "an internal crate")]
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod client;
mod head;
mod reader;
mod server;
mod socket;
pub mod tuning;
mod writer;

#[cfg(test)]
mod tests;

pub use client::{ReplyReader, begin, open};
pub use server::serve;
pub use writer::FrameWriter;

/// The first bytes in each direction. They differ from the preface of HTTP/2 only in the name of the protocol, so that an
/// HTTP server refuses them at once.
pub const PREFACE: &[u8; 24] = b"PRI * KVORUM/1\r\n\r\nSM\r\n\r\n";

/// The size of the header of a frame, and of the prefix of a gRPC message. Both are a byte and a size.
const HEADER_BYTES: usize = 5;

/// The kinds of frames.
const DATA: u8 = 0;
const HEAD: u8 = 1;
const HEARTBEAT: u8 = 2;
