//! This node's cache of saga definitions. A definition is read from the catalogue when it is first needed.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio::time::{Instant, timeout};

use crate::tuning;
use kvorum_client::Client;
use kvorum_memory::{CallMemory, FairSemaphore};
use kvorum_protocol::v1::saga_catalogue_request::What;
use kvorum_saga_core::{Definition, StepDefinition, StepKind, TaskDefinition};
use kvorum_types::{Error, Result};

/// The version number with which a caller asks for the newest version. Real versions start at 1.
const NEWEST: u32 = 0;

/// Returns the tasks of a step that workers execute.
pub fn worker_tasks(step: &StepDefinition) -> impl Iterator<Item = &TaskDefinition> {
    let action = if let StepKind::Task(task) = &step.kind {
        Some(task)
    } else {
        None
    };
    action
        .into_iter()
        .chain(&step.compensation)
        .chain(&step.check)
}

/// Estimates the memory of a definition. It contains each step twice: as it was written, and with all defaults.
fn definition_bytes(definition: &Definition) -> usize {
    let step_bytes = |step: &StepDefinition| {
        let kinds = worker_tasks(step).flat_map(|task| &task.retry.final_kinds);
        size_of::<StepDefinition>()
            + kinds
                .map(|kind| 2 * size_of::<String>() + kind.len())
                .sum::<usize>()
    };
    2 * definition.steps().iter().map(step_bytes).sum::<usize>()
}

/// Returns the part of a definition's memory that is charged to each of the sagas that share it.
pub fn share_bytes(definition: &Arc<Definition>) -> usize {
    // Each saga in memory has one reference. Subtract two, for those that the cache and the current request may have.
    let users = Arc::strong_count(definition).saturating_sub(2).max(1);
    definition_bytes(definition) / users
}

/// The name and the version of a definition.
type DefinitionKey = (String, u32);

/// Returns the definitions that the steps start as child sagas. A step without a version gets [`NEWEST`].
fn children(definition: &Definition) -> impl Iterator<Item = DefinitionKey> {
    definition
        .steps()
        .iter()
        .filter_map(|step| match &step.kind {
            StepKind::Child { saga, version } => Some((saga.clone(), version.unwrap_or(NEWEST))),
            StepKind::Task(_) | StepKind::Sleep { .. } | StepKind::Signal { .. } => None,
        })
}

/// Weighs definitions by their memory. The minimum weight limits their number.
#[derive(Clone)]
struct DefinitionWeighter;

impl Weighter<DefinitionKey, Arc<Definition>> for DefinitionWeighter {
    fn weight(&self, _: &DefinitionKey, definition: &Arc<Definition>) -> u64 {
        definition_bytes(definition).max(tuning::MAX_CACHED_BYTES / tuning::MAX_CACHED_DEFINITIONS)
            as u64
    }
}

/// Definitions by name and version. They don't expire, because a version of a definition never changes.
struct CachedVersions {
    /// All definitions in memory, including those that `recent` has evicted while a saga still uses them. Further sagas
    /// find them here, instead of parsing another copy.
    shared: HashMap<DefinitionKey, Weak<Definition>>,
    /// When `shared` has more entries than this, those of freed definitions are removed.
    max_shared: usize,
    /// Keeps definitions in memory while no saga uses them. Unlike `sync::Cache`, this cache has no shards, so its
    /// evictions don't depend on the number of cores, and simulations are repeatable.
    recent: Cache<DefinitionKey, Arc<Definition>, DefinitionWeighter>,
}

impl Default for CachedVersions {
    fn default() -> Self {
        let recent = Cache::with_weighter(tuning::MAX_CACHED_BYTES as u64, DefinitionWeighter);
        Self {
            shared: HashMap::new(),
            max_shared: 0,
            recent,
        }
    }
}

impl CachedVersions {
    fn insert(&mut self, definition: &Arc<Definition>) {
        let key = (definition.name().to_owned(), definition.version());
        self.recent.insert(key.clone(), definition.clone());
        if self.shared.len() > self.max_shared {
            self.shared
                .retain(|_, definition| definition.strong_count() > 0);
            self.max_shared = 2 * self.shared.len();
        }
        self.shared.insert(key, Arc::downgrade(definition));
    }

    fn get(&self, name: &str, version: u32) -> Option<Arc<Definition>> {
        let key = (name.to_owned(), version);
        self.recent
            .get(&key)
            .cloned()
            .or_else(|| self.shared.get(&key)?.upgrade())
    }
}

/// The definitions that this node has read from the catalogue.
pub struct DefinitionCache {
    versions: Mutex<CachedVersions>,
    /// For each name, the number of the newest version, and when this number was read.
    newest: Mutex<HashMap<String, (u32, Instant)>>,
    /// Limits the concurrent reads of the catalogue. If hundreds of sagas need the same definition at once, most of them
    /// find it in the cache after waiting here.
    reads: FairSemaphore,
}

