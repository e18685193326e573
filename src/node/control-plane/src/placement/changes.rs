//! Carries out the commands of the placement driver, on the leader of their shard.
//!
//! A command changes the replicas, transfers the leadership, or splits or merges the shard. It runs in the background, and the
//! driver learns its outcome from later reports. A replica moves in these steps:
//!
//! ```text
//! create an empty replica on the new node
//! add it as a learner          it receives a snapshot and the log, but doesn't vote
//! change the voters            through joint consensus, in which the old and the new voters each need a majority
//! tell the old node            it deletes its replica
//! ```
//!
//! This module also remembers the commands that have failed, and the shards that can't be split, for the reports to the
//! driver.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Duration, Instant};

use super::calls::{self, NewReplica, PlacementCommand};
use super::load::{ShardLoad, ShardLoads};
use super::{merge, split};
use crate::leadership_transfer::transfer_to_any;
use kvorum_member::member::{Member, upgrade};
use kvorum_multiraft::Group;
use kvorum_placement::{FailedChange, MAX_BUSY_PERCENT, MAX_READS_PER_S, PlacementAction};
use kvorum_platform::reached;
use kvorum_platform::task;
use kvorum_replica::replica::Replica;
use kvorum_rows::mvcc;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result, ShardId};

/// A new replica becomes a voter when it lacks at most this number of log entries.
const VOTER_LAG_ENTRIES: u64 = 500;
const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// If the load of a shard could not be divided, the next attempt is made after this time.
const HOT_PAUSE: Duration = Duration::from_secs(120);
/// The leader stops waiting if the node with the new replica is disconnected for this long, so that the shard can be
/// repaired. An interrupted copy keeps waiting, and the placement driver decides whether the move continues.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);
/// A change is abandoned after this number of failed snapshot transfers to a connected node, without progress in between.
const MAX_FAILED_SNAPSHOTS: u64 = 20;
/// While a new replica has no data, the leader repeats the call that creates it at this interval, because the
/// node may have lost the replica.
const CREATE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the driver waits after a failure before it requests another change of the shard.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(20);
/// If a replica could not be added on a node, the driver prefers other nodes for the shard's new replicas
/// during this time.
const AVOID_AFTER_FAILURE: Duration = Duration::from_secs(300);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for committing a new set of voters.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The [`PlacementCommand`]s that this node is carrying out, at most one for each shard, and those that have
/// failed.
#[derive(Default)]
pub struct ReplicaChanges {
    running: Mutex<HashMap<ShardId, PlacementAction>>,
    /// The last failure of each shard.
    failed: Mutex<HashMap<ShardId, FailedCommand>>,
    /// The shards that could not be split, with their sizes at that time in bytes.
    unsplittable: Mutex<HashMap<ShardId, u64>>,
    /// The busy shards that could not be split, and when this was noticed.
    hot: Mutex<HashMap<ShardId, Instant>>,
    loads: ShardLoads,
}

struct FailedCommand {
    at: Instant,
    /// The node that should have received a replica.
    add: Option<NodeId>,
    /// The error message. `None` if a move was only interrupted, and after another command for the shard has begun.
    message: Option<String>,
}

/// Where a shard is split.
enum SplitPoint {
    /// The first key of the new shard.
    Key(Bytes),
    /// After this part of the shard's data.
    AfterPercent(u64),
}

impl ReplicaChanges {
    /// Returns what this node is doing with a shard.
    pub fn running(&self, shard: ShardId) -> Option<PlacementAction> {
        self.running.lock().get(&shard).copied()
    }

    /// Returns the last failed change, if it failed within the last few minutes.
    pub fn failed(&self, shard: ShardId) -> Option<FailedChange> {
        let mut failed = self.failed.lock();
        failed.retain(|_, command| command.at.elapsed() < AVOID_AFTER_FAILURE);
        let command = failed.get(&shard)?;
        Some(FailedChange {
            add: command.add,
            is_recent: command.at.elapsed() < PAUSE_AFTER_FAILURE,
        })
    }

    /// Returns why the last command for a shard has failed, if it failed within the last few minutes.
    pub fn last_error(&self, shard: ShardId) -> Option<String> {
        self.failed.lock().get(&shard)?.message.clone()
    }

    /// Returns whether it makes sense to split a shard of this size. If there was no key at which the shard
    /// could be split, the next search begins when the shard has twice the size.
    pub fn can_split(&self, shard: ShardId, size_bytes: u64) -> bool {
        self.unsplittable
            .lock()
            .get(&shard)
            .is_none_or(|before| size_bytes > 2 * before)
    }

