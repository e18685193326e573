//! Admits and executes the requests of clients, and defines the [`Feature`] interface. A request passes through:
//!
//! ```text
//! kvorum_gateway       authenticates the call, and receives its messages
//! kvorum_grpc          decodes the request, and forwards it if necessary
//! admission            checks the permissions and the quotas of the caller, and reserves memory for the reply
//! dispatch             validates it, and finds the replica that contains the key, or the feature that handles it
//! kvorum_reads         resolves the locks that a read finds
//! kvorum_transactions  coordinates a commit
//! kvorum_replica       executes it
//! ```
//!
//! The other modules handle particular kinds of requests.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

pub mod backup;
pub mod constrained_writes;
pub mod consumers;
pub mod history;
pub mod protections;
pub mod reply_memory;
pub mod request_kind;

pub mod in_flight;
mod locks;
mod observation;
mod tuning;

pub mod feature;

pub mod admission;
pub mod dispatch;

pub use feature::{CommitBuilder, Feature, FeatureContext, FeatureEntry, unknown_request};
