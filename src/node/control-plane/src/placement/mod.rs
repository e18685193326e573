//! Placement: which nodes hold the replicas of each shard.
//!
//! ```text
//! driver      on the leader of the system shard: builds a view of the cluster, asks
//!             `kvorum_placement` what to do, and sends the decisions to the leaders of the shards
//! changes     on the leader of a shard: runs one command at a time, and remembers failures
//! moves       on the leader of a shard: adds, replaces and removes replicas
//! split       on the leader of a shard: splits the shard
//! merge       on the leader of a shard: merges the shard into its left neighbour
//! comparison  on the leader of a shard: finds replicas that differ from the others
//! disputes    on every node: stops the shards whose replicas differ without a majority
//! load        on the leader of a shard: measures the load of the shard
//! version     on the leader of the system shard: raises the cluster version after an upgrade
//! retire      on the leader of the system shard: marks a damaged node as lost, so that it can be rebuilt
//! redundancy  on every node: asks the driver which replicas the node should have
//! cleanup     on every node: deletes the data of replicas that were removed from their Raft groups
//! ```

mod calls;
mod changes;
mod cleanup;
mod cluster_report;
pub mod comparison;
mod crossing;
mod disputes;
mod driver;
mod leaderless;
mod load;
mod merge;
mod moves;
mod record;
pub mod redundancy;
mod replies;
mod report;
mod requests;
mod retire;
mod split;
mod version;

use std::sync::{Arc, Weak};

use tokio_util::sync::CancellationToken;

pub use calls::{CHANGE_PLACEMENT, GET_PLACEMENT, LAST_REPORT, RETIRE};
#[cfg(feature = "rocksdb")]
pub use record::PlacementRecord;

use crate::replica_manager::ReplicaManager;
use crate::tuning::SETTLE_INTERVAL;
use changes::ReplicaChanges;
use driver::PlacementDriver;
use kvorum_context::config::NodeConfig;
use kvorum_context::leader_tasks::next_tick;
use kvorum_member::Member;
use kvorum_multiraft::RemovalVote;
use kvorum_placement::PlacementAction;
use kvorum_platform::{AlignedTimer, KeyedLocks, task};
use kvorum_replica::peer_call::CallHandlers;
use kvorum_replica::replica::Replica;
use kvorum_requests::FeatureContext;
use kvorum_types::{Result, ShardId};

/// The part of placement that runs on every node.
pub struct Placement {
    member: Arc<Member>,
    changes: Arc<ReplicaChanges>,
    /// The shards whose replicas [`cleanup`] is checking.
    cleanups: KeyedLocks<ShardId>,
    manager: Arc<ReplicaManager>,
    driver: Arc<PlacementDriver>,
    config: NodeConfig,
}

impl Placement {
    pub fn new(node: &FeatureContext, manager: Arc<ReplicaManager>) -> Arc<Self> {
        let member = node.member.clone();
        let config = node.config.clone();
        let driver = Arc::new(PlacementDriver::new(member.clone(), node.rows.clone()));

        Arc::new(Self {
            member,
            changes: Arc::default(),
            cleanups: KeyedLocks::default(),
            manager,
            driver,
            config,
        })
    }

    /// Regularly settles interrupted merges, until the node stops.
    ///
    /// A merge first *freezes* the right shard, which then serves no keys. If the merge is interrupted, the shard stays
    /// frozen. To *settle* the merge means to find out whether the left shard has absorbed the frozen one, and then to
    /// remove or unfreeze it; see [`merge::settle`].
    async fn settle_merges(placement: Weak<Self>, stopping: CancellationToken) {
        let mut timer = AlignedTimer::new(SETTLE_INTERVAL);
        while let Some(placement) = next_tick(&mut timer, &placement, &stopping).await {
            let member = &placement.member;
            let is_frozen = |replica: &Replica| replica.group().state().frozen.is_some();
            let active = member.multiraft().active_groups();
            for replica in member.replicas().matching(&active, is_frozen) {
                placement.settle_merge(&replica).await;
            }
        }
    }

