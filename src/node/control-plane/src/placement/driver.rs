//! The placement driver. It runs on the leader of the system shard.
//!
//! Each *round* collects a [`ClusterReport`] from all nodes, asks `kvorum_placement` for decisions, and sends them as commands
//! to the leaders of the shards. It also sends *corrections* to nodes that lack a replica or have one too many.
//! A round also raises the cluster version, marks a node as lost if a new node has taken its address, and removes the
//! decommissioned and lost nodes that have no replicas left.
//!
//! The driver stores only its [`PlacementRecord`]. Everything else follows from the next report, so any node can take over.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::calls::{self, NewReplica, NodeReport, PlacementCommand};
use super::cluster_report::{ClusterReport, KnownShards};
use super::leaderless::LeaderlessShards;
use super::record::{PlacementEvent, PlacementRecord};
use super::version;
use kvorum_member::cluster_map;
use kvorum_member::internal_rows::InternalRows;
use kvorum_member::measurements::now_unix_ms;
use kvorum_member::member::Member;
use kvorum_member::system_records::SystemRecords;
use kvorum_multiraft::LeaderToken;
use kvorum_placement::{
    self as placement, ClusterView, OperatorState, PlacementAction, PlacementDecision,
    PlacementNode, PlacementShard, PlannedMove,
};
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_replica::system_cache::SystemCache;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    ClusterVersion, Error, ErrorKind, KeyRange, NodeId, NodeRecord, Operation, Result, ShardId,
    Timestamp,
};

/// How often the driver collects the state of the cluster, and decides what to change.
const INTERVAL: Duration = Duration::from_secs(2);
/// The CPU time of a round grows with the number of shards. So after a round with nothing to do, the driver waits
/// this long for each shard, within the limits of [`idle_interval`].
const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(8);
const MAX_INTERVAL: Duration = Duration::from_secs(8);
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);
const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// After this node has become the leader of the system shard, the driver waits this long before it balances
/// leaderships. Other shards may still be electing their leaders, and an unnecessary transfer would interrupt
/// a shard's writes for a moment.
const BALANCE_AFTER: Duration = Duration::from_secs(30);
/// How long the driver of a new node waits for `kvorum cluster init` to write the settings.
const INIT_TIME: Duration = Duration::from_secs(10);
/// If more time than this has passed since the last cluster report, the driver doesn't know how long
/// each node has been down. It then counts the time from the new cluster report.
const MAX_REPORT_GAP: Duration = Duration::from_secs(15);
/// If a node is down for this long, and another node has its address, the data of the node that is down is
/// considered lost. If the node had only moved to a new address, it would have replied from there much
/// earlier.
const REPLACED_AFTER_MS: u64 = 20_000;
const RECORD: &str = "the record of the placement driver";

pub struct PlacementDriver {
    member: Arc<Member>,
    rows: InternalRows,
    created: Instant,
    contacts: Mutex<LastContacts>,
    record: SystemCache<Option<PlacementRecord>>,
    version: SystemCache<ClusterVersion>,
    last_report: Mutex<Option<Arc<CachedReport>>>,
    /// Lets concurrent requests share one new cluster report.
    collecting: tokio::sync::Mutex<()>,
    /// Held from collecting a cluster report until the resulting commands are sent, so that no move is planned twice.
    pub(super) planning: tokio::sync::Mutex<()>,
    /// Notified when an operator has changed something.
    pub(super) changed: tokio::sync::Notify,
}

/// A cluster report that is kept for the console and the health checks, so that they don't poll the nodes again.
pub struct CachedReport {
    pub unix_ms: u64,
    pub cluster_report: ClusterReport,
    pub record: PlacementRecord,
    /// The leadership of the system shard in which the report was made.
    term: Option<LeaderToken>,
    made: Instant,
}

/// The time at which each node last replied in the current leader term. If a node has not replied yet, this
/// is the time at which it became known.
struct LastContacts {
    term: Option<LeaderToken>,
    /// The time of the last cluster report.
    collected: Instant,
    /// When the leader term began.
    began: Instant,
    at: HashMap<NodeId, Instant>,
    /// The shards without a leader, which count as stalled after some time.
    leaderless: LeaderlessShards,
}

