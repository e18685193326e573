//! What all parts of a node share: its settings, its replicas, and what it knows about the rest of the cluster.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

// Settings, which a node has before it belongs to a cluster.
pub mod config;
pub mod memory_budget;
pub mod security;

// The node and its replicas.
pub mod leader_tasks;
mod node_context;
mod tuning;

// Calls to other nodes.
pub mod calls;
pub mod candidates;
pub mod internal_client;
pub mod oracle_client;

// Where each shard is, and which nodes are full or slow.
pub mod cluster_map;
pub mod disk_space;
pub mod stall_detector;

pub use node_context::NodeContext;
