//! The definitions of indexes and sagas as users write them, their validation, and the keys of the built-in features.
//!
//! Clients and nodes share these types. The state machines are in `kvorum-index-core` and `kvorum-saga-core`, so that
//! a change in them doesn't recompile the client library or the node.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod index;
pub mod lease_keys;
pub mod records;
pub mod saga;

use kvorum_types::Error;

/// Returns the error for a text that is none of the names of an enum.
fn unknown_name(what: &str, text: &str, names: &[&str]) -> Error {
    Error::invalid(format!(
        "unknown {what} {text:?}: use one of {}",
        names.join(", ")
    ))
}
