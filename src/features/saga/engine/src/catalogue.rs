//! The catalogue of saga definitions, and the settings of task queues. Both are records in the system
//! keyspace, and are changed by the leader of the system shard.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvorum_definitions::saga::keys::{saga_queue, saga_queues, saga_record, saga_records};
use kvorum_member::system_records::SystemRecords;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_catalogue_request::What;
use kvorum_saga_core::{Definition, check_name};
use kvorum_types::{Error, Result, Timestamp};

const MAX_VERSIONS: usize = 1_000;
/// The maximum total size of all versions of one definition, in bytes. All versions are stored in one record.
const MAX_BYTES: usize = 768 * 1024;
const MAX_RATE_PER_S: f64 = 1e9;

/// The stored record of a definition: for each version, its JSON and the time at which it was added.
#[derive(Clone, Default, Serialize, Deserialize)]
struct DefinitionVersions(BTreeMap<u32, (String, Timestamp)>);

#[derive(Clone, Serialize, Deserialize)]
struct SagaQueueSettings {
    rate_per_s: f64,
}

kvorum_types::stored!(SagaQueueSettings, DefinitionVersions);

/// Serves requests about saga definitions and queues.
pub struct SagaCatalogue<'a>(pub SystemRecords<'a>);

impl SagaCatalogue<'_> {
    /// Serves one request. Repeating a request has no further effect.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the system shard. `Invalid` if a definition or setting is invalid,
    /// or if the version already has another definition.
    pub async fn serve(&self, what: What) -> Result<v1::SagaCatalogueReply> {
        self.0.check_leads()?;
        let mut reply = v1::SagaCatalogueReply::default();
        match what {
            What::Define(json) => reply.definitions.push(self.define(&json).await?),
            What::Find(name) if name.is_empty() => {
                let found = self.0.list(&saga_records(), "a saga definition").await?;
                for (name, versions) in found {
                    reply
                        .definitions
                        .extend(to_proto(&String::from_utf8_lossy(&name), versions));
                }
            }
            What::Find(name) => {
                check_name("the saga", &name)?;
                let found = self.0.find(&saga_record(&name), &record_of(&name)).await?;
                reply.definitions = to_proto(&name, found.unwrap_or_default());
            }
            What::SetQueue(queue) => reply.queues.push(self.set_queue(queue).await?),
            What::Queues(_) => {
                let found = self.0.list(&saga_queues(), "a task queue").await?;
                let named = |(name, queue): (Bytes, SagaQueueSettings)| v1::SagaQueue {
                    name: String::from_utf8_lossy(&name).into_owned(),
                    rate_per_s: queue.rate_per_s,
                };
                reply.queues = found.into_iter().map(named).collect();
            }
        }
        Ok(reply)
    }

    async fn define(&self, json: &str) -> Result<v1::SagaDefinition> {
        let definition = Definition::from_json(json)?;
        let name = definition.name().to_owned();
        let version = definition.version();
        let json = definition.to_json();
        let change = |old: Option<DefinitionVersions>, now| {
            let mut versions = old.unwrap_or_default();
            match versions.0.get(&version) {
                Some((stored_json, _)) if *stored_json == json => return Ok(Some(versions)),
                Some(_) => {
                    let newest = versions.0.keys().next_back().copied().unwrap_or(0);
                    return Err(Error::invalid(format!(
                        "saga {name} already has a version {version} with another definition, which running \
                         sagas may use; use version {} for the changed definition",
                        newest.saturating_add(1)
                    )));
                }
                None => {}
            }
            versions.0.insert(version, (json.clone(), now));
            let bytes: usize = versions.0.values().map(|(json, _)| json.len()).sum();
            if versions.0.len() > MAX_VERSIONS || bytes > MAX_BYTES {
                return Err(Error::invalid(format!(
                    "saga {name} would have {} versions with {bytes} bytes; the limits are {MAX_VERSIONS} \
                     versions and {MAX_BYTES} bytes; use another name",
                    versions.0.len()
                )));
            }
            Ok(Some(versions))
        };
        let (_, versions) = self
            .0
            .change(&saga_record(&name), &record_of(&name), change)
            .await?;
        let mut all = to_proto(&name, versions.unwrap_or_default()).into_iter();
        all.find(|one| one.version == version).ok_or_else(|| {
            Error::corrupt(format!("version {version} of saga {name} was not stored"))
        })
    }

    async fn set_queue(&self, queue: v1::SagaQueue) -> Result<v1::SagaQueue> {
        check_name("the queue", &queue.name)?;
        let rate = queue.rate_per_s;
        if !(0.0..=MAX_RATE_PER_S).contains(&rate) {
            return Err(Error::invalid(format!(
                "rate_per_s is {rate}; it must be a number of tasks per second up to {MAX_RATE_PER_S}, or 0 \
                 for no limit"
            )));
        }
        let new = (rate > 0.0).then_some(SagaQueueSettings { rate_per_s: rate });
        let key = saga_queue(&queue.name);
        self.0
            .change(&key, "the settings of a task queue", |_, _| Ok(new.clone()))
            .await?;
        Ok(queue)
    }
}

fn to_proto(name: &str, versions: DefinitionVersions) -> Vec<v1::SagaDefinition> {
    let one = |(version, (json, created)): (u32, (String, Timestamp))| v1::SagaDefinition {
        name: name.to_owned(),
        version,
        json,
        created_ts: created.0,
    };
    versions.0.into_iter().map(one).collect()
}

/// Names a record in error messages.
fn record_of(name: &str) -> String {
    format!("the definitions of saga {name}")
}
