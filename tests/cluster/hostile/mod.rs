//! Tests that no request can stall or kill a node.
//!
//! Each test attacks nodes that are limited to 512 MiB, and makes the same four checks:
//!
//! 1. Each request succeeds, or the node refuses it with an error.
//! 2. Each node keeps running, and its memory stays within the limit.
//! 3. Its threads stay within a limit, too, although cancelled requests may leave work behind.
//! 4. All puts of another user succeed meanwhile.
//!
//! `scenarios.rs` has attacks that need several steps. `every_call.rs` sends the worst requests to every call of every
//! port. Its cases are in the directory `cases`, and `script.rs` describes their format.

mod calls;
mod connection;
mod every_call;
mod scenarios;
mod script;
mod shapes;
mod target;
mod template;

const MIB: usize = 1024 * 1024;
