//! Carries out the commands of the placement driver, on the leader of their shard.
//!
//! A command changes the replicas, transfers the leadership, or splits or merges the shard. It runs in the background, and the
//! driver learns its outcome from later reports. The work itself is in [`moves`], [`split`] and [`merge`].
//!
//! This module also remembers the commands that have failed, and the shards that can't be split, for the reports to the
//! driver.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::calls::PlacementCommand;
use super::load::{ShardLoad, ShardLoads};
use super::{merge, moves, split};
use crate::tuning::{AVOID_AFTER_FAILURE, HOT_PAUSE, MOVE_TRANSFER_TIMEOUT, PAUSE_AFTER_FAILURE};
use kvorum_context::leader_tasks::upgrade;
use kvorum_member::Member;
use kvorum_multiraft::Group;
use kvorum_placement::tuning::{MAX_BUSY_PERCENT, MAX_READS_PER_S};
use kvorum_placement::{FailedChange, PlacementAction, crossing_percent};
use kvorum_platform::reached;
use kvorum_platform::task;
use kvorum_replica::replica::Replica;
use kvorum_rows::mvcc;
use kvorum_shard::tuning::MAX_CROSSING_PERCENT;
use kvorum_types::{Error, NodeId, Result, ShardId};

/// The [`PlacementCommand`]s that this node is carrying out, at most one for each shard, and those that have
/// failed.
#[derive(Default)]
pub struct ReplicaChanges {
    running: Mutex<HashMap<ShardId, PlacementAction>>,
    /// The last failure of each shard.
    failed: Mutex<HashMap<ShardId, FailedCommand>>,
    /// The shards that could not be split, with their sizes at that time in bytes.
    unsplittable: Mutex<HashMap<ShardId, u64>>,
    /// The *hot* shards, whose load no split would divide, and when this was noticed.
    hot: Mutex<HashMap<ShardId, Instant>>,
    loads: ShardLoads,
}

struct FailedCommand {
    at: Instant,
    /// The node that should have received a replica, and that the driver now avoids. `None` if the command added no
    /// replica, or if its move was only interrupted.
    add: Option<NodeId>,
    /// The error message for operators. There is none if a move was only interrupted. It is cleared when the next command
    /// for the shard begins, while the other fields still guide the driver.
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

    /// Returns the load of a shard that this node leads. Must be called regularly.
    ///
    /// The driver splits shards with a high load. That is futile for a *hot* shard, for example if most requests use the
    /// same key. So for `HOT_PAUSE` after such an attempt, a high load is reported as [`ShardLoad::is_indivisible`],
    /// with 0 for [`ShardLoad::busy_percent`] and [`ShardLoad::reads_per_s`].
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
        group.replica().check_undisputed()?;
        match command.action {
            PlacementAction::TransferLeader { to } => {
                group.transfer_leader(to, MOVE_TRANSFER_TIMEOUT).await
            }
            PlacementAction::ChangeReplicas { add, remove } => {
                moves::change_replicas(member, group, add, remove).await
            }
            PlacementAction::Split if command.by_operator => {
                let point = match command.split_at {
                    Some(key) => SplitPoint::Key(key),
                    None => SplitPoint::AfterPercent(50),
                };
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
        let mut failed = FailedCommand {
            at: Instant::now(),
            add,
            message: Some(error.message),
        };

        // A move that was only interrupted continues later, so its node is not avoided, and no error is shown.
        if add.is_some_and(|node| moves::can_continue(member, group, node)) {
            failed.add = None;
            failed.message = None;
        }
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
            Entry::Vacant(free) => {
                free.insert(action);
            }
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

    /// Splits a shard at a key that divides its writes, if these overload it, or else its reads. Does nothing if the load
    /// has fallen in the meantime. If no key divides the requests, marks the shard as hot.
    async fn split_load(&self, member: &Weak<Member>, replica: &Arc<Replica>) -> Result<()> {
        let load = self.load(replica);
        let requests = if load.busy_percent > MAX_BUSY_PERCENT {
            &replica.recent_writes
        } else if load.reads_per_s > MAX_READS_PER_S {
            &replica.recent_reads
        } else {
            return Ok(());
        };

        // A key that divides the reads can also divide transactions.
        let divides_few_writes = |key: &Bytes| {
            let divided = load.writes_per_s * replica.recent_writes.percent_divided_by(key) / 100;
            crossing_percent(divided, load.writes_per_s, load.reads_per_s) <= MAX_CROSSING_PERCENT
        };
        let middle = requests.middle(&replica.group().state().descriptor.range);
        let Some(key) = middle.filter(divides_few_writes) else {
            tracing::warn!(shard = %replica.group().id(), "most requests use the same key or append keys, or too many would cross any split key, so a split would not help");
            self.hot.lock().insert(replica.group().id(), Instant::now());
            return Ok(());
        };
        self.split(member, replica, SplitPoint::Key(key), false)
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
        let key = match point {
            SplitPoint::Key(key) => Some(key),
            SplitPoint::AfterPercent(percent) => split::key_at(replica, percent).await?,
        };
        reached("split_key_found");
        let member = upgrade(member)?;
        let group = replica.group();

        let Some(key) = key else {
            // Remember the size, so that the search is repeated only when the shard has grown.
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
        let child = split::split(&member, replica, key, by_operator).await?;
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
