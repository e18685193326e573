//! The policy for disks that fill up. A write that fails for lack of space stops the node, and deleting data needs space
//! too. So a node refuses writes early, and keeps enough space to delete and compact.
//!
//! The driver, `kvorum_control_plane::disk`, measures the disk and frees space. The other crates of a node ask this one
//! before they write.
//!
//! # Measures of space
//!
//! The *reserve* is a file without data. It keeps space from other programs, and the node releases it on a full disk.
//! [`DiskUsage`] derives all thresholds from these measures:
//!
//! ```text
//! free        what the file system reports
//! available   free - unapplied log entries
//! spare       available + the reserve                     determines the level of the disk
//! usable      available - room for a flush of the store   limits log entries and snapshots
//! ```
//!
//! # Levels
//!
//! ```text
//! spare space     on a disk of 100 GiB
//! below 10 GiB    low: the node warns, keeps its log short, and keeps no history for protected timestamps
//! below 2 GiB     full: it releases the reserve, hands its leaderships over, and tells the other nodes
//! below 1 GiB     exhausted: it stores new data only for the shards that need it for their majority
//! from 2.25 GiB   a full disk accepts writes again
//! ```
//!
//! # Refusing writes
//!
//! | Before | The rule | See |
//! | --- | --- | --- |
//! | any shard sees a request | a majority of each shard has space, or the write is a deletion | [`writes`] |
//! | a leader proposes an entry | the entry leaves room for a compaction | [`budget::Budget::hold_entry`] |
//! | a follower stores entries | they fit, and committed data leaves a margin | [`budget::Budget::take_append`] |
//! | a follower receives a snapshot | it leaves room for a compaction | [`snapshots`], [`budget::Budget::take_chunk`] |
//!
//! Small entries and administration are accepted on a full disk, so that the cluster can still be repaired. A deletion
//! frees space only later, so deletions [pause](DiskUsage::pauses_deletions) whenever they have used a part of the space.
//!
//! # Freeing space
//!
//! A disk that is not full is compacted when this is worth the cost; see [`garbage`]. A full disk gives up, in this order
//! (see [`reclaim`]):
//!
//! 1. the Raft log, at the price of a snapshot for a follower that is behind;
//! 2. expired versions, which no read needs;
//! 3. the history within its retention, if this frees enough. All replicas lose it.
//!
//! Two related rules are elsewhere. The planner in `kvorum_placement` moves replicas away from a node before it is full,
//! and `kvorum_rocksdb` divides a compaction into parts that fit.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod budget;
pub mod garbage;
mod local_disk;
pub mod reclaim;
pub mod snapshots;
pub mod tuning;
mod usage;
pub mod writes;

pub use local_disk::{DiskPressure, LocalDisk};
pub use usage::{DiskLevel, DiskUsage, max_write_buffer_bytes};

const MIB: u64 = 1 << 20;
const FIX: &str = "free or add disk space, or delete keys with `kvorum delete --prefix PREFIX`";
