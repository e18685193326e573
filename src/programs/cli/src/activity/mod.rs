//! The commands that show how clients use the keys: locks, hot keys and sizes.

pub mod hot_keys;
pub mod locks;
pub mod size;

use kvorum_command::output;
use kvorum_types::NodeId;

/// Warns on standard error about nodes that didn't reply. `consequence` says what this means for the result.
fn warn_unreachable(nodes: &[NodeId], consequence: &str) {
    for node in nodes {
        output::note(format!(
            "warning: node {node} didn't reply, so {consequence}: see `kvorum status`"
        ));
    }
}
