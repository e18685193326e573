//! Batches whose keys are in several shards. They are executed as transactions, but return the same results
//! as batches in a single shard.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{Batch, BatchOutcome, Client, Txn};
use kvorum_core::batch::BatchDraft;
use kvorum_rpc::convert;
use kvorum_types::codec::keyspace::strip_user;
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{BatchResult, BatchStep, Condition, Error, Operation, Record, Result, Timestamp};

/// Stands for the commit timestamp until the transaction is committed. No record has this timestamp.
const PLACEHOLDER_TS: Timestamp = Timestamp::MAX;

impl Client {
    /// Executes a batch as a transaction.
    pub(crate) async fn batch_as_transaction(&self, batch: &Batch) -> Result<BatchOutcome> {
        let Operation::Batch { conditions, then, otherwise } =
            convert::batch_from_proto(batch.request.clone())?
        else {
            return Err(Error::corrupt("a batch was converted to another operation"));
        };
        let committed = self
            .transact(async |txn| execute(&txn, &conditions, &then, &otherwise, batch.omits_results).await)
            .await?;
        let (succeeded, mut results) = committed.value;
        for result in &mut results {
            set_commit_ts(result, committed.commit_ts);
        }
        Ok(BatchOutcome { succeeded, commit_ts: committed.commit_ts, results })
    }
}

type Records = BTreeMap<Bytes, Option<Record>>;

async fn execute(
    txn: &Txn,
    conditions: &[Condition],
    then: &[BatchStep],
    otherwise: &[BatchStep],
    omits_results: bool,
) -> Result<(bool, Vec<BatchResult>)> {
    let mut records = Records::new();
    read(txn, conditions.iter().map(|condition| &condition.key), &mut records).await?;
    let succeeded = BatchDraft::new(PLACEHOLDER_TS, records.clone()).matches(conditions);
    let steps = if succeeded { then } else { otherwise };
    // A put needs the stored record only for its result.
    let is_blind = |step: &BatchStep| omits_results && matches!(step, BatchStep::Put { .. });
    let needed: Vec<&Bytes> = steps.iter().filter(|step| !is_blind(step)).map(BatchStep::key).collect();
    read(txn, needed.into_iter(), &mut records).await?;
    let mut draft = BatchDraft::new(PLACEHOLDER_TS, records.clone());
    let mut results = Vec::with_capacity(steps.len());
    for step in steps {
        let mut result = draft.execute(step).map_err(|refusal| convert::refusal_to_error(&refusal))?;
        // A transaction combines all writes of a key. If the batch deletes a key and writes it again, the new
        // version therefore follows the stored one.
        if let Some(stored) = records.get(step.key()).and_then(Option::as_ref) {
            continue_from(&mut result, stored);
        }
        results.push(result);
    }
    for (key, record) in draft.written() {
        let exists = records.get(&key).is_some_and(Option::is_some);
        let user_key = to_user(&key)?;
        match record {
            Some(record) => txn.put(user_key, record.value)?,
            None if exists => txn.delete(user_key)?,
            None => {}
        }
    }
    Ok((succeeded, if omits_results { Vec::new() } else { results }))
}

/// Reads the current records of keys that are not in `records` yet. The keys are internal keys.
async fn read(txn: &Txn, keys: impl Iterator<Item = &Bytes>, records: &mut Records) -> Result<()> {
    let missing: BTreeSet<&Bytes> = keys.filter(|key| !records.contains_key(*key)).collect();
    let missing: Vec<&Bytes> = missing.into_iter().collect();
    for keys in missing.chunks(KEYS_PER_READ) {
        let user_keys = keys.iter().map(|key| to_user(key)).collect::<Result<Vec<_>>>()?;
        let found = txn.get_many(user_keys).await?;
        records.extend(keys.iter().copied().cloned().zip(found));
    }
    Ok(())
}

fn to_user(key: &Bytes) -> Result<Bytes> {
    strip_user(key).ok_or_else(|| Error::corrupt("a key of a batch is outside the user keyspace"))
}

/// Corrects the version and the create timestamp of a value that the batch has written. `stored` is the
/// record of the same key before the batch.
fn continue_from(result: &mut BatchResult, stored: &Record) {
    let (version, create_ts) = match result {
        BatchResult::Put { version, create_ts } => (version, create_ts),
        BatchResult::Get { record: Some(record) } if record.commit_ts == PLACEHOLDER_TS => {
            (&mut record.version, &mut record.create_ts)
        }
        _ => return,
    };
    (*version, *create_ts) = (stored.version + 1, stored.create_ts);
}

fn set_commit_ts(result: &mut BatchResult, commit_ts: Timestamp) {
    let timestamps = match result {
        BatchResult::Put { create_ts, .. } => vec![create_ts],
        BatchResult::Get { record: Some(record) } => vec![&mut record.create_ts, &mut record.commit_ts],
        BatchResult::Get { record: None } | BatchResult::Delete { .. } | BatchResult::Add { .. } => {
            Vec::new()
        }
    };
    timestamps.into_iter().filter(|ts| **ts == PLACEHOLDER_TS).for_each(|ts| *ts = commit_ts);
}
