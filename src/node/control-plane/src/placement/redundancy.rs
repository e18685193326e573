//! Asks the placement driver which replicas this node should have, and how many failures the cluster tolerates.
//!
//! Each node keeps the last answer, a [`Redundancy`], for its readiness and its status. A *new node* has joined without
//! replicas. It may replace a lost node, so it is not ready until it has once seen all shards complete.
//!
//! The driver answers from a *cluster report*: the state that it has collected from all nodes. A new report takes a call
//! to every node, so each request says how old the report may be (`max_age`):
//!
//! ```text
//! at the start                                    a new report
//! the node lacks nothing                          any cached report, every 2 s
//! such a report shows a missing replica           a new report, at once
//! the node has a problem, or has got no answer    a report that is no older than the pause before the retry
//! ```

use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::calls::{self, RedundancyRequest};
use super::driver::PlacementDriver;
use crate::tuning::{REDUNDANCY_BACKOFF, REDUNDANCY_INTERVAL, REDUNDANCY_TIMEOUT};
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::Member;
use kvorum_multiraft::keys;
use kvorum_placement::Redundancy;
use kvorum_platform::{AlignedTimer, task};
use kvorum_rows::engine::{Durability, Engine, SharedEngine};
use kvorum_types::{Error, NodeId, Result, ShardId};

/// Accepts a cluster report of any age.
const ANY_AGE: Duration = Duration::MAX;
/// Identifies the stored [`NewNodeRecord`]; see [`keys::read_node_record`].
const NEW_NODE: u8 = 66;

/// Whether the node has joined without replicas, and has not seen all shards complete since then.
#[derive(Serialize, Deserialize)]
struct NewNodeRecord(bool);

kvorum_types::stored!(NewNodeRecord);

/// Stores whether this is a new node. Blocks until the record is on disk.
pub fn set_new_node(engine: &dyn Engine, is_new_node: bool) -> Result<()> {
    keys::write_node_record(
        engine,
        NEW_NODE,
        &NewNodeRecord(is_new_node),
        Durability::Synced,
    )
}

pub fn is_new_node(engine: &dyn Engine) -> Result<bool> {
    let record = keys::read_node_record(engine, NEW_NODE, "the record of a new node")?;
    Ok(record.is_some_and(|NewNodeRecord(is_new_node)| is_new_node))
}

impl PlacementDriver {
    /// Answers [`calls::REDUNDANCY`].
    pub async fn answer_redundancy(
        self: Arc<Self>,
        request: RedundancyRequest,
    ) -> Result<Redundancy> {
        let RedundancyRequest { node, max_age } = request;
        let cached = self
            .begin_round(REDUNDANCY_TIMEOUT)?
            .last_report(max_age)
            .await?;
        let cluster_report = &cached.cluster_report;

        // A report without the node was collected before the node joined. The node may have taken the place of a lost
        // one, which that report still counts as running. So its shards could look complete although they are not.
        if cluster_report.node(node).is_none() {
            return Err(Error::unavailable(format!(
                "node {node} was not part of the last cluster report"
            )));
        }
        Ok(Redundancy::assess(
            &cluster_report.view,
            &cached.record.policy,
            node,
            |voter, shard| cluster_report.serves(voter, shard),
        ))
    }
}

/// Keeps [`Member::redundancy`] up to date.
pub async fn run(member: Weak<Member>, engine: SharedEngine) {
    let mut timer = AlignedTimer::new(REDUNDANCY_INTERVAL);
    let mut retries = REDUNDANCY_BACKOFF;
    let mut max_age = Duration::ZERO;
    while let Some(member) = member.upgrade() {
        let refreshed = refresh(&member, &engine, max_age).await;
        if let Err(error) = &refreshed {
            tracing::debug!(%error, "can't check the replicas of this node");
        }
        let is_settled = member.is_removed() || (refreshed.is_ok() && problem(&member).is_none());
        drop(member);

        // A node that lacks nothing accepts any cached report. Otherwise, it asks again soon, and for a recent one.
        if is_settled {
            retries = REDUNDANCY_BACKOFF;
            max_age = ANY_AGE;
            timer.tick().await;
        } else {
            max_age = retries.next_delay();
            tokio::time::sleep(max_age).await;
        }
    }
}

