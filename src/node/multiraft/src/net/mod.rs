//! Raft's messages and snapshots between nodes, on top of the transport.
//!
//! | Topic | Modules |
//! | --- | --- |
//! | the calls of openraft, and their answers | `network`, `inbound` |
//! | sending entries | `append_start`, `append_stream`, `append_window`, `active_followers`, `send_times` |
//! | the messages about snapshots | `snapshot_protocol` |
//! | sending snapshots | `snapshot_sender`, `snapshot_reader`, `snapshot_copies`, `changed_keys`, `link_backoff` |
//! | receiving snapshots | `snapshot_server`, `incoming_copy`, `received_ranges` |
//! | the other nodes | `peers`, `identity_conflicts` |

pub(super) mod active_followers;
mod append_start;
pub(super) mod append_stream;
mod append_window;
mod changed_keys;
pub(super) mod identity_conflicts;
pub(super) mod inbound;
pub(super) mod incoming_copy;
mod link_backoff;
pub(super) mod network;
pub(super) mod peers;
mod received_ranges;
pub(super) mod send_times;
pub(super) mod snapshot_copies;
pub(super) mod snapshot_protocol;
mod snapshot_reader;
pub(super) mod snapshot_sender;
pub(crate) mod snapshot_server;
