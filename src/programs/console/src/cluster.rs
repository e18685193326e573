//! The state of the cluster, cached so that all open consoles of a node share the cost of collecting it.
//!
//! Nothing is collected unless a request needs it. The state of the shards comes from the report that the placement
//! driver makes anyway, every 2 to 8 seconds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::node::{ConsoleNode, NodeSample, ReplicaSample, SampleRequest};
use crate::tuning::{MIN_LAG_ENTRIES, REPORT_MAX_AGE, SAMPLES_MAX_AGE, TRAFFIC_RECENT_S};
use kvorum_member::measurements::{LagPoint, LagSource, now_unix_ms};
use kvorum_member::tuning::TRAFFIC_INTERVAL_MS;
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_types::{Error, ErrorKind, NodeRecord, Result};

/// The replies of all nodes to a [`SampleRequest`].
pub struct ClusterSample {
    pub unix_ms: u64,
    pub nodes: Vec<(NodeRecord, Result<NodeSample>)>,
}

impl ClusterSample {
    pub fn replies(&self) -> impl Iterator<Item = &NodeSample> {
        self.nodes
            .iter()
            .filter_map(|(_, sample)| sample.as_ref().ok())
    }

    /// Returns the age of the newest backup that any reachable node knows of.
    pub fn backup_age_ms(&self) -> Option<u64> {
        self.replies().filter_map(|reply| reply.backup_age_ms).min()
    }

    /// Returns the nodes that have not replied. A node with an older version replies with another error.
    pub fn unreachable(&self) -> impl Iterator<Item = &NodeRecord> {
        let is_down = |error: &Error| error.kind == ErrorKind::Unavailable;
        self.nodes
            .iter()
            .filter(move |(_, sample)| sample.as_ref().is_err_and(is_down))
            .map(|(node, _)| node)
    }
}

/// A report of the placement driver, with the progress of the replicas shortly afterwards.
pub struct ShardsReport {
    pub unix_ms: u64,
    pub placement: v1::GetPlacementReply,
    /// The replicas that don't hibernate, by node and shard.
    pub replicas: BTreeMap<u64, BTreeMap<u64, ReplicaSample>>,
}

impl ShardsReport {
    pub fn node(&self, id: u64) -> Option<&v1::PlacedNode> {
        self.placement
            .nodes
            .iter()
            .find(|placed| placed.node.as_ref().is_some_and(|node| node.id == id))
    }

    fn replica(&self, node: u64, shard: u64) -> Option<&ReplicaSample> {
        self.replicas.get(&node)?.get(&shard)
    }

    pub fn has_stopped(&self, shard: &v1::PlacedShard, node: u64) -> bool {
        self.replica(node, shard.id)
            .is_some_and(|replica| replica.fault.is_some())
    }

    /// Returns whether more than half of a shard's voters are running on reachable nodes.
    pub fn has_majority(&self, shard: &v1::PlacedShard, unreachable: &BTreeSet<u64>) -> bool {
        let works = |node: &&u64| !unreachable.contains(node) && !self.has_stopped(shard, **node);
        2 * shard.voters.iter().filter(works).count() > shard.voters.len()
    }

    /// Returns the number of log entries by which a replica is behind its leader, or 0 if it keeps up.
    pub fn lag_entries(&self, shard: &v1::PlacedShard, node: u64) -> u64 {
        let Some(leader) = self.replica(shard.leader, shard.id) else {
            return 0;
        };
        let Some(replica) = self.replica(node, shard.id) else {
            return 0;
        };
        let lag = leader.applied_index.saturating_sub(replica.applied_index);
        if lag >= MIN_LAG_ENTRIES { lag } else { 0 }
    }
}

#[derive(Clone, Default)]
pub struct CachedReport {
    pub report: Option<Arc<ShardsReport>>,
    /// Why the last refresh has failed.
    pub error: Option<Error>,
    /// When the last refresh has ended.
    checked: Option<Instant>,
}

impl CachedReport {
    fn is_due(&self, age_per_shard: Duration) -> bool {
        // After an error, try again as soon as possible.
        let shards = match &self.report {
            Some(report) if self.error.is_none() => report.placement.shards.len() as u32,
            _ => 0,
        };
        let max_age = REPORT_MAX_AGE.max(age_per_shard * shards);
        self.checked.is_none_or(|time| time.elapsed() >= max_age)
    }
}

pub struct ClusterCache {
    pub node: Arc<dyn ConsoleNode>,
    recent: tokio::sync::Mutex<Option<(Instant, Arc<ClusterSample>)>>,
    report: Mutex<CachedReport>,
    refreshing: Arc<tokio::sync::Mutex<()>>,
}