impl Default for DefinitionCache {
    fn default() -> Self {
        Self {
            versions: Mutex::default(),
            newest: Mutex::default(),
            reads: FairSemaphore::new(4),
        }
    }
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
        let cached = || match version {
            NEWEST => self.known(name, self.known_newest(name)?),
            _ => self.known(name, version),
        };
        if let Some(known) = cached() {
            return Ok(known);
        }

        // Another request may read the definition while this one waits for a permit.
        let _permit = timeout(
            tuning::READ_PERMIT_TIMEOUT,
            self.reads.acquire(&CallMemory::current()),
        )
        .await
        .map_err(|_| {
            Error::overloaded(
                "the node is still reading other saga definitions. Nothing was done: retry",
            )
        })?;
        if let Some(known) = cached() {
            return Ok(known);
        }

        self.read_catalogue(client, name, version).await
    }

    /// Reads all versions of a definition, and caches the requested one and the number of the newest one.
    async fn read_catalogue(
        &self,
        client: &Client,
        name: &str,
        version: u32,
    ) -> Result<Arc<Definition>> {
        let requested_at = Instant::now();
        let reply = client
            .connection()
            .saga_catalogue_request(What::Find(name.to_owned()))
            .await?;
        let newest = reply
            .definitions
            .iter()
            .map(|definition| definition.version)
            .max();
        if let Some(newest) = newest {
            self.newest
                .lock()
                .insert(name.to_owned(), (newest, requested_at));
        }

        let wanted = if version == NEWEST {
            // If the catalogue has no version at all, the lookups below find nothing.
            newest.unwrap_or(NEWEST)
        } else {
            version
        };
        if let Some(known) = self.known(name, wanted) {
            return Ok(known);
        }
        let Some(found) = reply
            .definitions
            .iter()
            .find(|definition| definition.version == wanted)
        else {
            let problem = match version {
                NEWEST => format!("there is no saga definition {name}"),
                _ => format!("saga definition {name} has no version {version}"),
            };
            return Err(Error::invalid(format!(
                "{problem}; add it with `kvorum saga define`"
            )));
        };
        let definition = Arc::new(Definition::from_json(&found.json)?);
        self.versions.lock().insert(&definition);
        Ok(definition)
    }

    /// Like [`get`](Self::get), but also fails if the definition of a child saga, at any level, doesn't exist. The saga
    /// would otherwise run until this step, and then be undone.
    pub async fn get_for_start(
        &self,
        client: &Client,
        name: &str,
        version: u32,
    ) -> Result<Arc<Definition>> {
        let definition = self.get(client, name, version).await?;
        let mut seen: BTreeSet<_> = children(&definition).collect();
        let mut unchecked = seen.clone();
        while let Some((child, version)) = unchecked.pop_first() {
            let child = self
                .get(client, &child, version)
                .await
                .map_err(|mut error| {
                    error.message = format!(
                        "can't start {name}, because of a child saga: {}",
                        error.message
                    );
                    error
                })?;
            for key in children(&child) {
                if seen.len() < tuning::MAX_CHECKED_CHILDREN && !seen.contains(&key) {
                    seen.insert(key.clone());
                    unchecked.insert(key);
                }
            }
        }
        Ok(definition)
    }

    fn known(&self, name: &str, version: u32) -> Option<Arc<Definition>> {
        self.versions.lock().get(name, version)
    }

    fn known_newest(&self, name: &str) -> Option<u32> {
        let newest = self.newest.lock();
        newest
            .get(name)
            .filter(|(_, at)| at.elapsed() < tuning::NEWEST_TTL)
            .map(|(version, _)| *version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::MAX_CACHED_BYTES;

    #[test]
    fn large_definitions_are_shared_while_they_are_used_and_then_freed() {
        let kinds = vec!["a"; 50_000];
        let steps = serde_json::json!([{ "name": "a", "activity": "a", "retry": { "final_kinds": kinds } }]);
        let definition = |version| {
            let json = serde_json::json!({ "name": "large", "version": version, "steps": steps });
            Arc::new(Definition::from_json(&json.to_string()).unwrap())
        };
        let used: Vec<_> = (1..=10).map(definition).collect();
        let mut versions = CachedVersions::default();
        for definition in &used {
            versions.insert(definition);
        }
        for definition in &used {
            assert!(Arc::ptr_eq(
                &versions.get("large", definition.version()).unwrap(),
                definition
            ));
        }
        drop(used);
        let kept: Vec<_> = (1..=10)
            .filter_map(|version| versions.get("large", version))
            .collect();
        assert_eq!(kept.last().map(|definition| definition.version()), Some(10));
        assert!(
            kept.iter()
                .map(|definition| definition_bytes(definition))
                .sum::<usize>()
                <= MAX_CACHED_BYTES
        );
    }
}
