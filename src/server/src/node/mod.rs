//! A node of a cluster. A write passes through these modules:
//!
//! ```text
//! grpc          admits the call, and receives its request
//! services      decodes the request, and forwards it if necessary
//! gate          checks the permissions and the quotas of the caller
//! dispatch      validates it, and finds the replica that contains the key
//! replica       waits for locks, and retries
//! sequencer     collects concurrent writes into a batch with timestamps from the oracle, and evaluates it
//! kvorum_raft   replicates and applies its rows
//! ```

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

// Configuration, and everything that a node needs before it belongs to a cluster.
mod caller;
mod memory_plan;

mod audit;
mod calls;
mod candidates;
mod config;
mod connections;
mod disk_space;
mod failpoint;
mod identity;
mod initial_shards;
mod peer_client;
mod replica_problems;
mod reply_memory;
mod responses;
mod security;
mod stall_detector;
mod store;
mod wait_times;

// Concurrency control in a shard: what commands and reads must wait for.
mod barrier;
mod closed_timestamps;
mod lock_queue;
mod read_index;
mod round_trips;
mod timestamps;

mod clocks;
mod oracle_server;
mod recent_keys;
mod sequencer;

// The replicas of this node.
mod replica;
mod replicas;
#[cfg(test)]
mod single_replica;
mod system_cache;

// State that the components of a cluster member share.
mod internal_client;
mod leader_tasks;
mod member;
mod oracle_client;
mod replica_manager;

// Transactions across shards, and the cluster map, which shows where each shard is.
mod cluster_map;

mod disk_monitor;
mod txn;

mod reads;

mod internal_rows;
mod system_records;

mod placement;

// Features built on transactions and the changelog.
mod access;
mod backup;
mod consumers;
mod etcd_record;
mod history;
mod index;
mod leases;
mod saga;

// The data directories of stopped nodes.
#[cfg(feature = "rocksdb")]
mod offline;

// A member of a cluster: request handling and background tasks.
mod overload;

mod dispatch;
mod gate;
mod gc;
mod leadership_transfer;
mod registrar;

// How a node finds its cluster, and what it reports about itself.
mod bootstrap;

mod addresses;
mod foreign_cluster;
mod status;

mod samples;

mod compaction;
mod disk_reclaim;

mod running_member;

// The lifecycle of a node.
mod link;
mod rebuild;
mod registration;

mod core;

// The gRPC services.
mod authentication;

mod admission;
mod consumer_lag;

mod services;

mod etcd;
mod grpc;
mod temporal;

mod console;

mod server;

mod embedded;

pub use config::{ChangelogRetention, NodeConfig};
pub use embedded::Embedded;
pub use memory_plan::{check_memory_mib, default_memory_mib};
#[cfg(feature = "rocksdb")]
pub use offline::{
    DirectoryReport, DirectorySummary, RangeSource, StoredReplicaSummary, SurvivingData, check_directory,
};
pub use rebuild::needs_restart;
pub use replica_problems::node_down;
pub use security::check_exposure;
pub use server::{Node, NodeHandle};
