//! Raft's messages and snapshots between nodes, on top of the transport.

pub(super) mod active_followers;
mod append_start;
pub(super) mod append_stream;
mod changed_keys;
pub(super) mod identity_conflicts;
pub(super) mod inbound;
mod link_backoff;
pub(super) mod network;
pub(super) mod peers;
mod received_ranges;
pub(super) mod send_times;
pub(super) mod snapshot_copies;
mod snapshot_reader;
pub(crate) mod snapshot_server;
pub(super) mod snapshot_transfer;
