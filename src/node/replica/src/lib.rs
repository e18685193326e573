//! A replica of one shard: runs the state machine in [`kvorum_shard`] on a Raft group. A write passes through:
//!
//! ```text
//! replica       waits for unreplicated locks
//! lock_waits    waits in the `lock_queue` for the locks of transactions, and retries
//! sequencer     collects concurrent writes into a batch with timestamps from the oracle, and evaluates it
//! multiraft     replicates and applies its rows
//! ```
//!
//! A read passes through:
//!
//! ```text
//! readiness        on the leader, waits at the `barrier` for concurrent writes, and confirms the leadership
//! read_index       on a follower, asks the leader how much of the log it must apply first
//! shard_reads      does both for keys in several shards, with one message to each other leader
//! staleness        finds a closed timestamp, at which a read needs none of these steps
//! reads            reads the rows
//! blocking_reads   moves the read to another thread if the rows are not in memory
//! ```
//!
//! Timestamps come from the *oracle*, which runs on the leader of the system shard (`oracle_server`). Each node requests
//! them through `timestamps`. Subscribers read the changelog through `changes`.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

pub mod blocking_reads;
pub mod command_list;
pub mod failpoint;
pub mod peer_call;
pub mod wait_times;

// Concurrency control in a shard: what commands and reads must wait for.
pub mod barrier;
pub mod closed_timestamps;
pub mod lock_queue;
pub mod read_index;
pub mod round_trips;
pub mod running_commands;
pub mod timestamps;

pub mod clocks;
pub mod fresh_reads;
mod key_sampler;
pub mod oracle_server;
pub mod sequencer;

pub mod lock_report;
pub mod lock_waits;
pub mod replica;
#[cfg(test)]
mod single_replica;

pub mod local_replicas;
pub mod readiness;
pub mod reads;
pub mod shard_reads;
mod staleness;
pub mod system_cache;

pub mod changes;
pub mod tuning;
