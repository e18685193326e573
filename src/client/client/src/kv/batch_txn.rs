//! Batches whose keys are in several shards. They are executed as transactions, but return the same results
//! as batches in a single shard.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{Batch, BatchOutcome, Client, Txn};
use kvorum_protocol::convert;
use kvorum_types::batch::{BatchAsTxn, BatchExecutor, set_commit_ts};
use kvorum_types::codec::keyspace::strip_user;
use kvorum_types::limits::KEYS_PER_READ;
use kvorum_types::{
    BatchResult, BatchStep, Condition, Error, LeaseId, Operation, Record, Result, Timestamp,
};

impl Client {
    /// Executes a batch as a transaction.
    pub(crate) async fn batch_as_transaction(&self, batch: &Batch) -> Result<BatchOutcome> {
        let Operation::Batch {
            conditions,
            then,
            otherwise,
        } = convert::batch_from_proto(batch.request.clone())?
        else {
            return Err(Error::corrupt("a batch was converted to another operation"));
        };
        let committed = self
            .transact(async |txn| {
                execute(&txn, &conditions, &then, &otherwise, batch.omits_results).await
            })
            .await?;
        let (succeeded, mut results) = committed.value;
        set_commit_ts(&mut results, committed.commit_ts);
        Ok(BatchOutcome {
            succeeded,
            commit_ts: committed.commit_ts,
            results,
        })
    }
}

type Records = BTreeMap<Bytes, Option<Record>>;

/// Returns whether the conditions were met, and the results of the steps.
async fn execute(
    txn: &Txn,
    conditions: &[Condition],
    then: &[BatchStep],
    otherwise: &[BatchStep],
    omits_results: bool,
) -> Result<(bool, Vec<BatchResult>)> {
    let mut records = Records::new();
    read(
        txn,
        conditions.iter().map(|condition| &condition.key),
        &mut records,
    )
    .await?;
    let succeeded = BatchExecutor::new(Timestamp::MAX, records.clone()).matches(conditions);
    let steps = if succeeded { then } else { otherwise };
    // A put needs the stored record only for its result.
    let is_blind = |step: &BatchStep| omits_results && matches!(step, BatchStep::Put { .. });
    let needed: Vec<&Bytes> = steps
        .iter()
        .filter(|step| !is_blind(step))
        .map(BatchStep::key)
        .collect();
    read(txn, needed.into_iter(), &mut records).await?;
    let BatchAsTxn { results, writes } =
        BatchAsTxn::new(&records, steps).map_err(|refusal| convert::refusal_to_error(&refusal))?;
    for write in writes {
        let key = to_user(write.key())?;
        match (write.value(), write.lease()) {
            (Some(value), Some(lease)) => txn.put_with_lease(key, value.clone(), LeaseId(lease))?,
            (Some(value), None) => txn.put_with_expiry(key, value.clone(), write.expiry())?,
            (None, _) => txn.delete(key)?,
        }
    }
    Ok((succeeded, if omits_results { Vec::new() } else { results }))
}

/// Reads the current records of keys that are not in `records` yet. The keys are internal keys.
async fn read(txn: &Txn, keys: impl Iterator<Item = &Bytes>, records: &mut Records) -> Result<()> {
    let missing: BTreeSet<&Bytes> = keys.filter(|key| !records.contains_key(*key)).collect();
    let missing: Vec<&Bytes> = missing.into_iter().collect();
    for keys in missing.chunks(KEYS_PER_READ) {
        let user_keys = keys
            .iter()
            .map(|key| to_user(key))
            .collect::<Result<Vec<_>>>()?;
        let stored = txn.get_many(user_keys).await?;
        for (&key, record) in keys.iter().zip(stored) {
            records.insert(key.clone(), record);
        }
    }
    Ok(())
}

fn to_user(key: &Bytes) -> Result<Bytes> {
    strip_user(key).ok_or_else(|| Error::corrupt("a key of a batch is outside the user keyspace"))
}
