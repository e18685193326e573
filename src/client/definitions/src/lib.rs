//! The definitions of indexes and sagas as users write them, and their validation.
//!
//! Clients and nodes share these types. The state machines are in `kvorum-index-core` and `kvorum-saga-core`, so that
//! a change in them doesn't recompile the client library or the node.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod index;
pub mod saga;

use kvorum_types::Error;

/// Returns the error for a text that is none of the names of an enum.
fn unknown_name(what: &str, text: &str, names: &[&str]) -> Error {
    Error::invalid(format!(
        "unknown {what} {text:?}: use one of {}",
        names.join(", ")
    ))
}
