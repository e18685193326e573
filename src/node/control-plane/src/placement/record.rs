//! The stored state of the placement driver: one record in the system keyspace.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::calls;
use crate::tuning::{MAX_PLACEMENT_EVENTS, REPEATED_EVENT_MS};
use kvorum_placement::{OperatorState, PlacementDecision, PlacementPolicy, PlannedMove};
use kvorum_types::{NodeId, NodeRecord, ShardId, Timestamp};

/// The settings of the placement driver and its last decisions.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug, Default)]
pub struct PlacementRecord {
    pub policy: PlacementPolicy,
    /// The states of all nodes that are not active.
    pub states: BTreeMap<NodeId, OperatorState>,
    /// The nodes that were removed from the cluster.
    pub removed: BTreeSet<NodeId>,
    /// The last move of each shard.
    pub moves: BTreeMap<ShardId, PlannedMove>,
    /// The last decisions, oldest first.
    pub events: VecDeque<PlacementEvent>,
}

kvorum_types::stored!(PlacementRecord);

/// A decision, as operators see it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PlacementEvent {
    pub ts: Timestamp,
    pub shard: ShardId,
    pub action: String,
    pub reason: String,
}

impl PlacementEvent {
    pub fn new(ts: Timestamp, decision: &PlacementDecision) -> Self {
        let action = decision.action.to_string();
        let reason = decision.reason.to_string();
        Self {
            ts,
            shard: decision.shard,
            action,
            reason,
        }
    }

    pub fn of_new_shard(ts: Timestamp, shard: ShardId) -> Self {
        Self {
            ts,
            shard,
            action: "create the shard".to_owned(),
            reason: "a split has completed".to_owned(),
        }
    }
}

impl PlacementRecord {
    pub fn state(&self, node: NodeId) -> OperatorState {
        self.states.get(&node).copied().unwrap_or_default()
    }

    pub fn set_state(&mut self, node: NodeId, state: OperatorState) {
        match state {
            OperatorState::Active => self.states.remove(&node),
            other => self.states.insert(node, other),
        };
    }

    pub(super) fn report_request(&self, nodes: &[NodeRecord]) -> calls::ReportRequest {
        calls::ReportRequest {
            nodes: nodes.to_vec(),
            removed: self.removed.iter().copied().collect(),
        }
    }

    /// Removes a node that has no replicas left.
    pub fn remove(&mut self, node: NodeId) {
        self.states.remove(&node);
        self.removed.insert(node);
    }

    /// Adds an event. Ignores it if the last event of the shard has the same action and is younger than
    /// [`REPEATED_EVENT_MS`]: the action has then probably failed, and is being repeated.
    pub fn add_event(&mut self, event: PlacementEvent) {
        let last = self
            .events
            .iter()
            .rev()
            .find(|last| last.shard == event.shard);
        let is_recent =
            |last: &PlacementEvent| event.ts.ms().saturating_sub(last.ts.ms()) < REPEATED_EVENT_MS;
        if last.is_some_and(|last| last.action == event.action && is_recent(last)) {
            return;
        }
        self.push_event(event);
    }

    /// Adds an event, even if it equals the previous one.
    pub fn push_event(&mut self, event: PlacementEvent) {
        self.events.push_back(event);
        while self.events.len() > MAX_PLACEMENT_EVENTS {
            self.events.pop_front();
        }
    }
}
