//! The rows that store a saga: their keys and values, and the writes of each transition.
//!
//! | row | key, without the bytes for keyspace, partition and kind | value |
//! | --- | --- | --- |
//! | open, closed | saga id | [`SagaState`] |
//! | history | saga id, 0, number of the first entry (8 bytes) | the [`HistoryEntry`]s of one transition |
//! | payload | saga id, 0, number (4 bytes): 0 for the input, step's index + 1 for an output | the payload |
//! | lease | saga id, 0, step's index (4 bytes), task kind (1 byte) | fencing token |
//! | committed start | saga id | none |
//! | committed step | saga id, 0, step's index (4 bytes), task kind (1 byte) | [`CommittedStep`] |
//! | by status | status (1 byte), definition's name, 0, start time (8 bytes), saga id | none |
//! | by attribute | attribute, 0, value, 0, start time (8 bytes), saga id | none |
//! | by expiry | expiry time (8 bytes), saga id | none |
//!
//! The crate `process-driver` adds the rows of timers and ready tasks.
//!
//! An empty output has no row: the state contains the size of each output.
//!
//! A `txn` step commits its result in its own transaction. This transaction reads the step's lease and writes
//! a committed-step row. When an attempt ends, the engine deletes its lease, so that the worker can no longer
//! commit. The engine removes the committed-step row in the transition that completes the step. Similarly, a
//! transaction that starts a saga writes a committed-start row.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::{
    Definition, HistoryEntry, KeyScope, SagaChange, SagaState, SagaStatus, TaskRef, TaskToken,
};
use kvorum_definitions::saga::MIN_LIFETIME_MS;
use kvorum_definitions::saga::keys::{
    SAGA_BY_ATTRIBUTE, SAGA_BY_EXPIRY, SAGA_BY_STATUS, SAGA_CLOSED, SAGA_COMMITTED_STEP,
    SAGA_HISTORY, SAGA_LEASE, SAGA_OPEN, SAGA_PAYLOAD, saga_row,
};
use kvorum_definitions::saga::limits;
use kvorum_types::codec;
use kvorum_types::codec::keyspace::{partition_of_id, partition_prefix};
use kvorum_types::{Error, Result, TxnWrite};

/// The result of a `txn` step, as written by its transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommittedStep {
    /// Identifies the attempt that has committed the transaction.
    pub token: TaskToken,
    pub output: Bytes,
}

/// The history entries of one transition.
#[derive(serde::Serialize, serde::Deserialize)]
struct HistoryRow<'h>(std::borrow::Cow<'h, [HistoryEntry]>);