impl ClusterCache {
    pub fn new(node: Arc<dyn ConsoleNode>) -> Arc<Self> {
        Arc::new(Self {
            node,
            recent: None.into(),
            report: Mutex::default(),
            refreshing: Arc::default(),
        })
    }

    /// Returns the cache of the console that has received `request`.
    pub fn of(request: &ApiRequest) -> Arc<Self> {
        request
            .shared
            .get()
            .expect("`Console::new` stores the cache")
    }

    async fn sample(&self, request: SampleRequest) -> Result<ClusterSample> {
        let unix_ms = now_unix_ms();
        let (_, nodes) = self.node.members()?;
        let samples = join_all(nodes.iter().map(|node| self.node.sample(node.id, request))).await;
        Ok(ClusterSample {
            unix_ms,
            nodes: nodes.into_iter().zip(samples).collect(),
        })
    }

    /// Returns the state of all nodes, with their requests of at least the last `seconds`.
    pub async fn traffic(&self, seconds: u64) -> Result<Arc<ClusterSample>> {
        let request = |seconds: u64| {
            SampleRequest::Traffic(
                now_unix_ms().saturating_sub(seconds * 1000 + 2 * TRAFFIC_INTERVAL_MS),
            )
        };
        if seconds > TRAFFIC_RECENT_S {
            return self.sample(request(seconds)).await.map(Arc::new);
        }

        // Hold the lock while sampling, so that concurrent requests share one sample.
        let mut recent = self.recent.lock().await;
        if let Some((time, sample)) = &*recent
            && time.elapsed() < SAMPLES_MAX_AGE
        {
            return Ok(sample.clone());
        }
        let sample = Arc::new(self.sample(request(TRAFFIC_RECENT_S)).await?);
        *recent = Some((Instant::now(), sample.clone()));
        Ok(sample)
    }

    /// Returns the lag of all consumers and indexes in the last `seconds`, oldest first.
    pub async fn lag(&self, seconds: u64) -> Result<BTreeMap<LagSource, Vec<LagPoint>>> {
        let since_unix_ms = now_unix_ms().saturating_sub(seconds * 1000);
        let sample = self.sample(SampleRequest::Lag(since_unix_ms)).await?;

        let mut all: BTreeMap<LagSource, Vec<LagPoint>> = BTreeMap::new();
        for (source, points) in sample.replies().flat_map(|sample| &sample.lag) {
            all.entry(source.clone()).or_default().extend(points);
        }
        for points in all.values_mut() {
            points.sort_by_key(|point| point.unix_ms);
        }
        Ok(all)
    }

    /// Returns the state of the shards. A refresh can take seconds while the system shard has no leader, so it runs in
    /// the background. If it takes longer than `timeout`, this returns the previous state.
    ///
    /// The cost of a refresh grows with the number of shards, so the state may be `age_per_shard` older for each one.
    pub async fn report(
        self: &Arc<Self>,
        timeout: Duration,
        age_per_shard: Duration,
    ) -> CachedReport {
        if self.report.lock().is_due(age_per_shard) {
            // Start a refresh, unless one is running.
            if let Ok(guard) = self.refreshing.clone().try_lock_owned() {
                let cache = self.clone();
                tokio::spawn(async move {
                    cache.refresh_report().await;
                    drop(guard);
                });
            }
            // The lock is free when the refresh has ended.
            drop(tokio::time::timeout(timeout, self.refreshing.lock()).await);
        }
        self.report.lock().clone()
    }

    async fn refresh_report(&self) {
        let known_unix_ms = self
            .report
            .lock()
            .report
            .as_ref()
            .map_or(0, |report| report.unix_ms);
        let newer = self.newer_report(known_unix_ms).await;

        let mut cached = self.report.lock();
        cached.checked = Some(Instant::now());
        cached.error = newer.as_ref().err().cloned();
        if let Ok(Some(report)) = newer {
            cached.report = Some(Arc::new(report));
        }
    }

    async fn newer_report(&self, known_unix_ms: u64) -> Result<Option<ShardsReport>> {
        let Some((unix_ms, placement)) = self.node.placement(known_unix_ms).await? else {
            return Ok(None);
        };

        let sample = self.sample(SampleRequest::Replicas).await?;
        let mut replicas = BTreeMap::new();
        for (node, reply) in sample.nodes {
            if let Ok(reply) = reply {
                replicas.insert(node.id.0, reply.replicas);
            }
        }
        Ok(Some(ShardsReport {
            unix_ms,
            placement,
            replicas,
        }))
    }
}
