//! Collects a [`ClusterReport`] from all nodes, and keeps the last one.
//!
//! A node that doesn't reply counts as down since its last reply. Only this node's memory has these times, so they begin
//! again when the system shard gets a new leader.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures::future::join_all;
use tokio::time::{Duration, Instant};

use super::DriverRound;
use crate::placement::calls::{self, NodeReport};
use crate::placement::cluster_report::{ClusterReport, KnownShards};
use crate::placement::leaderless::LeaderlessShards;
use crate::placement::record::PlacementRecord;
use crate::tuning;
use kvorum_context::cluster_map;
use kvorum_member::measurements::now_unix_ms;
use kvorum_multiraft::LeaderToken;
use kvorum_placement::{ClusterView, PlacementNode};
use kvorum_types::{ErrorKind, NodeId, NodeRecord, Result};

/// A cluster report that is kept for the console and the health checks, so that they don't poll the nodes again.
pub struct CachedReport {
    pub unix_ms: u64,
    pub cluster_report: ClusterReport,
    pub record: PlacementRecord,
    /// The leadership of the system shard in which the report was made.
    term: Option<LeaderToken>,
    made: Instant,
}

impl DriverRound<'_> {
    /// Collects the state of all nodes and shards.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the system shard.
    pub async fn collect_report(&self, record: &PlacementRecord) -> Result<ClusterReport> {
        let member = &self.member;
        let system = &self.system;
        system.check_leads()?;
        let term = system.group().leadership().token();
        let records = self.records(Instant::now() + tuning::READ_VERSION_TIMEOUT);
        let read_version = records.cluster_version();
        let version = self
            .driver
            .version
            .get(member.replicas(), read_version)
            .await?;

        // Ask all nodes at the same time.
        let nodes = self.known_nodes(record)?;
        let request = record.report_request(&nodes);
        let ask = |node: &NodeRecord| {
            calls::REPORT.send(
                member.multiraft(),
                node.id,
                &request,
                tuning::DRIVER_REPORT_TIMEOUT,
            )
        };
        let replies = join_all(nodes.iter().map(ask)).await;

        // Describe each node, whether or not it has replied.
        let mut contacts = self.driver.contacts.lock();
        contacts.note_collection(term);
        let mut view_nodes = Vec::new();
        let mut reports = BTreeMap::new();
        for (node, reply) in nodes.iter().zip(replies) {
            let down_time = contacts.record(node.id, &reply);
            let report = reply.ok();
            view_nodes.push(self.describe_node(node, record, down_time, report.as_ref()));
            if let Some(report) = report {
                reports.insert(node.id, report);
            }
        }
        let is_settled = contacts.began.elapsed() >= tuning::BALANCE_AFTER;
        drop(contacts);

        // Describe each shard, whether or not it has a leader.
        let catalogue = cluster_map::catalogue(system.group())?;
        let KnownShards { mut shards, ranges } = KnownShards::new(catalogue, &reports, record);
        self.driver
            .contacts
            .lock()
            .leaderless
            .mark_stalled(&mut shards, Instant::now());
        let ids = shards.iter().map(|shard| shard.id);
        self.driver.new_shards.lock().note_report(term, ids);

        let view = ClusterView {
            nodes: view_nodes,
            shards,
            is_settled,
            version,
        };
        Ok(ClusterReport {
            view,
            nodes,
            reports,
            ranges,
        })
    }

    /// Describes a node for the planner. `report` is its reply, if any.
    fn describe_node(
        &self,
        node: &NodeRecord,
        record: &PlacementRecord,
        down_time: Option<Duration>,
        report: Option<&NodeReport>,
    ) -> PlacementNode {
        PlacementNode {
            id: node.id,
            zone: node.zone.clone(),
            state: record.state(node.id),
            down_ms: down_time.map(|time| time.as_millis() as u64),
            store_bytes: report.map_or(0, |report| report.store_bytes),
            capacity_bytes: report.and_then(|report| report.capacity_bytes),
            oracle_round_trip_ms: self.round_trip_ms(node.id),
        }
    }

    /// Returns the nodes that have not been removed, in order of their IDs.
    fn known_nodes(&self, record: &PlacementRecord) -> Result<Vec<NodeRecord>> {
        let registered = cluster_map::registry(self.system.group())?;
        let peers = self.member.multiraft().peers().all();
        let own = self.member.record.clone();

        // The nodes' own records are newer than those in the registry, so they replace them.
        let mut nodes = BTreeMap::new();
        for node in registered.into_iter().chain(peers).chain([own]) {
            if !record.removed.contains(&node.id) {
                nodes.insert(node.id, node);
            }
        }
        Ok(nodes.into_values().collect())
    }

    /// Returns the round trip between a node and this one, which runs the timestamp oracle.
    fn round_trip_ms(&self, node: NodeId) -> Option<u64> {
        if node == self.member.record.id {
            return Some(0);
        }
        let round_trip = self.member.clocks.round_trips().of_peer(node)?;
        Some(round_trip.as_millis() as u64)
    }

    /// Returns the last cluster report. Makes a new one if it is from another leader term, is older than `max_age`,
    /// or if the next one is overdue.
    pub async fn last_report(&self, max_age: Duration) -> Result<Arc<CachedReport>> {
        let term = self.system.group().leadership().token();
        let max_age = max_age.min(tuning::MAX_DRIVER_INTERVAL + tuning::DRIVER_INTERVAL);
        let requested_at = Instant::now();
        let recent = || {
            let last = self.driver.last_report.lock().clone()?;
            if last.term != term || last.made + max_age < requested_at {
                return None;
            }
            Some(last)
        };
        if let Some(last) = recent() {
            return Ok(last);
        }

        // Another request may make a new report while this one waits.
        let _one_at_a_time = self.driver.collecting.lock().await;
        if let Some(last) = recent() {
            return Ok(last);
        }
        let record = self.cached_record().await?.unwrap_or_default();
        let cluster_report = self.collect_report(&record).await?;
        Ok(self.cache_report(cluster_report, record))
    }

    /// Replaces the last cluster report.
    pub(super) fn cache_report(
        &self,
        cluster_report: ClusterReport,
        record: PlacementRecord,
    ) -> Arc<CachedReport> {
        let term = self.system.group().leadership().token();
        let cached = Arc::new(CachedReport {
            unix_ms: now_unix_ms(),
            cluster_report,
            record,
            term,
            made: Instant::now(),
        });
        *self.driver.last_report.lock() = Some(cached.clone());
        cached
    }
}

