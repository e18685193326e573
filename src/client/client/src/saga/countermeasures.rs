//! Countermeasures against the missing isolation of sagas: other clients can see the effects of a saga before
//! it has ended.
//!
//! The idea is from Frank and Zahle, "Semantic ACID Properties in Multidatabases Using Remote Procedure Calls
//! and Update Propagations" (Software: Practice and Experience, 1998). These countermeasures are implemented
//! with transactions:
//!
//! - **Semantic lock:** [`semantic_lock`] marks a record that a saga is changing, and [`semantic_unlock`]
//!   removes the mark. Other transactions check for the mark with [`locked_by`] and decide what to do.
//! - **Reread value:** [`ReadVersion`] remembers which version of a value a step has read. A later step can
//!   fail if the value has changed ([`ReadVersion::assert_unchanged`]).
//! - **Commutative updates:** [`SagaWorker::adder`] creates steps that only add to counters, so they can be
//!   compensated regardless of other writes.
//!
//! The pivot is the step after which a saga can't be compensated. These functions don't help if it is unknown
//! whether the pivot took effect. For this case, add a check to the saga's definition (`Step::check_with`).

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::task::Task;
use super::worker::SagaWorker;
use crate::decode::to_json;
use crate::{Record, Timestamp, Txn};
use kvorum_definitions::saga::{Failure, TaskKind};
use kvorum_types::Result;

/// The suffix that turns the key of a record into the key of its lock. It begins with a zero byte, so the
/// lock sorts directly after the record.
const LOCK_SUFFIX: &[u8] = b"\0saga-lock";

fn lock_key(key: &[u8]) -> Vec<u8> {
    [key, LOCK_SUFFIX].concat()
}

/// Returns the id of the saga that holds the semantic lock on a record, or `None` if the record is not
/// locked. If the lock changes before the transaction is committed, the commit fails with a conflict.
///
/// # Errors
///
/// As for [`Txn::get`].
pub async fn locked_by(txn: &Txn, key: impl AsRef<[u8]>) -> Result<Option<String>> {
    let lock = txn.get(lock_key(key.as_ref())).await?;
    Ok(lock.map(|lock| String::from_utf8_lossy(&lock.value).into_owned()))
}

/// Sets a semantic lock on a record for a saga. The lock remains until [`semantic_unlock`] is called. Nothing
/// happens if the saga already holds the lock.
///
/// # Errors
///
/// - A failure of kind `locked` if another saga holds the lock. The failure states that the attempt had no
///   effect. The step is retried, unless its retry policy lists this kind as permanent.
/// - The errors of [`Txn::get`].
pub async fn semantic_lock(txn: &Txn, key: impl AsRef<[u8]>, saga_id: &str) -> Result<(), Failure> {
    let key = key.as_ref();
    match locked_by(txn, key).await? {
        Some(other) if other != saga_id => Err(Failure::new(format!(
            "saga {other} has locked {}",
            kvorum_types::printable(key)
        ))
        .kind("locked")
        .did_nothing()),
        Some(_) => Ok(()),
        None => Ok(txn.put(lock_key(key), saga_id.to_owned())?),
    }
}

/// Removes a saga's semantic lock from a record. Nothing happens if the saga doesn't hold the lock.
///
/// # Errors
///
/// As for [`Txn::get`].
pub async fn semantic_unlock(txn: &Txn, key: impl AsRef<[u8]>, saga_id: &str) -> Result<()> {
    let key = key.as_ref();
    match locked_by(txn, key).await? {
        Some(holder) if holder == saga_id => txn.delete(lock_key(key)),
        _ => Ok(()),
    }
}

/// The version of a value that a step has read. Return it in the step's output, and check it in a later step.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadVersion {
    /// The key in hexadecimal, because it may consist of any bytes.
    key_hex: String,
    /// The commit timestamp of the value, or 0 if the key did not exist.
    commit_ts: u64,
}

impl ReadVersion {
    /// Reads a value, and returns it with its version.
    ///
    /// # Errors
    ///
    /// As for [`Txn::get`].
    pub async fn read(txn: &Txn, key: impl AsRef<[u8]>) -> Result<(Option<Record>, Self)> {
        let key = key.as_ref();
        let record = txn.get(key).await?;
        let commit_ts = record.as_ref().map_or(0, |record| record.commit_ts.0);
        Ok((
            record,
            Self {
                key_hex: hex::encode(key),
                commit_ts,
            },
        ))
    }

    /// Returns the commit timestamp of the value, or zero if the key did not exist.
    pub fn commit_ts(&self) -> Timestamp {
        Timestamp(self.commit_ts)
    }

    /// Reads the value again, and fails if it has changed since it was read the first time. If the value
    /// changes before the transaction is committed, the commit fails with a conflict.
    ///
    /// # Errors
    ///
    /// - A permanent failure of kind `changed` if the value has changed. The failure states that the attempt
    ///   had no effect.
    /// - The errors of [`Txn::get`].
    pub async fn assert_unchanged(&self, txn: &Txn) -> Result<Option<Record>, Failure> {
        let key = hex::decode(&self.key_hex).map_err(|error| {
            Failure::refused(format!(
                "the key of the recorded version is invalid: {error}"
            ))
        })?;
        let (record, now) = Self::read(txn, &key).await?;
        if now == *self {
            return Ok(record);
        }
        Err(Failure::refused(format!(
            "the value of {} was changed at {}, after the saga had read the version of {}",
            kvorum_types::printable(&key),
            now.commit_ts,
            self.commit_ts
        ))
        .kind("changed"))
    }
}

impl SagaWorker {
    /// Adds a handler for steps that only add to counters. `deltas` returns the keys of the counters, and the
    /// amount to add to each. The handler adds these amounts in a transaction.
    ///
    /// The same handler also compensates the step by subtracting the same amounts:
    /// `Step::txn("seats").compensate_with_txn("seats")`. Because additions are commutative, this works
    /// regardless of other writes.
    ///
    /// The applied amounts are the step's output in JSON. The compensation reads the amounts from that
    /// output, and doesn't call `deltas` again.
    pub fn adder<F>(self, handler: impl Into<String>, deltas: F) -> Self
    where
        F: Fn(&Task) -> Result<Vec<(Bytes, i64)>, Failure> + Send + Sync + 'static,
    {
        self.txn(handler, move |task, txn| {
            let added = match task.info().kind {
                TaskKind::Compensation => inverse_deltas(&task),
                _ => deltas(&task),
            };
            async move {
                let mut applied = Vec::new();
                for (key, delta) in added? {
                    txn.add(&key, delta)?;
                    applied.push((hex::encode(&key), delta));
                }
                Ok(to_json(&applied)?)
            }
        })
    }
}

/// Returns the negated amounts that the step has added.
fn inverse_deltas(task: &Task) -> Result<Vec<(Bytes, i64)>, Failure> {
    // If there is no output, nothing was added, because the output is committed together with the additions.
    let applied: Vec<(String, i64)> = task.output_json(task.step())?.unwrap_or_default();
    let deltas = applied.into_iter().map(|(key, delta)| {
        let key = hex::decode(&key).map_err(|error| {
            Failure::refused(format!(
                "the step's output contains an invalid key: {error}"
            ))
        })?;
        let overflow = || Failure::refused(format!("{delta} can't be negated in 64 bits"));
        Ok((Bytes::from(key), delta.checked_neg().ok_or_else(overflow)?))
    });
    deltas.collect()
}
