//! A node without `--join` is *standalone*: it is the only node of its cluster.
//!
//! With an empty data directory, such a node creates a new cluster. If it had lost its disk, it would serve its old
//! clients from this empty cluster, and nothing but a call from another member could stop it. So a standalone node
//! accepts no other nodes, and a node that has other members doesn't start without `--join`.

use itertools::Itertools;

use kvorum_context::config::NodeConfig;
use kvorum_types::{Error, Result};

/// Checks that a member may start. `others` has the addresses of the other members, which are empty if they are unknown.
///
/// # Errors
///
/// `Invalid` if a standalone node has other members.
pub fn check_start(config: &NodeConfig, others: &[String]) -> Result<()> {
    if !config.join.is_empty() || others.is_empty() {
        return Ok(());
    }
    let mut addresses = others.iter().filter(|known| !known.is_empty()).join(",");
    if addresses.is_empty() {
        addresses = "ADDRESSES".to_owned();
    }
    Err(Error::invalid(format!(
        "the cluster of this node has other nodes, so --join is required: without it, the node would create a new, \
         empty cluster after losing its disk. No data was changed: start it with `--join {addresses}`"
    )))
}

/// Checks that the member at `own_addr` may add the node at `new_addr` to its cluster.
///
/// # Errors
///
/// `Invalid` if the member is standalone.
pub fn check_growth(config: &NodeConfig, own_addr: &str, new_addr: &str) -> Result<()> {
    if !config.join.is_empty() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the node at {own_addr} accepts no other nodes, because it runs without --join, and would create a new, empty \
         cluster after losing its disk. Nothing was changed: restart it with its data and `--join {own_addr},{new_addr}`, \
         and then start this node again"
    )))
}
