//! The faults `move-replicas`, `split`, `merge`, `wipe` and `decommission`. They change the shards, or the
//! nodes that store them.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_protocol::v1::{MoveReplica, Shard};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::time::{Instant, sleep, sleep_until};

use super::context::{FaultContext, NodeList, blocking, no_target};
use crate::hosts::{HarnessError, ReplicaMove, Result, shard_contains};

/// The time between two moves, between two merges, and between two checks of the replicas.
const INTERVAL: Duration = Duration::from_millis(300);
/// The pause after a split. Each of them adds a shard, and many shards would slow down the cluster.
const SPLIT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a fault may overrun while it waits for the last moves, splits or merges.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long `wipe` and `decommission` may overrun while they remove a node.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Repeatedly moves a random replica to another node, and stops at the time `until`. The placement driver
/// moves replicas at the same time. Some moves are therefore rejected: a shard can only move one of its
/// replicas at a time.
///
/// # Errors
///
/// Returns an error if no replica has moved.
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
/// Returns an error if no shard was split.
pub(super) async fn split_randomly(
    seed: u64,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let (split, last_error) = repeat(RandomChange::Split, seed, context, until).await;
    *what = format!("shards split: {}", list(&split));
    check(!split.is_empty(), last_error, "no shard could be split")
}

/// Repeatedly merges a random shard with its right neighbour, and stops at the time `until`. This is only
/// possible if both have replicas on the same nodes. If there are no such shards, splits a shard instead: both
/// parts can then be merged again.
///
/// # Errors
///
/// Returns an error if no shards were merged.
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

    /// Asks the cluster to move a random replica, or to split or merge a random shard. Returns `None` if
    /// there was nothing to choose from, or if a shard was split because no shards could be merged.
    async fn request(
        self,
        shards: &[Shard],
        rng: &mut SmallRng,
        context: &FaultContext,
    ) -> Result<Option<(u64, RequestedChange)>> {
        match self {
            Self::Move => {
                let possible = context.cluster.possible_moves().await;
                let Some(chosen) = possible.choose(rng) else {
                    return Ok(None);
                };
                context.cluster.move_replica(chosen).await?;
                Ok(Some((
                    chosen.request.shard,
                    RequestedChange::Move(chosen.clone()),
                )))
            }
            Self::Split => {
                let Some(shard) = shards.choose(rng) else {
                    return Ok(None);
                };
                context.cluster.split_shard(shard.id).await?;
                Ok(Some((shard.id, RequestedChange::Split(shard.clone()))))
            }
            Self::Merge => {
                let possible = context.cluster.possible_merges().await;
                let Some(shard) = shards
                    .iter()
                    .filter(|shard| possible.contains(&shard.id))
                    .choose(rng)
                else {
                    return Box::pin(Self::Split.request(shards, rng, context))
                        .await
                        .map(|_| None);
                };
                context.cluster.merge_shard(shard.id).await?;
                Ok(Some((shard.id, RequestedChange::Merge(shard.clone()))))
            }
        }
    }
}

/// A change that the cluster has accepted. The leader of the shard can still refuse it, or fail. Splits and merges
/// contain the shard as it was before.
enum RequestedChange {
    Move(ReplicaMove),
    Split(Shard),
    Merge(Shard),
}

impl RequestedChange {
    /// Returns a description of the change if the shard shows that it has happened.
    fn confirm(&self, now: &Shard) -> Option<String> {
        let ends_before = |one: &Shard, other: &Shard| {
            one.end
                .as_ref()
                .is_some_and(|end| shard_contains(other, end))
        };
        match self {
            Self::Move(moved) => {
                let MoveReplica { from, to, .. } = moved.request;
                (now.replicas.contains(&to) && !now.replicas.contains(&from))
                    .then(|| moved.to_string())
            }
            Self::Split(old) => {
                (now.epoch > old.epoch && ends_before(now, old)).then(|| now.id.to_string())
            }
            Self::Merge(old) => {
                (now.epoch > old.epoch && ends_before(old, now)).then(|| now.id.to_string())
            }
        }
    }
}

