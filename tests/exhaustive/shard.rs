//! A shard of the model: the real state machine, which executes each command in one step.

use kvorum_rows::engine::Family;
use kvorum_shard::{
    CommandBudget, CommandResult, Evaluator, ShardCommand, ShardState, UnfinishedTxn,
};
use kvorum_types::{
    Epoch, KeyRange, Lock, NodeId, Operation, Outcome, RequestId, ShardDescriptor, ShardId,
    Timestamp,
};

use crate::check::Versions;
use crate::hashed::Hashed;
use crate::replica::{Replica, ReplicaRows};

#[derive(Clone, Debug)]
pub struct Shard {
    pub state: ShardState,
    pub rows: ReplicaRows,
    /// The versions that this shard has written.
    pub versions: Versions,
    /// One lock of each transaction that has any.
    pub locks: Vec<Lock>,
    pub committed_records: Vec<UnfinishedTxn>,
}

pub struct ExecutedCommand {
    pub outcome: Outcome,
    /// The shard after the command, followed by the new shard of a split.
    pub shards: Vec<Hashed<Shard>>,
}

impl Shard {
    pub fn empty(id: u64, range: KeyRange) -> Hashed<Self> {
        let descriptor = ShardDescriptor {
            id: ShardId(id),
            range,
            epoch: Epoch(1),
            replicas: vec![NodeId(1)],
        };
        Self::normalised(
            ShardState::new(descriptor),
            ReplicaRows::default(),
            Versions::new(),
        )
    }

    /// Removes the statistics and the changelog. The protocol doesn't read them, and they would make each order of
    /// independent commands a different state.
    fn normalised(state: ShardState, mut rows: ReplicaRows, versions: Versions) -> Hashed<Self> {
        let ShardState {
            closed,
            checksum,
            changes,
            garbage,
            ..
        } = ShardState::new(state.descriptor.clone());
        let state = ShardState {
            closed,
            checksum,
            changes,
            garbage,
            ..state
        };
        rows.0[Family::Changelog as usize].clear();

        let range = &state.descriptor.range;
        let locks =
            kvorum_shard::expired_locks(&rows, range, Timestamp::MAX, usize::MAX, |_| false)
                .expect("locks");
        let records =
            kvorum_shard::unfinished_txns(&rows, range, usize::MAX, |_| false).expect("records");
        Hashed::new(Self {
            state,
            rows,
            versions,
            locks,
            committed_records: records.unfinished,
        })
    }

    pub fn range(&self) -> &KeyRange {
        &self.state.descriptor.range
    }

    pub fn execute(
        &self,
        id: RequestId,
        timestamp: Timestamp,
        operation: Operation,
        budget: CommandBudget,
    ) -> ExecutedCommand {
        let state = ShardState {
            closed: timestamp.prev(),
            ..self.state.clone()
        };
        let mut replica = Replica {
            state,
            rows: self.rows.clone(),
            versions: self.versions.clone(),
        };
        let command = ShardCommand {
            budget,
            ..ShardCommand::new(id, timestamp, operation)
        };
        let evaluated = Evaluator::default().evaluate(
            1,
            (&replica.state, &replica.rows),
            &[command],
            &|_, execute| execute(),
        );
        let mut evaluated = evaluated.expect("valid rows");
        let outcome = match evaluated.results.remove(0) {
            CommandResult::Outcome(outcome) => outcome,
            other => panic!("the command has no outcome: {other:?}"),
        };

        let mut shards = Vec::new();
        if let Some(entry) = evaluated.entry {
            let applied = replica.apply(&entry.encode()).expect("a valid entry");
            for child in applied.new_shards {
                let rows = replica.take_rows(&child.descriptor.range);
                let versions = replica.versions.split_off(&child.descriptor.range.start);
                shards.push(Self::normalised(child, rows, versions));
            }
        }
        shards.insert(
            0,
            Self::normalised(replica.state, replica.rows, replica.versions),
        );
        ExecutedCommand { outcome, shards }
    }
}
