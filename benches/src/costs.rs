//! The work that the nodes of a cluster do for each operation.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::Result;
use crate::servers::{Servers, find_metric};

/// The costs of one operation. `None` means unknown.
#[derive(Clone, Copy, Serialize, Debug)]
pub struct Costs {
    pub busiest_cpu_us: Option<f64>,
    pub entries: Option<f64>,
    pub messages: Option<f64>,
    pub syncs: Option<f64>,
}

/// The CPU time and the metrics of each node at one moment.
pub struct NodeCounters {
    cpu: Vec<Duration>,
    /// Empty for etcd.
    metrics: Vec<String>,
}

impl NodeCounters {
    pub async fn read(servers: &Servers) -> Result<Self> {
        let mut metrics = Vec::new();
        for at in 0..servers.endpoints.len() {
            metrics.push(servers.metrics_text(at).await?);
        }
        Ok(Self {
            cpu: servers.cpu_times()?,
            metrics,
        })
    }

    pub fn costs_since(&self, before: &Self, ops: u64) -> Costs {
        let per_op = |total: Option<u64>| {
            if ops == 0 {
                return None;
            }
            Some(total? as f64 / ops as f64)
        };
        let increase = |name: &str| self.total(name)?.checked_sub(before.total(name)?);
        let cpu = self
            .cpu
            .iter()
            .zip(&before.cpu)
            .map(|(new, old)| new.saturating_sub(*old));
        Costs {
            busiest_cpu_us: per_op(cpu.max().map(|cpu| cpu.as_micros() as u64)),
            entries: per_op(self.entries_since(before)),
            messages: per_op(increase("kvorum_peer_messages_total")),
            syncs: per_op(increase("kvorum_log_syncs_total")),
        }
    }

    fn total(&self, name: &str) -> Option<u64> {
        if self.metrics.is_empty() {
            return None;
        }
        self.metrics
            .iter()
            .map(|text| find_metric(text, name))
            .sum()
    }

    fn entries_since(&self, before: &Self) -> Option<u64> {
        let new = self.last_indexes()?;
        let old = before.last_indexes()?;
        if new.is_empty() || !new.keys().eq(old.keys()) {
            return None;
        }
        new.values()
            .zip(old.values())
            .map(|(new, old)| new.checked_sub(*old))
            .sum()
    }

    /// Returns the highest log index among the replicas of each shard.
    fn last_indexes(&self) -> Option<BTreeMap<&str, u64>> {
        let mut indexes: BTreeMap<&str, u64> = BTreeMap::new();
        let lines = self.metrics.iter().flat_map(|text| text.lines());
        for series in lines.filter_map(|line| line.strip_prefix("kvorum_replica_last_log_index{")) {
            let (shard, index) = series.split_once("} ")?;
            let highest = indexes.entry(shard).or_default();
            *highest = index.parse::<u64>().ok()?.max(*highest);
        }
        Some(indexes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(shard: u64, nodes: [u64; 2]) -> NodeCounters {
        let index = format!("kvorum_replica_last_log_index{{shard=\"{shard}\"}}");
        NodeCounters {
            cpu: nodes.map(Duration::from_micros).into(),
            metrics: nodes
                .map(|count| format!("{index} {count}\nkvorum_log_syncs_total {count}\n"))
                .into(),
        }
    }

    #[test]
    fn entries_count_once_and_missing_metrics_are_unknown() {
        let before = counters(1, [10, 0]);
        let Costs {
            busiest_cpu_us,
            entries,
            messages,
            syncs,
        } = counters(1, [30, 30]).costs_since(&before, 10);
        assert_eq!(
            [busiest_cpu_us, entries, messages, syncs],
            [Some(3.0), Some(2.0), None, Some(5.0)]
        );
        assert_eq!(
            counters(2, [30, 30]).costs_since(&before, 10).entries,
            None,
            "other shards"
        );
    }
}
