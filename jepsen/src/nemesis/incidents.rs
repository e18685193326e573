//! The faults `roll-back`, `bit-flip`, `new-addresses` and `restore`.
//!
//! They [run alone](super::Nemesis::runs_alone): each of them begins in a healthy cluster, and ends when the cluster is
//! healthy again.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::{FaultContext, NodeList, blocking, find_leader, no_target};
use super::schedule::LeaderRole;
use super::{replicas, rolling_restart};
use crate::hosts::{BackupCommand, HarnessError, Result, TestCluster};

/// How long the cluster may take to recover from one of these faults.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the clients continue after a data directory has been copied, or after a full backup.
const WRITING_TIME: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Replaces the data directory of a follower with an older copy, and waits until the node has been rebuilt. `choice`
/// determines the follower.
pub(super) async fn roll_back(
    choice: usize,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let cluster = &context.cluster;
    replicas::wait_in_place(context, until).await?;
    let leader = find_leader(context, LeaderRole::Coordinator, until).await?;
    let mut followers = cluster.holders_of(&(context.fault_target)()).await;
    followers.retain(|node| *node != leader);
    let node = *followers
        .get(choice % followers.len().max(1))
        .ok_or_else(|| no_target("no follower replied"))?;
    let id = cluster.id_of(node).await?;

    blocking(context, move |cluster| cluster.copy_data(node)).await?;
    let copied = cluster.log_entries(node).await?;
    sleep(WRITING_TIME).await;
    let lost = cluster.log_entries(node).await?.saturating_sub(copied);
    if lost == 0 {
        return Err(no_target("nothing was written after the copy"));
    }
    let roll_back = move |cluster: &TestCluster| {
        cluster.kill(node)?;
        cluster.restore_copy(node).and(cluster.restart(node))
    };
    blocking(context, roll_back).await?;
    *what = format!(
        "rolled back by at least {lost} log entries: {}",
        NodeList(&[node])
    );
    recover(context, Some((node, id))).await
}

/// Flips a bit in a table file, makes the node read its rows, and waits until it has been rebuilt.
pub(super) async fn flip_bit(
    node: usize,
    choice: u64,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let cluster = &context.cluster;
    replicas::wait_in_place(context, until).await?;
    let id = cluster.id_of(node).await?;
    // The node writes its rows to table files when it stops, and has no cached blocks when it starts.
    blocking(context, move |cluster| cluster.terminate(node)).await?;
    let stopped = rolling_restart::wait_stopped(node, context).await;
    let flip = move |cluster: &TestCluster| {
        let bit = stopped.and_then(|()| cluster.damage_rows(node, choice));
        cluster.restart(node).and(bit)
    };
    let damage = blocking(context, flip)
        .await?
        .ok_or_else(|| no_target("the node had no table file"))?;
    *what = format!("{}: {}", damage.description, NodeList(&[node]));

    let give_up_at = Instant::now() + RECOVERY_TIMEOUT;
    while Instant::now() < give_up_at && cluster.id_of(node).await.ok().is_none_or(|now| now == id)
    {
        let is_intact = cluster.serves(node).await && cluster.read_all_rows(node).await.is_ok();
        if is_intact
            && cluster.serves(node).await
            && cluster.id_of(node).await.is_ok_and(|now| now == id)
        {
            // A compaction could find the damage later, while another fault has destroyed a second replica.
            (damage.undo)()?;
            return Err(no_target("no replica needed the damaged block"));
        }
        sleep(POLL_INTERVAL).await;
    }
    recover(context, Some((node, id))).await
}

/// Restarts all nodes at new addresses, and waits until they have found each other.
pub(super) async fn change_addresses(
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    replicas::wait_in_place(context, until).await?;
    blocking(context, |cluster| {
        cluster.while_all_are_down(|| cluster.change_addresses())
    })
    .await?;
    *what = format!(
        "all nodes restarted at new addresses: {}",
        context.cluster.addresses().join(", ")
    );
    recover(context, None).await
}

/// Replaces the cluster with a new one, which is restored from a full and an incremental backup.
///
/// The clients wait from the incremental backup to the end of the restore. The backups therefore contain every
/// acknowledged write, and the history must be as valid as that of a single cluster.
pub(super) async fn restore(
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let cluster = &context.cluster;
    replicas::wait_in_place(context, until).await?;
    cluster.run_backup(BackupCommand::CreateFull).await?;
    sleep(WRITING_TIME).await;
    let _held = cluster.hold_requests().await;
    cluster.run_backup(BackupCommand::CreateIncremental).await?;
    blocking(context, TestCluster::wipe_all).await?;
    *what =
        "all data deleted, and a full and an incremental backup restored into a new cluster".into();
    let restored = async {
        cluster.bootstrap(RECOVERY_TIMEOUT).await?;
        cluster.run_backup(BackupCommand::Restore).await
    };
    restored
        .await
        .map_err(|error| HarnessError::NotRecovered(error.to_string()))?;
    recover(context, None).await
}

/// Waits until the cluster is healthy. `damaged` is the index and the old ID of a node that must have been rebuilt, which
/// gives it a new ID.
pub(super) async fn recover(context: &FaultContext, damaged: Option<(usize, u64)>) -> Result<()> {
    let give_up_at = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let problem = match damaged {
            Some((node, old))
                if context
                    .cluster
                    .id_of(node)
                    .await
                    .ok()
                    .is_none_or(|id| id == old) =>
            {
                Some(format!("node {} has not been rebuilt", node + 1))
            }
            _ => context.cluster.placement_problem().await,
        };
        let Some(problem) = problem else {
            return Ok(());
        };
        if Instant::now() >= give_up_at {
            return Err(HarnessError::NotRecovered(format!(
                "{problem} after {RECOVERY_TIMEOUT:?}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