kvorum_types::stored!(HistoryRow<'_>, CommittedStep);

/// Returns the key under which a saga's state is stored until the saga is [settled](SagaState::is_settled).
pub fn open_key(id: &str) -> Bytes {
    saga_row(id, SAGA_OPEN, &[])
}

/// Returns the key under which a saga's state is stored after the saga is [settled](SagaState::is_settled).
pub fn closed_key(id: &str) -> Bytes {
    saga_row(id, SAGA_CLOSED, &[])
}

/// Returns the key of the history row whose first entry has the given number.
pub fn history_key(id: &str, first_entry: u64) -> Bytes {
    saga_row(id, SAGA_HISTORY, &first_entry.to_be_bytes())
}

/// Returns the key of a saga's input.
fn input_key(id: &str) -> Bytes {
    saga_row(id, SAGA_PAYLOAD, &0_u32.to_be_bytes())
}

/// Returns the key of a step's output.
fn output_key(id: &str, step: usize) -> Bytes {
    saga_row(id, SAGA_PAYLOAD, &(step as u32 + 1).to_be_bytes())
}

/// Returns the index of the step whose output is stored in a payload row; `None` if the row stores the saga's
/// input. `suffix` is the part of the row's key after the saga's id and the zero byte.
///
/// # Errors
///
/// `Corrupt` if the suffix does not have 4 bytes.
pub fn payload_step(suffix: &[u8]) -> Result<Option<usize>> {
    let number: [u8; 4] = suffix.try_into().map_err(|_| {
        Error::corrupt(format!(
            "the key of a saga payload ends with {suffix:?}, not with 4 bytes"
        ))
    })?;
    Ok((u32::from_be_bytes(number) as usize).checked_sub(1))
}

fn task_suffix(task: TaskRef) -> [u8; 5] {
    let [a, b, c, d] = (task.step as u32).to_be_bytes();
    [a, b, c, d, task.kind as u8]
}

/// Returns the key of the lease that allows a worker to commit the transaction of a task.
pub fn lease_key(id: &str, task: TaskRef) -> Bytes {
    saga_row(id, SAGA_LEASE, &task_suffix(task))
}

/// Returns the key of the committed-start row. A transaction that starts a saga writes this row to notify the
/// engine.
pub fn committed_start_key(id: &str) -> Bytes {
    saga_row(id, SAGA_COMMITTED_STEP, &[])
}

/// Returns the key of a task's committed-step row. The task's transaction writes this row to notify the
/// engine of the commit.
pub fn committed_step_key(id: &str, task: TaskRef) -> Bytes {
    saga_row(id, SAGA_COMMITTED_STEP, &task_suffix(task))
}

/// Returns the saga id in the key of an open, closed, committed-start or committed-step row, or the name in
/// the key of a schedule.
///
/// # Errors
///
/// `Corrupt` if the key contains no valid id.
pub fn id_from_key(key: &[u8]) -> Result<String> {
    let suffix = key.get(3..).unwrap_or_default();
    let id = suffix.split(|byte| *byte == 0).next().unwrap_or_default();
    match std::str::from_utf8(id) {
        Ok(id) if !id.is_empty() => Ok(id.to_owned()),
        _ => Err(Error::corrupt(format!(
            "a saga row has the key {:?}, which contains no saga id",
            key.escape_ascii().to_string()
        ))),
    }
}

/// Checks the id of a saga.
///
/// # Errors
///
/// `Invalid` if it is empty, too long, or contains control characters. The suffixes of child sagas don't count towards
/// its length, so a saga with any valid id can have children.
pub fn check_id(mut id: &str) -> Result<()> {
    let mut depth = 0;
    while let Some(parent) = crate::reserved_ids::parent_id(id) {
        id = parent;
        depth += 1;
    }
    if depth > limits::MAX_SAGA_DEPTH {
        return Err(Error::invalid(format!(
            "child sagas are nested {depth} levels deep, over the limit of {}: check that no saga starts itself",
            limits::MAX_SAGA_DEPTH
        )));
    }
    if id.is_empty() || id.len() > limits::MAX_SAGA_ID_BYTES || id.chars().any(char::is_control) {
        return Err(Error::invalid(format!(
            "invalid saga id {:?}: an id has 1 to {} bytes of UTF-8 without control characters",
            id.chars().take(80).collect::<String>(),
            limits::MAX_SAGA_ID_BYTES
        )));
    }
    Ok(())
}

impl SagaState {
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }

    /// Decodes a stored state.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is malformed.
    pub fn decode(value: &[u8]) -> Result<Self> {
        codec::decode(value, "the state of a saga")
    }

    /// Whether the saga has ended and all of its messages to other sagas have been delivered.
    pub fn is_settled(&self) -> bool {
        self.is_closed() && self.outbox.is_empty()
    }

    /// Returns the running attempts of `txn` tasks. Only these attempts may commit their transactions.
    pub fn txn_leases(&self, definition: &Definition) -> Vec<TaskToken> {
        let leases = self
            .running(definition)
            .filter(|(_, task_def)| task_def.is_txn && !self.is_closed());
        leases.map(|(token, _)| token).collect()
    }
}

fn status_number(status: SagaStatus) -> u8 {
    SagaStatus::ALL
        .iter()
        .position(|one| *one == status)
        .unwrap_or_default() as u8
}

/// Returns the key prefix of the rows that list the sagas with this `status`. If `name` is set, the prefix
/// only covers sagas with this definition.
pub fn by_status_prefix(partition: u8, status: SagaStatus, name: Option<&str>) -> Bytes {
    let mut key = partition_prefix(partition, SAGA_BY_STATUS);
    key.put_u8(status_number(status));
    if let Some(name) = name {
        key.put_slice(name.as_bytes());
        key.put_u8(0);
    }
    key.freeze()
}

/// Returns the key of a row that lists a saga by time.
fn listing_key(prefix: &[u8], at_ms: u64, id: &str) -> Bytes {
    [prefix, &at_ms.to_be_bytes(), id.as_bytes()]
        .concat()
        .into()
}

fn by_status_key(id: &str, state: &SagaState) -> Bytes {
    let prefix = by_status_prefix(partition_of_id(id), state.status(), Some(&state.name));
    listing_key(&prefix, state.created_ms, id)
}

/// Returns the key prefix of the rows that list the sagas whose `attribute` has this `value`.
pub fn by_attribute_prefix(partition: u8, attribute: &str, value: &str) -> Bytes {
    let mut key = partition_prefix(partition, SAGA_BY_ATTRIBUTE);
    for part in [attribute, value] {
        key.put_slice(part.as_bytes());
        key.put_u8(0);
    }
    key.freeze()
}

fn by_attribute_keys(id: &str, state: &SagaState) -> impl Iterator<Item = Bytes> {
    state.attributes.iter().map(move |(attribute, value)| {
        listing_key(
            &by_attribute_prefix(partition_of_id(id), attribute, value),
            state.created_ms,
            id,
        )
    })
}

/// Extracts the start time and the saga id from the key of a row that lists a saga by status or by attribute.
pub fn decode_listing_key(key: &[u8]) -> Option<(u64, &str)> {
    // The time follows the definition's name, or the attribute and its value. Each of these ends with a zero byte.
    let (rest, text_count) = match key {
        [_, _, SAGA_BY_STATUS, _status, rest @ ..] => (rest, 1),
        _ => (key.get(3..)?, 2),
    };
    let after_texts = rest
        .splitn(text_count + 1, |byte| *byte == 0)
        .nth(text_count)?;
    let (created_ms, id) = after_texts.split_first_chunk()?;
    Some((u64::from_be_bytes(*created_ms), str::from_utf8(id).ok()?))
}

