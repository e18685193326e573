//! Requests of operators about the placement of replicas. The leader of the system shard answers them.
//!
//! The *driver* changes the placement in periodic *rounds*. A request gets a round of its own, which is a handle with a
//! deadline for reading the stored *record* (the policy, the nodes' states, and events) and for calling the nodes.
//!
//! Each change is checked against a new [`ClusterReport`]. Its reply lists the next *steps*: the commands that were sent, or
//! that the driver will send. A *dry run* returns these steps, and changes nothing.

use std::sync::Arc;

use itertools::Itertools;
use tokio::time::Duration;

use super::calls::PlacementCommand;
use super::cluster_report::ClusterReport;
use super::driver::{DriverRound, PlacementDriver};
use super::record::{PlacementEvent, PlacementRecord};
use super::replies::{report_to_proto, step_to_proto};
use crate::tuning::PLACEMENT_REQUEST_TIMEOUT;
use kvorum_placement::{
    ClusterView, OperatorState, PlacementAction, PlacementNode, PlacementPolicy, PlacementShard,
    check_decommission, check_space, plan, plan_rebalance,
};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_replica::peer_call::Protobuf;
use kvorum_types::codec::keyspace;
use kvorum_types::limits::MAX_SHARDS;
use kvorum_types::{Error, ErrorKind, NodeId, Result};

/// The minimum of [`PlacementPolicy::grace_ms`].
const MIN_GRACE_MS: u64 = 5_000;
/// The minimum of [`PlacementPolicy::max_shard_bytes`].
const MIN_SHARD_BYTES: u64 = 1 << 20;

impl PlacementDriver {
    pub async fn answer_get(self: Arc<Self>, (): ()) -> Result<Protobuf<v1::GetPlacementReply>> {
        let round = self.begin_round(PLACEMENT_REQUEST_TIMEOUT)?;
        let record = round.read_record().await?;
        let cluster_report = round.collect_report(&record).await?;
        Ok(Protobuf(v1::GetPlacementReply {
            next: planned_steps(&cluster_report.view, &record.policy),
            ..report_to_proto(&cluster_report, &record)
        }))
    }

    /// Returns the time of the last cluster report, in Unix milliseconds, and the report. Returns `None` if that time
    /// is `known_unix_ms`, because the caller then already has the report.
    pub async fn answer_last_report(
        self: Arc<Self>,
        known_unix_ms: u64,
    ) -> Result<Option<(u64, Protobuf<v1::GetPlacementReply>)>> {
        let last = self
            .begin_round(PLACEMENT_REQUEST_TIMEOUT)?
            .last_report(Duration::MAX)
            .await?;
        if last.unix_ms == known_unix_ms {
            return Ok(None);
        }
        let reply = report_to_proto(&last.cluster_report, &last.record);
        Ok(Some((last.unix_ms, Protobuf(reply))))
    }

    /// Checks and makes a change, and returns the next steps.
    pub async fn answer_change(
        self: Arc<Self>,
        Protobuf(request): Protobuf<v1::ChangePlacementRequest>,
    ) -> Result<Protobuf<v1::ChangePlacementReply>> {
        let round = self.begin_round(PLACEMENT_REQUEST_TIMEOUT)?;
        let record = round.read_record().await?;

        // A rebalance plans moves itself, so it must not overlap with a regular round.
        let _planning = match request.what {
            Some(What::Rebalance(_)) => Some(self.planning.lock().await),
            _ => None,
        };
        let mut cluster_report = round.collect_report(&record).await?;
        // Raise the cluster version if all nodes support a newer one, and wake the driver. A regular round would raise
        // it too, but this way a new cluster can use all features immediately.
        if !request.dry_run {
            round.raise_version(&record, &mut cluster_report).await;
            self.changed.notify_one();
        }

        // A move, split or merge is a single command. For the other changes, the steps come from the planner.
        let send = |command| send_and_record(&round, &cluster_report, command, request.dry_run);
        let next = match request.what {
            None => {
                return Err(Error::invalid(
                    "the request has no change: set one of its fields",
                ));
            }
            Some(What::MoveReplica(wanted)) => {
                let command = check_move(&cluster_report, &wanted)?;
                vec![send(command).await?]
            }
            Some(What::SplitShard(wanted)) => {
                let command = check_split(&cluster_report, wanted)?;
                vec![send(command).await?]
            }
            Some(What::MergeShard(wanted)) => {
                let command = check_merge(&cluster_report, wanted.shard)?;
                vec![send(command).await?]
            }
            Some(What::Rebalance(v1::Rebalance {})) => {
                let decisions = plan_rebalance(&cluster_report.view, &record.policy);
                let next = decisions.iter().map(step_to_proto).collect();
                if !request.dry_run {
                    round.carry_out(&cluster_report, decisions).await?;
                }
                next
            }
            Some(What::Settings(settings)) => {
                let policy = change_policy(record.policy, &settings)?;
                if !request.dry_run {
                    store_settings(&round, &settings).await?;
                }
                planned_steps(&cluster_report.view, &policy)
            }
            Some(What::NodeState(wanted)) => {
                let state = check_node_state(&cluster_report, &record, &wanted)?;
                if !request.dry_run {
                    store_node_state(&round, &cluster_report, &wanted).await?;
                }

                // Plan as if the node already had its new state.
                for node in &mut cluster_report.view.nodes {
                    if node.id == NodeId(wanted.node) {
                        node.state = state;
                    }
                }
                planned_steps(&cluster_report.view, &record.policy)
            }
        };
        Ok(Protobuf(v1::ChangePlacementReply { next }))
    }
}

