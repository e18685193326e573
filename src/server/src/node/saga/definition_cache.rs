//! This node's cache of saga definitions. A definition is read from the catalogue when it is first needed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_client::Client;
use kvorum_core::saga::Definition;
use kvorum_rpc::v1::saga_catalogue_request::What;
use kvorum_types::{Error, Result};

/// How long the cache keeps the number of a definition's newest version.
const NEWEST_TTL: Duration = Duration::from_secs(1);
/// When the cache has this number of definitions, or this number of bytes of their JSON, it is cleared.
const MAX_CACHED: usize = 4_096;
const MAX_CACHED_BYTES: usize = 4 * 1024 * 1024;

#[derive(Default)]
pub struct DefinitionCache {
    /// The cached definitions, by name and version. They don't expire, because a version of a definition
    /// never changes.
    versions: Mutex<HashMap<(String, u32), Arc<Definition>>>,
    /// Only changed while `versions` is locked.
    size_bytes: AtomicUsize,
    /// For each name, the number of the newest version, and when this number was read.
    newest: Mutex<HashMap<String, (u32, Instant)>>,
}

impl DefinitionCache {
    /// Returns a version of a definition. `version` 0 means the newest version, but a version that was added
    /// less than a second ago may be ignored.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition or the version doesn't exist. Errors from reading the catalogue are passed
    /// on.
    pub async fn get(&self, client: &Client, name: &str, version: u32) -> Result<Arc<Definition>> {
        let wanted = match version {
            0 => self.known_newest(name),
            version => Some(version),
        };
        if let Some(known) = wanted.and_then(|version| self.known(name, version)) {
            return Ok(known);
        }
        let requested_at = Instant::now();
        let reply = client.saga_catalogue_request(What::Find(name.to_owned())).await?;
        let newest = reply.definitions.iter().map(|definition| definition.version).max();
        if let Some(newest) = newest {
            self.newest.lock().insert(name.to_owned(), (newest, requested_at));
        }
        let wanted = if version == 0 { newest.unwrap_or_default() } else { version };
        let found = reply.definitions.into_iter().find(|definition| definition.version == wanted);
        let added_bytes = found.as_ref().map_or(0, |found| found.json.len());
        let definition = found.map(|found| Definition::from_json(&found.json).map(Arc::new)).transpose()?;
        if let Some(definition) = &definition {
            let mut versions = self.versions.lock();
            let size_bytes = self.size_bytes.fetch_add(added_bytes, Ordering::Relaxed);
            if versions.len() >= MAX_CACHED || size_bytes >= MAX_CACHED_BYTES {
                self.size_bytes.store(added_bytes, Ordering::Relaxed);
                versions.clear();
            }
            versions.insert((name.to_owned(), wanted), definition.clone());
        }
        definition.ok_or_else(|| match version {
            0 => Error::invalid(format!(
                "there is no saga definition {name}; add it with `kvorum saga define`"
            )),
            version => Error::invalid(format!(
                "saga definition {name} has no version {version}; add it with `kvorum saga define`"
            )),
        })
    }

    fn known(&self, name: &str, version: u32) -> Option<Arc<Definition>> {
        self.versions.lock().get(&(name.to_owned(), version)).cloned()
    }

    fn known_newest(&self, name: &str) -> Option<u32> {
        let newest = self.newest.lock();
        newest.get(name).filter(|(_, at)| at.elapsed() < NEWEST_TTL).map(|(version, _)| *version)
    }
}
