//! This node's cache of saga definitions. A definition is read from the catalogue when it is first needed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use kvorum_client::Client;
use kvorum_core::saga::{Definition, StepDefinition, StepKind};
use kvorum_memory::{CallMemory, FairTurns};
use kvorum_rpc::v1::saga_catalogue_request::What;
use kvorum_types::{Error, Result};

/// How long the cache keeps the number of a definition's newest version.
const NEWEST_TTL: Duration = Duration::from_secs(1);
/// When the cache has this number of definitions, or this much memory, those that no saga uses are removed.
const MAX_CACHED: usize = 4_096;
const MAX_CACHED_BYTES: usize = 16 * 1024 * 1024;
/// Hundreds of sagas may miss the same definition at once. All but the first find it in the cache after their wait.
static READS: LazyLock<FairTurns> = LazyLock::new(|| FairTurns::new(4));
const READ_TURN_TIMEOUT: Duration = Duration::from_secs(5);

/// Estimates the memory of a definition. It contains each step twice: as it was written, and with all defaults.
pub fn definition_bytes(definition: &Definition) -> usize {
    let step_bytes = |step: &StepDefinition| {
        let action = if let StepKind::Task(task) = &step.kind { Some(task) } else { None };
        let kinds = action
            .into_iter()
            .chain(&step.compensation)
            .chain(&step.check)
            .flat_map(|task| &task.retry.final_kinds);
        size_of::<StepDefinition>() + kinds.map(|kind| 2 * size_of::<String>() + kind.len()).sum::<usize>()
    };
    2 * definition.steps().iter().map(step_bytes).sum::<usize>()
}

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
        let cached = || self.known(name, if version == 0 { self.known_newest(name)? } else { version });
        if let Some(known) = cached() {
            return Ok(known);
        }
        let _turn =
            timeout(READ_TURN_TIMEOUT, READS.acquire(&CallMemory::current())).await.map_err(|_| {
                Error::overloaded("the node is still reading other saga definitions. Nothing was done: retry")
            })?;
        if let Some(known) = cached() {
            return Ok(known);
        }
        let requested_at = Instant::now();
        let reply = client.saga_catalogue_request(What::Find(name.to_owned())).await?;
        let newest = reply.definitions.iter().map(|definition| definition.version).max();
        if let Some(newest) = newest {
            self.newest.lock().insert(name.to_owned(), (newest, requested_at));
        }
        let wanted = if version == 0 { newest.unwrap_or_default() } else { version };
        if let Some(known) = self.known(name, wanted) {
            return Ok(known);
        }
        let found = reply.definitions.into_iter().find(|definition| definition.version == wanted);
        let definition = found.map(|found| Definition::from_json(&found.json).map(Arc::new)).transpose()?;
        definition.iter().for_each(|definition| self.insert(definition));
        definition.ok_or_else(|| match version {
            0 => Error::invalid(format!(
                "there is no saga definition {name}; add it with `kvorum saga define`"
            )),
            version => Error::invalid(format!(
                "saga definition {name} has no version {version}; add it with `kvorum saga define`"
            )),
        })
    }

    fn insert(&self, definition: &Arc<Definition>) {
        let (mut versions, added_bytes) = (self.versions.lock(), definition_bytes(definition));
        let size_bytes = self.size_bytes.fetch_add(added_bytes, Ordering::Relaxed);
        if versions.len() >= MAX_CACHED || size_bytes >= MAX_CACHED_BYTES {
            self.size_bytes.store(added_bytes, Ordering::Relaxed);
            // A definition that is in use needs no further memory here, and later sagas must share it.
            versions.retain(|_, definition| Arc::strong_count(definition) > 1);
        }
        versions.insert((definition.name().to_owned(), definition.version()), definition.clone());
    }

    fn known(&self, name: &str, version: u32) -> Option<Arc<Definition>> {
        self.versions.lock().get(&(name.to_owned(), version)).cloned()
    }

    fn known_newest(&self, name: &str) -> Option<u32> {
        let newest = self.newest.lock();
        newest.get(name).filter(|(_, at)| at.elapsed() < NEWEST_TTL).map(|(version, _)| *version)
    }
}