fn planned_steps(view: &ClusterView, policy: &PlacementPolicy) -> Vec<v1::PlacementStep> {
    plan(view, policy).iter().map(step_to_proto).collect()
}

async fn store_settings(round: &DriverRound<'_>, settings: &v1::PlacementSettings) -> Result<()> {
    let update = |mut record: PlacementRecord, _| {
        record.policy = change_policy(record.policy, settings)?;
        Ok(record)
    };
    round.change_record(&update).await.map(drop)
}

async fn store_node_state(
    round: &DriverRound<'_>,
    cluster_report: &ClusterReport,
    wanted: &v1::SetNodeState,
) -> Result<()> {
    let update = |mut record: PlacementRecord, _| {
        // Check again, because another operator may have changed the state of a node in the meantime.
        let state = check_node_state(&cluster_report.with_states(&record), &record, wanted)?;
        record.set_state(NodeId(wanted.node), state);
        Ok(record)
    };
    round.change_record(&update).await.map(drop)
}

/// Sends an operator's command to the leader of the shard, and records it as an event. If `dry_run` is true,
/// only returns the step that would be carried out.
async fn send_and_record(
    round: &DriverRound<'_>,
    cluster_report: &ClusterReport,
    command: PlacementCommand,
    dry_run: bool,
) -> Result<v1::PlacementStep> {
    let shard = command.shard;
    let action = command.action.to_string();
    let reason = "an operator has requested it";
    if !dry_run {
        round.send_command(cluster_report, command).await?;
        let update = |mut record: PlacementRecord, ts| {
            record.push_event(PlacementEvent {
                ts,
                shard,
                action: action.clone(),
                reason: reason.to_owned(),
            });
            Ok(record)
        };
        // The change has begun, so don't report an error if only its event can't be stored.
        if let Err(error) = round.change_record(&update).await {
            tracing::warn!(%error, "can't store the event of a change");
        }
    }
    Ok(v1::PlacementStep {
        shard: shard.0,
        action,
        reason: reason.to_owned(),
    })
}

fn refuse<T>(why: String) -> Result<T> {
    Err(Error::invalid(format!("{why}. Nothing was changed")))
}

fn find_shard(cluster_report: &ClusterReport, id: u64) -> Result<&PlacementShard> {
    let shard = cluster_report
        .view
        .shards
        .iter()
        .find(|shard| shard.id.0 == id);
    shard.ok_or_else(|| {
        Error::invalid(format!(
            "shard {id} does not exist; `kvorum status` lists all shards"
        ))
    })
}

/// Checks that the replicas of a shard aren't being changed.
fn check_unchanging(shard: &PlacementShard) -> Result<()> {
    if !shard.is_changing && !shard.is_joint {
        return Ok(());
    }
    Err(Error::new(
        ErrorKind::Conflict,
        format!(
            "shard {} is being changed. Nothing was done: retry later",
            shard.id
        ),
    ))
}