    /// Returns the load of a shard that this node leads. Must be called regularly. If the load could not be
    /// divided recently, because most requests use the same key, [`ShardLoad::busy_percent`] and
    /// [`ShardLoad::reads_per_s`] are 0.
    pub fn load(&self, replica: &Replica) -> ShardLoad {
        let load = self.loads.of(replica);
        let mut hot = self.hot.lock();
        hot.retain(|_, noticed| noticed.elapsed() < HOT_PAUSE);
        let is_busy = load.busy_percent > MAX_BUSY_PERCENT || load.reads_per_s > MAX_READS_PER_S;
        if is_busy && hot.contains_key(&replica.group().id()) {
            ShardLoad {
                busy_percent: 0,
                reads_per_s: 0,
                is_indivisible: true,
                ..load
            }
        } else {
            load
        }
    }

    /// Starts to carry out a command, and returns immediately.
    ///
    /// # Errors
    ///
    /// `Moved` or `Unavailable` if this node doesn't lead the shard. `Conflict` if it is still carrying out
    /// another command for the shard.
    pub fn start(self: &Arc<Self>, member: &Arc<Member>, command: PlacementCommand) -> Result<()> {
        let shard = command.shard;
        let action = command.action;
        let replica = member.replica(shard)?;
        replica.check_leads()?;
        let running = self.begin(shard, action)?;
        if let Some(earlier) = self.failed.lock().get_mut(&shard) {
            earlier.message = None;
        }

        // The shard counts as changing until the task drops `running`.
        let member = Arc::downgrade(member);
        task::spawn(async move {
            let changes = &running.changes;
            let began = Instant::now();
            match changes.carry_out(&member, &replica, command).await {
                Ok(()) => {
                    tracing::info!(%shard, %action, took = ?began.elapsed(), "changed the shard");
                    // Otherwise, a shard that was split would still seem busy, and would be split again.
                    if !matches!(action, PlacementAction::ChangeReplicas { .. }) {
                        changes.loads.forget(shard);
                    }
                }
                Err(error) => {
                    tracing::warn!(%shard, %action, %error, "can't change the shard");
                    changes.record_failure(&member, replica.group(), action, error);
                }
            }
            drop(running);
        });
        Ok(())
    }

    async fn carry_out(
        &self,
        member: &Weak<Member>,
        replica: &Arc<Replica>,
        command: PlacementCommand,
    ) -> Result<()> {
        let group = replica.group();
        match command.action {
            PlacementAction::TransferLeader { to } => {
                group.transfer_leader(to, TRANSFER_TIMEOUT).await
            }
            PlacementAction::ChangeReplicas { add, remove } => {
                change_replicas(member, group, add, remove).await
            }
            PlacementAction::Split if command.by_operator => {
                let point = command
                    .split_at
                    .map_or(SplitPoint::AfterPercent(50), SplitPoint::Key);
                self.split(member, replica, point, true).await
            }
            PlacementAction::Split => self.split_load(member, replica).await,
            PlacementAction::SplitData { percent } => {
                self.split(member, replica, SplitPoint::AfterPercent(percent), false)
                    .await
            }
            PlacementAction::Merge { into } => merge::merge(&upgrade(member)?, replica, into).await,
        }
    }

    fn record_failure(
        &self,
        member: &Weak<Member>,
        group: &Group,
        action: PlacementAction,
        error: Error,
    ) {
        let add = match action {
            PlacementAction::ChangeReplicas { add, .. } => add,
            _ => None,
        };
        // A move that was only interrupted continues later, so its node is not avoided, and no error is shown.
        let at = Instant::now();
        let failed = if add.is_some_and(|node| can_continue(member, group, node)) {
            FailedCommand {
                at,
                add: None,
                message: None,
            }
        } else {
            FailedCommand {
                at,
                add,
                message: Some(error.message),
            }
        };
        self.failed.lock().insert(group.id(), failed);
    }

    /// Registers a change. No other change of the shard can begin on this node until the result is dropped.
    ///
    /// # Errors
    ///
    /// `Conflict` if another change is running.
    pub fn begin(
        self: &Arc<Self>,
        shard: ShardId,
        action: PlacementAction,
    ) -> Result<RunningChange> {
        match self.running.lock().entry(shard) {
            Entry::Vacant(free) => drop(free.insert(action)),
            Entry::Occupied(running) => {
                let message = format!(
                    "shard {shard} is already being changed ({}): retry later",
                    running.get()
                );
                return Err(Error::new(kvorum_types::ErrorKind::Conflict, message));
            }
        }
        Ok(RunningChange {
            changes: self.clone(),
            shard,
        })
    }

