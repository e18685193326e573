//! Background tasks that delete expired keys and free disk space.
//!
//! | Module | Task |
//! | --- | --- |
//! | `expiry` | deletes the keys whose time to live has passed |
//! | `gc` | decides up to which timestamp each shard may delete its history |
//! | `protected_history` | keeps the history that long work needs, while there is space for it |
//! | `compaction` | rewrites the files that contain deleted data |
//! | `disk_reclaim` | frees space early when the disk is full |
//! | `lagging_replicas` | notices the replicas that deletions on full disks have left behind |

pub mod compaction;
pub mod disk_reclaim;
pub mod expiry;
pub mod gc;
mod lagging_replicas;
pub mod protected_history;
