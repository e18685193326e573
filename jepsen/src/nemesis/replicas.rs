//! The faults `move-replicas`, `split`, `merge`, `wipe` and `decommission`. They change the shards, or the
//! nodes that store them.

use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, sleep_until};

use super::inject::{FaultContext, NOT_IN_PLACE, NodeList, blocking};
use crate::hosts::{HarnessError, Result};

/// The time between two moves, between two merges, and between two checks of the replicas.
const INTERVAL: Duration = Duration::from_millis(300);
/// The time between two splits. Each of them adds a shard, and many shards would slow down the cluster.
const SPLIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the fault `decommission` may overrun while it waits for the node to be removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Repeatedly moves a random replica to another node, and stops at the time `until`. The placement driver
/// moves replicas at the same time. Some moves are therefore rejected: a shard can only move one of its
/// replicas at a time.
///
/// # Errors
///
/// Returns an error if no move was accepted.
pub(super) async fn move_randomly(
    seed: u64,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let (moved, last_error) = repeat(RandomChange::Move, seed, context, until).await;
    *what = format!("replicas moved: {}", list(&moved));
    check(!moved.is_empty(), last_error, "no replica could move")
}

/// Repeatedly splits a random shard, and stops at the time `until`. Some splits are rejected, for example
/// because the replicas of the shard are changing.
///
/// # Errors
///
/// Returns an error if the number of shards has not grown.
pub(super) async fn split_randomly(
    seed: u64,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let shards_before = context.cluster.shard_ids().await.len();
    let (split, last_error) = repeat(RandomChange::Split, seed, context, until).await;
    *what = format!("shards split: {}", list(&split));
    let has_grown = context.cluster.shard_ids().await.len() > shards_before;
    check(has_grown, last_error, "no shard could be split")
}

/// Repeatedly merges a random shard with its right neighbour, and stops at the time `until`. This is only
/// possible if both have replicas on the same nodes. If there are no such shards, splits a shard instead: both
/// parts can then be merged again.
///
/// # Errors
///
/// Returns an error if no merge was accepted.
pub(super) async fn merge_randomly(
    seed: u64,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let (merged, last_error) = repeat(RandomChange::Merge, seed, context, until).await;
    *what = format!("shards merged: {}", list(&merged));
    check(!merged.is_empty(), last_error, "no shards could be merged")
}

#[derive(Clone, Copy)]
enum RandomChange {
    Move,
    Split,
    Merge,
}

impl RandomChange {
    const fn interval(self) -> Duration {
        match self {
            Self::Move | Self::Merge => INTERVAL,
            Self::Split => SPLIT_INTERVAL,
        }
    }

    /// Moves a random replica, or splits or merges a random shard, and returns which one. Returns `None` if
    /// there was nothing to choose from, or if a shard was split because no shards could be merged.
    async fn make(self, rng: &mut SmallRng, context: &FaultContext) -> Result<Option<String>> {
        match self {
            Self::Move => {
                let possible = context.cluster.possible_moves().await;
                let Some(chosen) = possible.choose(rng) else { return Ok(None) };
                context.cluster.move_replica(chosen).await?;
                Ok(Some(chosen.to_string()))
            }
            Self::Split => {
                let shards = context.cluster.led_shards().await;
                let Some(shard) = shards.choose(rng) else { return Ok(None) };
                context.cluster.split_shard(*shard).await?;
                Ok(Some(shard.to_string()))
            }
            Self::Merge => {
                let shards = context.cluster.possible_merges().await;
                let Some(shard) = shards.choose(rng) else {
                    return Box::pin(Self::Split.make(rng, context)).await.map(|_| None);
                };
                context.cluster.merge_shard(*shard).await?;
                Ok(Some(shard.to_string()))
            }
        }
    }
}

/// Repeats a change until the time `until`. Returns what was changed, and the last error.
async fn repeat(
    change: RandomChange,
    seed: u64,
    context: &FaultContext,
    until: Instant,
) -> (Vec<String>, Option<HarnessError>) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut changed = Vec::new();
    let mut last_error = None;
    while Instant::now() < until {
        match change.make(&mut rng, context).await {
            Ok(description) => changed.extend(description),
            Err(error) => last_error = Some(error),
        }
        sleep(change.interval()).await;
    }
    (changed, last_error)
}

/// Returns an error if nothing has changed: the last one, or `problem` if there was none. Other faults can prevent
/// all changes, for example by stopping leaders, so this counts as a fault that had no target.
fn check(has_changed: bool, last_error: Option<HarnessError>, problem: &str) -> Result<()> {
    if has_changed {
        return Ok(());
    }
    Err(not_possible(&last_error.map_or_else(|| problem.to_owned(), |error| error.to_string())))
}

fn list(changed: &[String]) -> String {
    if changed.is_empty() { "none".into() } else { changed.join("; ") }
}

fn not_possible(problem: &str) -> HarnessError {
    HarnessError::Other(format!("{NOT_IN_PLACE}{problem}"))
}

/// Waits until no replica is missing, moving or down, and then deletes the data of a node. Without this wait,
/// a shard could permanently lose a majority of its replicas.
///
/// # Errors
///
/// Returns an error if the wait has not ended at the time `until`. In this case, nothing was deleted. Also
/// returns an error if the node is down, or if its data cannot be deleted.
pub(super) async fn wipe(
    node: usize,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    *what = format!("data deleted: {}", NodeList(&[node]));
    let only_wipe = context.wipe_lock.lock().await;
    while let Some(problem) = context.cluster.placement_problem().await {
        if Instant::now() >= until {
            return Err(not_possible(&problem.to_string()));
        }
        sleep(INTERVAL).await;
    }
    blocking(context, move |cluster| cluster.wipe(node)).await?;
    drop(only_wipe);
    sleep_until(until).await;
    Ok(())
}

/// Decommissions a node. When the cluster has removed it, deletes its data, so that it joins as a new node. If
/// other faults delay the removal for too long, the node joins again during the recovery at the end of the run.
///
/// # Errors
///
/// Returns an error if the cluster has not accepted the request at the time `until`, for example because too few
/// nodes would remain.
pub(super) async fn decommission(
    node: usize,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    *what = format!("decommissioned: {}", NodeList(&[node]));
    while let Err(error) = context.cluster.decommission(node).await {
        if Instant::now() >= until {
            return Err(not_possible(&error.to_string()));
        }
        sleep(INTERVAL).await;
    }
    while context.cluster.is_leaving(node) && Instant::now() < until + REMOVAL_TIMEOUT {
        sleep(INTERVAL).await;
        context.cluster.rejoin_removed().await?;
    }
    if !context.cluster.is_leaving(node) {
        what.push_str(", which then joined as a new node");
    }
    Ok(())
}
