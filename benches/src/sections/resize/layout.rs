//! The nodes and shards of a cluster, as `kvorum cluster nodes` and `kvorum cluster shards` report them.

use std::fmt;

use serde::Deserialize;
use serde_json::Value;

use crate::Result;
use crate::servers::Servers;

#[derive(Deserialize)]
pub struct ClusterLayout {
    pub nodes: Vec<NodeLayout>,
    /// The next steps of the placement driver.
    next: Vec<Value>,
    #[serde(skip)]
    pub shards: Vec<ShardLayout>,
}

#[derive(Deserialize)]
pub struct NodeLayout {
    pub id: u64,
    pub leaders: u32,
    pub down_ms: Option<u64>,
    store_bytes: u64,
}

#[derive(Deserialize)]
pub struct ShardLayout {
    pub id: u64,
    pub leader: Option<u64>,
    /// The nodes with voting replicas.
    pub replicas: Vec<u64>,
    pub size_bytes: u64,
    pub changing: bool,
    learners: Vec<u64>,
    last_error: Option<String>,
}

impl ClusterLayout {
    pub async fn read(servers: &Servers) -> Result<Self> {
        let list = |what: &'static str| ["cluster", what, "--output", "json", "--deadline", "60s"];
        let mut layout: Self = serde_json::from_str(&servers.output_of(&list("nodes")).await?)?;
        for line in servers.output_of(&list("shards")).await?.lines() {
            layout.shards.push(serde_json::from_str(line)?);
        }
        Ok(layout)
    }

    /// Returns whether no change is in progress or planned.
    pub fn is_quiet(&self) -> bool {
        self.next.is_empty()
            && self
                .shards
                .iter()
                .all(|shard| shard.leader.is_some() && !shard.changing && shard.learners.is_empty())
    }

    fn data_bytes(&self, node: u64) -> u64 {
        self.shards
            .iter()
            .filter(|shard| shard.replicas.contains(&node))
            .map(|shard| shard.size_bytes)
            .sum()
    }

    /// Returns the largest difference between the data of a node and the average, as a percentage of the average.
    pub fn imbalance_percent(&self) -> f64 {
        let sizes: Vec<f64> = self
            .nodes
            .iter()
            .map(|node| self.data_bytes(node.id) as f64)
            .collect();
        let average = sizes.iter().sum::<f64>() / sizes.len() as f64;
        100.0
            * sizes
                .iter()
                .map(|size| (size - average).abs())
                .fold(0.0, f64::max)
            / average
    }
}

impl fmt::Display for ClusterLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let changing = self.shards.iter().filter(|shard| shard.changing).count();
        let data: Vec<u64> = self
            .nodes
            .iter()
            .map(|node| self.data_bytes(node.id) >> 20)
            .collect();
        let files: Vec<u64> = self
            .nodes
            .iter()
            .map(|node| node.store_bytes >> 20)
            .collect();
        let led: Vec<u32> = self.nodes.iter().map(|node| node.leaders).collect();
        write!(
            f,
            "{} shards, {changing} changing; data {data:?} MiB, files {files:?} MiB, leads {led:?}",
            self.shards.len()
        )?;
        match self
            .shards
            .iter()
            .find_map(|shard| shard.last_error.as_ref())
        {
            Some(error) => write!(f, "; a change has failed: {error}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_with_too_little_data_counts_as_an_imbalance() {
        let node = |id| NodeLayout {
            id,
            leaders: 0,
            down_ms: None,
            store_bytes: 0,
        };
        let shard = |replicas, size_bytes| ShardLayout {
            id: 0,
            leader: None,
            replicas,
            size_bytes,
            changing: false,
            learners: Vec::new(),
            last_error: None,
        };
        let shards = vec![shard(vec![1, 2, 3], 70), shard(vec![1, 2], 45)];
        let layout = ClusterLayout {
            nodes: (1..=3).map(node).collect(),
            next: Vec::new(),
            shards,
        };
        assert_eq!(layout.imbalance_percent(), 30.0);
    }
}
