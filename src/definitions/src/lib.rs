//! The definitions of indexes and sagas as users write them, and their validation.
//!
//! Clients and nodes share these types. The state machines are in `kvorum-index-core` and `kvorum-saga-core`, so that
//! a change in them doesn't recompile the client library or the node.

pub mod index;
pub mod saga;
