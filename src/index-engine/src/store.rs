//! Access to the rows of indexes, with a cache of their definitions.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::Mutex;

use kvorum_index_core::IndexDefinition;
use kvorum_node::internal_rows::InternalRows;

/// When the cache has this number of definitions, it is cleared.
const MAX_DEFINITIONS: usize = 1_000;

/// The rows of indexes on this node's replicas, and a cache of definitions. Clones share the cache.
#[derive(Clone)]
pub struct IndexStore {
    rows: InternalRows,
    /// Definitions by index id and version. The definition of a version never changes.
    definitions: Arc<Mutex<HashMap<(u64, u32), IndexDefinition>>>,
}

impl Deref for IndexStore {
    type Target = InternalRows;

    fn deref(&self) -> &InternalRows {
        &self.rows
    }
}

impl IndexStore {
    pub fn new(rows: InternalRows) -> Self {
        Self { rows, definitions: Arc::default() }
    }

    pub(super) fn known_definition(&self, id: (u64, u32)) -> Option<IndexDefinition> {
        self.definitions.lock().get(&id).cloned()
    }

    pub(super) fn keep_definition(&self, definition: &IndexDefinition) {
        let mut definitions = self.definitions.lock();
        if definitions.len() >= MAX_DEFINITIONS {
            definitions.clear();
        }
        definitions.insert((definition.id(), definition.version()), definition.clone());
    }
}
