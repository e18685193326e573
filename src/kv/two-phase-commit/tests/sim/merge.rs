//! Merges of shards during a run.

use kvorum_types::{KeyRange, Operation, RequestId, ShardId, codec, limits};

use crate::message::{ReplyTo, SimMessage};
use crate::shard::{QueuedCommand, ShardOutput, SimShard};
use crate::simulation::{NO_TASK, Simulation};

impl Simulation {
    /// Executes a step that uses the rows of a replica. Meanwhile, the replica also has the rows of the frozen shards
    /// that it may absorb. On a real node, all shards store their rows together.
    pub fn with_node_rows(
        &mut self,
        (shard, replica): (usize, usize),
        run: impl FnOnce(&mut SimShard, &mut Vec<ShardOutput>) -> kvorum_types::Result<()>,
    ) -> Result<(), String> {
        let id = self.shards[shard].id();
        let may_be_absorbed = |lender: &usize| {
            let lender = &self.shards[*lender].replicas[replica];
            lender.exists
                && lender
                    .state
                    .frozen
                    .as_ref()
                    .is_some_and(|frozen| frozen.into == id)
        };
        let lenders: Vec<usize> = (0..self.shards.len()).filter(may_be_absorbed).collect();
        for lender in &lenders {
            if let Ok([lender, shard]) = self.shards.get_disjoint_mut([*lender, shard]) {
                lender.replicas[replica].lend_rows(&mut shard.replicas[replica]);
            }
        }
        self.with_output(shard, run)?;
        for lender in lenders {
            if let Ok([lender, shard]) = self.shards.get_disjoint_mut([lender, shard])
                && lender.replicas[replica].exists
            {
                lender.replicas[replica].take_back_rows(&mut shard.replicas[replica]);
            }
        }
        Ok(())
    }

    /// Executes the next step to merge the shard `right` into its left neighbour: freezes it, or lets the
    /// neighbour absorb it. The neighbour may receive several copies of this command, or none.
    pub fn merge(&mut self, right: usize) {
        let start = self.shards[right]
            .leader_replica()
            .state
            .stored_range()
            .start
            .clone();
        let ends_there = |range: &KeyRange| !range.is_empty() && range.end.as_ref() == Some(&start);
        let Some(left) = self.shard_ranges.iter().position(ends_there) else {
            return;
        };
        let id = RequestId {
            seen_ts: self.oracle.before(0),
            unique: 0,
        };
        let from = ReplyTo {
            task: NO_TASK,
            token: 0,
        };
        let states = || {
            self.shards[right]
                .replicas
                .iter()
                .map(|replica| &replica.state)
        };
        let Some(frozen) = self.shards[right].leader_replica().state.frozen.clone() else {
            if self.shards[left].is_frozen() {
                return;
            }
            let operation = Operation::Freeze {
                into: self.shards[left].id(),
            };
            return self.shards[right].submit(QueuedCommand::new(id, operation, from));
        };
        // All replicas must have applied the freeze.
        if states().all(|state| state.frozen.as_ref() == Some(&frozen)) {
            let state = codec::encode_message(&self.shards[right].leader_replica().state).into();
            self.send(SimMessage::Command {
                shard: left,
                id,
                operation: Operation::Absorb { state },
                from,
            });
        }
        self.unfreeze(right);
    }

    /// Unfreezes a shard if no other shard has absorbed it, and none will.
    fn unfreeze(&mut self, shard: usize) {
        let Some(frozen) = self.shards[shard].leader_replica().state.frozen.clone() else {
            return;
        };
        let start = &frozen.range.start;
        let touches = |other: &SimShard| {
            let range = other.range();
            !other.is_frozen() && (range.contains(start) || range.end.as_ref() == Some(start))
        };
        let others = self
            .shards
            .iter()
            .enumerate()
            .filter(|(at, other)| *at != shard && !other.is_absorbed);
        let neighbour = others.map(|(_, other)| other).find(|other| touches(other));
        let is_separate = neighbour.is_some_and(|other| {
            let state = &other.leader_replica().state;
            let is_boundary = state.descriptor.range.end.as_ref() == Some(start);
            other.has_applied_all(frozen.deadline()) && is_boundary && state.end_since <= frozen.at
        });
        if is_separate && self.oracle.before(0) > frozen.deadline() {
            let id = RequestId {
                seen_ts: self.oracle.before(0),
                unique: 0,
            };
            let operation = Operation::Unfreeze {
                frozen_at: frozen.at,
            };
            let from = ReplyTo {
                task: NO_TASK,
                token: 0,
            };
            self.shards[shard].submit(QueuedCommand::new(id, operation, from));
        }
    }

    /// Removes a replica that the replica of the shard `by` has absorbed.
    pub fn remove_replica(
        &mut self,
        by: usize,
        replica: usize,
        shard: ShardId,
    ) -> Result<(), String> {
        let Some(absorbed) = self.shards.iter().position(|known| known.id() == shard) else {
            return Err(format!("shard {shard} was absorbed, but does not exist"));
        };
        self.shards[absorbed].replicas[replica].exists = false;
        if self.shards[absorbed].is_absorbed {
            return Ok(());
        }
        self.note(|| format!("shard {by} has absorbed shard {absorbed}"));
        let range = self.shards[by].replicas[replica]
            .state
            .stored_range()
            .clone();
        self.shard_ranges[by] = range.clone();
        self.shard_ranges[absorbed] = KeyRange::new(range.start.clone(), Some(range.start));
        self.with_output(absorbed, |shard, output| {
            shard.stop(output);
            Ok(())
        })
    }

    /// Advances the time until no merge is possible any more, and unfreezes all frozen shards. Until then,
    /// clients repeat their requests. Returns whether there were frozen shards.
    pub fn unfreeze_all(&mut self) -> bool {
        let mut any = false;
        for shard in 0..self.shards.len() {
            let frozen = self.shards[shard].leader_replica().state.frozen.clone();
            if self.shards[shard].is_absorbed {
                continue;
            }
            let Some(frozen) = frozen else {
                continue;
            };
            while self.oracle.before(0) <= frozen.deadline() {
                self.oracle.allocate(1);
                self.oracle.pass(limits::MERGE_TIMEOUT_MS);
            }
            self.unfreeze(shard);
            any = true;
        }
        any
    }
}