/// Checks a request to split a shard.
fn check_split(cluster_report: &ClusterReport, wanted: v1::SplitShard) -> Result<PlacementCommand> {
    let shard = find_shard(cluster_report, wanted.shard)?;
    let split_at = wanted.at.map(|key| keyspace::user_key(&key));

    // Fail if the shard has no known leader.
    cluster_report.leader(shard.id)?;
    let range = &cluster_report.ranges[&shard.id];
    if cluster_report.view.shards.len() >= MAX_SHARDS {
        return refuse(format!(
            "the cluster already has {MAX_SHARDS} shards, which is the limit"
        ));
    }
    // Without `split_at`, the leader searches for a key. After a search has found none, `can_split` is false until the
    // shard's size has doubled. But the size is 0 while all rows are still in memory, so it can't show any growth. In
    // that case, let the leader search again.
    if split_at.is_none() && !shard.can_split && shard.bytes > 0 {
        return refuse(format!(
            "shard {} has no key at which it can be split, because all of its rows must stay together",
            shard.id
        ));
    }
    if let Some(at) = &split_at
        && (!range.contains(at) || *at == range.start)
    {
        return refuse(format!(
            "shard {} can't be split at {}: choose a key inside the shard's range that is not its first key; \
             `kvorum status` shows the range",
            shard.id,
            convert::printable_internal(at)
        ));
    }
    check_unchanging(shard)?;
    Ok(PlacementCommand {
        shard: shard.id,
        action: PlacementAction::Split,
        split_at,
        by_operator: true,
    })
}

/// Checks a request to merge a shard with its right neighbour. The leader of the neighbour carries it out.
fn check_merge(cluster_report: &ClusterReport, id: u64) -> Result<PlacementCommand> {
    let left = find_shard(cluster_report, id)?;
    let Some(end) = &cluster_report.ranges[&left.id].end else {
        return refuse(format!(
            "shard {id} contains the last keys, so there is no next shard to merge it with; `kvorum status` shows \
             the ranges of all shards"
        ));
    };
    let follows = |shard: &&PlacementShard| cluster_report.ranges[&shard.id].start == *end;
    let Some(right) = cluster_report.view.shards.iter().find(follows) else {
        return Err(Error::unavailable(format!(
            "the shard after shard {id} is unknown: retry later"
        )));
    };

    for shard in [left, right] {
        // Fail if the shard has no known leader.
        cluster_report.leader(shard.id)?;
        check_unchanging(shard)?;
    }

    check_same_nodes(left, right)?;

    let is_down = |node: &&NodeId| {
        cluster_report
            .node(**node)
            .is_some_and(|node| node.down_ms.is_some())
    };
    if let Some(node) = right.voters.iter().find(is_down) {
        return refuse(format!(
            "node {node} is down. All nodes with replicas of the two shards must be running for a merge"
        ));
    }
    let action = PlacementAction::Merge { into: left.id };
    Ok(PlacementCommand {
        shard: right.id,
        action,
        split_at: None,
        by_operator: true,
    })
}

/// Checks that two shards are on the same nodes. A merge needs this, because it copies no rows.
fn check_same_nodes(left: &PlacementShard, right: &PlacementShard) -> Result<()> {
    let only_right = right.voters.iter().find(|node| !left.voters.contains(node));
    let only_left = left.voters.iter().find(|node| !right.voters.contains(node));
    let how = match (only_right, only_left) {
        (None, None) => return Ok(()),
        (Some(from), Some(to)) => format!(
            "move a replica (`kvorum cluster move {} --from {from} --to {to}`)",
            right.id
        ),
        _ => "wait until both have the same number of replicas".to_owned(),
    };
    refuse(format!(
        "shard {} has replicas on nodes {}, but the next shard ({}) has replicas on nodes {}. Shards \
         can be merged only if their replicas are on the same nodes: {how}, and repeat the command",
        left.id.0,
        left.voters.iter().join(", "),
        right.id,
        right.voters.iter().join(", ")
    ))
}

/// Checks a request to move a replica.
fn check_move(
    cluster_report: &ClusterReport,
    wanted: &v1::MoveReplica,
) -> Result<PlacementCommand> {
    let from = NodeId(wanted.from);
    let to = NodeId(wanted.to);
    let shard = find_shard(cluster_report, wanted.shard)?;
    if !shard.voters.contains(&from) {
        return refuse(format!(
            "shard {} has no replica on node {from}: its replicas are on nodes {}",
            shard.id,
            shard.voters.iter().join(", ")
        ));
    }
    if shard.voters.contains(&to) {
        return refuse(format!(
            "shard {} already has a replica on node {to}",
            shard.id
        ));
    }
    let target = find_node(cluster_report, to)?;
    if target.state != OperatorState::Active {
        return refuse(format!(
            "node {to} is {} and receives no replicas",
            target.state
        ));
    }
    if let Some(down_ms) = target.down_ms {
        return refuse(format!(
            "node {to} has not replied for {} s",
            down_ms.div_ceil(1000)
        ));
    }
    check_unchanging(shard)?;
    check_space(target, shard)?;
    if shard.leader == Some(from) {
        return refuse(format!(
            "node {from} leads shard {}: drain the node first (`kvorum cluster drain {from}`), or move another \
             replica",
            shard.id
        ));
    }
    let action = PlacementAction::ChangeReplicas {
        add: Some(to),
        remove: Some(from),
    };
    Ok(PlacementCommand {
        shard: shard.id,
        action,
        split_at: None,
        by_operator: true,
    })
}

