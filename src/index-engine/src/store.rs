//! Access to the rows of indexes, with a cache of their definitions.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_index_core::{IndexDefinition, definition_key};
use kvorum_node::internal_rows::InternalRows;
use kvorum_types::{ReadAt, Record, Result, Timestamp};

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

    /// Reads one row. Also returns the timestamp of the read.
    pub async fn get(
        &self,
        key: Bytes,
        at: ReadAt,
        deadline: Instant,
    ) -> Result<(Timestamp, Option<Record>)> {
        let (read_ts, mut found) = self.read(&[key], at, deadline).await?;
        Ok((read_ts, found.pop().flatten()))
    }

    /// Returns `None` if the version has been deleted, and is not cached.
    pub async fn definition(
        &self,
        id: (u64, u32),
        at: ReadAt,
        deadline: Instant,
    ) -> Result<Option<IndexDefinition>> {
        if let Some(known) = self.definitions.lock().get(&id) {
            return Ok(Some(known.clone()));
        }
        let (_, Some(record)) = self.get(definition_key(id.0, id.1), at, deadline).await? else {
            return Ok(None);
        };
        let definition = IndexDefinition::decode(&record.value)?;
        let mut definitions = self.definitions.lock();
        if definitions.len() >= MAX_DEFINITIONS {
            definitions.clear();
        }
        definitions.insert(id, definition.clone());
        Ok(Some(definition))
    }
}
