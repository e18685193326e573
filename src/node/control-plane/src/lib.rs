//! The lifecycle of a node in its cluster: joining, starting and stopping, placing replicas, and maintaining the store.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`lifecycle`] | the states of a node, from waiting for its cluster to shutting down; begin here |
//! | [`identity`], [`store`], [`secured`], [`discarded_writes`] | the files of the data directory |
//! | [`membership`] | founding, finding and joining a cluster, and rebuilding a damaged node |
//! | [`running_member`] | assembles a member, and starts its tasks |
//! | [`replica_manager`] | starts and removes the replicas of this node |
//! | [`placement`] | moves, splits and merges shards |
//! | [`maintenance`] | garbage collection, compaction and expiry |
//! | [`disk`] | measures the disk, and frees space when it is full |
//! | [`status`] | the problems and replicas that `kvorum status` shows |
//! | `offline` | checks and recovers the directories of stopped nodes |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

pub mod consumer_lag;
mod discarded_writes;
pub mod disk;
pub mod identity;
mod leadership_transfer;
pub mod lifecycle;
mod local_dialer;
mod maintenance;
pub mod membership;
#[cfg(feature = "rocksdb")]
pub mod offline;
pub mod peer_client;
pub mod placement;
#[cfg(feature = "rocksdb")]
mod prerelease;
mod replica_manager;
pub mod replica_problems;
mod running_member;
pub mod secured;
pub mod status;
pub mod store;
mod tuning;
