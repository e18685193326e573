//! The driver of [`kvorum_disk_policy`]: it measures the node's disk, asks the policy, and acts.
//!
//! | Module | Task |
//! | --- | --- |
//! | [`files`] | measures the file system, resizes the reserve, and checks that a starting node can write |
//! | `monitor` | repeats the measurement, and passes it to the Raft groups, the member and the other nodes |
//! | `reclaim` | frees space early when the disk is full |
//! | `lagging_replicas` | notices the replicas that deletions on full disks have left behind |

pub mod files;
mod lagging_replicas;
pub(crate) mod monitor;
pub(crate) mod reclaim;
