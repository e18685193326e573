//! Compares the replicas of each shard in the background.
//!
//! All replicas apply the same commands, so they should always have the same data. A defect in the hardware or
//! in kvorum can nevertheless change the data of one replica. To find such a replica, the leader of each shard
//! regularly chooses a timestamp, and all replicas compute a checksum of the records that existed at this time:
//!
//! ```text
//! node 1 (leader)    4f2a
//! node 2             4f2a
//! node 3             93b1    has diverged
//! ```
//!
//! If a majority of the replicas agrees, the others have diverged. They no longer serve reads, and the placement
//! driver replaces them. Log entries that they have stored still count, because only the applied data is wrong.
//! Without a majority, the shard is [disputed](super::disputes).
//!
//! A shard is compared in parts, each at a new timestamp. So no view stays open for long, and garbage collection continues.
//! After an error, the comparison pauses, continues with the next part, and repeats the failed one at the end.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};

use futures::future::try_join_all;
use tokio::time::{Duration, Instant, MissedTickBehavior};

use super::calls::{self, ComparedRecords};
use super::disputes;
use crate::tuning;
use kvorum_member::Member;
use kvorum_multiraft::MultiRaft;
use kvorum_platform::task::run_blocking;
use kvorum_replica::replica::Replica;
use kvorum_rows::mvcc;
use kvorum_shard::tuning::PART_BYTES;
use kvorum_shard::{self as shard, RowsChecksum};
use kvorum_types::{Error, KeyRange, NodeId, Result, ShardId};

/// The progress of one comparison of a shard.
struct ComparisonRound {
    /// When the next round replaces this one.
    end: Instant,
    /// The parts that have not been compared.
    parts: VecDeque<KeyRange>,
    /// `None` if the last part has succeeded.
    failure: Option<PartFailure>,
}

#[derive(Clone, Copy)]
struct PartFailure {
    at: Instant,
    /// The time from the failure until the next part.
    pause: Duration,
}

/// The result of comparing one part of a shard.
enum PartVerdict {
    /// No difference was found in two consecutive comparisons.
    Equal,
    /// Replicas have been marked as diverged or disputed.
    Differ,
}

impl ComparisonRound {
    fn new(parts: Vec<KeyRange>, end: Instant) -> Self {
        Self {
            end,
            parts: parts.into(),
            failure: None,
        }
    }

    fn next_part(&mut self, now: Instant) -> Option<KeyRange> {
        if let Some(failure) = self.failure
            && now < failure.at + failure.pause
        {
            return None;
        }
        self.parts.pop_front()
    }

    /// Postpones a part that has failed. Returns the pause before the next part.
    fn postpone(&mut self, part: KeyRange, now: Instant, interval: Duration) -> Duration {
        let pause = match self.failure {
            Some(previous) => previous.pause * 2,
            None => interval / tuning::COMPARISON_RETRY_DIVISOR,
        };
        self.parts.push_back(part);
        self.failure = Some(PartFailure { at: now, pause });
        pause
    }
}

/// Once per `interval`, compares the replicas of each shard that this node leads.
pub(super) async fn run(member: Weak<Member>, interval: Duration) {
    let mut rounds: HashMap<ShardId, ComparisonRound> = HashMap::new();
    let mut tick = tokio::time::interval(tuning::MAX_COMPARISON_TICK.min(interval));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(member) = member.upgrade() else {
            return;
        };

        // Forget the shards that this node no longer leads, or that are known to differ.
        let mut led = member.replicas().all();
        led.retain(|replica| {
            replica.check_leads().is_ok() && !replica.group().replica().is_disputed()
        });
        let led_shards: HashSet<ShardId> = led.iter().map(|replica| replica.group().id()).collect();
        rounds.retain(|shard, _| led_shards.contains(shard));

        for replica in led {
            let shard = replica.group().id();
            // For a new shard, insert a round without parts that ends at a random time. The first real round begins
            // then, so the comparisons of different shards are spread over the interval.
            let round = rounds.entry(shard).or_insert_with(|| {
                let first_at = Instant::now() + interval.mul_f64(kvorum_platform::random());
                ComparisonRound::new(Vec::new(), first_at)
            });
            find_diverged(member.multiraft(), &replica, round, interval).await;
        }
    }
}

