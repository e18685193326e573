//! What all faults share: the cluster, the search for a target, and the text for a list of nodes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::Nemesis;
use super::schedule::LeaderRole;
use crate::history::Recorder;
use crate::hosts::{HarnessError, Result, TestCluster};

/// While a shard has no leader, the nodes are asked for the leader again at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The information that faults need to find their targets.
#[derive(Clone)]
pub struct FaultContext {
    pub cluster: Arc<TestCluster>,
    /// The history, which also contains the faults.
    pub recorder: Arc<Recorder>,
    pub clock_faults: Arc<super::ClockFaults>,
    /// Returns a key in a shard that currently coordinates transactions of the workload. The key includes its
    /// keyspace prefix.
    pub fault_target: Arc<dyn Fn() -> Bytes + Send + Sync>,
    /// A fault holds this lock while it wipes a node: it checks that all replicas are in place, and then
    /// deletes the node's data. Without the lock, two faults could wipe two nodes at once, and shards would
    /// permanently lose a majority of their replicas.
    pub wipe_lock: Arc<Mutex<()>>,
    /// `None` if the hosts are real.
    pub simulator: Option<Arc<dyn FaultSimulator>>,
}

/// Injects the faults in [`Nemesis::SIMULATED`].
pub trait FaultSimulator: Send + Sync {
    /// Injects a fault, ends it at `until`, and returns its description. `seed` determines the details.
    fn inject(
        &self,
        kind: Nemesis,
        seed: u64,
        until: tokio::time::Instant,
    ) -> BoxFuture<'_, Result<String>>;
}

const NO_LEADER: &str = "there was no leader";

pub(super) const WAS_DOWN: &str = " was down";

/// An error message begins with this text if the state of the replicas prevented the fault, for example
/// because a replica was still moving. The rest of the message is the reason.
const NO_TARGET: &str = "the state of the cluster prevented the fault: ";

/// Returns the error of a fault that the state of the replicas has prevented.
pub fn no_target(why: &str) -> HarnessError {
    HarnessError::Other(format!("{NO_TARGET}{why}"))
}

/// Returns whether a fault failed only because of the state of the cluster: there was no leader, a node was
/// down, or not all replicas were in place. `why` is the error of the fault.
pub fn had_no_target(why: &str) -> bool {
    why == NO_LEADER || why.ends_with(WAS_DOWN) || why.starts_with(NO_TARGET)
}

/// Returns the node that leads the shard that `role` selects. If this shard has no leader, waits for up to a
/// quarter of the fault's duration.
///
/// # Errors
///
/// Returns an error if there is still no leader.
pub(super) async fn find_leader(
    context: &FaultContext,
    role: LeaderRole,
    until: tokio::time::Instant,
) -> Result<usize> {
    let now = tokio::time::Instant::now();
    let give_up_at = now + until.saturating_duration_since(now) / 4;
    loop {
        let found = match role {
            LeaderRole::System => context.cluster.system_leader().await,
            LeaderRole::Coordinator => context.cluster.leader_of(&(context.fault_target)()).await,
        };
        match found {
            Some(node) => return Ok(node),
            None if tokio::time::Instant::now() >= give_up_at => {
                return Err(HarnessError::Other(NO_LEADER.into()));
            }
            None => sleep(POLL_INTERVAL).await,
        }
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    context: &FaultContext,
    act: impl FnOnce(&TestCluster) -> Result<T> + Send + 'static,
) -> Result<T> {
    context.cluster.blocking(act).await
}

/// Displays nodes by their numbers, which start at 1.
pub struct NodeList<'a>(pub &'a [usize]);

impl fmt::Display for NodeList<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut nodes = self.0.to_vec();
        nodes.sort_unstable();
        let names: Vec<String> = nodes.iter().map(|node| (node + 1).to_string()).collect();
        write!(
            out,
            "{} {}",
            if names.len() == 1 { "node" } else { "nodes" },
            names.join(", ")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_without_a_suitable_node_had_no_target() {
        let not_in_place = format!("{NO_TARGET}node 2 does not answer");
        for why in [NO_LEADER, "node 3 was down", &not_in_place] {
            assert!(had_no_target(why), "{why}");
        }
        assert!(!had_no_target("node 3 does not serve requests after 30s"));
    }
}