    async fn settle_merge(&self, replica: &Arc<Replica>) {
        let group = replica.group();
        // The shard may have been unfrozen since it was selected.
        let Some(frozen) = group.state().frozen.clone() else {
            return;
        };

        // Only one change of a shard can run on this node. If one is running, such as the merge itself, leave it alone.
        let action = PlacementAction::Merge { into: frozen.into };
        let Ok(_running) = self.changes.begin(group.id(), action) else {
            return;
        };
        if let Err(error) = merge::settle(&self.member, &self.manager, replica).await {
            tracing::debug!(shard = %group.id(), %error, "can't settle an interrupted merge yet; retrying");
        }
    }

    /// Starts the background tasks, which run until `stopping` is cancelled.
    pub fn start_tasks(self: &Arc<Self>, stopping: &CancellationToken) {
        task::spawn(self.driver.clone().run(stopping.clone()));
        let comparisons =
            comparison::run(Arc::downgrade(&self.member), self.config.compare_interval);
        task::spawn(stopping.clone().run_until_cancelled_owned(comparisons));
        let disputes = disputes::run(Arc::downgrade(&self.member), stopping.clone());
        task::spawn(stopping.clone().run_until_cancelled_owned(disputes));
        task::spawn(Self::settle_merges(Arc::downgrade(self), stopping.clone()));
    }

    pub fn add_peer_calls(self: &Arc<Self>, handlers: &mut CallHandlers) {
        handlers.add(calls::REPORT, self, report::report);
        handlers.add(calls::CREATE_REPLICA, self, Self::answer_create_replica);
        handlers.add(calls::COMMAND, self, Self::answer_command);
        handlers.add(calls::REMOVED, self, Self::answer_removed);
        handlers.add(calls::REMOVAL_VOTE, &self.member, answer_removal_vote);
        handlers.add(
            calls::PREPARE_FREEZE,
            &self.member,
            merge::answer_prepare_freeze,
        );
        handlers.add(
            calls::CONFIRM_FREEZE,
            &self.member,
            merge::answer_confirm_freeze,
        );
        handlers.add(calls::ABSORB, &self.member, merge::answer_absorb);
        handlers.add(calls::FIND_MERGE, &self.member, merge::answer_find_merge);
        handlers.add(calls::CHECKSUM, &self.member, comparison::answer_checksum);
        handlers.add(calls::DIVERGED, &self.member, comparison::answer_diverged);
        handlers.add(calls::DISPUTED, &self.member, disputes::answer_disputed);
        handlers.add(calls::CROSSING, &self.member, crossing::answer);
        handlers.add(calls::STORE_VERSION, &self.member, version::answer_store);
        handlers.add(
            calls::GET_PLACEMENT,
            &self.driver,
            PlacementDriver::answer_get,
        );
        handlers.add(
            calls::REDUNDANCY,
            &self.driver,
            PlacementDriver::answer_redundancy,
        );
        handlers.add(calls::RETIRE, &self.driver, PlacementDriver::answer_retire);
        handlers.add(
            calls::LAST_REPORT,
            &self.driver,
            PlacementDriver::answer_last_report,
        );
        handlers.add(
            calls::CHANGE_PLACEMENT,
            &self.driver,
            PlacementDriver::answer_change,
        );
    }

    async fn answer_create_replica(self: Arc<Self>, new: calls::NewReplica) -> Result<()> {
        self.check_no_leftover(new.shard).await?;
        self.manager.create(new.shard, new.range).await
    }

    async fn answer_command(self: Arc<Self>, command: calls::PlacementCommand) -> Result<()> {
        self.changes.start(&self.member, command)
    }

    async fn answer_removed(self: Arc<Self>, shard: ShardId) -> Result<()> {
        if !kvorum_replica::failpoint::ignores_removals() {
            self.start_cleanup(shard);
        }
        Ok(())
    }
}

async fn answer_removal_vote(
    member: Arc<Member>,
    query: calls::RemovalQuery,
) -> Result<Option<RemovalVote>> {
    let group = member.group(query.shard)?;
    group.removal_vote(query.node, query.last_entry).await
}
