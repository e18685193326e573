//! Background tasks that delete expired keys and free disk space.

pub mod compaction;

pub mod disk_reclaim;
pub mod expiry;
pub mod gc;
pub mod protected_history;