    /// Splits a shard at a key that divides its requests.
    async fn split_load(&self, member: &Weak<Member>, replica: &Arc<Replica>) -> Result<()> {
        let requests = match self.load(replica) {
            load if load.busy_percent > MAX_BUSY_PERCENT => &replica.recent_writes,
            load if load.reads_per_s > MAX_READS_PER_S => &replica.recent_reads,
            _ => return Ok(()),
        };
        let Some(at) = requests.middle(&replica.group().state().descriptor.range) else {
            tracing::warn!(shard = %replica.group().id(), "most requests use the same key, append keys, or would cross any split key, so a split would not help");
            self.hot.lock().insert(replica.group().id(), Instant::now());
            return Ok(());
        };
        self.split(member, replica, SplitPoint::Key(at), false)
            .await
    }

    /// Splits a shard. If it has no suitable key, this is an error only if the split was requested `by_operator`.
    async fn split(
        &self,
        member: &Weak<Member>,
        replica: &Arc<Replica>,
        point: SplitPoint,
        by_operator: bool,
    ) -> Result<()> {
        let at = match point {
            SplitPoint::Key(key) => Some(key),
            SplitPoint::AfterPercent(percent) => split::key_at(replica, percent).await?,
        };
        reached("split_key_found");
        let member = upgrade(member)?;
        let group = replica.group();
        let Some(at) = at else {
            let range = group.state().descriptor.range.clone();
            let size_bytes = mvcc::approximate_bytes(&**group.engine(), &range);
            self.unsplittable.lock().insert(group.id(), size_bytes);
            let problem = format!("shard {} has no key at which it can be split", group.id());
            if by_operator {
                return Err(Error::invalid(format!("{problem}: choose a key with --at")));
            }
            tracing::warn!("{problem}");
            return Ok(());
        };
        let child = split::split(&member, replica, at, by_operator).await?;
        tracing::info!(shard = %group.id(), new = %child, "split a shard");
        Ok(())
    }
}

/// A registered change of a shard.
pub struct RunningChange {
    changes: Arc<ReplicaChanges>,
    shard: ShardId,
}

impl Drop for RunningChange {
    fn drop(&mut self) {
        self.changes.running.lock().remove(&self.shard);
    }
}

/// Returns whether a failed move to `node` can continue. The node must still be a member of the group. If it is
/// connected but still far behind, it is assumed to have refused its snapshot.
fn can_continue(member: &Weak<Member>, group: &Group, node: NodeId) -> bool {
    let is_connected = member
        .upgrade()
        .is_some_and(|member| member.multiraft().is_connected(node));
    let has_refused = is_connected
        && group
            .lag_of(node)
            .is_some_and(|entries| entries > VOTER_LAG_ENTRIES);
    group.members().contains(node) && !has_refused
}

/// Adds and removes replicas. If this is interrupted, the group keeps a learner or a joint membership. The
/// placement driver notices that, and sends another command.
async fn change_replicas(
    member: &Weak<Member>,
    group: &Arc<Group>,
    add: Option<NodeId>,
    remove: Option<NodeId>,
) -> Result<()> {
    let members = group.members();
    if members.is_joint {
        reached("joint_voters_resumed");
    }
    if members.is_joint && !members.next_voters.contains(&group.node()) {
        // The interrupted change removes this node's replica, so one of the remaining voters must complete it.
        let mut voters = members.next_voters;
        voters.sort_by_key(|node| group.lag_of(*node).unwrap_or(u64::MAX));
        return transfer_to_any(group, voters, TRANSFER_TIMEOUT).await;
    }

    // A new replica catches up as a learner before it votes.
    let mut voters: BTreeSet<NodeId> = members.next_voters.iter().copied().collect();
    if let Some(node) = add {
        if !members.contains(node) {
            create_replica(member, node, group).await?;
            reached("replica_created");
            check_unfrozen(group)?;
            group.add_learner(node).await?;
        }
        reached("learner_added");
        if !bugs::on(Bug::LearnerPromotedEarly) {
            wait_until_caught_up(member, group, node).await?;
        }
        voters.insert(node);
    }

    // The leader can't remove its own replica. The placement driver requests this only if the shard has no
    // other replica. In this case, the leader adds the new replica, and transfers the leadership to it. The
    // driver then requests the removal of the old replica.
    let removes_leader = remove == Some(group.node());
    if !removes_leader && let Some(node) = remove {
        voters.remove(&node);
    }

    // Change the voters, or complete an interrupted change.
    let voters_differ = !voters.iter().eq(&members.next_voters);
    if members.is_joint || voters_differ {
        if !members.is_joint {
            check_majority(member, group, &voters)?;
        }
        reached("voters_changing");
        check_unfrozen(group)?;
        let Ok(changed) = tokio::time::timeout(COMMIT_TIMEOUT, group.change_voters(voters)).await
        else {
            return Err(Error::unavailable(format!(
                "a majority of the replicas has not confirmed the change within {COMMIT_TIMEOUT:?}"
            )));
        };
        changed?;
    }

    if removes_leader {
        return match add {
            Some(next_leader) => group.transfer_leader(next_leader, TRANSFER_TIMEOUT).await,
            None => Ok(()),
        };
    }
    match remove {
        Some(node) => finish_removal(member, group, node).await,
        None => Ok(()),
    }
}