/// Repeats a change until the time `until`. Returns the changes that were seen to happen, and the last error.
async fn repeat(
    change: RandomChange,
    seed: u64,
    context: &FaultContext,
    until: Instant,
) -> (Vec<String>, Option<HarnessError>) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut changed = Vec::new();
    let mut last_error = None;
    // The last request for each shard, until it is confirmed.
    let mut requested: BTreeMap<u64, RequestedChange> = BTreeMap::new();
    loop {
        let shards = context.cluster.led_shards().await;
        let changed_before = changed.len();
        for shard in &shards {
            if let Some(description) = requested
                .get(&shard.id)
                .and_then(|change| change.confirm(shard))
            {
                requested.remove(&shard.id);
                changed.push(description);
            }
        }
        if Instant::now() < until {
            match change.request(&shards, &mut rng, context).await {
                Ok(accepted) => requested.extend(accepted),
                Err(error) => last_error = Some(error),
            }
        } else if requested.is_empty() || Instant::now() >= until + CONFIRM_TIMEOUT {
            return (changed, last_error);
        }
        // Many shards are empty and can't be split, so try the next one soon.
        sleep(if changed.len() > changed_before {
            change.interval()
        } else {
            INTERVAL
        })
        .await;
    }
}

/// Returns an error if nothing has changed: the last one, or `problem` if there was none. Other faults can prevent
/// all changes, for example by stopping leaders, so this counts as a fault that had no target.
fn check(has_changed: bool, last_error: Option<HarnessError>, problem: &str) -> Result<()> {
    if has_changed {
        return Ok(());
    }
    Err(no_target(&last_error.map_or_else(
        || problem.to_owned(),
        |error| error.to_string(),
    )))
}

fn list(changed: &[String]) -> String {
    if changed.is_empty() {
        "none".into()
    } else {
        changed.join("; ")
    }
}

/// Waits until all nodes are ready, and no replica is missing or moving.
///
/// # Errors
///
/// Returns an error if the wait has not ended at the time `until`.
pub(super) async fn wait_in_place(context: &FaultContext, until: Instant) -> Result<()> {
    while let Some(problem) = context.cluster.placement_problem().await {
        if Instant::now() >= until {
            return Err(no_target(&problem));
        }
        sleep(INTERVAL).await;
    }
    Ok(())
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
    let only_wipe = context.wipe_lock.lock().await;
    wait_in_place(context, until).await?;
    let id = context.cluster.id_of(node).await?;
    blocking(context, move |cluster| cluster.wipe(node)).await?;
    drop(only_wipe);
    *what = format!("data deleted: {}", NodeList(&[node]));
    // By itself, the cluster replaces the old ID only after the system shard has had the same leader for 20 seconds,
    // which is rare during faults. Until then, no shard with a replica on this node can be merged.
    while context.cluster.mark_lost(id).await.is_err() && Instant::now() < until + REMOVAL_TIMEOUT {
        sleep(INTERVAL).await;
    }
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
    while let Err(error) = context.cluster.decommission(node).await {
        if Instant::now() >= until {
            return Err(no_target(&error.to_string()));
        }
        sleep(INTERVAL).await;
    }
    *what = format!("decommissioning begun: {}", NodeList(&[node]));
    while context.cluster.is_leaving(node) && Instant::now() < until + REMOVAL_TIMEOUT {
        sleep(INTERVAL).await;
        context.cluster.rejoin_removed().await?;
    }
    if !context.cluster.is_leaving(node) {
        what.push_str(", which was removed and joined as a new node");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_and_merges_count_only_if_the_range_has_changed() {
        let shard = |epoch, end: Option<&'static str>| Shard {
            epoch,
            end: end.map(Into::into),
            ..Shard::default()
        };
        let changes = [RequestedChange::Split, RequestedChange::Merge]
            .map(|change| change(shard(5, Some("m"))));
        let confirmed = |now: Shard| {
            changes
                .each_ref()
                .map(|change| change.confirm(&now).is_some())
        };
        assert_eq!(confirmed(shard(6, Some("c"))), [true, false]);
        assert_eq!(confirmed(shard(6, None)), [false, true]);
        assert_eq!(
            confirmed(shard(6, Some("m"))),
            [false, false],
            "only the replicas have changed"
        );
        assert_eq!(
            confirmed(shard(4, Some("c"))),
            [false, false],
            "an old leader has replied"
        );
    }
}
