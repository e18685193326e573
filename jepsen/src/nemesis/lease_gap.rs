//! The `lease-gap` fault.
//!
//! Followers promise not to elect another leader for some time after each heartbeat. A leader must not rely on this
//! promise as a lease. The fault gives a follower the chance to forget it, in three steps:
//!
//! 1. Isolate the leader from some followers, but leave it the smallest possible majority.
//! 2. Wait while the isolated followers start elections. These fail because the other followers keep their
//!    promise.
//! 3. Kill a follower that the leader can still reach, isolate the leader completely, and restart the
//!    follower.
//!
//! If the restarted follower votes immediately, there are two leaders, and the old one must not serve reads.

use std::time::Duration;

use tokio::time::{sleep, sleep_until};

use super::context::{FaultContext, NodeList, blocking, find_leader};
use super::partitions;
use super::schedule::LeaderRole;
use crate::hosts::Result;

/// How long the isolated followers may try to elect a new leader before another follower is restarted. This
/// is longer than two election timeouts.
const ELECTION_PERIOD: Duration = Duration::from_millis(2500);

#[derive(PartialEq, Eq, Debug)]
struct LeaseGapRoles {
    leader: usize,
    restarted_follower: usize,
    /// The followers that are isolated from the leader before the restart.
    outside: Vec<usize>,
}

/// Executes all steps, waits until the time `until`, and ends the partition.
pub(super) async fn inject(
    id: u64,
    choice: u64,
    context: &FaultContext,
    until: tokio::time::Instant,
    what: &mut String,
) -> Result<()> {
    let leader = find_leader(context, LeaderRole::Coordinator, until).await?;
    let LeaseGapRoles {
        leader,
        restarted_follower,
        outside,
    } = roles(leader, context.cluster.len(), choice);
    *what = format!(
        "leader node {}: isolated from {}, then from all; node {} restarted",
        leader + 1,
        NodeList(&outside),
        restarted_follower + 1
    );
    let first = partitions::between(&[leader], &outside);
    let isolated = blocking(context, move |cluster| cluster.partition(id, first)).await;
    if isolated.is_err() {
        // End the partition even if it failed to start, because it may be active on some nodes.
        return isolated.and(blocking(context, move |cluster| cluster.heal_partition(id)).await);
    }
    sleep(ELECTION_PERIOD).await;
    let nodes = context.cluster.len();
    let restarted = blocking(context, move |cluster| {
        let killed = cluster.kill(restarted_follower);
        let isolated = cluster.partition(id, partitions::alone(leader, nodes));
        let restarted = cluster.restart(restarted_follower);
        killed.and(isolated).and(restarted)
    })
    .await;
    sleep_until(until).await;
    let healed = blocking(context, move |cluster| cluster.heal_partition(id)).await;
    restarted.and(healed)
}

fn roles(leader: usize, nodes: usize, choice: u64) -> LeaseGapRoles {
    let mut others: Vec<usize> = (0..nodes).filter(|node| *node != leader).collect();
    let count = others.len();
    others.rotate_left((choice % count.max(1) as u64) as usize);
    // The leader and this number of followers are the smallest possible majority.
    let inside = nodes / 2;
    LeaseGapRoles {
        leader,
        restarted_follower: others[0],
        outside: others.split_off(inside),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_keeps_a_majority_until_the_follower_restarts() {
        for nodes in [3, 5] {
            for choice in 0..10 {
                let roles = roles(1, nodes, choice);
                assert!(
                    !roles.outside.contains(&1)
                        && !roles.outside.contains(&roles.restarted_follower),
                    "{roles:?}"
                );
                assert!(roles.outside.len() + 1 > nodes / 2, "{roles:?}");
                assert!(nodes - roles.outside.len() > nodes / 2, "{roles:?}");
            }
        }
    }
}
