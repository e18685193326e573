//! The stored rows and records of a replica: creating them, applying entries and snapshots, and deleting them.

pub(super) mod absorbed;
pub(super) mod bootstrap;
pub(super) mod installation;
pub(super) mod kept_ranges;
pub(super) mod key_subscribers;
pub(crate) mod needed_index;
pub(super) mod offline_replica;
pub(crate) mod range_watchers;
pub(super) mod records;
pub(super) mod removed_replicas;
pub(super) mod replica_data;
pub(super) mod reserved_ranges;
pub(super) mod row_deletion;
pub(super) mod row_write_lock;
pub(super) mod snapshot;
pub(super) mod snapshot_delta;
pub(super) mod snapshot_ranges;
pub(super) mod staged_ranges;
pub(super) mod state_machine;
mod store_throttle;
pub(super) mod write_timer;
