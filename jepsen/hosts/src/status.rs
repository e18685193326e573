//! Bootstrapping a cluster, and checking its health and leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kvorum::Client;
use kvorum_protocol::v1::{GetStatusReply, InitRequest, ReplicaStatus, Shard};

use super::placement::connect;
use super::tools::{HarnessError, Result};
use super::{POLL_INTERVAL, TestCluster};

/// The time limit for a status request to one node.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1500);
/// The shard that stores the node registry and the shard map. Its leader issues all timestamps.
const SYSTEM_SHARD: u64 = 0;

impl TestCluster {
    /// Bootstraps the cluster, and waits until it is healthy.
    ///
    /// # Errors
    ///
    /// Returns an error if that takes longer than `within`.
    pub async fn bootstrap(&self, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        while let Err(error) = self.initialize(within).await {
            // Clients can connect only to an initialized cluster. If a client can connect, the initialization
            // has succeeded, and only its response was lost.
            if self.connect(STATUS_TIMEOUT).await.is_ok() {
                break;
            }
            if Instant::now() > until {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let remaining = until.saturating_duration_since(Instant::now());
        let observer = self.connect(remaining).await?;
        self.observer.get_or_init(|| async { observer }).await;
        self.wait_healthy(remaining).await
    }

    async fn initialize(&self, within: Duration) -> Result<()> {
        let split_keys = self
            .split_keys
            .iter()
            .map(|key| key.clone().into())
            .collect();
        let request = InitRequest {
            nodes: self.addresses(),
            split_keys,
            ..InitRequest::default()
        };
        connect(&self.address(0), within)
            .await?
            .init(request)
            .await?;
        Ok(())
    }

    async fn connect(&self, within: Duration) -> Result<Client> {
        Ok(Client::builder()
            .endpoints(self.addresses())
            .deadline(within)
            .connect()
            .await?)
    }

    /// Returns a client with its own connections. The client contacts node `first` before all other nodes.
    /// `deadline` applies to each of its requests.
    ///
    /// # Errors
    ///
    /// Returns an error if no node answers in time.
    pub async fn client(&self, first: usize, deadline: Duration) -> Result<Client, kvorum::Error> {
        let mut addresses = self.addresses();
        let count = addresses.len();
        addresses.rotate_left(first % count);
        Client::builder()
            .endpoints(addresses)
            .deadline(deadline)
            .connect()
            .await
    }

    /// Returns the status of each node; `None` if a node does not answer.
    pub async fn statuses(&self) -> Vec<Option<GetStatusReply>> {
        join_all((0..self.len()).map(|node| self.status(node))).await
    }

    /// Returns the status of a node; `None` if it does not answer.
    pub async fn status(&self, node: usize) -> Option<GetStatusReply> {
        self.observer
            .get()?
            .with_deadline(STATUS_TIMEOUT)
            .connection()
            .status(&self.address(node))
            .await
            .ok()
    }

    /// Returns the ID that the cluster has assigned to a node.
    ///
    /// # Errors
    ///
    /// Returns an error if the node does not answer, or is not a member.
    pub async fn id_of(&self, node: usize) -> Result<u64> {
        let id = self
            .status(node)
            .await
            .and_then(|status| status.node)
            .map(|node| node.id);
        id.filter(|id| *id != 0)
            .ok_or_else(|| HarnessError::was_down(node))
    }

    /// Returns how many entries have been appended to the Raft logs of a node's replicas.
    ///
    /// # Errors
    ///
    /// Returns an error if the node does not answer.
    pub async fn log_entries(&self, node: usize) -> Result<u64> {
        let status = self
            .status(node)
            .await
            .ok_or_else(|| HarnessError::was_down(node))?;
        Ok(status
            .replicas
            .iter()
            .map(|replica| replica.last_log_index)
            .sum())
    }

    /// Returns the first problem of the cluster, such as a node that does not answer or a shard without a
    /// leader. Returns `None` if the cluster is healthy.
    pub async fn problem(&self) -> Option<String> {
        problem(&self.statuses().await, self.min_shards())
    }

    /// Returns the minimum number of shards. Without split keys, one shard contains everything. With `n`
    /// split keys, there are `n + 1` shards for users' keys, and the system shard. The shards for indexes and
    /// sagas are not counted. Each requested merge may have removed one shard.
    pub(super) fn min_shards(&self) -> usize {
        match self.split_keys.len() {
            0 => 1,
            keys => (keys + 2)
                .saturating_sub(*self.requested_merges.lock())
                .max(1),
        }
    }

    /// Waits until the cluster is healthy.
    ///
    /// # Errors
    ///
    /// Returns an error with the last problem if that takes longer than `within`.
    pub async fn wait_healthy(&self, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        while let Some(problem) = self.problem().await {
            if Instant::now() > until {
                return Err(HarnessError::Other(format!(
                    "the cluster is not healthy after {within:?}: {problem}"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until a node serves requests. A decommissioned node that the cluster has removed would never do so, and
    /// therefore joins again as a new node.
    ///
    /// # Errors
    ///
    /// Returns an error if that takes longer than `within`.
    pub async fn wait_serving(&self, node: usize, within: Duration) -> Result<()> {
        let until = Instant::now() + within;
        while !self.serves(node).await {
            if self.is_leaving(node) {
                self.rejoin_removed().await?;
            }
            if Instant::now() > until {
                return Err(HarnessError::Other(format!(
                    "node {} does not serve requests after {within:?}",
                    node + 1
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether a node reports that it is ready.
    pub async fn serves(&self, node: usize) -> bool {
        self.status(node)
            .await
            .is_some_and(|status| status.is_ready())
    }

    /// Returns the leader of the system shard. If several nodes claim to be the leader, the one with the
    /// highest term is returned.
    pub async fn system_leader(&self) -> Option<usize> {
        self.leader(|replica| {
            replica
                .shard
                .as_ref()
                .is_some_and(|shard| shard.id == SYSTEM_SHARD)
        })
        .await
    }

    /// Returns the leader of the shard that contains `prefixed_key`, a key with its keyspace prefix.
    pub async fn leader_of(&self, prefixed_key: &[u8]) -> Option<usize> {
        self.leader(|replica| has_key(replica, prefixed_key)).await
    }

    /// Returns the running nodes with a replica that contains `prefixed_key`.
    pub async fn holders_of(&self, prefixed_key: &[u8]) -> Vec<usize> {
        let statuses = self.statuses().await;
        let holds = |status: &GetStatusReply| {
            status
                .replicas
                .iter()
                .any(|replica| has_key(replica, prefixed_key))
        };
        (0..self.len())
            .filter(|node| statuses[*node].as_ref().is_some_and(holds))
            .collect()
    }

    async fn leader(&self, is_requested: impl Fn(&ReplicaStatus) -> bool) -> Option<usize> {
        let statuses = self.statuses().await;
        let leads = |status: &GetStatusReply| {
            let mut leading = status
                .replicas
                .iter()
                .filter(|replica| replica.role == "leader" && is_requested(replica));
            leading.next().map(|replica| replica.term)
        };
        let found = statuses.iter().enumerate();
        let found =
            found.filter_map(|(at, status)| status.as_ref().and_then(leads).map(|term| (term, at)));
        found.max().map(|(_, at)| at)
    }
}

/// Returns whether a shard contains `prefixed_key`, a key with its keyspace prefix.
pub fn shard_contains(shard: &Shard, prefixed_key: &[u8]) -> bool {
    shard.start <= prefixed_key && shard.end.as_ref().is_none_or(|end| prefixed_key < end)
}

fn has_key(replica: &ReplicaStatus, prefixed_key: &[u8]) -> bool {
    replica
        .shard
        .as_ref()
        .is_some_and(|shard| shard_contains(shard, prefixed_key))
}

pub(super) fn replicas_per_shard(nodes: usize) -> usize {
    nodes.min(3)
}

/// Returns the first problem found in the status of the nodes. Returns `None` if the cluster is healthy.
fn problem(statuses: &[Option<GetStatusReply>], min_shards: usize) -> Option<String> {
    for (at, status) in statuses.iter().enumerate() {
        let node = at + 1;
        let Some(status) = status else {
            return Some(format!("node {node} does not answer"));
        };
        if let Some(problem) = status.problems.iter().find(|problem| !problem.is_warning) {
            return Some(format!(
                "node {node} reports {}: {}",
                problem.kind, problem.message
            ));
        }
        if status.state != "serving" {
            return Some(format!("node {node} is {}", status.state));
        }
        for replica in &status.replicas {
            let shard = replica.shard.as_ref().map_or(0, |shard| shard.id);
            if !replica.fault.is_empty() {
                return Some(format!(
                    "node {node}: shard {shard} stopped: {}",
                    replica.fault
                ));
            }
            if replica.leader == 0 {
                return Some(format!("node {node}: shard {shard} has no leader"));
            }
        }
    }
    missing_replica(statuses, min_shards)
}

/// Returns a problem if a shard has the wrong number of replicas, or if there are too few shards. This
/// detects nodes that lost their data.
fn missing_replica(statuses: &[Option<GetStatusReply>], min_shards: usize) -> Option<String> {
    // For each shard, `holders` contains the nodes that have a replica. `members` contains the nodes that
    // should have one. If the nodes report different members, the report with the highest epoch is used.
    let mut holders: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    let mut members: BTreeMap<u64, (u64, &[u64])> = BTreeMap::new();
    for status in statuses.iter().flatten() {
        let node = status.node.as_ref().map_or(0, |node| node.id);
        for shard in status
            .replicas
            .iter()
            .filter_map(|replica| replica.shard.as_ref())
        {
            holders.entry(shard.id).or_default().insert(node);
            let newest = members
                .entry(shard.id)
                .or_insert((shard.epoch, &shard.replicas));
            if newest.0 < shard.epoch {
                *newest = (shard.epoch, &shard.replicas);
            }
        }
    }
    for (shard, holders) in &holders {
        let of_shard = members.get(shard).map_or(&[][..], |(_, nodes)| nodes);
        if let Some(node) = of_shard.iter().find(|node| !holders.contains(node)) {
            return Some(format!(
                "shard {shard}: the node with ID {node} has no replica"
            ));
        }
        let expected = replicas_per_shard(statuses.len());
        if holders.len() != expected {
            return Some(format!(
                "shard {shard} has {} replicas; expected {expected}",
                holders.len()
            ));
        }
    }
    let count = holders.len();
    (count < min_shards)
        .then(|| format!("there are replicas of {count} shards; expected at least {min_shards}"))
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::v1::Node;

    use super::*;

    /// Returns the status of a healthy node. `shards` are the shards of which the node has a replica.
    fn serving(id: u64, shards: &[u64], members: &[u64]) -> Option<GetStatusReply> {
        let replica = |shard: &u64| ReplicaStatus {
            shard: Some(Shard {
                id: *shard,
                replicas: members.to_vec(),
                ..Shard::default()
            }),
            leader: 1,
            ..ReplicaStatus::default()
        };
        Some(GetStatusReply {
            node: Some(Node {
                id,
                ..Node::default()
            }),
            state: "serving".into(),
            replicas: shards.iter().map(replica).collect(),
            ..GetStatusReply::default()
        })
    }

    #[test]
    fn missing_replicas_are_detected() {
        let all = [1, 2, 3];
        let healthy = all.map(|id| serving(id, &[0, 1], &all));
        assert_eq!(problem(&healthy, 2), None);
        let mut lost = healthy.clone();
        lost[1] = serving(2, &[0], &all);
        assert!(
            problem(&lost, 2).unwrap().contains("ID 2 has no replica"),
            "{:?}",
            problem(&lost, 2)
        );
        // Node 2 has lost its replica of shard 1. This must be detected even if no node knows the members of
        // the shard.
        let forgotten = [
            serving(1, &[0, 1], &[]),
            serving(2, &[0], &[]),
            serving(3, &[0, 1], &[]),
        ];
        assert!(
            problem(&forgotten, 2)
                .unwrap()
                .contains("2 replicas; expected 3")
        );
        assert!(problem(&healthy, 3).unwrap().contains("of 2 shards"));
    }

    #[test]
    fn each_shard_has_three_replicas_on_five_nodes() {
        let shards_of = |id: u64| if id <= 3 { [0, 1] } else { [2, 2] };
        let mut statuses: Vec<_> = (1..=5)
            .map(|id| serving(id, &shards_of(id)[..], &[]))
            .collect();
        assert!(problem(&statuses, 3).unwrap().contains("shard 2 has 2"));
        statuses[0] = serving(1, &[0, 1, 2], &[]);
        assert_eq!(problem(&statuses, 3), None);
    }

    #[test]
    fn nodes_that_do_not_serve_are_a_problem() {
        let mut statuses = [serving(1, &[0], &[1]), None];
        assert!(
            problem(&statuses, 1)
                .unwrap()
                .contains("node 2 does not answer")
        );
        statuses[1] = serving(2, &[0], &[1]).map(|status| GetStatusReply {
            state: "starting".into(),
            ..status
        });
        assert!(
            problem(&statuses, 1)
                .unwrap()
                .contains("node 2 is starting")
        );
    }
}
