//! The views through which gets read. Cold gets on the same thread share one view of each replica, so that the engine can
//! search for their keys together.

use std::sync::Arc;

use bytes::Bytes;

use kvorum_multiraft::ReplicaData;
use kvorum_rows::engine::{ReadTier, View};
use kvorum_shard::ShardState;
use kvorum_types::{KeyRange, Result};

/// A key whose newest version is read.
#[derive(Clone)]
pub(crate) struct ReplicaKey {
    pub replica: Arc<ReplicaData>,
    pub key: Bytes,
}

struct SharedView<'r> {
    replica: &'r ReplicaData,
    state: Arc<ShardState>,
    view: Box<dyn View + 'r>,
}

pub(crate) struct ReadViews<'r> {
    pub tier: ReadTier,
    shared: Vec<SharedView<'r>>,
}

impl<'r> ReadViews<'r> {
    /// Each read creates its own view.
    pub fn separate(tier: ReadTier) -> Self {
        Self {
            tier,
            shared: Vec::new(),
        }
    }

    /// Creates a view of each replica with several of the keys. The replicas must already be ready for all these reads.
    pub fn shared(keys: impl IntoIterator<Item = &'r ReplicaKey>) -> Self {
        let mut keys: Vec<_> = keys.into_iter().collect();
        keys.sort_unstable_by_key(|key| Arc::as_ptr(&key.replica));

        let mut shared = Vec::new();
        for targets in keys.chunk_by(|a, b| Arc::ptr_eq(&a.replica, &b.replica)) {
            if targets.len() == 1 {
                continue;
            }

            // After an error, each read creates its own view. So a split fails only the reads of the keys that have moved.
            let replica: &'r ReplicaData = &targets[0].replica;
            let contains_keys =
                |range: &KeyRange| targets.iter().all(|target| range.contains(&target.key));
            let Ok((state, view)) = replica.state_and_view(contains_keys) else {
                continue;
            };
            view.prefetch(targets.iter().map(|target| &target.key).collect());
            shared.push(SharedView {
                replica,
                state,
                view,
            });
        }
        Self {
            tier: ReadTier::Disk,
            shared,
        }
    }

    /// Calls `read` with the result of [`ReplicaData::state_and_view_of`] for a key. If these views are
    /// [shared](Self::shared), the key must be one of those for which they were created.
    pub fn read<T>(
        &self,
        target: &ReplicaKey,
        read: impl FnOnce(&ShardState, &dyn View) -> Result<T>,
    ) -> Result<T> {
        let replica: &ReplicaData = &target.replica;
        for shared in &self.shared {
            if std::ptr::eq(shared.replica, replica) {
                return read(&shared.state, &*shared.view);
            }
        }
        let (state, view) =
            replica.state_and_view_of(self.tier, |range| range.contains(&target.key))?;
        read(&state, &*view)
    }
}