impl LastContacts {
    fn new(term: Option<LeaderToken>) -> Self {
        Self {
            term,
            collected: Instant::now(),
            began: Instant::now(),
            at: HashMap::new(),
            leaderless: LeaderlessShards::default(),
        }
    }

    /// Records that a report is being collected in the leadership `term`.
    fn note_collection(&mut self, term: Option<LeaderToken>) {
        // After a change of the leader or an outage, this node doesn't know how long the others were down. So
        // the grace period starts again.
        if self.term != term {
            *self = Self::new(term);
        } else if self.collected.elapsed() > MAX_REPORT_GAP {
            self.at.clear();
        }
        self.collected = Instant::now();
    }

    /// Records the reply of a node. Returns how long the node has been down, or `None` if it is running.
    fn record(&mut self, node: NodeId, reply: &Result<NodeReport>) -> Option<Duration> {
        // A node that replies with an error is running. For example, it may run another version.
        if reply
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Unavailable)
        {
            return Some(self.at.entry(node).or_insert(self.collected).elapsed());
        }
        self.at.insert(node, self.collected);
        None
    }
}

impl PlacementDriver {
    pub fn new(member: Arc<Member>, rows: InternalRows) -> Self {
        Self {
            member,
            rows,
            created: Instant::now(),
            contacts: Mutex::new(LastContacts::new(None)),
            record: SystemCache::default(),
            version: SystemCache::default(),
            last_report: Mutex::default(),
            collecting: tokio::sync::Mutex::default(),
            planning: tokio::sync::Mutex::default(),
            changed: tokio::sync::Notify::new(),
        }
    }

    /// Moves replicas and leaders, and splits and merges shards, until the node stops. Does nothing while
    /// another node leads the system shard.
    pub async fn run(self: Arc<Self>, stopping: CancellationToken) {
        let mut every = AlignedTimer::new(INTERVAL);
        loop {
            tokio::select! {
                () = stopping.cancelled() => return,
                () = every.tick() => {}
                () = self.changed.notified() => {
                    // There may be work now, so end a long interval.
                    every.set_period(INTERVAL);
                    continue;
                }
            }

            // A round without work may lengthen the interval again.
            every.set_period(INTERVAL);
            if !self.member.leads_system() {
                continue;
            }
            let round = async { self.begin_round(ROUND_TIMEOUT)?.run().await };
            match round.await {
                Ok(interval) => every.set_period(interval),
                Err(error) => {
                    tracing::debug!(%error, "can't check the placement of replicas now; retrying")
                }
            }
        }
    }

    /// Begins a round whose reads and writes must end within `timeout`.
    ///
    /// # Errors
    ///
    /// `Moved` or `Unavailable` if this node doesn't lead the system shard.
    pub fn begin_round(&self, timeout: Duration) -> Result<DriverRound<'_>> {
        let member = self.member.clone();
        let system = member.replicas().of(ShardId::SYSTEM);
        let system = system
            .ok_or_else(|| Error::unavailable("this node has no replica of the system shard"))?;
        system.check_leads()?;
        Ok(DriverRound {
            driver: self,
            member,
            system,
            deadline: Instant::now() + timeout,
        })
    }
}

/// One round of the driver's work: a regular one, or one for a request.
pub struct DriverRound<'a> {
    driver: &'a PlacementDriver,
    member: Arc<Member>,
    system: Arc<Replica>,
    deadline: Instant,
}

