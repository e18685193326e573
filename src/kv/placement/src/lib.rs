//! The decisions of the placement driver: which nodes hold the replicas of each shard, and which replica is
//! the leader.
//!
//! The name and the role are those of TiKV's [PD]. Unlike PD, our driver is not a separate service, and it
//! polls the nodes for their state.
//!
//! The driver runs on the leader of the system shard. It regularly builds a [`ClusterView`], passes it to
//! [`plan`], and carries out the returned decisions. [`plan`] is a pure function and remembers nothing
//! between calls. If a task needs several steps, each step follows from the next view:
//!
//! ```text
//! view                                                    decision
//! shard 7 on nodes 1, 2, 3; leader 3 is decommissioning   transfer the leadership to node 1
//! shard 7 on nodes 1, 2, 3; leader 1                      move a replica from node 3 to node 4
//! shard 7 on nodes 1, 2, 4; leader 1                      none
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `view`, `policy` | the input |
//! | `decision` | the output |
//! | `disk` | the limits for the disk space of a node |
//! | `proximity` | whether leaders should be near the timestamp oracle |
//! | `cluster` | the state and load of the nodes, and the best node for a new replica or leader |
//! | `replicas` | the rules for changes of a shard's replicas |
//! | `sizes`, `boundaries` | the limits and the rules for splits and merges |
//! | `leaders` | the transfers that balance the leaders and their load |
//! | `planner` | applies the rules by urgency, and limits the number of decisions |
//! | `decommission` | the check before a node is decommissioned |
//!
//! [PD]: https://github.com/pingcap/docs/blob/master/tidb-scheduling.md

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod boundaries;
mod cluster;
mod decision;
mod decommission;
mod disk;
mod leaders;
mod moves;
mod planner;
mod policy;
mod proximity;
mod redundancy;
mod replicas;
mod sizes;
mod stop;
pub mod tuning;
mod view;

#[cfg(test)]
mod tests;

pub use boundaries::crossing_percent;
pub use decision::{PlacementAction, PlacementDecision, PlacementReason};
pub use decommission::check_decommission;
pub use disk::{check_space, rebuild_obstacle};
pub use moves::{PlannedMove, is_move_unfinished};
pub use planner::{plan, plan_rebalance};
pub use policy::{MAX_REPLICAS, PlacementPolicy};
pub use redundancy::{Redundancy, UnderReplicatedShard, tolerated_failures, wanted_replicas};
pub use stop::stop_obstacle;
pub use view::{ClusterView, FailedChange, OperatorState, PlacementNode, PlacementShard};