/// Compares all parts of a shard, and marks the replicas that differ. Does nothing unless this node leads the shard.
///
/// # Errors
///
/// `Unavailable` if a replica can't be compared.
pub async fn compare_now(member: &Member, shard: ShardId) -> Result<()> {
    let replica = member.replica(shard)?;
    if !replica.is_leader() || replica.group().replica().is_disputed() {
        return Ok(());
    }
    for part in parts_of(&replica).await? {
        if let PartVerdict::Differ = compare_part(member.multiraft(), &replica, &part).await? {
            break;
        }
    }
    Ok(())
}

/// Compares the parts of a shard that are due, and marks the replicas that have diverged.
async fn find_diverged(
    multiraft: &MultiRaft,
    replica: &Replica,
    round: &mut ComparisonRound,
    interval: Duration,
) {
    let shard = replica.group().id();

    // Begin the next round when this one has ended.
    if round.end <= Instant::now() {
        if !round.parts.is_empty() {
            tracing::warn!(%shard, parts = round.parts.len(), "parts of the replicas could not be compared in {interval:?}");
        }
        match parts_of(replica).await {
            Ok(parts) => *round = ComparisonRound::new(parts, Instant::now() + interval),
            Err(error) => {
                tracing::info!(%shard, %error, "can't begin to compare the replicas; retrying")
            }
        }
    }

    // Compare until no part is left, or until an error causes a pause.
    while replica.check_leads().is_ok()
        && let Some(part) = round.next_part(Instant::now())
    {
        // The shard may have been split in the meantime.
        let Some(part) = part.intersect(&replica.group().state().descriptor.range) else {
            continue;
        };
        match compare_part(multiraft, replica, &part).await {
            // The marked replicas serve no reads, so their other parts don't matter.
            Ok(PartVerdict::Differ) => round.parts.clear(),
            Ok(PartVerdict::Equal) => round.failure = None,
            Err(error) => {
                let pause = round.postpone(part, Instant::now(), interval);
                tracing::info!(%shard, %error, "the comparison of the replicas failed; it continues in {pause:?}");
            }
        }
    }
}

async fn parts_of(replica: &Replica) -> Result<Vec<KeyRange>> {
    let engine = replica.group().engine().clone();
    let range = replica.group().state().descriptor.range.clone();
    let divide = move || {
        Ok(shard::parts(&range, PART_BYTES, &|keys| {
            mvcc::approximate_bytes(&*engine, keys)
        }))
    };
    let mut parts: Vec<KeyRange> = run_blocking("dividing a shard into parts", divide).await?;
    // Begin at a random part, so that repeated interruptions don't always leave out the same keys.
    let first = kvorum_platform::random::<u32>() as usize % parts.len().max(1);
    parts.rotate_left(first);
    Ok(parts)
}

/// Compares the replicas in `range`, and marks those that differ from the majority, or all of them if there is none. A
/// difference counts only if a second comparison confirms it.
async fn compare_part(
    multiraft: &MultiRaft,
    replica: &Replica,
    range: &KeyRange,
) -> Result<PartVerdict> {
    let shard = replica.group().id();
    let first = diverged(&checksums(multiraft, replica, range).await?);
    if first.as_ref().is_some_and(Vec::is_empty) {
        return Ok(PartVerdict::Equal);
    }

    let second = diverged(&checksums(multiraft, replica, range).await?);
    let Some(mut nodes) = second else {
        disputes::declare(multiraft, replica.group()).await?;
        return Ok(PartVerdict::Differ);
    };
    if let Some(suspects) = first {
        nodes.retain(|node| suspects.contains(node));
    }
    if nodes.is_empty() {
        return Ok(PartVerdict::Equal);
    }

    for &node in &nodes {
        tracing::error!(%shard, %node, "a replica differs from the other replicas, and will be replaced");
        calls::DIVERGED
            .send(multiraft, node, &shard, tuning::COMPARISON_MARK_TIMEOUT)
            .await?;
    }
    Ok(PartVerdict::Differ)
}

/// Returns the nodes whose checksum differs from that of the majority, or `None` if there is no majority.
fn diverged(checksums: &[(NodeId, RowsChecksum)]) -> Option<Vec<NodeId>> {
    let count_equal = |wanted: &RowsChecksum| {
        checksums
            .iter()
            .filter(|(_, checksum)| checksum == wanted)
            .count()
    };
    let (_, majority) = checksums
        .iter()
        .find(|(_, checksum)| count_equal(checksum) > checksums.len() / 2)?;

    let mut nodes = Vec::new();
    for (node, checksum) in checksums {
        if checksum != majority {
            nodes.push(*node);
        }
    }
    Some(nodes)
}

