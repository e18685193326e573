//! The placement driver. It runs on the leader of the system shard.
//!
//! The driver works in *rounds*. Each has these steps:
//!
//! ```text
//! collection    ask all nodes for their state, which gives a `ClusterReport`
//! version       raise the cluster version if all nodes support a newer one
//! crossing      ask busy neighbours how many transactions use both
//! plan          ask `kvorum_placement` for decisions
//! corrections   tell the nodes that lack a replica, or have one too many
//! commands      send the decisions to the leaders of the shards, and record them
//! departures    mark replaced nodes as lost, and remove the leaving nodes that have no replicas left
//! ```
//!
//! The driver stores only its [`PlacementRecord`]. Everything else follows from the next report, so any node can take over.

mod collection;
mod commands;
mod corrections;
mod departures;
mod new_shards;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use super::cluster_report::ClusterReport;
use super::record::PlacementRecord;
use super::{crossing, version};
use crate::tuning;
use collection::{CachedReport, LastContacts};
use kvorum_member::Member;
use kvorum_member::internal_rows::InternalRows;
use kvorum_member::system_records::SystemRecords;
use kvorum_multiraft::LeaderToken;
use kvorum_placement::{self as placement, ClusterView};
use kvorum_platform::AlignedTimer;
use kvorum_replica::replica::Replica;
use kvorum_replica::system_cache::SystemCache;
use kvorum_types::codec::keyspace;
use kvorum_types::{ClusterVersion, Error, Result, ShardId, Timestamp};
use new_shards::NewShards;

/// The name of the [`PlacementRecord`] in error messages.
const RECORD: &str = "the record of the placement driver";

pub struct PlacementDriver {
    member: Arc<Member>,
    rows: InternalRows,
    created: Instant,
    contacts: Mutex<LastContacts>,
    new_shards: Mutex<NewShards<Option<LeaderToken>>>,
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

impl PlacementDriver {
    pub fn new(member: Arc<Member>, rows: InternalRows) -> Self {
        Self {
            member,
            rows,
            created: Instant::now(),
            contacts: Mutex::new(LastContacts::new(None)),
            new_shards: Mutex::new(NewShards::new()),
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
        let mut timer = AlignedTimer::new(tuning::DRIVER_INTERVAL);
        loop {
            tokio::select! {
                () = stopping.cancelled() => return,
                () = timer.tick() => {}
                () = self.changed.notified() => {
                    // There may be work now, so end a long interval.
                    timer.set_period(tuning::DRIVER_INTERVAL);
                    continue;
                }
            }

            // A round without work may lengthen the interval again.
            timer.set_period(tuning::DRIVER_INTERVAL);
            if !self.member.leads_system() {
                continue;
            }
            match self.run_round().await {
                Ok(interval) => timer.set_period(interval),
                Err(error) => {
                    tracing::debug!(%error, "can't check the placement of replicas now; retrying")
                }
            }
        }
    }

    async fn run_round(&self) -> Result<Duration> {
        let round = self.begin_round(tuning::ROUND_TIMEOUT)?;
        round.run().await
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
        if stored.is_none() && self.driver.created.elapsed() < tuning::INIT_TIME {
            self.raise_version_if_alone().await?;
            return Ok(tuning::DRIVER_INTERVAL);
        }
        let record = stored.unwrap_or_default();

        let _planning = self.driver.planning.lock().await;
        let mut cluster_report = self.collect_report(&record).await?;
        self.raise_version(&record, &mut cluster_report).await;
        crossing::measure(member, &mut cluster_report).await;

        // Decide what to change, and send the commands.
        let decisions = placement::plan(&cluster_report.view, &record.policy);
        let corrections = corrections::find(&cluster_report);
        let has_work = !decisions.is_empty() || !corrections.is_empty();
        if has_work {
            // The record may be from the cache, so another node may lead the system shard by now.
            self.system.group().ensure_leader().await?;
        }
        corrections::send(member, corrections);
        self.carry_out(&cluster_report, decisions).await?;

        let interval = if has_work {
            tuning::DRIVER_INTERVAL
        } else {
            idle_interval(&cluster_report.view, record.policy.grace_ms)
        };
        let cached = self.cache_report(cluster_report, record);

        // A removal may have been interrupted, or a delayed write may have registered the node again.
        self.unregister_removed(&cached.record).await?;
        Ok(interval)
    }

    /// A single node never gets a record from `kvorum cluster init`, so it can use the newest version at once.
    async fn raise_version_if_alone(&self) -> Result<()> {
        let peers = self.member.multiraft().peers().all();
        let is_alone = peers.iter().all(|peer| peer.id == self.member.record.id);
        if is_alone {
            let record = PlacementRecord::default();
            let mut cluster_report = self.collect_report(&record).await?;
            self.raise_version(&record, &mut cluster_report).await;
        }
        Ok(())
    }

    /// See [`version::raise`].
    pub async fn raise_version(
        &self,
        record: &PlacementRecord,
        cluster_report: &mut ClusterReport,
    ) {
        let records = self.records(self.deadline);
        version::raise(self.member.multiraft(), &records, record, cluster_report).await;
    }

    fn records(&self, deadline: Instant) -> SystemRecords<'_> {
        self.driver.rows.records(&self.system, deadline)
    }

    async fn find_record(&self) -> Result<Option<PlacementRecord>> {
        self.records(self.deadline)
            .find(&keyspace::PLACEMENT.into(), RECORD)
            .await
    }

    /// Returns the cached record. It is read again only if the system shard has changed.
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
    let has_down_node = view.nodes.iter().any(|node| node.down_ms.is_some());
    let has_unstable_shard = view
        .shards
        .iter()
        .any(|shard| shard.leader.is_none() || shard.is_changing);
    if has_down_node || has_unstable_shard {
        return tuning::DRIVER_INTERVAL;
    }

    // The grace period of a node begins with its last reply, so the interval must be much shorter.
    let by_grace = Duration::from_millis(grace_ms / 10);
    let by_shards = tuning::IDLE_INTERVAL_PER_SHARD.mul_f64(view.shards.len() as f64);
    by_shards
        .min(by_grace)
        .clamp(tuning::DRIVER_INTERVAL, tuning::MAX_DRIVER_INTERVAL)
}
