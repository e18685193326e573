//! Comparison of replicas, using `kvorum checksum`.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::TestCluster;
use super::status::replicas_per_shard;
use super::tools::{HarnessError, Result, failure, output};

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

/// The output of `kvorum checksum --output json`.
#[derive(Deserialize)]
struct ChecksumOutput {
    shards: Vec<ShardComparison>,
}

#[derive(Deserialize)]
struct ShardComparison {
    shard: u64,
    verdict: String,
    replicas: Vec<ReplicaChecksum>,
}

#[derive(Deserialize)]
struct ReplicaChecksum {
    node: u64,
    applied_index: u64,
    rows: u64,
    rows_checksum: String,
    running: String,
}

impl TestCluster {
    /// Compares the replicas of each shard once they have applied the same log index. There must be no
    /// concurrent writes.
    ///
    /// # Errors
    ///
    /// Returns an error if the `kvorum` command cannot be executed.
    pub async fn compare_replicas(&self) -> Result<ReplicaComparison> {
        let server = self.settings.server.to_string_lossy().into_owned();
        let nodes = self.addresses().join(",");
        let arguments =
            "checksum --wait 60s --deadline 60s --output json --endpoints".split(' ').map(str::to_owned);
        let arguments: Vec<String> = arguments.chain([nodes]).collect();
        let compare = move || output(&server, &arguments.iter().map(String::as_str).collect::<Vec<_>>(), "");
        let done = tokio::task::spawn_blocking(compare).await;
        let done =
            done.map_err(|error| HarnessError::Other(format!("the comparison was cancelled: {error}")))??;
        let (shards, replicas) = (self.min_shards(), replicas_per_shard(self.len()));
        Ok(evaluate(&String::from_utf8_lossy(&done.stdout), &failure(&done), shards, replicas))
    }
}

/// Evaluates the output of `kvorum checksum`. `status` describes how the command exited. The replicas are
/// equal only if there are at least `shards` shards, each with exactly `replicas` replicas.
fn evaluate(json: &str, status: &str, shards: usize, replicas: usize) -> ReplicaComparison {
    let Ok(checksums) = serde_json::from_str::<ChecksumOutput>(json) else {
        return ReplicaComparison::Incomparable(format!("kvorum checksum: {status}"));
    };
    let table = table(&checksums);
    let with_verdict = |verdict: &str| checksums.shards.iter().find(|shard| shard.verdict == verdict);
    if with_verdict("differ").is_some() {
        return ReplicaComparison::Differ(format!("replicas with the same applied index differ:\n{table}"));
    }
    let incomplete = checksums.shards.iter().find(|shard| shard.replicas.len() != replicas);
    let why = if let Some(shard) = checksums.shards.iter().find(|shard| shard.verdict != "equal") {
        format!("the replicas of shard {} are {} after a minute", shard.shard, shard.verdict)
    } else if checksums.shards.len() < shards {
        format!("there are checksums of {} shards; expected {shards}", checksums.shards.len())
    } else if let Some(shard) = incomplete {
        format!("there are {} checksums of shard {}; expected {replicas}", shard.replicas.len(), shard.shard)
    } else {
        return ReplicaComparison::Equal;
    };
    ReplicaComparison::Incomparable(format!("{why}:\n{table}"))
}

/// Returns a table with one line for each replica.
fn table(checksums: &ChecksumOutput) -> String {
    let mut lines = BTreeMap::new();
    for ShardComparison { shard, verdict, replicas } in &checksums.shards {
        for ReplicaChecksum { node, applied_index, rows, rows_checksum, running } in replicas {
            let line = format!(
                "shard {shard} ({verdict}), node ID {node}: index {applied_index}, {rows} rows, checksum \
                 {rows_checksum}, running {running}"
            );
            lines.insert((*shard, *node), line);
        }
    }
    lines.into_values().collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the output of `kvorum checksum` for a cluster with one shard.
    fn output_for(verdict: &str, replicas: &[(u64, &str)]) -> String {
        let replicas: Vec<String> = (1..)
            .zip(replicas)
            .map(|(node, (index, sum))| {
                format!(
                    r#"{{"node":{node},"applied_index":{index},"rows":4,"rows_checksum":"{sum}","running":"00"}}"#
                )
            })
            .collect();
        let shard = format!(r#"{{"shard":1,"verdict":"{verdict}","replicas":[{}]}}"#, replicas.join(","));
        format!(r#"{{"equal":{},"shards":[{shard}]}}"#, verdict == "equal")
    }

    #[test]
    fn only_different_checksums_at_the_same_index_differ() {
        let equal = output_for("equal", &[(5, "aa"), (5, "aa"), (5, "aa")]);
        assert_eq!(evaluate(&equal, "exit status: 0", 1, 3), ReplicaComparison::Equal);
        let differ = output_for("differ", &[(5, "aa"), (5, "bb"), (5, "aa")]);
        let ReplicaComparison::Differ(table) = evaluate(&differ, "exit status: 1", 1, 3) else {
            panic!("{differ}")
        };
        assert!(table.contains("shard 1 (differ), node ID 2: index 5, 4 rows, checksum bb"), "{table}");
        let behind = output_for("behind", &[(5, "aa"), (4, "bb"), (5, "aa")]);
        let ReplicaComparison::Incomparable(why) = evaluate(&behind, "exit status: 1", 1, 3) else {
            panic!("{behind}")
        };
        assert!(why.contains("shard 1 are behind") && why.contains("node ID 2: index 4"), "{why}");
        let ReplicaComparison::Incomparable(why) = evaluate("", "exit status: 3: node 2 is down", 1, 3)
        else {
            panic!()
        };
        assert!(why.contains("node 2 is down"), "{why}");
    }

    #[test]
    fn missing_checksums_are_detected() {
        let two = output_for("equal", &[(5, "aa"), (5, "aa")]);
        assert_eq!(evaluate(&two, "exit status: 0", 1, 2), ReplicaComparison::Equal);
        for (shards, replicas, arguments) in
            [(1, 3, "2 checksums of shard 1"), (2, 2, "checksums of 1 shards")]
        {
            let ReplicaComparison::Incomparable(why) = evaluate(&two, "exit status: 0", shards, replicas)
            else {
                panic!()
            };
            assert!(why.contains(arguments), "{why}");
        }
    }
}
