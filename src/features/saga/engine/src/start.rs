//! Starts sagas, including child sagas, and validates start requests.

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use crate::cached::{CachedSaga, Payloads, Transition};
use crate::definition_cache::share_bytes;
use crate::engine::SagaEngine;
use crate::reader::check_attribute;
use crate::transition::SyncMatches;
use kvorum_process_driver::{Freshness, ProcessChange, WorkKind};
use kvorum_protocol::v1;
use kvorum_saga_core::limits;
use kvorum_saga_core::{
    Definition, KeyScope, ParentSaga, SagaState, StartOptions, open_key, start, start_writes,
};
use kvorum_types::{Error, Result};

/// A saga's fencing tokens start at its creation time in milliseconds, multiplied by this. No saga makes that many
/// attempts in a millisecond, so a later saga with the same id has higher tokens. The tokens still fit into a double.
const FENCES_PER_MS: u64 = 1_000;

/// Who starts a saga.
pub enum Starter {
    Client,
    Schedule,
    Parent {
        parent: ParentSaga,
        /// The text with which the child's idempotency keys begin.
        key_prefix: String,
    },
}

impl Starter {
    fn parent(&self) -> Option<&ParentSaga> {
        match self {
            Self::Parent { parent, .. } => Some(parent),
            Self::Client | Self::Schedule => None,
        }
    }
}

/// The result of one attempt to start a saga.
struct StartOutcome {
    reply: Result<v1::SagaStarted>,
    /// The tasks that go straight to waiting workers.
    sync_matches: SyncMatches,
}

impl SagaEngine {
    /// Starts a saga. If an earlier attempt of the same request has started the saga, does nothing and sets
    /// `already_started` in the reply.
    ///
    /// # Errors
    ///
    /// `Invalid` if the request is invalid, or if another saga has this id. Errors from reads and commits are
    /// passed on.
    pub async fn start(
        &self,
        request: &v1::SagaStart,
        starter: Starter,
    ) -> Result<v1::SagaStarted> {
        self.check_in_shard(&request.id)?;
        check_start(request)?;
        let definition = self
            .definitions
            .get_for_start(&self.client, &request.name, request.version)
            .await?;
        let mut memory = self.driver.caches.work_memory(WorkKind::Coordination);
        memory.add(share_bytes(&definition))?;
        let id = request.id.as_str();

        // The driver calls this again after each conflict.
        let mut operation = |slot: &mut Option<CachedSaga>| {
            if let Some(existing) = slot {
                let outcome = repeated_start(request, starter.parent(), &existing.state);
                return (ProcessChange::default(), outcome);
            }
            self.create(slot, request, &starter, &definition)
        };

        let (outcome, mut process) = self
            .driver
            .change(&open_key(id), Freshness::New, &mut operation)
            .await?;
        self.notify(id, &mut process, outcome.sync_matches);
        outcome.reply
    }

    /// Puts a new saga into the empty `slot`, and returns the change that stores it.
    fn create(
        &self,
        slot: &mut Option<CachedSaga>,
        request: &v1::SagaStart,
        starter: &Starter,
        definition: &Arc<Definition>,
    ) -> (ProcessChange, StartOutcome) {
        let now_ms = self.driver.clock.now_ms();
        let (state, change) = start(definition, start_options(request, starter, now_ms), now_ms);
        let mut transition = Transition { state, change };
        let sync_matches = self.dispatch_ready(&mut transition, definition, now_ms, None);
        let writes = start_writes(
            &request.id,
            definition,
            &transition.state,
            &transition.change,
            request.input.clone(),
        );

        // Copy the input, because it shares its buffer with the whole request.
        let payloads = Payloads {
            input: request.input.to_vec().into(),
            ..Payloads::default()
        };
        *slot = Some(CachedSaga::new(
            request.id.clone(),
            transition.state,
            definition.clone(),
            payloads,
        ));

        let reply = Ok(v1::SagaStarted {
            version: definition.version(),
            already_started: false,
        });
        let change = ProcessChange {
            writes,
            ..ProcessChange::default()
        };
        (
            change,
            StartOutcome {
                reply,
                sync_matches,
            },
        )
    }
}

/// Answers a request whose id is in use. It succeeds only if it is a retry.
fn repeated_start(
    request: &v1::SagaStart,
    parent: Option<&ParentSaga>,
    existing: &SagaState,
) -> StartOutcome {
    let started = v1::SagaStarted {
        version: existing.version,
        already_started: true,
    };
    StartOutcome {
        reply: check_same_start(request, parent, existing).map(|()| started),
        sync_matches: Vec::new(),
    }
}

/// Validates a request to start a saga.
///
/// # Errors
///
/// `Invalid`. The message names the invalid field.
pub(super) fn check_start(start: &v1::SagaStart) -> Result<()> {
    kvorum_saga_core::check_id(&start.id)?;
    kvorum_saga_core::check_name("the saga", &start.name)?;
    kvorum_saga_core::check_payload(
        &format!("the input of saga {}", start.id),
        start.input.len(),
    )?;
    if start.priority > limits::MAX_SAGA_PRIORITY {
        return Err(Error::invalid(format!(
            "the priority of saga {} is {}; it must be between 0 and {}",
            start.id,
            start.priority,
            limits::MAX_SAGA_PRIORITY
        )));
    }
    if start.attributes.len() > limits::MAX_SAGA_ATTRIBUTES {
        return Err(Error::invalid(format!(
            "saga {} has {} attributes, over the limit of {}",
            start.id,
            start.attributes.len(),
            limits::MAX_SAGA_ATTRIBUTES
        )));
    }
    for (name, value) in &start.attributes {
        check_attribute(name, value)?;
    }
    Ok(())
}

pub(super) fn start_options(
    start: &v1::SagaStart,
    starter: &Starter,
    created_ms: u64,
) -> StartOptions {
    let key_scope = match starter {
        Starter::Client => KeyScope::StartTime,
        // The id of a run contains its due time.
        Starter::Schedule => KeyScope::Prefix(start.id.clone()),
        Starter::Parent { key_prefix, .. } => KeyScope::Prefix(key_prefix.clone()),
    };
    StartOptions {
        priority: start.priority as u8,
        attributes: start.attributes.clone().into_iter().collect(),
        parent: starter.parent().cloned(),
        key_scope,
        input_hash: xxh3_64(&start.input),
        input_bytes: start.input.len() as u64,
        fence_base: created_ms.saturating_mul(FENCES_PER_MS),
    }
}

/// Checks that an existing saga has the definition, input and parent of this request. If so, the request is a
/// retry of the one that started the saga.
fn check_same_start(
    start: &v1::SagaStart,
    parent: Option<&ParentSaga>,
    existing: &SagaState,
) -> Result<()> {
    let is_same = existing.name == start.name
        && existing.parent.as_ref() == parent
        && (start.version == 0 || existing.version == start.version)
        && existing.input_hash == xxh3_64(&start.input);
    if is_same {
        return Ok(());
    }
    // The caller may lack the permission for the other definition.
    if existing.name != start.name {
        return Err(Error::invalid(format!(
            "saga id {:?} is in use by a saga with another definition; use another id",
            start.id
        )));
    }
    Err(Error::invalid(format!(
        "saga id {:?} is in use by a saga of {} version {} with another version, input or parent; use \
         another id",
        start.id, existing.name, existing.version
    )))
}
