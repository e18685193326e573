//! Starts sagas, including child sagas, and validates start requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cached::CachedSaga;
use crate::definition_cache::share_bytes;
use crate::engine::SagaEngine;
use crate::reader::read_state;
use crate::transition::{MAX_CONFLICT_RETRIES, Transition, no_saga};
use crate::wire::Payloads;
use kvorum_rpc::v1;
use kvorum_runtime::WorkKind;
use kvorum_saga_core::{
    Definition, ParentSaga, SagaState, StartOptions, closed_key, open_key, start, start_writes,
};
use kvorum_types::{Error, ErrorKind, ReadAt, Result, limits};

/// The maximum age of the timestamp at which the engine checks whether the id of a new saga is free. A
/// slightly old timestamp saves a request to the timestamp oracle. If another saga has taken the id since
/// then, the commit fails with a conflict.
const MAX_READ_AGE: Duration = Duration::from_secs(5);
/// A read at the shard's closed timestamp doesn't wait for the writes in flight. The first attempt therefore uses this
/// timestamp, if it is at most this much older.
const MAX_CLOSED_LAG_MS: u64 = 100;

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
        parent: Option<ParentSaga>,
        deadline: Instant,
    ) -> Result<v1::SagaStarted> {
        check_start(request)?;
        let definition = self.definitions.get(&self.client, &request.name, request.version).await?;
        let mut memory = self.caches.work_memory(WorkKind::Coordination);
        memory.add(share_bytes(&definition))?;
        let id = request.id.as_str();
        let mut cached = self.lock(id).await;
        let started = self.start_locked(&mut cached, request, parent, &definition, deadline).await;
        if started.is_err() || cached.is_none() {
            self.evict(id);
        }
        if started.is_err() {
            // The commit may have succeeded despite the error. So process the saga later, to register its
            // ready tasks and timers.
            self.retry_later(id);
        }
        started
    }

    async fn start_locked(
        &self,
        cached: &mut Option<CachedSaga>,
        request: &v1::SagaStart,
        parent: Option<ParentSaga>,
        definition: &Arc<Definition>,
        deadline: Instant,
    ) -> Result<v1::SagaStarted> {
        let id = request.id.as_str();
        for attempt in 0..MAX_CONFLICT_RETRIES {
            let recent = self.rows.recent(MAX_READ_AGE).await?;
            let keys = [open_key(id), closed_key(id)];
            let closed = self.rows.containing(&keys[0])?.closed_ts();
            let as_of =
                if attempt == 0 && recent.ms() <= closed.ms() + MAX_CLOSED_LAG_MS { closed } else { recent };
            let existing = read_state(&self.rows, id, ReadAt::Snapshot(as_of), deadline).await?;
            if let Some((_, existing)) = existing {
                check_same_start(request, parent.as_ref(), &existing)?;
                if attempt > 0 {
                    // The last attempt failed because another writer had started the saga. The engine is
                    // notified about such starts, but it may have mistaken the notification for one about its
                    // own write, and ignored it. So process the saga now, to register its ready tasks and
                    // timers.
                    self.timers.set_at_most(id, 0);
                }
                return Ok(v1::SagaStarted { version: existing.version, already_started: true });
            }
            let now_ms = self.clock.now_ms();
            let (state, change) = start(definition, start_options(request, parent.clone()), now_ms);
            let mut transition = Transition::new(state);
            transition.change = change;
            self.dispatch_ready(&mut transition, definition, now_ms, &mut None);
            let writes =
                start_writes(id, definition, &transition.state, &transition.change, request.input.clone());
            let written = (keys.to_vec(), writes);
            let committed = match self.commit(id, as_of, written, &mut transition.dispatched, deadline).await
            {
                Ok(committed) => committed,
                Err(error) if error.kind == ErrorKind::Conflict => continue,
                Err(error) => return Err(error),
            };
            let saga = CachedSaga {
                state: transition.state,
                definition: definition.clone(),
                // A copy doesn't keep the whole message of the request in memory.
                payloads: Payloads { input: request.input.to_vec().into(), ..Payloads::default() },
                stored_ts: committed,
                as_of: committed,
                checked_at: Instant::now(),
                committed_steps: Vec::new(),
                started_by_txn: false,
                memory: Some(self.caches.ticket(None)),
            };
            self.notify(id, &saga, transition.dispatched);
            *cached = Some(saga);
            return Ok(v1::SagaStarted { version: definition.version(), already_started: false });
        }
        Err(Error::unavailable(format!(
            "saga {id} can't be started because of conflicting requests; nothing was changed, try again"
        )))
    }

    /// Checks that a saga is a child of `parent`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist or is not a child of `parent`. Errors from reads are passed on.
    pub async fn check_child(&self, id: &str, parent: &ParentSaga, deadline: Instant) -> Result<()> {
        let found = read_state(&self.rows, id, ReadAt::Latest, deadline).await?;
        let (_, state) = found.ok_or_else(|| no_saga(id))?;
        match state.parent.as_ref() == Some(parent) {
            true => Ok(()),
            false => Err(Error::invalid(format!("saga {id:?} is not a child of saga {:?}", parent.id))),
        }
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
    kvorum_saga_core::check_payload(&format!("the input of saga {}", start.id), start.input.len())?;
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
    start.attributes.iter().try_for_each(|(name, value)| check_attribute(name, value))
}

/// Validates an attribute of a saga.
///
/// # Errors
///
/// `Invalid` if the name is malformed, or if the value is too long or has control characters.
pub(super) fn check_attribute(name: &str, value: &str) -> Result<()> {
    kvorum_saga_core::check_name("an attribute", name)?;
    if value.len() > limits::MAX_SAGA_ATTRIBUTE_BYTES || value.chars().any(char::is_control) {
        return Err(Error::invalid(format!(
            "the value of attribute {name} has {} bytes; the limit is {}, and control characters are not \
             allowed",
            value.len(),
            limits::MAX_SAGA_ATTRIBUTE_BYTES
        )));
    }
    Ok(())
}

pub(super) fn start_options(start: &v1::SagaStart, parent: Option<ParentSaga>) -> StartOptions {
    StartOptions {
        priority: start.priority as u8,
        attributes: start.attributes.clone().into_iter().collect(),
        parent,
        input_hash: hash_of(&start.input),
        input_bytes: start.input.len() as u64,
    }
}

fn hash_of(input: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(input)
}

/// Checks that an existing saga has the definition, input and parent of this request. If so, the request is a
/// retry of the one that started the saga.
fn check_same_start(start: &v1::SagaStart, parent: Option<&ParentSaga>, existing: &SagaState) -> Result<()> {
    let is_same = existing.name == start.name
        && existing.parent.as_ref() == parent
        && (start.version == 0 || existing.version == start.version)
        && existing.input_hash == hash_of(&start.input);
    if is_same {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "saga id {:?} is in use by a saga of {} version {} with another definition, input or parent; use \
         another id",
        start.id, existing.name, existing.version
    )))
}