/// Asks the driver, and stores its answer. The answer is based on a cluster report that is at most `max_age` old.
async fn refresh(member: &Member, engine: &SharedEngine, max_age: Duration) -> Result<()> {
    let request = RedundancyRequest {
        node: member.record.id,
        max_age,
    };
    let mut redundancy = member
        .call_system_leader(calls::REDUNDANCY, &request)
        .await?;

    // `owed` lists the shards in which this node should vote, but doesn't serve according to the report. If a voting
    // replica exists here, it reports its own problems. So keep only the shards whose replica is missing.
    redundancy.owed.retain(|shard| !has_voter(member, *shard));

    // A missing replica may have moved away since an old cluster report, so check a new one.
    if max_age == ANY_AGE && !redundancy.owed.is_empty() {
        return Box::pin(refresh(member, engine, Duration::ZERO)).await;
    }

    // A node is no longer new once all shards have their replicas.
    if redundancy.under_replicated.is_none() && member.redundancy.lock().is_new_node {
        let engine = engine.clone();
        task::run_blocking("storing the state of the node", move || {
            set_new_node(&*engine, false)
        })
        .await?;
        member.redundancy.lock().is_new_node = false;
    }
    member.redundancy.lock().last = Some((redundancy, Instant::now()));
    Ok(())
}

/// Whether the node has a voting replica. Such a replica reports its problems itself.
fn has_voter(member: &Member, shard: ShardId) -> bool {
    let Some(group) = member.multiraft().group(shard) else {
        return false;
    };
    let state = group.state();
    state.descriptor.replicas.contains(&member.record.id)
}

/// Returns the problem of a node that lacks a replica, or doesn't know yet whether it does.
pub fn problem(member: &Member) -> Option<Problem> {
    let state = member.redundancy.lock();
    let Some((redundancy, _)) = &state.last else {
        let is_alone = member.multiraft().peers().ids().is_empty();
        if is_alone {
            return None;
        }
        let message = "the node doesn't know yet which replicas it should have".to_owned();
        return Some(catching_up(message, None));
    };
    let under_replicated = redundancy.under_replicated.as_ref();
    let obstacle = under_replicated.and_then(|shard| shard.obstacle.as_deref());

    // Some shard has too few replicas. Only a new node, or the node that should get the replica, reports this.
    if let Some(shard) = under_replicated {
        if state.is_new_node {
            let message = format!("the node is new, and {}", shard.message);
            return Some(catching_up(message, obstacle));
        }
        if redundancy.is_awaited {
            return Some(catching_up(shard.message.clone(), obstacle));
        }
    }

    // `owed` lists the replicas that this node lacked at the time of the answer. Some may have arrived since then.
    for shard in &redundancy.owed {
        if !has_voter(member, *shard) {
            let message = format!("the node lacks its replica of shard {shard}");
            return Some(catching_up(message, obstacle));
        }
    }
    None
}

/// Returns a problem about missing replicas. Its fix is the `obstacle` that the driver has named, or else to wait.
fn catching_up(message: String, obstacle: Option<&str>) -> Problem {
    let fix = obstacle.unwrap_or(crate::replica_problems::WAIT_FIX);
    Problem::new(ProblemKind::CatchingUp, message, fix)
}

/// Returns how many more nodes can fail before some shard loses its majority, or `None` if this is unknown.
pub fn tolerated_failures(member: &Member) -> Option<u32> {
    let RecentAnswer {
        redundancy,
        failed_since,
    } = recent_answer(member)?;
    // A node with a full disk doesn't count towards the majority that a write needs.
    let full_disks = member.disk.full_disks();
    let is_counted =
        |node: &NodeId| redundancy.running.contains(node) && !failed_since.contains(node);
    let full_nodes = full_disks
        .iter()
        .filter(|(node, _)| is_counted(node))
        .count();
    let unusable_nodes = (failed_since.len() + full_nodes) as u32;
    Some(redundancy.tolerated_failures.saturating_sub(unusable_nodes))
}

/// Returns whether every shard would keep its majority without this node, and otherwise the reason. Returns `None` if
/// this is unknown.
pub fn check_stop(member: &Member) -> Option<std::result::Result<(), String>> {
    let answer = recent_answer(member)?;
    if let Some(obstacle) = answer.redundancy.stop_obstacle {
        return Some(Err(obstacle));
    }
    if let Some(node) = answer.failed_since.first() {
        return Some(Err(format!("node {node} has just stopped replying")));
    }
    Some(Ok(()))
}

struct RecentAnswer {
    redundancy: Redundancy,
    /// The nodes that the driver has counted as running, but that have become silent since then.
    failed_since: Vec<NodeId>,
}

/// Returns the driver's last answer, unless it is outdated.
fn recent_answer(member: &Member) -> Option<RecentAnswer> {
    let silent = member.multiraft().health().silent_nodes;
    let state = member.redundancy.lock();
    let (redundancy, received_at) = state.last.as_ref()?;
    if received_at.elapsed() >= REDUNDANCY_INTERVAL + REDUNDANCY_TIMEOUT {
        return None;
    }
    let failed_since = silent
        .into_iter()
        .filter(|node| redundancy.running.contains(node))
        .collect();
    Some(RecentAnswer {
        redundancy: redundancy.clone(),
        failed_since,
    })
}
