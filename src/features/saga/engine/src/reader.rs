//! Reads one saga: its state, its input and outputs, or its history. Any replica can serve these reads. Lists are in
//! `listing.rs`.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Duration, Instant};

use crate::cached::Payloads;
use crate::definition_cache::DefinitionCache;
use crate::tuning::HISTORY_ROWS;
use crate::wire::{record_to_proto, view_to_proto};
use kvorum_client::Client;
use kvorum_definitions::saga::keys::{SAGA_HISTORY, SAGA_PAYLOAD, saga_row_range};
use kvorum_member::internal_rows::InternalRows;
use kvorum_process_driver::EngineClock;
use kvorum_protocol::v1;
use kvorum_saga_core::limits::MAX_SAGA_ATTRIBUTE_BYTES;
use kvorum_saga_core::{
    Definition, SagaState, TaskStatus, check_name, closed_key, decode_history, history_key,
    open_key, payload_step,
};
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, Timestamp};

/// Reads sagas from this node's replicas.
pub struct SagaReader<'a> {
    pub rows: &'a InternalRows,
    /// Used to read definitions that are not cached.
    pub client: &'a Client,
    pub definitions: &'a DefinitionCache,
    pub clock: &'a EngineClock,
    /// Reads fail if they haven't finished by this time.
    pub deadline: Instant,
}

impl SagaReader<'_> {
    /// Returns a saga. Includes its input and outputs if `with_payloads` is true.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga. Errors from reads are passed on.
    pub async fn view(&self, id: &str, with_payloads: bool, at: ReadAt) -> Result<v1::SagaView> {
        let (as_of, state, definition) = self.find(id, at).await?;
        self.clock.observe(as_of);
        let payloads = if with_payloads {
            let timeout = self.deadline.saturating_duration_since(Instant::now());
            Some(read_payloads(self.rows, id, &state, as_of, timeout).await?)
        } else {
            None
        };
        Ok(view_to_proto(
            id,
            &definition,
            &state,
            payloads.as_ref(),
            self.clock.now_ms(),
        ))
    }

    /// Returns the position of the step `name` in the definition of a saga.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga or step. Errors from reads are passed on.
    pub async fn step_of(&self, id: &str, name: &str) -> Result<usize> {
        let (_, _, definition) = self.find(id, ReadAt::Latest).await?;
        definition.find(name).ok_or_else(|| {
            let names: Vec<&str> = definition
                .steps()
                .iter()
                .map(|step| step.name.as_str())
                .collect();
            Error::invalid(format!(
                "saga {id} has no step {name:?}: its steps are {}",
                names.join(", ")
            ))
        })
    }

    /// Returns the timestamp of the read, and the state of an open or closed saga. `Invalid` if there is no such saga.
    pub async fn state(&self, id: &str, at: ReadAt) -> Result<(Timestamp, SagaState)> {
        let keys = [open_key(id), closed_key(id)];
        let (as_of, rows) = self.rows.read(&keys, at, self.deadline).await?;
        // At most one of the two rows exists.
        let record = rows
            .into_iter()
            .flatten()
            .next()
            .ok_or_else(|| no_saga(id))?;
        Ok((as_of, SagaState::decode(&record.value)?))
    }

    async fn find(&self, id: &str, at: ReadAt) -> Result<(Timestamp, SagaState, Arc<Definition>)> {
        let (as_of, state) = self.state(id, at).await?;
        let definition = self
            .definitions
            .get(self.client, &state.name, state.version)
            .await?;
        Ok((as_of, state, definition))
    }

    /// Returns a page of a saga's history, starting with entry number `from`.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga. Errors from reads are passed on.
    pub async fn history(&self, id: &str, from: u64) -> Result<v1::SagaHistoryEntries> {
        let (as_of, _, definition) = self.find(id, ReadAt::Latest).await?;
        let at = ReadAt::Snapshot(as_of);
        let whole = saga_row_range(id, SAGA_HISTORY);

        // A row can contain several entries. Find the row that contains the entry `from`.
        let mut start = whole.start.clone();
        if from > 0 {
            let before =
                KeyRange::new(start.clone(), Some(history_key(id, from.saturating_add(1))));
            let page = self
                .rows
                .page(before, Direction::Reverse, at, 1, self.deadline)
                .await?;
            if let Some((key, _)) = page.rows.into_iter().next() {
                start = key;
            }
        }

        let range = KeyRange::new(start, whole.end);
        let page = self
            .rows
            .page(range, Direction::Forward, at, HISTORY_ROWS, self.deadline)
            .await?;

        let mut reply = v1::SagaHistoryEntries::default();
        let mut next = from;
        for (key, record) in page.rows {
            // The key ends with the number of the row's first entry.
            let first_number = key
                .last_chunk::<8>()
                .map_or(0, |number| u64::from_be_bytes(*number));
            for (number, entry) in (first_number..).zip(decode_history(&record.value)?) {
                next = number + 1;
                if number >= from {
                    reply
                        .entries
                        .push(record_to_proto(number, &definition, entry));
                }
            }
        }
        if page.next.is_some() {
            reply.next = Some(next);
        }
        Ok(reply)
    }
}

/// Reads a saga's input and outputs. `state` must be its state at the timestamp `as_of`.
///
/// # Errors
///
/// Errors from reads are passed on.
pub(super) async fn read_payloads(
    rows: &InternalRows,
    id: &str,
    state: &SagaState,
    as_of: Timestamp,
    timeout: Duration,
) -> Result<Payloads> {
    let range = saga_row_range(id, SAGA_PAYLOAD);
    let mut payloads = Payloads::default();
    let stored = match state.payload_bytes() {
        0 => Vec::new(),
        _ => rows.all(&range, ReadAt::Snapshot(as_of), timeout).await?,
    };
    for (key, record) in stored {
        let key_suffix = key.get(range.start.len()..).unwrap_or_default();
        match payload_step(key_suffix)? {
            Some(step) => {
                payloads.outputs.insert(step, record.value);
            }
            None => payloads.input = record.value,
        }
    }

    // An empty output has no row. If the step has a row anyway, it is from before a reset.
    for (number, step) in state.steps.iter().enumerate() {
        if step.action.status == TaskStatus::Done && step.output_bytes == 0 {
            payloads.outputs.insert(number, Bytes::new());
        }
    }
    Ok(payloads)
}

/// Validates an attribute of a saga.
///
/// # Errors
///
/// `Invalid` if the name is malformed, or if the value is too long or has control characters.
pub(super) fn check_attribute(name: &str, value: &str) -> Result<()> {
    check_name("an attribute", name)?;
    if value.len() > MAX_SAGA_ATTRIBUTE_BYTES || value.chars().any(char::is_control) {
        return Err(Error::invalid(format!(
            "the value of attribute {name} has {} bytes; the limit is {}, and control characters are not \
             allowed",
            value.len(),
            MAX_SAGA_ATTRIBUTE_BYTES
        )));
    }
    Ok(())
}

pub fn no_saga(id: &str) -> Error {
    Error::invalid(format!(
        "there is no saga {id:?}: it was never started, or it has ended and its retention time is over"
    ))
}