/// Removes a replica that doesn't vote.
async fn finish_removal(member: &Weak<Member>, group: &Group, node: NodeId) -> Result<()> {
    if group.members().learners.contains(&node) {
        check_unfrozen(group)?;
        group.remove_learner(node).await?;
    }
    reached("replica_removed");

    // Tell the node that its replica was removed from the group, so that the node deletes the replica. If the
    // node can't be reached, the placement driver tells it later.
    let member = upgrade(member)?;
    let told = calls::REMOVED
        .send(member.multiraft(), node, &group.id(), CALL_TIMEOUT)
        .await;
    if let Err(error) = told {
        tracing::debug!(%node, %error, "can't tell a node that its replica was removed");
    }
    Ok(())
}

/// Checks that the shard is not frozen. The left neighbour absorbs a frozen shard only if both have the same
/// replicas, so these must not change. Only a leader that has applied all earlier entries can check this.
fn check_unfrozen(group: &Group) -> Result<()> {
    if group.leadership().token().is_some() && group.state().frozen.is_none() {
        Ok(())
    } else {
        Err(Error::unavailable(format!(
            "can't change the replicas of shard {} now: it is being merged, or another node leads it",
            group.id()
        )))
    }
}

/// Checks that this node is connected to a majority of the new voters. Otherwise, the change might neither be
/// committed nor reverted.
fn check_majority(member: &Weak<Member>, group: &Group, voters: &BTreeSet<NodeId>) -> Result<()> {
    let member = upgrade(member)?;
    let is_connected =
        |node: &&NodeId| **node == group.node() || member.multiraft().is_connected(**node);
    let connected = voters.iter().filter(is_connected).count();
    if connected > voters.len() / 2 {
        return Ok(());
    }
    Err(Error::unavailable(format!(
        "this node is connected to only {connected} of the {} new voters of shard {}",
        voters.len(),
        group.id()
    )))
}

async fn create_replica(member: &Weak<Member>, node: NodeId, group: &Group) -> Result<()> {
    let member = upgrade(member)?;
    let new = NewReplica {
        shard: group.id(),
        range: group.state().descriptor.range.clone(),
    };
    calls::CREATE_REPLICA
        .send(member.multiraft(), node, &new, CALL_TIMEOUT)
        .await
}

/// Waits until the learner on `node` lacks only a few entries. Fails if the node is disconnected, or refuses its snapshot.
async fn wait_until_caught_up(member: &Weak<Member>, group: &Group, node: NodeId) -> Result<()> {
    let mut earlier_failures = group.failed_snapshots(node);
    let mut most_copied_bytes = 0;
    let mut connected_at = Instant::now();
    // The last time at which the replica had data, or was created.
    let mut existed_at = Instant::now();
    loop {
        let Some(lag_entries) = group.lag_of(node) else {
            return Err(Error::unavailable(format!(
                "this node no longer sends the log of shard {} to node {node}",
                group.id()
            )));
        };
        if lag_entries <= VOTER_LAG_ENTRIES {
            return Ok(());
        }

        let is_connected = upgrade(member)?.multiraft().is_connected(node);
        if is_connected {
            connected_at = Instant::now();
        }
        if connected_at.elapsed() >= DISCONNECTED_TIMEOUT {
            return Err(Error::unavailable(format!(
                "node {node} has been disconnected for {DISCONNECTED_TIMEOUT:?}, so it can't receive a replica"
            )));
        }

        // Failed snapshots count only while the node is connected, and the copy makes no progress.
        let copy = group.copies().into_iter().find(|copy| copy.to == node);
        let copied_bytes = copy.map_or(0, |copy| copy.copied_bytes);
        if !is_connected || copied_bytes > most_copied_bytes {
            earlier_failures = group.failed_snapshots(node);
        }
        most_copied_bytes = most_copied_bytes.max(copied_bytes);
        let failures = group.failed_snapshots(node) - earlier_failures;
        if failures > MAX_FAILED_SNAPSHOTS {
            return Err(Error::unavailable(format!(
                "node {node} has not received its replica in {failures} attempts; its log and the log of this \
                 node show why"
            )));
        }

        // The node may have lost its replica in the meantime. Creating it again has no effect if it exists.
        let has_data = lag_entries != u64::MAX;
        if has_data {
            existed_at = Instant::now();
        } else if existed_at.elapsed() >= CREATE_INTERVAL {
            existed_at = Instant::now();
            if let Err(error) = create_replica(member, node, group).await {
                tracing::debug!(%node, %error, "can't check whether a node still has its new replica");
            }
        }
        tokio::time::sleep(LAG_CHECK_INTERVAL).await;
    }
}