impl DriverRound<'_> {
    /// Collects the state of the cluster, decides what to change, and sends the commands to the leaders. Returns
    /// the interval until the next round.
    async fn run(&self) -> Result<Duration> {
        let member = &self.member;
        let stored = self.cached_record().await?;
        // Give `kvorum cluster init` time to write the record.
        let awaits_init = stored.is_none() && self.driver.created.elapsed() < INIT_TIME;
        let record = stored.unwrap_or_default();
        if awaits_init {
            // A single node has no such record, and doesn't have to wait for the newest version.
            let peers = member.multiraft().peers().all();
            if peers.iter().all(|peer| peer.id == member.record.id) {
                let mut cluster_report = self.collect_report(&record).await?;
                self.raise_version(&record, &mut cluster_report).await;
            }
            return Ok(INTERVAL);
        }

        let _planning = self.driver.planning.lock().await;
        let mut cluster_report = self.collect_report(&record).await?;
        self.raise_version(&record, &mut cluster_report).await;

        // Decide what to change, and send the commands.
        let decisions = placement::plan(&cluster_report.view, &record.policy);
        let corrections = corrections(&cluster_report);
        let has_work = !decisions.is_empty() || !corrections.is_empty();
        if has_work {
            // The record may be from the cache, so another node may lead the system shard by now.
            self.system.group().ensure_leader().await?;
        }
        send_corrections(member, corrections);
        self.carry_out(&cluster_report, decisions).await?;

        let interval = if has_work {
            INTERVAL
        } else {
            idle_interval(&cluster_report.view, record.policy.grace_ms)
        };
        let kept = self.cache_report(cluster_report, record);
        // A removal may have been interrupted, or a delayed write may have registered the node again.
        self.unregister_removed(&kept.record).await?;
        Ok(interval)
    }

    /// Replaces the last cluster report.
    fn cache_report(
        &self,
        cluster_report: ClusterReport,
        record: PlacementRecord,
    ) -> Arc<CachedReport> {
        let term = self.system.group().leadership().token();
        let kept = CachedReport {
            unix_ms: now_unix_ms(),
            cluster_report,
            record,
            term,
            made: Instant::now(),
        };
        self.driver
            .last_report
            .lock()
            .insert(Arc::new(kept))
            .clone()
    }

    /// Returns the last cluster report. Makes a new one if it is from another leader term, is older than `max_age`,
    /// or if the next one is overdue.
    pub async fn last_report(&self, max_age: Duration) -> Result<Arc<CachedReport>> {
        let term = self.system.group().leadership().token();
        let asked = Instant::now();
        let is_recent = |last: &Arc<CachedReport>| {
            last.term == term && last.made + max_age.min(MAX_INTERVAL + INTERVAL) >= asked
        };
        let recent = || self.driver.last_report.lock().clone().filter(is_recent);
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

    /// Sends decisions to the leaders of their shards, and records them as events.
    pub async fn carry_out(
        &self,
        cluster_report: &ClusterReport,
        decisions: Vec<PlacementDecision>,
    ) -> Result<()> {
        // Transfer the leadership of the system shard last: after that, this node can't record the other
        // decisions any more.
        let hands_over = |decision: &PlacementDecision| {
            decision.shard == ShardId::SYSTEM
                && matches!(decision.action, PlacementAction::TransferLeader { .. })
        };
        let (last, first): (Vec<_>, Vec<_>) = decisions.into_iter().partition(hands_over);
        let mut sent = self.send_commands(cluster_report, first).await;
        // The transfer is recorded before it is sent, so it counts as accepted.
        sent.extend(&last);
        self.update_record(cluster_report, &sent).await?;
        self.send_commands(cluster_report, last).await;
        Ok(())
    }

    /// Sends decisions to the leaders of their shards. Returns the decisions that were accepted.
    async fn send_commands(
        &self,
        cluster_report: &ClusterReport,
        decisions: Vec<PlacementDecision>,
    ) -> Vec<PlacementDecision> {
        let mut accepted = Vec::new();
        for decision in decisions {
            let PlacementDecision { shard, action, .. } = decision;
            let command = PlacementCommand {
                shard,
                action,
                split_at: None,
                by_operator: false,
            };
            match self.send_command(cluster_report, command).await {
                Ok(()) => accepted.push(decision),
                Err(error) => {
                    tracing::debug!(%shard, %error, "a leader has not accepted a command")
                }
            }
        }
        accepted
    }

    /// Sends a command to the leader of its shard.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the shard has no known leader; otherwise the errors of the leader.
    pub async fn send_command(
        &self,
        cluster_report: &ClusterReport,
        command: PlacementCommand,
    ) -> Result<()> {
        if let PlacementAction::ChangeReplicas {
            add: Some(add),
            remove,
        } = command.action
        {
            self.store_move(cluster_report, command.shard, PlannedMove { add, remove })
                .await;
        }
        let leader = cluster_report.leader(command.shard)?;
        calls::COMMAND
            .send(self.member.multiraft(), leader, &command, COMMAND_TIMEOUT)
            .await
    }

    /// Stores a move, so that any driver can continue it. A failure must not prevent the move, which may be a repair.
    async fn store_move(
        &self,
        cluster_report: &ClusterReport,
        shard: ShardId,
        planned: PlannedMove,
    ) {
        let update = |mut record: PlacementRecord, _| {
            record
                .moves
                .retain(|shard, _| cluster_report.ranges.contains_key(shard));
            record.moves.insert(shard, planned);
            Ok(record)
        };
        if let Err(error) = self.change_record(&update).await {
            tracing::warn!(%shard, %error, "can't store a move; it may not continue after an interruption");
        }
        kvorum_platform::reached("move_stored");
    }

    /// Records the decisions. Also marks replaced nodes as lost, and removes decommissioned and lost nodes
    /// that have no replicas left.
    async fn update_record(
        &self,
        cluster_report: &ClusterReport,
        decisions: &[PlacementDecision],
    ) -> Result<()> {
        let empty = nodes_without_replicas(&cluster_report.view);
        let replaced = replaced_nodes(cluster_report);
        if decisions.is_empty() && empty.is_empty() && replaced.is_empty() {
            return Ok(());
        }
        let update = |mut record: PlacementRecord, now| {
            for decision in decisions {
                record.add_event(PlacementEvent::new(now, decision));
            }
            for node in &replaced {
                record.set_state(*node, OperatorState::Lost);
            }
            // Check the states again, because an operator may have activated one of these nodes after the
            // cluster report.
            for node in &empty {
                if leaves(record.state(*node)) {
                    record.remove(*node);
                }
            }
            Ok(record)
        };
        let record = self.change_record(&update).await?;

        // Tell the nodes that they were removed, so that their status shows this. Ignore errors, because the removal is
        // complete without this call.
        let request = record.report_request(&[]);
        for node in empty {
            if record.removed.contains(&node) {
                let _ = calls::REPORT
                    .send(self.member.multiraft(), node, &request, REPORT_TIMEOUT)
                    .await;
            }
        }
        self.unregister_removed(&record).await
    }

    /// Deletes the registry records of all removed nodes.
    async fn unregister_removed(&self, record: &PlacementRecord) -> Result<()> {
        for node in cluster_map::registry(self.system.group())? {
            if record.removed.contains(&node.id) {
                self.member
                    .write_system(Operation::Delete {
                        key: keyspace::node_record(node.id),
                    })
                    .await?;
            }
        }
        Ok(())
    }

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
        let records = self.records(Instant::now() + VERSION_TIMEOUT);
        let version = self
            .driver
            .version
            .get(member.replicas(), records.cluster_version())
            .await?;

        // Ask all nodes at the same time.
        let nodes = self.known_nodes(record)?;
        let request = record.report_request(&nodes);
        let ask = |node: &NodeRecord| {
            calls::REPORT.send(member.multiraft(), node.id, &request, REPORT_TIMEOUT)
        };
        let replies = join_all(nodes.iter().map(ask)).await;

        // Describe each node, whether or not it has replied.
        let mut contacts = self.driver.contacts.lock();
        contacts.note_collection(term);
        let mut placed = Vec::new();
        let mut reports = BTreeMap::new();
        for (node, reply) in nodes.iter().zip(replies) {
            let down_time = contacts.record(node.id, &reply);
            let report = reply.ok();
            placed.push(PlacementNode {
                id: node.id,
                zone: node.zone.clone(),
                state: record.state(node.id),
                down_ms: down_time.map(|time| time.as_millis() as u64),
                store_bytes: report.as_ref().map_or(0, |report| report.store_bytes),
                capacity_bytes: report.as_ref().and_then(|report| report.capacity_bytes),
                oracle_round_trip_ms: self.round_trip_ms(node.id),
            });
            if let Some(report) = report {
                reports.insert(node.id, report);
            }
        }
        let is_settled = contacts.began.elapsed() >= BALANCE_AFTER;
        drop(contacts);

        // Describe each shard, whether or not it has a leader.
        let catalogue = cluster_map::catalogue(system.group())?;
        let KnownShards { mut shards, ranges } = KnownShards::new(catalogue, &reports, record);
        self.driver
            .contacts
            .lock()
            .leaderless
            .mark_stalled(&mut shards, Instant::now());

        let view = ClusterView {
            nodes: placed,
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

    /// See [`version::raise`].
    pub async fn raise_version(
        &self,
        record: &PlacementRecord,
        cluster_report: &mut ClusterReport,
    ) {
        version::raise(
            &self.member,
            &self.records(self.deadline),
            record,
            cluster_report,
        )
        .await;
    }

    fn records(&self, deadline: Instant) -> SystemRecords<'_> {
        self.driver.rows.records(&self.system, deadline)
    }

    async fn find_record(&self) -> Result<Option<PlacementRecord>> {
        self.records(self.deadline)
            .find(&keyspace::PLACEMENT.into(), RECORD)
            .await
    }

    /// Returns the record without a read of the system shard, unless this node has applied a change since the last one.
    async fn cached_record(&self) -> Result<Option<PlacementRecord>> {
        let replicas = self.member.replicas();
        self.driver.record.get(replicas, self.find_record()).await
    }

    pub async fn read_record(&self) -> Result<PlacementRecord> {
        Ok(self.find_record().await?.unwrap_or_default())
    }

    /// Changes the record of the placement driver, and returns the new record. `change` also receives the current
    /// timestamp.
    pub async fn change_record(
        &self,
        change: &(dyn Fn(PlacementRecord, Timestamp) -> Result<PlacementRecord> + Sync),
    ) -> Result<PlacementRecord> {
        let change =
            |old: Option<PlacementRecord>, now| change(old.unwrap_or_default(), now).map(Some);
        let (_, new) = self
            .records(self.deadline)
            .change(&keyspace::PLACEMENT.into(), RECORD, change)
            .await?;
        Ok(new.unwrap_or_default())
    }
}

