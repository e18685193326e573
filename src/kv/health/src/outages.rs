//! The advice for outages, which nodes, commands and the console each detect by themselves.

use crate::{Problem, ProblemKind};
use kvorum_types::NodeId;

/// The advice for shards without a leader or a majority.
pub const QUORUM_FIX: &str = "start the nodes that are down (`systemctl start kvorum`), and check the network. If a \
                          majority is gone for good, run `kvorum cluster recover`";

/// Returns the problem of a node that doesn't reply.
pub fn node_down(node: NodeId) -> Problem {
    let fix = format!(
        "start node {node} (`systemctl start kvorum`). If it is running, check its disk, its log and the network. If it \
         is gone for good, run `kvorum cluster mark-lost {node}`"
    );
    Problem::new(
        ProblemKind::NodeDown,
        format!("node {node} doesn't reply"),
        fix,
    )
}

/// Returns the problem of a cluster that has the record of a restore or an import.
pub fn restore_unfinished() -> Problem {
    Problem::new(
        ProblemKind::RestoreUnfinished,
        "a restore or an import is running or was interrupted, so its data is offline",
        "if it is not running, repeat `kvorum backup restore` or `kvorum import` with the same arguments, or delete \
         its data with `kvorum backup abandon-restore`",
    )
}
