//! Converts the state of the placement to the messages that operators receive.

use std::collections::HashMap;

use super::cluster_report::ClusterReport;
use super::record::{PlacementEvent, PlacementRecord};
use kvorum_placement::{OperatorState, PlacementDecision, PlacementPolicy, is_move_unfinished};
use kvorum_protocol::{convert, v1};
use kvorum_types::NodeId;

/// Describes the placement, without the next steps.
pub fn report_to_proto(
    cluster_report: &ClusterReport,
    record: &PlacementRecord,
) -> v1::GetPlacementReply {
    let is_moving = |shard| is_move_unfinished(&cluster_report.view, &record.policy, shard);
    let changing = cluster_report
        .view
        .shards
        .iter()
        .filter(|shard| shard.is_changing || is_moving(shard));
    v1::GetPlacementReply {
        nodes: placed_nodes(cluster_report),
        settings: Some(settings_to_proto(&record.policy)),
        events: record.events.iter().map(event_to_proto).collect(),
        next: Vec::new(),
        moving: changing.map(|shard| shard.id.0).collect(),
        shards: placed_shards(cluster_report),
        cluster_version: cluster_report.view.version.0,
        copies: copies(cluster_report),
    }
}

fn copies(cluster_report: &ClusterReport) -> Vec<v1::ShardCopy> {
    let mut copies: Vec<v1::ShardCopy> = Vec::new();
    for (from, report) in &cluster_report.reports {
        for led in &report.led {
            copies.extend(led.copies.iter().map(|copy| v1::ShardCopy {
                shard: led.descriptor.id.0,
                from_node: from.0,
                to_node: copy.to.0,
                phase: copy.phase.to_string(),
                copied_bytes: copy.copied_bytes,
                total_bytes: copy.total_bytes,
                remaining_ms: copy.remaining_ms,
            }));
        }
    }
    copies.sort_by_key(|copy| (copy.shard, copy.to_node));
    copies
}

fn placed_shards(cluster_report: &ClusterReport) -> Vec<v1::PlacedShard> {
    let mut errors = HashMap::new();
    for report in cluster_report.reports.values() {
        for led in &report.led {
            if let Some(error) = &led.last_error {
                errors.insert(led.descriptor.id, error.clone());
            }
        }
    }

    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    let mut placed = Vec::new();
    for shard in &cluster_report.view.shards {
        let Some(range) = cluster_report.ranges.get(&shard.id) else {
            continue;
        };
        placed.push(v1::PlacedShard {
            id: shard.id.0,
            start: range.start.clone(),
            end: range.end.clone(),
            leader: shard.leader.map_or(0, |leader| leader.0),
            voters: ids(&shard.voters),
            learners: ids(&shard.learners),
            size_bytes: shard.bytes,
            requests_per_s: shard.requests_per_s,
            paused: shard.failed.is_some_and(|failed| failed.is_recent),
            last_error: errors.remove(&shard.id).unwrap_or_default(),
        });
    }
    placed
}

fn placed_nodes(cluster_report: &ClusterReport) -> Vec<v1::PlacedNode> {
    let shards = &cluster_report.view.shards;
    let records = cluster_report.records_and_nodes();
    let replicas_on = |node: NodeId| {
        shards
            .iter()
            .filter(|shard| shard.voters.contains(&node))
            .count()
    };
    let leaders_on = |node: NodeId| {
        shards
            .iter()
            .filter(|shard| shard.leader == Some(node))
            .count()
    };
    let placed = records.map(|(record, node)| v1::PlacedNode {
        node: Some(convert::node_to_proto(record)),
        state: state_to_proto(node.state).into(),
        replicas: replicas_on(node.id) as u32,
        leaders: leaders_on(node.id) as u32,
        down_ms: node.down_ms,
        store_bytes: node.store_bytes,
        capacity_bytes: node.capacity_bytes,
        max_cluster_version: cluster_report.max_version(node.id).map(|version| version.0),
        stop_obstacle: cluster_report.stop_obstacle(node.id).unwrap_or_default(),
    });
    placed.collect()
}

fn state_to_proto(state: OperatorState) -> v1::NodeState {
    match state {
        OperatorState::Active => v1::NodeState::Active,
        OperatorState::Draining => v1::NodeState::Draining,
        OperatorState::Decommissioning => v1::NodeState::Decommissioning,
        OperatorState::Lost => v1::NodeState::Lost,
    }
}

fn settings_to_proto(policy: &PlacementPolicy) -> v1::PlacementSettings {
    v1::PlacementSettings {
        replicas: Some(policy.replicas),
        grace_ms: Some(policy.grace_ms),
        max_moves: Some(policy.max_moves),
        max_shard_bytes: Some(policy.max_shard_bytes),
    }
}

pub fn step_to_proto(decision: &PlacementDecision) -> v1::PlacementStep {
    v1::PlacementStep {
        shard: decision.shard.0,
        action: decision.action.to_string(),
        reason: decision.reason.to_string(),
    }
}

fn event_to_proto(event: &PlacementEvent) -> v1::PlacementEvent {
    let PlacementEvent {
        ts,
        shard,
        action,
        reason,
    } = event.clone();
    v1::PlacementEvent {
        ts: ts.0,
        step: Some(v1::PlacementStep {
            shard: shard.0,
            action,
            reason,
        }),
    }
}
