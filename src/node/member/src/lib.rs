//! A member of a cluster: executes requests and transactions on its replicas. A request passes through:
//!
//! ```text
//! kvorum_gateway        authenticates the call, and receives its messages
//! kvorum_grpc           decodes the request, and forwards it if necessary
//! requests::admission   checks the permissions and the quotas of the caller, and reserves memory for the reply
//! requests::dispatch    validates it, and finds the replica that contains the key, or the feature that handles it
//! reads, txn_driver     resolve the locks that a read finds; coordinate a commit
//! kvorum_replica        executes it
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
pub mod node_context;
pub mod oracle_client;

// Transactions across shards, and the cluster map, which shows where each shard is.
pub mod cluster_map;
pub mod txn_driver;

pub mod reads;
pub mod system_records;

pub mod internal_rows;

pub mod access;
pub mod requests;

pub use requests::feature::{
    CommitBuilder, Feature, FeatureContext, FeatureEntry, unknown_request,
};
