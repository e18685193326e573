//! Executes batches without writes. A *batch* has conditions, and two branches of steps: `then` and `otherwise`. If all
//! steps are gets, it is a read at one timestamp, and needs no entry in the Raft log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{ReplicaReader, value_bytes};
use kvorum_types::batch::BatchExecutor;
use kvorum_types::{
    BatchStep, BudgetExceeded, BudgetKind, Condition, Error, Outcome, ReadAt, Record, Refusal,
    Result, Timestamp,
};

impl ReplicaReader<'_> {
    /// Executes a batch whose steps are all gets.
    ///
    /// # Errors
    ///
    /// The errors of [`get_many`](Self::get_many).
    pub async fn batch(
        &self,
        conditions: &[Condition],
        then: &[BatchStep],
        otherwise: &[BatchStep],
    ) -> Result<Outcome> {
        let commit_ts = self.replica.read_timestamp(Timestamp::ZERO).await?;
        let mut records = BTreeMap::new();

        // The conditions select a branch.
        let keys = conditions.iter().map(|condition| &condition.key).collect();
        if let Some(refusal) = self.read_missing(keys, commit_ts, &mut records).await? {
            return Ok(Outcome::Refused(refusal));
        }
        let succeeded = BatchExecutor::new(commit_ts, records.clone()).matches(conditions);
        let steps = if succeeded { then } else { otherwise };

        // Only the keys of that branch are read.
        let keys = steps.iter().map(BatchStep::key).collect();
        if let Some(refusal) = self.read_missing(keys, commit_ts, &mut records).await? {
            return Ok(Outcome::Refused(refusal));
        }

        let mut executor = BatchExecutor::new(commit_ts, records);
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            match executor.execute(step) {
                Ok(result) => results.push(result),
                Err(refusal) => return Ok(Outcome::Refused(refusal)),
            }
        }
        Ok(Outcome::Batch {
            commit_ts,
            succeeded,
            results,
        })
    }

    /// Adds the keys that `records` doesn't have yet. Stops with a refusal if their records are too large.
    async fn read_missing(
        &self,
        keys: BTreeSet<&Bytes>,
        at: Timestamp,
        records: &mut BTreeMap<Bytes, Option<Record>>,
    ) -> Result<Option<Refusal>> {
        let keys: Vec<Bytes> = keys
            .into_iter()
            .filter(|key| !records.contains_key(*key))
            .cloned()
            .collect();
        let mut rest = &keys[..];
        let mut size_bytes = 0;
        while !rest.is_empty() {
            let page = self.get_many(rest, ReadAt::Snapshot(at)).await?.value;
            if page.is_empty() || page.len() > rest.len() {
                return Err(Error::corrupt(
                    "a read has returned the wrong number of records",
                ));
            }
            let (read, unread) = rest.split_at(page.len());
            rest = unread;

            size_bytes += value_bytes(&page);
            let kind = BudgetKind::ReturnedBytes;
            if size_bytes > kind.limit() {
                return Ok(Some(Refusal::OverBudget(BudgetExceeded {
                    kind,
                    amount: size_bytes as u64,
                })));
            }
            records.extend(read.iter().cloned().zip(page));
        }
        Ok(None)
    }
}