/// Returns the interval after a round that has found nothing to do.
fn idle_interval(view: &ClusterView, grace_ms: u64) -> Duration {
    let is_stable = view.nodes.iter().all(|node| node.down_ms.is_none())
        && view
            .shards
            .iter()
            .all(|shard| shard.leader.is_some() && !shard.is_changing);
    if !is_stable {
        return INTERVAL;
    }
    // The grace period of a node begins with its last reply, so the interval must be much shorter.
    let by_grace = Duration::from_millis(grace_ms / 10);
    IDLE_INTERVAL_PER_SHARD
        .mul_f64(view.shards.len() as f64)
        .min(by_grace)
        .clamp(INTERVAL, MAX_INTERVAL)
}

/// Tells a node that it lacks a replica, or has a replica that is not a member of the shard's Raft group.
struct ReplicaCorrection {
    node: NodeId,
    shard: ShardId,
    /// The range of the replica to create, or `None` if the replica was removed.
    missing: Option<KeyRange>,
}

/// Compares the replicas of each node with the members of the Raft groups, and returns the differences. For
/// example:
///
/// - A node was down when its replica was replaced. The node asks the shard's leader before it deletes the
///   replica.
/// - The shard of this replica was merged in the meantime, so no leader knows it.
/// - A node was down during a split, and has then received the old shard in a snapshot. It has to create a
///   replica of the new shard. The shard may need the vote of this replica to elect a leader.
fn corrections(cluster_report: &ClusterReport) -> Vec<ReplicaCorrection> {
    let mut corrections = Vec::new();
    let known: HashSet<ShardId> = cluster_report
        .view
        .shards
        .iter()
        .map(|shard| shard.id)
        .collect();
    for (node, report) in &cluster_report.reports {
        let replicas: BTreeSet<ShardId> = report.replicas.iter().copied().collect();

        for shard in &cluster_report.view.shards {
            let is_member = shard.voters.contains(node) || shard.learners.contains(node);
            if shard.is_changing || is_member == replicas.contains(&shard.id) {
                continue;
            }

            // A member without a replica must create one. A replica on any other node must be removed.
            let missing = if is_member {
                let Some(range) = cluster_report.ranges.get(&shard.id) else {
                    continue;
                };
                Some(range.clone())
            } else if shard.leader.is_some() {
                None
            } else {
                // The members of a shard are certain only if its leader has replied.
                continue;
            };
            corrections.push(ReplicaCorrection {
                node: *node,
                shard: shard.id,
                missing,
            });
        }

        // These replicas belong to shards that no longer exist.
        for shard in replicas.iter().filter(|id| !known.contains(id)) {
            corrections.push(ReplicaCorrection {
                node: *node,
                shard: *shard,
                missing: None,
            });
        }
    }
    corrections
}

