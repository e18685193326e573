//! Raft groups, built on openraft. Only this crate and `kvorum-raft-log` depend on openraft.
//!
//! Each shard is replicated with [Raft] (Ongaro and Ousterhout, USENIX ATC 2014), and a node runs many
//! groups, as in TiKV's [Multi-Raft]. From [Ongaro's dissertation], we also use pre-vote (section 9.6)
//! and the read index (section 6.4; see `confirmation`). Differences from the paper:
//!
//! - A term can have several leaders, one after the other (`leadership`).
//! - A leader may delay entries to followers that it doesn't need for a majority (`active_followers`).
//! - Idle groups send no heartbeats (`hibernation`).
//!
//! A node has one [`MultiRaft`]. It owns the node's replicas ([`Group`]s), the connections to other nodes, and one
//! log writer shared by all groups. Callers propose entries, check whether a replica may serve a read, and
//! call other nodes.
//!
//! ```text
//! propose ──▶ Group ──▶ RaftCore (openraft) ──▶ LogStore ──▶ LogWriter ──▶ SegmentLog
//!                           │        │
//!                           │        └─▶ ReplicaStateMachine ──▶ engine
//!                           └─▶ network ──▶ transport ──▶ other nodes
//! ```
//!
//! Storage:
//!
//! - [`SegmentLog`]: the files with the logs and votes of all groups of a node.
//! - [`LogWriter`]: the thread that writes to the segment log.
//! - [`LogStore`]: the log of one group.
//! - [`ReplicaStateMachine`]: applies committed entries to a replica's rows.
//! - `snapshot` and `installation`: read and replace the rows of a replica.
//! - `snapshot_ranges` and `staged_ranges`: the parts in which a snapshot is sent and stored.
//! - `snapshot_delta` and `kept_ranges`: reuse the rows that the receiver of a snapshot already has.
//! - `bootstrap`: creates and deletes replicas.
//! - [`OfflineReplica`]: reads a replica of a stopped node, including the rows in its log.
//!
//! Network:
//!
//! - `transport`: one stream from each node to each other node, shared by all groups. A third node relays it if the link is cut.
//! - `network`: openraft's interface to the transport.
//! - `append_start`: avoids sending entries that a follower has, or would reject.
//! - `inbound` and `registry`: dispatch received frames to the groups.
//! - `snapshot_sender` and `snapshot_server`: send and receive snapshots.
//! - `snapshot_copies`: the progress of the transfers, and the log entries that their receivers need.
//! - `link_backoff`: adapts the transfers to slow and unreliable links.
//! - `peers`: the addresses of other nodes.
//! - `identity_conflicts`: duplicate nodes, and callers from other clusters.
//!
//! Lifecycle:
//!
//! - `core`: one running openraft instance.
//! - `supervision`: restarts the openraft instance after a failure.
//! - `write_timer`: measures the CPU time for evaluating commands and applying the log.
//! - `hibernation`: stops the timers of groups that are not used.
//! - `health`: measures whether the replicas can serve requests, and detects lost or damaged data.
//! - `failover`: replaces leaders that have failed, or whose disk hangs or is full.
//! - `suspend_detector`: detects that the machine was suspended, for the age of bounded reads.
//! - `log::purge`: limits the size of the logs.
//! - `log::discarded`: saves the writes of entries that a newer leader doesn't have.
//! - `log::catch_up`: keeps the entries that absent replicas need.
//! - `disk_budget`: refuses entries and snapshots that don't fit on the disk.
//! - `membership`: adds and removes members of a group.
//! - `absorbed`: prevents absorbed replicas from writing, until they are stopped.
//! - `row_deletion`: deletes the rows of a removed or replaced replica.
//! - `row_write_lock`: blocks writes to rows during garbage collection.
//! - `reserved_ranges`: the ranges in which snapshots are being installed.
//!
//! [Raft]: https://www.usenix.org/system/files/conference/atc14/atc14-paper-ongaro.pdf
//! [Multi-Raft]: https://tikv.org/deep-dive/scalability/multi-raft/
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod confirmation;
mod core;
mod disk_budget;
mod failover;
mod group;
mod health;
mod hibernation;
pub mod keys;
mod leader_transfer;
mod leadership;
mod log;
mod maintenance;
mod membership;
mod multiraft;
mod net;
mod peer_calls;
mod proposal;
mod registry;
mod startup;
mod status;
mod storage;
mod stored_version;
mod supervision;
mod suspend_detector;
#[cfg(test)]
mod tests;
mod timing;
mod transport;
pub mod tuning;
mod types;

pub use confirmation::LeaderReply;
pub use confirmation::vote_queries::{CarriedVotes, VoteCarrier, Votes, stored_votes};
pub use disk_budget::EntryReservation;
pub use group::Group;
pub use health::{DamageKind, Lineage, MultiRaftHealth, NodeDamage, ReplicaOutage, stored_damage};
pub use hibernation::GroupScan;
pub use kvorum_raft_log::entry::{LeaderId, LogEntry, LogId, Payload};
pub use kvorum_raft_log::{
    DiskSegments, INDEX_BYTES_PER_ENTRY, MemorySegments, SegmentDirectory, SegmentFile, SegmentLog,
};
pub use leadership::{LeaderToken, Leadership, ReadIndex};
pub use log::discarded::{DiscardHandler, DiscardedEntries, DiscardedWrite};
pub use log::reader::{Log, LogReader};
pub use log::store::LogStore;
pub use log::writer::LogWriter;
pub use membership::{GroupMembers, RemovalVote};
pub use multiraft::MultiRaft;
pub use net::identity_conflicts::{DuplicateNode, ForeignCallers, IdentityConflicts, process_id};
pub use net::peers::AddressBook;
pub use net::snapshot_copies::{CopyPhase, CopyProgress};
pub use proposal::{Proposal, ProposeError};
pub use registry::CallHandler;
pub use startup::MultiRaftConfig;
pub use status::{GroupStatus, Role};
pub use storage::bootstrap::{create_empty_replica, create_groups, list_groups, put_group};
pub use storage::installation::recover;
pub use storage::key_subscribers::KeyChange;
pub use storage::offline_replica::OfflineReplica;
pub use storage::range_watchers::RangeWatch;
pub use storage::records::{AppliedRecord, SnapshotMeta, StoredMembership, Vote};
pub use storage::replica_data::{ApplyProgress, ReplicaData};
pub use storage::snapshot::{ReceivedSnapshot, SnapshotData};
pub use storage::state_machine::{NewShard, ReplicaStateMachine};
pub use stored_version::StoredVersion;
pub use timing::Timing;
pub use transport::{CallId, Faults, FrameStream, MAX_MESSAGE_BYTES, PeerCallClass};
pub use types::{ApplyResponse, TypeConfig};
