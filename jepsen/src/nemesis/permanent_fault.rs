//! The liveness mode: a fault that doesn't end until the healthy majority has shown progress.
//!
//! All other checks accept a cluster that does nothing during a fault. Here, one node or some links fail in a healthy
//! cluster, and a client of each healthy node must succeed again soon, and then again and again. The idea is from
//! [TigerBeetle's simulator](https://tigerbeetle.com/blog/2023-07-06-simulation-testing-for-liveness/).
//!
//! In each round, a client writes and reads every shard, commits a transaction over all of them, and waits until a
//! subscription has passed this commit. It only deletes keys that don't exist, so only subscribers see its writes.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kvorum::Client;
use kvorum::client::{Change, ChangeEvent, Since, SubscribeOptions};
use kvorum_types::{Error, Expect, KeyRange};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, interval, sleep_until};

use super::context::{FaultContext, NodeList, blocking, find_leader, no_target};
use super::partitions::{self, PacketList};
use super::schedule::LeaderRole;
use super::{incidents, replicas};
use crate::hosts::{DiskFault, HarnessError, Partition, Result, TestCluster};

pub const NO_PROGRESS: &str = "no-progress";

/// The longest time without a successful round, from the start of the fault.
const MAX_GAP: Duration = Duration::from_secs(10);
/// Real machines can be busy.
const REAL_MAX_GAP: Duration = Duration::from_secs(20);
/// The fault lasts until a round has succeeded that began this late. By then, the nodes have noticed the fault.
const OBSERVATION: Duration = Duration::from_secs(7);
/// Earlier rounds continue, so a slow round counts, too.
const ROUND_INTERVAL: Duration = Duration::from_millis(1500);
/// A transaction with few keys covers the path between any two leaders.
const MAX_SHARDS: usize = 16;
/// A part of each key that a round deletes.
const KEY_MARKER: &str = "\0\0progress";

/// Returns whether an event is the transaction of a round. It belongs to no workload.
pub fn is_liveness_probe(event: &ChangeEvent) -> bool {
    let ChangeEvent::Changes(changes) = event else {
        return false;
    };
    let is_probe = |change: &Change| {
        change.value.is_none() && String::from_utf8_lossy(&change.key).contains(KEY_MARKER)
    };
    !changes.changes.is_empty() && changes.changes.iter().all(is_probe)
}

#[derive(Clone, Debug)]
enum PermanentFault {
    Kill(usize),
    Pause(usize),
    FullDisk(usize),
    SickDisk(usize, DiskFault),
    CutLinks(Partition),
}

impl PermanentFault {
    /// `nodes` are in random order. The first one is the node that fails.
    fn choose(nodes: &[usize], rng: &mut SmallRng) -> Self {
        match rng.random_range(0..12) {
            0 => Self::Kill(nodes[0]),
            1 => Self::Pause(nodes[0]),
            2 => Self::FullDisk(nodes[0]),
            3 => Self::SickDisk(nodes[0], DiskFault::StoreHangs),
            4 => Self::SickDisk(nodes[0], DiskFault::LogHangs),
            5 => Self::SickDisk(nodes[0], DiskFault::Crawls),
            6..=8 => Self::CutLinks(partitions::between(&nodes[..1], &nodes[1..2])),
            // Any of the directions to and from one node. Together, these are all patterns that leave a link intact.
            _ => {
                let directions = partitions::between(&nodes[..1], &nodes[1..3]).into_iter();
                let pattern = rng.random_range(1..16);
                Self::CutLinks(
                    directions
                        .enumerate()
                        .filter(|(bit, _)| pattern >> bit & 1 == 1)
                        .map(|(_, cut)| cut)
                        .collect(),
                )
            }
        }
    }

    fn is_healthy(&self, node: usize, nodes: usize) -> bool {
        match self {
            Self::Kill(sick)
            | Self::Pause(sick)
            | Self::FullDisk(sick)
            | Self::SickDisk(sick, _) => node != *sick,
            Self::CutLinks(cut) => {
                let is_linked =
                    |other| !cut.contains(&(node, other)) && !cut.contains(&(other, node));
                (0..nodes).any(|other| other != node && is_linked(other))
            }
        }
    }

    fn describe(&self, is_simulated: bool) -> String {
        match self {
            Self::Kill(node) => format!("killed: {}", NodeList(&[*node])),
            Self::Pause(node) => format!("paused: {}", NodeList(&[*node])),
            Self::FullDisk(node) => format!("disk full: {}", NodeList(&[*node])),
            Self::SickDisk(node, fault) if is_simulated => {
                format!("sick disk ({fault:?}): {}", NodeList(&[*node]))
            }
            Self::SickDisk(node, _) => format!("disk frozen: {}", NodeList(&[*node])),
            Self::CutLinks(cut) => format!("packets dropped: {}", PacketList(cut)),
        }
    }

    fn begin(self, id: u64, cluster: &TestCluster) -> Result<()> {
        match self {
            Self::Kill(node) => cluster.kill(node),
            Self::Pause(node) => cluster.pause(node),
            Self::FullDisk(node) => cluster.fill_disk(node),
            Self::SickDisk(node, fault) => cluster.set_disk_fault(node, Some(fault)),
            Self::CutLinks(cut) => cluster.partition(id, cut),
        }
    }

