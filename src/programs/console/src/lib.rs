//! The web console, and the HTTP API from which it gets its data. docs/guides/console.md describes both.
//!
//! ```text
//! origin      rejects requests that another website has made the browser send
//! assets      serves the page, which is built from `web/`
//! endpoints   finds the handler and the required grant
//! the node    authenticates the caller, and provides a client with the caller's permissions
//! ```
//!
//! Keys, indexes and sagas are read through the client library, so the console grants no additional access. The
//! state of the cluster comes from [samples](NodeSample) of all nodes, which all open consoles of a node share.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod node;

mod cluster;

// Requests and replies. `origin` is public for the fuzzer.
mod assets;
#[doc(hidden)]
pub mod origin;

mod handlers;

mod endpoints;

mod service;
mod tuning;

pub use assets::{OPENAPI, asset_paths};
pub use endpoints::{endpoint_rules, endpoints};
pub use node::{ConsoleNode, NodeSample, ProblemSample, ReplicaSample, SampleRequest};
pub use service::Console;
