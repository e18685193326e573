//! Placement: which nodes hold the replicas of each shard.
//!
//! ```text
//! driver      on the leader of the system shard: takes a picture of the cluster, asks
//!             `kvorum_core::placement` what to do, and sends the decisions to the leaders of the shards
//! changes     on the leader of a shard: adds, replaces and removes replicas
//! split       on the leader of a shard: splits the shard
//! merge       on the leader of a shard: merges the shard into its left neighbour
//! comparison  on the leader of a shard: finds replicas that differ from the others
//! load        on the leader of a shard: measures the load of the shard
//! version     on the leader of the system shard: raises the cluster version after an upgrade
//! retire      on the leader of the system shard: marks a damaged node as lost, so that it can be rebuilt
//! cleanup     on every node: deletes the data of replicas that were removed from their Raft groups
//! ```

mod calls;
mod capacity;
mod changes;
mod cleanup;
mod comparison;
mod driver;
mod load;
mod merge;
mod record;
mod replies;
mod requests;
mod retire;
mod split;
mod survey;
mod version;

use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;

pub use calls::{CHANGE_PLACEMENT, GET_PLACEMENT, LAST_SURVEY, RETIRE, is_call};
pub use driver::PlacementDriver;
#[cfg(feature = "rocksdb")]
pub use record::PlacementRecord;
pub use record::set_replicas;

use crate::replica_manager::ReplicaManager;
use capacity::DiskCapacity;
use changes::ReplicaChanges;
use cleanup::Cleanup;
use kvorum_core::placement::PlacementAction;
use kvorum_node::config::NodeConfig;
use kvorum_node::member::Member;
use kvorum_node::txn::TxnRouter;
use kvorum_raft::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_types::{Error, Result};

/// How often each node checks whether it has frozen replicas.
const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

/// The part of placement that runs on every node.
pub struct Placement {
    changes: Arc<ReplicaChanges>,
    cleanup: Arc<Cleanup>,
    manager: Arc<ReplicaManager>,
    driver: Arc<PlacementDriver>,
    disk: DiskCapacity,
}

impl Placement {
    pub fn new(
        member: &Arc<Member>,
        manager: Arc<ReplicaManager>,
        router: TxnRouter,
        config: &NodeConfig,
    ) -> Self {
        let driver = Arc::new(PlacementDriver::new(Arc::downgrade(member), router));
        let disk = DiskCapacity::new(config);
        Self { changes: Arc::default(), cleanup: Arc::default(), manager, driver, disk }
    }

    /// Regularly checks the frozen replicas on this node until the node stops; see [`merge::settle`].
    async fn settle_merges(
        changes: Arc<ReplicaChanges>,
        manager: Arc<ReplicaManager>,
        member: Weak<Member>,
        stopping: CancellationToken,
    ) {
        let mut every = AlignedTimer::new(SETTLE_INTERVAL);
        loop {
            tokio::select! {
                () = stopping.cancelled() => return,
                () = every.tick() => {}
            }
            let Some(member) = member.upgrade() else { return };
            let is_frozen = |replica: &Replica| replica.group().state().frozen.is_some();
            for replica in member.replicas().matching(&member.host().active_groups(), is_frozen) {
                let group = replica.group();
                let Some(frozen) = group.state().frozen.clone() else { continue };
                // Do nothing while the merge is running.
                let action = PlacementAction::Merge { into: frozen.into };
                let Ok(_running) = changes.begin(group.id(), action) else { continue };
                if let Err(error) = merge::settle(&member, &manager, &replica).await {
                    tracing::debug!(shard = %group.id(), %error, "can't settle an interrupted merge yet; retrying");
                }
            }
        }
    }

    /// Starts the background tasks, which run until `stopping` is cancelled. The replicas of each shard are
    /// compared once per `compare_interval`.
    pub fn start_tasks(
        &self,
        member: Weak<Member>,
        compare_interval: Duration,
        stopping: &CancellationToken,
    ) {
        task::spawn(self.driver.clone().run(stopping.clone()));
        task::spawn(comparison::run(member.clone(), compare_interval, stopping.clone()));
        let (changes, manager) = (self.changes.clone(), self.manager.clone());
        task::spawn(Self::settle_merges(changes, manager, member, stopping.clone()));
    }

    /// Handles a call from another node, or from this one.
    ///
    /// # Errors
    ///
    /// `Invalid` if the kind of call is unknown; otherwise the errors of the call.
    pub async fn answer(&self, member: &Arc<Member>, kind: u32, body: &[u8]) -> Result<Bytes> {
        match kind {
            calls::REPORT => calls::report(member, &self.changes, &self.disk, body).await,
            calls::CREATE_REPLICA => {
                let (shard, range) = calls::decode_new_replica(body)?;
                self.cleanup.check_no_leftover(member, &self.manager, shard).await?;
                self.manager.create(shard, range).await?;
                Ok(Bytes::new())
            }
            calls::ORDER => {
                self.changes.start(member, calls::decode_order(body)?)?;
                Ok(Bytes::new())
            }
            calls::REMOVAL_VOTE => calls::answer_removal_vote(member, body).await,
            calls::REMOVED => {
                let shard = calls::decode_shard(body)?;
                if !kvorum_replica::failpoint::ignores_removals() {
                    self.cleanup.start(Arc::downgrade(member), self.manager.clone(), shard);
                }
                Ok(Bytes::new())
            }
            calls::CONFIRM_FREEZE => merge::answer_confirm_freeze(member, body).await,
            calls::ABSORB => merge::answer_absorb(member, body).await,
            calls::FIND_MERGE => merge::answer_find_merge(member, body).await,
            calls::CHECKSUM => comparison::answer_checksum(member, body).await,
            calls::DIVERGED => comparison::answer_diverged(member, body).await,
            calls::STORE_VERSION => version::answer_store(member, body).await,
            calls::GET_PLACEMENT => self.driver.answer_get().await,
            calls::RETIRE => self.driver.answer_retire(body).await,
            calls::LAST_SURVEY => self.driver.answer_last_survey(body).await,
            calls::CHANGE_PLACEMENT => self.driver.answer_change(body).await,
            unknown => Err(Error::invalid(format!("{unknown} is not a call about placement"))),
        }
    }
}
