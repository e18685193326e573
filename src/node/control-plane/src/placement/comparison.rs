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
//!
//! A shard is compared in parts, each at a new timestamp. So no view stays open for long, and garbage collection continues.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};

use futures::future::try_join_all;
use tokio::time::{Duration, Instant, MissedTickBehavior};

use super::calls::{self, ComparedRecords};
use kvorum_node::member::Member;
use kvorum_platform::task::run_blocking;
use kvorum_replica::replica::Replica;
use kvorum_shard::{self as shard, RowsChecksum};
use kvorum_storage::mvcc;
use kvorum_types::{Error, KeyRange, NodeId, Result, ShardId};

/// The maximum time between two checks whether a comparison is due.
const MAX_TICK: Duration = Duration::from_secs(60);
/// The time limit for computing the checksum of one part of a replica.
const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a replica may take to apply its log up to the index of the comparison.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
/// After each page of rows, the thread that computes a checksum pauses for this multiple of the time that the
/// page has taken. It therefore needs at most a tenth of a core, and reads slowly from the disk.
const PAUSE_FACTOR: u32 = 9;

/// Once per `interval`, compares the replicas of each shard that this node leads.
pub async fn run(member: Weak<Member>, interval: Duration) {
    let mut due: HashMap<ShardId, Instant> = HashMap::new();
    let mut tick = tokio::time::interval(MAX_TICK.min(interval));
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        let Some(member) = member.upgrade() else { return };
        let led = member.replicas().all().into_iter().filter(|replica| replica.check_leads().is_ok());
        let led: Vec<_> = led.collect();
        let led_shards: HashSet<ShardId> = led.iter().map(|replica| replica.group().id()).collect();
        due.retain(|shard, _| led_shards.contains(shard));
        for replica in led {
            let shard = replica.group().id();
            // Begin at a random time, so that the comparisons of different shards are spread over the interval.
            let next = due.entry(shard).or_insert_with(|| Instant::now() + interval.mul_f64(rand::random()));
            if *next > Instant::now() {
                continue;
            }
            *next = Instant::now() + interval;
            if let Err(error) = find_diverged(&member, &replica).await {
                tracing::info!(%shard, %error, "the comparison of the replicas failed; the next attempt is in {interval:?}");
            }
        }
    }
}

/// Compares the replicas of a shard that this node leads, and marks those that have diverged.
async fn find_diverged(member: &Member, replica: &Replica) -> Result<()> {
    let (engine, range) =
        (replica.group().engine().clone(), replica.group().state().descriptor.range.clone());
    let divide =
        move || Ok(shard::parts(&range, shard::PART_BYTES, &|keys| mvcc::approximate_bytes(&*engine, keys)));
    let mut parts: Vec<KeyRange> = run_blocking("dividing a shard into parts", divide).await?;
    // Begin at a random part, so that repeated interruptions don't always leave out the same keys.
    let first = rand::random::<u32>() as usize % parts.len().max(1);
    parts.rotate_left(first);
    for part in parts {
        replica.check_leads()?;
        // The shard may have been split in the meantime.
        let Some(part) = part.intersect(&replica.group().state().descriptor.range) else { continue };
        if mark_diverged(member, replica, &part).await? {
            break;
        }
    }
    Ok(())
}

/// Marks the replicas that have diverged in `range`. Returns whether there are any.
async fn mark_diverged(member: &Member, replica: &Replica, range: &KeyRange) -> Result<bool> {
    let shard = replica.group().id();
    let Some(mut nodes) = diverged(&checksums(member, replica, range).await?) else {
        return Err(Error::unavailable("the replicas differ, but there is no majority with the same data"));
    };
    if nodes.is_empty() {
        return Ok(false);
    }
    // Confirm the result with a second comparison before a replica is replaced.
    let second = diverged(&checksums(member, replica, range).await?).unwrap_or_default();
    nodes.retain(|node| second.contains(node));
    for &node in &nodes {
        tracing::error!(%shard, %node, "a replica differs from the other replicas, and will be replaced");
        calls::DIVERGED.send(member.multiraft(), node, &shard, MARK_TIMEOUT).await?;
    }
    Ok(!nodes.is_empty())
}

/// Returns the nodes whose checksum differs from that of the majority, or `None` if there is no majority.
fn diverged(checksums: &[(NodeId, RowsChecksum)]) -> Option<Vec<NodeId>> {
    let count = |wanted: &RowsChecksum| checksums.iter().filter(|(_, found)| found == wanted).count();
    let (_, majority) = checksums.iter().find(|(_, found)| count(found) > checksums.len() / 2)?;
    Some(checksums.iter().filter(|(_, found)| found != majority).map(|(node, _)| *node).collect())
}

/// Returns the checksums of all voters.
async fn checksums(
    member: &Member,
    replica: &Replica,
    range: &KeyRange,
) -> Result<Vec<(NodeId, RowsChecksum)>> {
    let group = replica.group();
    // There are no locks at or below this timestamp. Determine the index afterwards: a replica that has
    // applied the log up to this index has also released all locks up to the timestamp.
    let at = replica.resolved_ts()?;
    let index = group.applied_index();
    let records = ComparedRecords { shard: group.id(), range: range.clone(), at, index };
    let ask = async |node: NodeId| {
        let reply = calls::CHECKSUM.send(member.multiraft(), node, &records, CHECKSUM_TIMEOUT).await?;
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
pub async fn answer_checksum(member: Arc<Member>, records: ComparedRecords) -> Result<RowsChecksum> {
    let replica = member.replica(records.shard)?;
    replica.group().wait_applied(records.index, CATCH_UP_TIMEOUT).await?;
    let protected = replica.context.gc_watermarks.protect(records.shard, records.at)?;
    let data = replica.group().replica();
    #[allow(clippy::disallowed_methods)] // In the simulation, computing takes no time, so the pause is zero.
    let compute = move || {
        let _protected = protected;
        let (state, view) = data.state_and_view(|range| range.covers(&records.range))?;
        shard::check_readable(&state, records.at)?;
        let mut began = Instant::now();
        shard::checksum_at(&*view, records.range, records.at, || {
            std::thread::sleep(began.elapsed() * PAUSE_FACTOR);
            began = Instant::now();
        })
    };
    replica.context.read_limits().checksums.run(compute).await
}

/// Answers [`calls::DIVERGED`].
pub async fn answer_diverged(member: Arc<Member>, shard: ShardId) -> Result<()> {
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
    fn replicas_diverge_from_the_majority() {
        let diverged = |hashes: &[u64]| {
            let sums =
                (1..).zip(hashes).map(|(id, hash)| (NodeId(id), RowsChecksum { rows: 1, hash: *hash }));
            super::diverged(&sums.collect::<Vec<_>>()).map(|nodes| nodes.iter().map(|node| node.0).collect())
        };
        assert_eq!(diverged(&[7, 7, 7]), Some(vec![]));
        assert_eq!(diverged(&[7, 8, 7]), Some(vec![2]));
        assert_eq!(diverged(&[9, 7, 8, 7, 7]), Some(vec![1, 3]));
        assert_eq!(diverged(&[7, 8]), None);
        assert_eq!(diverged(&[7, 8, 9]), None);
        assert_eq!(diverged(&[7]), Some(vec![]));
    }
}
