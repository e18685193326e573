//! The views through which gets read. Cold gets on the same thread share one view of each replica, so that the engine can
//! search for their keys together.

use std::sync::Arc;

use bytes::Bytes;

use kvorum_multiraft::ReplicaData;
use kvorum_rows::engine::{ReadTier, View};
use kvorum_shard::ShardState;
use kvorum_types::Result;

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
        keys.sort_unstable_by_key(|it| Arc::as_ptr(&it.replica));
        let by_replica = keys.chunk_by(|a, b| Arc::ptr_eq(&a.replica, &b.replica));
        let shared = by_replica.filter(|keys| keys.len() > 1).filter_map(|keys| {
            let replica: &'r ReplicaData = &keys[0].replica;
            // After an error, each read creates its own view. So a split fails only the reads of the keys that have moved.
            let (state, view) = replica
                .state_and_view(|range| keys.iter().all(|it| range.contains(&it.key)))
                .ok()?;
            view.prefetch(keys.iter().map(|it| &it.key).collect());
            Some(SharedView {
                replica,
                state,
                view,
            })
        });
        Self {
            tier: ReadTier::Disk,
            shared: shared.collect(),
        }
    }

    /// Calls `read` with the result of [`ReplicaData::state_and_view_of`] for a key. If these views are
    /// [shared](Self::shared), the key must be one of those for which they were created.
    pub fn read<T>(
        &self,
        of: &ReplicaKey,
        read: impl FnOnce(&ShardState, &dyn View) -> Result<T>,
    ) -> Result<T> {
        if let Some(shared) = self
            .shared
            .iter()
            .find(|it| std::ptr::eq(it.replica, &*of.replica))
        {
            return read(&shared.state, &*shared.view);
        }
        let (state, view) = of
            .replica
            .state_and_view_of(self.tier, |range| range.contains(&of.key))?;
        read(&state, &*view)
    }
}
