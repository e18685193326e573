//! Comparison of the checksums of replicas.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use kvorum_protocol::v1::{ChecksumRequest, ReplicaChecksum};

use super::placement::connect;
use super::status::replicas_per_shard;
use super::tools::Result;
use super::{POLL_INTERVAL, TestCluster};

/// How long the replicas may take to reach the same log index.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of comparing the replicas of all shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReplicaComparison {
    Equal,
    /// The replicas of a shard contain different data, although they have applied the same log index. The
    /// string is a table of all replicas.
    Differ(String),
    /// The replicas cannot be compared. Contains the reason and, if available, a table of all replicas.
    Incomparable(String),
}

impl TestCluster {
    /// Compares the replicas of each shard once they have applied the same log index. There must be no
    /// concurrent writes.
    pub async fn compare_replicas(&self) -> ReplicaComparison {
        let until = Instant::now() + TIMEOUT;
        loop {
            let comparison = match try_join_all((0..self.len()).map(|node| self.checksums(node)))
                .await
            {
                Ok(nodes) => evaluate(&nodes, self.min_shards(), replicas_per_shard(self.len())),
                Err(error) => ReplicaComparison::Incomparable(error.to_string()),
            };
            if !matches!(comparison, ReplicaComparison::Incomparable(_)) || Instant::now() >= until
            {
                return comparison;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn checksums(&self, node: usize) -> Result<Vec<ReplicaChecksum>> {
        let mut client = connect(&self.address(node), TIMEOUT).await?;
        Ok(client
            .checksum(ChecksumRequest::default())
            .await?
            .into_inner()
            .replicas)
    }
}

/// `nodes` contains the checksums of each node. The replicas are equal only if there are at least `min_shards` shards,
/// each with exactly `replicas` replicas.
fn evaluate(
    nodes: &[Vec<ReplicaChecksum>],
    min_shards: usize,
    replicas: usize,
) -> ReplicaComparison {
    let mut shards: BTreeMap<u64, Vec<&ReplicaChecksum>> = BTreeMap::new();
    for replica in nodes.iter().flatten() {
        shards.entry(replica.shard).or_default().push(replica);
    }
    let pairs = || {
        nodes
            .iter()
            .flatten()
            .flat_map(|one| shards[&one.shard].iter().map(move |other| (one, *other)))
    };
    let content = |one: &ReplicaChecksum| (one.running, one.rows_checksum, one.rows);
    let table = table(nodes);
    if let Some((one, _)) =
        pairs().find(|(a, b)| a.applied_index == b.applied_index && content(a) != content(b))
    {
        return ReplicaComparison::Differ(format!(
            "replicas of shard {} differ at the same index:\n{table}",
            one.shard
        ));
    }
    let why = if let Some((one, _)) = pairs().find(|(a, b)| a.applied_index != b.applied_index) {
        format!("replicas of shard {} are behind after a minute", one.shard)
    } else if shards.len() < min_shards {
        format!(
            "there are checksums of {} shards; expected {min_shards}",
            shards.len()
        )
    } else if let Some((shard, found)) = shards.iter().find(|(_, found)| found.len() != replicas) {
        format!(
            "there are {} checksums of shard {shard}; expected {replicas}",
            found.len()
        )
    } else {
        return ReplicaComparison::Equal;
    };
    ReplicaComparison::Incomparable(format!("{why}:\n{table}"))
}

/// Returns a table with one line for each replica.
fn table(nodes: &[Vec<ReplicaChecksum>]) -> String {
    let mut lines = BTreeMap::new();
    for (node, replicas) in (1..).zip(nodes) {
        for ReplicaChecksum {
            shard,
            applied_index,
            rows,
            rows_checksum,
            running,
            ..
        } in replicas
        {
            let line = format!(
                "shard {shard}, node {node}: index {applied_index}, {rows} rows, checksum {rows_checksum:x}, running {running:x}"
            );
            lines.insert((*shard, node), line);
        }
    }
    lines.into_values().collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares the replicas of one shard. Each of them is given by its applied index and its checksum.
    fn compared(found: &[(u64, u64)], min_shards: usize, replicas: usize) -> String {
        let node = |&(applied_index, rows_checksum): &(u64, u64)| {
            vec![ReplicaChecksum {
                shard: 1,
                applied_index,
                rows_checksum,
                ..ReplicaChecksum::default()
            }]
        };
        format!(
            "{:?}",
            evaluate(
                &found.iter().map(node).collect::<Vec<_>>(),
                min_shards,
                replicas
            )
        )
    }

    #[test]
    fn only_different_checksums_at_the_same_index_differ() {
        assert_eq!(compared(&[(5, 7); 3], 1, 3), "Equal");
        let differ = compared(&[(4, 6), (5, 8), (5, 7)], 1, 3);
        assert!(
            differ.starts_with("Differ") && differ.contains("node 2: index 5, 0 rows, checksum 8"),
            "{differ}"
        );
        let behind = compared(&[(5, 7), (4, 8), (5, 7)], 1, 3);
        assert!(
            behind.starts_with("Incomparable") && behind.contains("shard 1 are behind"),
            "{behind}"
        );
    }

    #[test]
    fn missing_checksums_are_detected() {
        assert_eq!(compared(&[(5, 7); 2], 1, 2), "Equal");
        assert!(compared(&[(5, 7); 2], 1, 3).contains("2 checksums of shard 1"));
        assert!(compared(&[(5, 7); 2], 2, 2).contains("checksums of 1 shards"));
    }
}