/// Returns the time at which a closed saga is to be deleted.
pub fn expires_ms(state: &SagaState, definition: &Definition) -> u64 {
    let retention_end_ms = state.closed_ms.saturating_add(definition.retention_ms());
    if state.key_scope == KeyScope::Prerelease {
        // The key of the saga's expiry row contains this time.
        return retention_end_ms;
    }
    retention_end_ms.max(state.created_ms.saturating_add(MIN_LIFETIME_MS))
}

fn by_expiry_key(id: &str, expires_ms: u64) -> Bytes {
    let mut key = partition_prefix(partition_of_id(id), SAGA_BY_EXPIRY);
    key.put_u64(expires_ms);
    key.put_slice(id.as_bytes());
    key.freeze()
}

pub(super) fn encode_history(entries: &[HistoryEntry]) -> Bytes {
    codec::encode(&HistoryRow(entries.into())).into()
}

/// Decodes the entries in a history row.
///
/// # Errors
///
/// `Corrupt` if the value is malformed.
pub fn decode_history(value: &[u8]) -> Result<Vec<HistoryEntry>> {
    codec::decode(value, "the history of a saga").map(|HistoryRow(entries)| entries.into_owned())
}

/// Returns the writes that store a new saga and its input.
pub fn start_writes(
    id: &str,
    definition: &Definition,
    state: &SagaState,
    change: &SagaChange,
    input: Bytes,
) -> Vec<TxnWrite> {
    let mut writes = transition_writes(id, definition, None, state, change);
    writes.push(TxnWrite::put(input_key(id), input));
    writes.extend(by_attribute_keys(id, state).map(|key| TxnWrite::put(key, Bytes::new())));
    writes
}

/// Returns the writes that store the transition from `old` to `new`. No key is written twice.
pub fn transition_writes(
    id: &str,
    definition: &Definition,
    old: Option<&SagaState>,
    new: &SagaState,
    change: &SagaChange,
) -> Vec<TxnWrite> {
    let mut writes = Vec::with_capacity(6);
    let put = TxnWrite::put;
    if new.is_settled() {
        writes.push(TxnWrite::Delete { key: open_key(id) });
        writes.push(put(closed_key(id), new.encode()));
        writes.push(put(
            by_expiry_key(id, expires_ms(new, definition)),
            Bytes::new(),
        ));
    } else {
        writes.push(put(open_key(id), new.encode()));
    }

    if !change.history.is_empty() {
        let first = new.history_len - change.history.len() as u64;
        writes.push(put(history_key(id, first), encode_history(&change.history)));
    }
    for (step, output) in &change.outputs {
        if !output.is_empty() {
            writes.push(put(output_key(id, *step), output.clone()));
        }
    }

    // Move the row that lists the saga by status, if the status has changed.
    let new_status_key = by_status_key(id, new);
    let old_status_key = old.map(|old| by_status_key(id, old));
    if old_status_key.as_ref() != Some(&new_status_key) {
        if let Some(key) = old_status_key {
            writes.push(TxnWrite::Delete { key });
        }
        writes.push(put(new_status_key, Bytes::new()));
    }

    let old_leases = old
        .map(|old| old.txn_leases(definition))
        .unwrap_or_default();
    write_leases(id, &old_leases, &new.txn_leases(definition), &mut writes);
    writes
}

/// Writes the leases of new `txn` attempts, and deletes those of the tasks that no longer have an attempt.
fn write_leases(id: &str, old: &[TaskToken], new: &[TaskToken], writes: &mut Vec<TxnWrite>) {
    for lease in new {
        if !old.contains(lease) {
            let fence = codec::encode(&lease.fence).into();
            writes.push(TxnWrite::put(lease_key(id, lease.task), fence));
        }
    }
    for lease in old {
        let has_attempt = new.iter().any(|other| other.task == lease.task);
        if !has_attempt {
            let key = lease_key(id, lease.task);
            writes.push(TxnWrite::Delete { key });
        }
    }
}

/// Returns the keys that the engine must read in the transaction that stores a transition. These reads make
/// the transaction fail if another engine has changed the saga since `old` was read, or if a `txn` step was
/// committed.
pub fn transition_reads(id: &str, definition: &Definition, old: &SagaState) -> Vec<Bytes> {
    let done = old
        .txn_leases(definition)
        .into_iter()
        .map(|lease| committed_step_key(id, lease.task));
    std::iter::once(open_key(id)).chain(done).collect()
}

/// Returns the keys to delete when a closed saga is removed. The caller must also delete the key ranges of
/// the saga's history and payloads.
pub fn closed_saga_keys(id: &str, definition: &Definition, state: &SagaState) -> Vec<Bytes> {
    let mut keys = vec![
        closed_key(id),
        by_status_key(id, state),
        by_expiry_key(id, expires_ms(state, definition)),
    ];
    keys.extend(by_attribute_keys(id, state));
    keys
}