/// Returns the checksums of all voters.
async fn checksums(
    multiraft: &MultiRaft,
    replica: &Replica,
    range: &KeyRange,
) -> Result<Vec<(NodeId, RowsChecksum)>> {
    let group = replica.group();
    // There are no locks at or below this timestamp. Determine the index afterwards: a replica that has
    // applied the log up to this index has also released all locks up to the timestamp.
    let at = replica.resolved_ts()?;
    let index = group.applied_index();
    let records = ComparedRecords {
        shard: group.id(),
        range: range.clone(),
        at,
        index,
    };
    let ask = async |node: NodeId| {
        let reply = calls::CHECKSUM
            .send(multiraft, node, &records, tuning::CHECKSUM_TIMEOUT)
            .await?;
        Ok::<_, Error>((node, reply))
    };
    try_join_all(group.members().voters.into_iter().map(ask)).await
}

/// Answers [`calls::CHECKSUM`].
///
/// # Errors
///
/// `Unavailable` if this node has no replica of the shard, or if the replica lags behind. `Moved` if the shard
/// no longer contains the whole range. `TooOld` if some of the records may have been deleted.
pub(super) async fn answer_checksum(
    member: Arc<Member>,
    records: ComparedRecords,
) -> Result<RowsChecksum> {
    let replica = member.replica(records.shard)?;
    replica
        .group()
        .wait_applied(records.index, tuning::COMPARISON_CATCH_UP_TIMEOUT)
        .await?;

    // Keep the versions at the timestamp from being deleted while they are read.
    let protected = replica
        .context
        .gc_watermarks
        .protect(records.shard, records.at)?;
    let data = replica.group().replica();

    // The thread sleeps after each page. In the simulation, computing takes no time, so this pause is zero.
    #[allow(clippy::disallowed_methods)]
    let compute = move || {
        let _protected = protected;
        let (state, view) = data.state_and_view(|range| range.covers(&records.range))?;
        shard::check_readable(&state, records.at)?;
        let mut began = Instant::now();
        shard::checksum_at(&*view, records.range, records.at, || {
            std::thread::sleep(began.elapsed() * tuning::COMPARISON_PAUSE_FACTOR);
            began = Instant::now();
        })
    };
    replica.context.read_limits().checksums.run(compute).await
}

/// Answers [`calls::DIVERGED`].
pub(super) async fn answer_diverged(member: Arc<Member>, shard: ShardId) -> Result<()> {
    let replica = member.replica(shard)?;
    let data = replica.group().replica();
    tracing::error!(%shard, "this replica differs from the other replicas, and no longer serves reads");
    run_blocking("marking a replica", move || data.set_diverged()).await?;
    replica.group().mark_active();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_part_is_retried_with_growing_pauses_and_does_not_block_the_others() {
        let start = Instant::now();
        let interval = Duration::from_secs(256);
        let parts = ["a", "b", "c"].map(KeyRange::prefix);
        let mut round = ComparisonRound::new(parts.to_vec(), start + interval);
        let mut attempts = Vec::new();
        for second in 0..10 {
            let now = start + Duration::from_secs(second);
            while let Some(part) = round.next_part(now) {
                attempts.push(format!("{}{second}", char::from(part.start[0])));
                if part == parts[0] {
                    round.postpone(part, now, interval);
                }
            }
        }
        assert_eq!(attempts, ["a0", "b1", "c1", "a1", "a3", "a7"]);
    }

    #[test]
    fn replicas_diverge_from_the_majority() {
        let diverged = |hashes: &[u64]| {
            let sums = (1..).zip(hashes).map(|(id, hash)| {
                (
                    NodeId(id),
                    RowsChecksum {
                        rows: 1,
                        hash: *hash,
                    },
                )
            });
            super::diverged(&sums.collect::<Vec<_>>())
                .map(|nodes| nodes.iter().map(|node| node.0).collect())
        };
        assert_eq!(diverged(&[7, 7, 7]), Some(vec![]));
        assert_eq!(diverged(&[7, 8, 7]), Some(vec![2]));
        assert_eq!(diverged(&[9, 7, 8, 7, 7]), Some(vec![1, 3]));
        assert_eq!(diverged(&[7, 8]), None);
        assert_eq!(diverged(&[7, 8, 9]), None);
        assert_eq!(diverged(&[7]), Some(vec![]));
    }
}
