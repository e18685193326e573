//! A member of a cluster: executes requests and transactions on its replicas. A request passes through:
//!
//! ```text
//! kvorum_gateway       admits the call
//! kvorum_grpc          decodes the request, and forwards it if necessary
//! requests::gate       checks the permissions and the quotas of the caller
//! requests::dispatch   validates it, and finds the replica that contains the key, or the feature that handles it
//! kvorum_replica       executes it
//! ```

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

// Configuration, and everything that a node needs before it belongs to a cluster.
pub mod memory_budget;

pub mod calls;
pub mod candidates;
pub mod config;
pub mod disk_space;
pub mod measurements;
pub mod security;
pub mod stall_detector;

// State that the components of a member share.
pub mod internal_client;
pub mod leader_tasks;
pub mod member;
pub mod oracle_client;

// Transactions across shards, and the cluster map, which shows where each shard is.
pub mod cluster_map;
pub mod disk_monitor;
pub mod txn_driver;

pub mod reads;
pub mod system_records;

pub mod internal_rows;

pub mod access;
pub mod requests;

pub use requests::feature::{
    CommitBuilder, Feature, FeatureContext, FeatureEntry, unknown_request,
};