/// What the driver has learned from earlier reports in the current leader term.
pub(super) struct LastContacts {
    term: Option<LeaderToken>,
    /// The time of the last cluster report.
    collected: Instant,
    /// When the leader term began.
    began: Instant,
    /// When each node last replied. If it has not replied yet, this is the time at which it became known.
    last_replies: HashMap<NodeId, Instant>,
    /// The shards without a leader, which count as stalled after some time.
    leaderless: LeaderlessShards,
}

impl LastContacts {
    pub(super) fn new(term: Option<LeaderToken>) -> Self {
        Self {
            term,
            collected: Instant::now(),
            began: Instant::now(),
            last_replies: HashMap::new(),
            leaderless: LeaderlessShards::default(),
        }
    }

    /// Records that a report is being collected in the leadership `term`.
    fn note_collection(&mut self, term: Option<LeaderToken>) {
        // After a change of the leader or an outage, this node doesn't know how long the others were down. So
        // the grace period starts again.
        if self.term != term {
            *self = Self::new(term);
        } else if self.collected.elapsed() > tuning::MAX_REPORT_GAP {
            self.last_replies.clear();
        }
        self.collected = Instant::now();
    }

    /// Records the reply of a node. Returns how long the node has been down, or `None` if it is running.
    fn record(&mut self, node: NodeId, reply: &Result<NodeReport>) -> Option<Duration> {
        // A node that replies with an error is running. For example, it may run another version.
        let is_down = matches!(reply, Err(error) if error.kind == ErrorKind::Unavailable);
        if is_down {
            let last_reply = self.last_replies.entry(node).or_insert(self.collected);
            return Some(last_reply.elapsed());
        }
        self.last_replies.insert(node, self.collected);
        None
    }
}