fn send_corrections(member: &Arc<Member>, corrections: Vec<ReplicaCorrection>) {
    for correction in corrections {
        let ReplicaCorrection {
            node,
            shard,
            missing,
        } = correction;
        let member = member.clone();
        task::spawn(async move {
            // If this fails, the next round tries again.
            let _ = match missing {
                Some(range) => {
                    let new = NewReplica { shard, range };
                    calls::CREATE_REPLICA
                        .send(member.multiraft(), node, &new, COMMAND_TIMEOUT)
                        .await
                }
                None => {
                    calls::REMOVED
                        .send(member.multiraft(), node, &shard, COMMAND_TIMEOUT)
                        .await
                }
            };
        });
    }
}

/// Returns whether a node in this state is removed when it has no replicas left.
fn leaves(state: OperatorState) -> bool {
    matches!(state, OperatorState::Decommissioning | OperatorState::Lost)
}

/// Returns the decommissioned and lost nodes that have no replicas left.
fn nodes_without_replicas(view: &ClusterView) -> Vec<NodeId> {
    // The replicas of a shard are only known if its leader has reported them, and if they aren't changing.
    let is_changing = |shard: &PlacementShard| shard.is_changing && !shard.is_splitting;
    if view
        .shards
        .iter()
        .any(|shard| shard.leader.is_none() || is_changing(shard))
    {
        return Vec::new();
    }
    let has_replica = |id: NodeId| {
        view.shards
            .iter()
            .any(|shard| shard.voters.contains(&id) || shard.learners.contains(&id))
    };
    let left = view
        .nodes
        .iter()
        .filter(|node| leaves(node.state))
        .map(|node| node.id);
    left.filter(|id| !has_replica(*id)).collect()
}

/// Returns the nodes that are down, and whose address a newer node now uses. Their data is considered lost.
fn replaced_nodes(cluster_report: &ClusterReport) -> Vec<NodeId> {
    let nodes = || cluster_report.nodes.iter().zip(&cluster_report.view.nodes);
    let is_taken = |record: &NodeRecord| {
        nodes().any(|(other, node)| {
            other.id > record.id && other.grpc_addr == record.grpc_addr && node.down_ms.is_none()
        })
    };
    let is_down = |node: &PlacementNode| {
        node.state != OperatorState::Lost
            && node
                .down_ms
                .is_some_and(|down_ms| down_ms >= REPLACED_AFTER_MS)
    };
    nodes()
        .filter(|(record, node)| is_down(node) && is_taken(record))
        .map(|(record, _)| record.id)
        .collect()
}
