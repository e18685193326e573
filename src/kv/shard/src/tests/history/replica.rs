//! A test replica of two shards. It removes garbage only when `compact` is called.

use super::*;

pub(super) struct ModelReplica {
    pub(super) engine: MemoryEngine,
    pub(super) states: Vec<ShardState>,
}

impl ModelReplica {
    pub(super) fn new() -> Self {
        let split_key = Bytes::from_static(SPLIT_KEY);
        let states = [
            KeyRange::new("", Some(split_key.clone())),
            KeyRange::new(split_key, None),
        ]
        .into_iter()
        .enumerate()
        .map(|(number, range)| {
            let mut state = new_state();
            state.descriptor.id = ShardId(number as u64);
            state.descriptor.range = range;
            state
        })
        .collect();
        Self {
            engine: MemoryEngine::new(),
            states,
        }
    }

    pub(super) fn apply(&mut self, shard: usize, command: &ShardCommand) -> Outcome {
        let view = self.engine.view();
        let mut overlay = Overlay::new(view.as_ref());
        let outcome = execute_one(&mut self.states[shard], &mut overlay, command.clone());
        let batch = overlay.into_batch();
        drop(view);
        self.engine
            .write(batch, Durability::Buffered)
            .expect("writes");
        outcome
    }

    pub(super) fn compact(&self) {
        let gc_watermarks = GcWatermarks::new(shard::may_drop);
        for state in &self.states {
            gc_watermarks.publish(state.descriptor.id, state.retention());
        }
        assert!(
            gc_watermarks
                .filter_for(kvorum_rows::engine::Family::Lock)
                .is_none()
        );
        self.engine.gc().set_policy(gc_watermarks);
        self.engine.compact_all().expect("compacts");
    }

    pub(super) fn sums(&self) -> Vec<shard::RowsChecksum> {
        let sum = |state: &ShardState| {
            let view = self.engine.view();
            shard::checksum_rows(view.as_ref(), state).expect("reads")
        };
        self.states.iter().map(sum).collect()
    }
}
