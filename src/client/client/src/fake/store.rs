//! The data of the fake cluster: the real state machine of one shard that has all keys. Unlike a real node, it executes
//! each command at once, so the tests don't depend on threads or on real time.

use bytes::Bytes;

use kvorum_rows::engine::{Durability, Engine, Family, MemoryEngine, WriteBatch};
use kvorum_shard::{CommandResult, Evaluator, ResolvedTxns, ShardCommand, ShardState};
use kvorum_types::{
    Direction, Epoch, KeyRange, Operation, Outcome, Record, RequestId, Result, ShardDescriptor,
    ShardId, Timestamp,
};

pub(super) struct SharedStore {
    state: ShardState,
    engine: MemoryEngine,
}

impl SharedStore {
    pub(super) fn new() -> Self {
        let descriptor = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::all(),
            epoch: Epoch(1),
            replicas: Vec::new(),
        };
        Self {
            state: ShardState::new(descriptor),
            engine: MemoryEngine::new(),
        }
    }

    /// Returns the timestamp of the last command that has changed a row.
    pub(super) fn last_write_ts(&self) -> Timestamp {
        self.state.closed
    }

    pub(super) fn execute(
        &mut self,
        id: RequestId,
        ts: Timestamp,
        operation: Operation,
    ) -> Result<Outcome> {
        let mut command = ShardCommand::new(id, ts, operation);
        // Validate ranges of any length within the command.
        command.budget.range_rows = usize::MAX;

        let view = self.engine.view();
        let mut evaluated = Evaluator::default().evaluate(
            1,
            (&self.state, &*view),
            &[command],
            &|_, execute| execute(),
        )?;
        let mut rows = WriteBatch::new();
        if let Some(entry) = evaluated.entry {
            kvorum_shard::apply(&mut self.state, &*view, &mut rows, &entry.encode())?;
        }
        drop(view);
        self.engine.write(rows, Durability::Synced)?;

        match evaluated.results.remove(0) {
            CommandResult::Outcome(outcome) => Ok(outcome),
            CommandResult::Failed(error) => Err(error),
            other => panic!("the command has no outcome: {other:?}"),
        }
    }

    pub(super) fn read(&self, key: &[u8], at: Timestamp) -> Option<Record> {
        let view = self.engine.view();
        let attempt =
            kvorum_shard::read_key(&*view, self.state.counts, key, at, &ResolvedTxns::new());
        attempt
            .expect("valid rows")
            .unlocked()
            .expect("no command takes locks")
    }

    /// Returns the keys in a range, including the deleted ones.
    pub(super) fn keys(&self, range: &KeyRange, direction: Direction) -> Result<Vec<Bytes>> {
        let view = self.engine.view();
        let rows = view.scan(Family::Current, range, direction);
        rows.map(|row| Ok(row?.0)).collect()
    }
}
