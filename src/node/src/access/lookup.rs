//! Finds the names that permissions refer to, for requests that contain only ids.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::internal_client::InternalClient;
use kvorum_types::{Error, ErrorKind, Result};

/// Looks names up with the permissions of the node. All methods also return the errors of the client.
pub struct NameLookup {
    client: Arc<InternalClient>,
    /// The name and the key prefix of each index version, by id and version. They never change.
    indexes: Mutex<HashMap<(u64, u32), (String, Bytes)>>,
}

impl NameLookup {
    pub fn new(client: Arc<InternalClient>) -> Self {
        Self { client, indexes: Mutex::default() }
    }

    /// Returns the name of an index, and the prefix of the keys that this version of it covers.
    pub async fn index(&self, version: (u64, u32)) -> Result<(String, Bytes)> {
        if let Some(found) = self.indexes.lock().get(&version) {
            return Ok(found.clone());
        }
        let mut all = HashMap::new();
        for index in self.client.get().await?.indexes().await? {
            for version in index.active.into_iter().chain(index.building) {
                all.insert(
                    (index.id, version.number),
                    (index.name.clone(), version.spec.unwrap_or_default().prefix),
                );
            }
        }
        let found = all.get(&version).cloned();
        *self.indexes.lock() = all;
        // After `TooOld`, the client looks up the current version.
        found
            .ok_or_else(|| Error::new(ErrorKind::TooOld, "this version of the index was replaced or dropped"))
    }

    /// Returns the name of a saga's definition. It is not cached, because the id may later be used for another saga.
    pub async fn saga(&self, id: &str) -> Result<String> {
        Ok(self.client.get().await?.saga_with(id, false).await?.name)
    }

    /// Returns the name of the definition whose sagas a schedule starts, or `None` if the schedule doesn't exist.
    pub async fn schedule(&self, name: &str) -> Result<Option<String>> {
        let schedules = self.client.get().await?.saga_schedules().await?;
        let found = schedules.into_iter().find(|schedule| schedule.name == name);
        Ok(found.map(|schedule| schedule.start.unwrap_or_default().name))
    }
}