/// Checks a request to change the state of a node, and returns the new state.
fn check_node_state(
    cluster_report: &ClusterReport,
    record: &PlacementRecord,
    wanted: &v1::SetNodeState,
) -> Result<OperatorState> {
    let node = NodeId(wanted.node);
    let state = match v1::NodeState::try_from(wanted.state) {
        Ok(v1::NodeState::Active) => OperatorState::Active,
        Ok(v1::NodeState::Draining) => OperatorState::Draining,
        Ok(v1::NodeState::Decommissioning) => OperatorState::Decommissioning,
        Ok(v1::NodeState::Lost) => OperatorState::Lost,
        Ok(v1::NodeState::Unspecified) | Err(_) => {
            return Err(Error::invalid(format!(
                "{} is not a state of a node",
                wanted.state
            )));
        }
    };

    let known = find_node(cluster_report, node)?;
    // A node that is marked as lost can get another state only while it is running. A running node still has
    // its data: when a node connects, the other nodes check that it has the same data directory as before.
    if known.state == OperatorState::Lost && state != OperatorState::Lost && known.down_ms.is_some()
    {
        return Err(Error::invalid(format!(
            "the data of node {node} is recorded as lost, so the node can't become {state} while it is down. \
             Nothing was changed. If it still has its data, start it, and repeat the command. Otherwise, start it with an \
             empty data directory: it then joins as a new node"
        )));
    }
    if known.state == OperatorState::Decommissioning && state == OperatorState::Draining {
        return Err(Error::new(
            ErrorKind::Conflict,
            format!(
                "node {node} is being decommissioned, which includes draining it. Nothing was changed. To keep the \
                 node, run `kvorum cluster activate {node}`"
            ),
        ));
    }
    if state == OperatorState::Lost && known.down_ms.is_none() {
        return Err(Error::invalid(format!(
            "node {node} is running, so its data can't be lost. Nothing was changed. To remove the node, run \
             `kvorum cluster decommission {node}`"
        )));
    }
    if state == OperatorState::Draining
        && let Some(down_ms) = known.down_ms
    {
        let down_s = down_ms.div_ceil(1000);
        return refuse(format!(
            "node {node} has not replied for {down_s} s, so it can't hand over shards"
        ));
    }
    if state == OperatorState::Decommissioning {
        check_decommission(&cluster_report.view, &record.policy, node)?;
    }
    Ok(state)
}

fn find_node(cluster_report: &ClusterReport, id: NodeId) -> Result<&PlacementNode> {
    let Some(node) = cluster_report.node(id) else {
        let known = cluster_report.nodes.iter().map(|node| node.id).join(", ");
        return refuse(format!(
            "node {id} does not exist: the cluster has nodes {known}"
        ));
    };
    Ok(node)
}

/// Returns a copy of the policy with the changes from a request.
fn change_policy(
    old: PlacementPolicy,
    settings: &v1::PlacementSettings,
) -> Result<PlacementPolicy> {
    let policy = PlacementPolicy {
        replicas: settings.replicas.unwrap_or(old.replicas),
        grace_ms: settings.grace_ms.unwrap_or(old.grace_ms),
        max_moves: settings.max_moves.unwrap_or(old.max_moves),
        max_shard_bytes: settings.max_shard_bytes.unwrap_or(old.max_shard_bytes),
    };
    policy.check()?;
    if policy.max_shard_bytes < MIN_SHARD_BYTES {
        return refuse(format!(
            "the maximum size of a shard is {} bytes, but must be at least {MIN_SHARD_BYTES}",
            policy.max_shard_bytes
        ));
    }
    if policy.grace_ms < MIN_GRACE_MS {
        return Err(Error::invalid(format!(
            "the grace period is {} ms, but the minimum is {MIN_GRACE_MS} ms: a busy node may not reply for a few \
             seconds. Nothing was changed",
            policy.grace_ms
        )));
    }
    Ok(policy)
}