    fn end(self, id: u64, cluster: &TestCluster) -> Result<()> {
        match self {
            Self::Kill(node) => cluster.restart(node),
            Self::Pause(node) => cluster.resume(node),
            Self::FullDisk(node) => cluster.free_disk(node),
            Self::SickDisk(node, _) => cluster.set_disk_fault(node, None),
            Self::CutLinks(_) => cluster.heal_partition(id),
        }
    }
}

pub(super) async fn inject(
    id: u64,
    seed: u64,
    stalls_leader: bool,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let cluster = &context.cluster;
    replicas::wait_in_place(context, until).await?;
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut nodes: Vec<usize> = (0..cluster.len()).collect();
    nodes.shuffle(&mut rng);
    if stalls_leader || rng.random() {
        let role = if rng.random() {
            LeaderRole::System
        } else {
            LeaderRole::Coordinator
        };
        let leader = find_leader(context, role, until).await?;
        nodes.sort_by_key(|node| *node != leader);
    }
    let fault = if stalls_leader {
        PermanentFault::SickDisk(nodes[0], DiskFault::StoreHangs)
    } else {
        PermanentFault::choose(&nodes, &mut rng)
    };
    let is_simulated = context.simulator.is_some();
    *what = fault.describe(is_simulated);

    let max_gap = if is_simulated { MAX_GAP } else { REAL_MAX_GAP };
    let mut clients = Vec::new();
    for node in (0..cluster.len()).filter(|node| fault.is_healthy(*node, cluster.len())) {
        clients.push((
            node,
            cluster
                .client(node, max_gap)
                .await
                .map_err(|error| no_target(&error.message))?,
        ));
    }
    let beginning = fault.clone();
    blocking(context, move |cluster| beginning.begin(id, cluster)).await?;
    let outcomes = join_all(
        clients
            .iter()
            .map(|(node, client)| watch_progress(*node, client, max_gap)),
    )
    .await;
    blocking(context, move |cluster| fault.end(id, cluster)).await?;

    let longest_gap = outcomes
        .into_iter()
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .max()
        .unwrap_or_default();
    *what = format!(
        "{what}; at most {:.1} s without progress",
        longest_gap.as_secs_f64()
    );
    incidents::recover(context, None).await
}

/// Returns the longest time without a successful round.
async fn watch_progress(node: usize, client: &Client, max_gap: Duration) -> Result<Duration> {
    let began = Instant::now();
    let mut last_success = began;
    let mut longest_gap = Duration::ZERO;
    let mut last_error = "no round has ended".to_owned();
    let mut timer = interval(ROUND_INTERVAL);
    let mut rounds = FuturesUnordered::new();
    loop {
        tokio::select! {
            started = timer.tick() => rounds.push(async move { (started, round(client).await) }),
            Some((started, result)) = rounds.next() => match result {
                Ok(()) => {
                    longest_gap = longest_gap.max(last_success.elapsed());
                    last_success = Instant::now();
                    if started >= began + OBSERVATION {
                        return Ok(longest_gap);
                    }
                }
                Err(error) => last_error = error.to_string(),
            },
            () = sleep_until(last_success + max_gap) => {
                return Err(HarnessError::NoProgress(format!(
                    "a client of node {} has had no success for {max_gap:?}, from {:.1?} after the start of the fault: \
                     {last_error}",
                    node + 1,
                    last_success - began
                )));
            }
        }
    }
}

async fn round(client: &Client) -> Result<(), Error> {
    let suffix = format!("{KEY_MARKER}{:016x}", rand::random::<u64>());
    let shards = client
        .connection()
        .shared
        .map
        .router()
        .split_by_shard(&KeyRange::all());
    let keys: Vec<Vec<u8>> = shards
        .iter()
        .take(MAX_SHARDS)
        .map(|range| [&range.start[..], suffix.as_bytes()].concat())
        .collect();
    let write_and_read = async |key| {
        client.compare_and_swap(key, Expect::Present, None).await?;
        client.get(key).await
    };
    futures::future::try_join_all(keys.iter().map(write_and_read)).await?;
    let keys = &keys;
    let committed =
        client.transact(|txn| async move { keys.iter().try_for_each(|key| txn.delete(key)) });
    let commit_ts = committed.await?.commit_ts;

    let ranges = keys
        .iter()
        .map(|key| KeyRange::single(key.clone().into()))
        .collect();
    let mut stream = client
        .subscribe(SubscribeOptions::ranges(ranges).since(Since::Timestamp(commit_ts.prev())))?;
    stream.request_progress(commit_ts);
    loop {
        if matches!(stream.recv().await?.event, ChangeEvent::Progress(ts) if ts >= commit_ts) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_pattern_of_cut_links_that_leaves_a_majority_occurs() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut patterns = BTreeSet::new();
        for _ in 0..5000 {
            let mut nodes = [0, 1, 2];
            nodes.shuffle(&mut rng);
            let fault = PermanentFault::choose(&nodes, &mut rng);
            assert!(
                (0..3).filter(|node| fault.is_healthy(*node, 3)).count() >= 2,
                "{fault:?}"
            );
            if let PermanentFault::CutLinks(cut) = fault {
                patterns.insert(cut);
            }
        }
        // Of the 63 patterns, 27 damage all three links.
        assert_eq!(patterns.len(), 63 - 27);
    }
}
