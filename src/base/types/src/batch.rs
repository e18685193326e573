//! Executes conditional batches on records in memory. Used by shards, and for batches that run as transactions.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::counter::{self, Lifetime};
use crate::{
    BatchResult, BatchStep, BudgetExceeded, BudgetKind, Condition, Record, Refusal, Timestamp,
    TxnWrite, limits,
};

/// Executes a batch. Contains the records of its keys, as changed by the steps that were already executed.
pub struct BatchExecutor {
    commit_ts: Timestamp,
    keys: BTreeMap<Bytes, BufferedKey>,
    read_bytes: usize,
}

#[derive(Default)]
struct BufferedKey {
    record: Option<Record>,
    is_written: bool,
}

impl BatchExecutor {
    /// Starts a batch that is committed at `commit_ts`. `records` must contain the current record of each key
    /// in the conditions and steps.
    pub fn new(
        commit_ts: Timestamp,
        records: impl IntoIterator<Item = (Bytes, Option<Record>)>,
    ) -> Self {
        let buffered = |(key, record)| {
            (
                key,
                BufferedKey {
                    record,
                    is_written: false,
                },
            )
        };
        Self {
            commit_ts,
            keys: records.into_iter().map(buffered).collect(),
            read_bytes: 0,
        }
    }

    fn record(&self, key: &Bytes) -> Option<&Record> {
        self.keys
            .get(key)
            .and_then(|buffered| buffered.record.as_ref())
    }

    /// Returns the value with which the batch began, unless a step has written the key. A caller can pass records
    /// with empty values to [`new`](Self::new), and add each value here before a step reads it.
    pub fn stored_value_mut(&mut self, key: &Bytes) -> Option<&mut Bytes> {
        let buffered = self
            .keys
            .get_mut(key)
            .filter(|buffered| !buffered.is_written)?;
        buffered.record.as_mut().map(|record| &mut record.value)
    }

    /// Returns whether all conditions are met.
    pub fn matches(&self, conditions: &[Condition]) -> bool {
        conditions
            .iter()
            .all(|condition| condition.expect.matches(self.record(&condition.key)))
    }

    /// Executes a step.
    ///
    /// # Errors
    ///
    /// The reason why the step is impossible. The whole batch must then be refused.
    pub fn execute(&mut self, step: &BatchStep) -> Result<BatchResult, Refusal> {
        match step {
            BatchStep::Put { key, value, expiry } => {
                let (version, create_ts) = self.put(key, value.clone(), Lifetime::from(*expiry));
                Ok(BatchResult::Put { version, create_ts })
            }
            BatchStep::Delete { key } => {
                let buffered = self.keys.entry(key.clone()).or_default();
                buffered.is_written = true;
                Ok(BatchResult::Delete {
                    existed: buffered.record.take().is_some(),
                })
            }
            BatchStep::Add { key, delta, expiry } => {
                let value =
                    counter::sum(key, self.record(key).map(|record| &*record.value), *delta)?;
                let lifetime = self.record(key).map(Lifetime::of).unwrap_or_default();
                self.put(key, counter::text(value), lifetime.or_expiry(*expiry));
                Ok(BatchResult::Add { value })
            }
            BatchStep::Get { key } => {
                let record = self.record(key).cloned();
                self.read_bytes += record
                    .as_ref()
                    .map_or(0, |record| key.len() + record.value.len());
                if self.read_bytes > limits::MAX_BATCH_RESULT_BYTES {
                    let kind = BudgetKind::ReturnedBytes;
                    let amount = self.read_bytes as u64;
                    return Err(Refusal::OverBudget(BudgetExceeded { kind, amount }));
                }
                Ok(BatchResult::Get { record })
            }
        }
    }

    /// Stores a value for a key and returns its version number and creation timestamp. Several values for the
    /// same key result in one version.
    fn put(&mut self, key: &Bytes, value: Bytes, lifetime: Lifetime) -> (u64, Timestamp) {
        let Lifetime { lease, expiry } = lifetime;
        let commit_ts = self.commit_ts;
        let expiry = if commit_ts == PLACEHOLDER_TS {
            expiry
        } else {
            expiry.fixed(commit_ts)
        };
        let buffered = self.keys.entry(key.clone()).or_default();
        let (version, create_ts) = match &buffered.record {
            Some(record) if record.commit_ts == commit_ts => (record.version, record.create_ts),
            Some(record) => (record.version + 1, record.create_ts),
            None => (1, commit_ts),
        };
        buffered.record = Some(Record {
            value,
            commit_ts,
            create_ts,
            version,
            lease: lease.unwrap_or_default(),
            expiry,
        });
        buffered.is_written = true;
        (version, create_ts)
    }

    /// Returns whether the batch writes a value to a key that matches.
    pub fn writes_value(&self, matches: impl Fn(&[u8]) -> bool) -> bool {
        self.keys
            .iter()
            .any(|(key, buffered)| buffered.is_written && buffered.record.is_some() && matches(key))
    }

    /// Returns the keys that were written, with their new records. `None` means that the key was deleted.
    pub fn written(self) -> impl Iterator<Item = (Bytes, Option<Record>)> {
        self.keys
            .into_iter()
            .filter(|(_, buffered)| buffered.is_written)
            .map(|(key, buffered)| (key, buffered.record))
    }
}

/// Stands for the commit timestamp until the transaction is committed. No record has this timestamp.
const PLACEHOLDER_TS: Timestamp = Timestamp::MAX;

/// The effect of a batch that runs as a transaction.
pub struct BatchAsTxn {
    /// The result of each step. Call [`set_commit_ts`] after the commit.
    pub results: Vec<BatchResult>,
    /// The puts and deletions, sorted by key.
    pub writes: Vec<TxnWrite>,
}

impl BatchAsTxn {
    /// Executes `steps` on the current `records` of their keys.
    ///
    /// # Errors
    ///
    /// The reason why a step is impossible.
    pub fn new(
        records: &BTreeMap<Bytes, Option<Record>>,
        steps: &[BatchStep],
    ) -> Result<Self, Refusal> {
        let stored = |key: &Bytes| records.get(key).and_then(Option::as_ref);
        let mut executor = BatchExecutor::new(PLACEHOLDER_TS, records.clone());
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            let mut result = executor.execute(step)?;
            // A transaction combines all writes of a key. If the batch deletes a key and writes it again, the new
            // version therefore follows the stored one.
            if let Some(stored) = stored(step.key()) {
                continue_from(&mut result, stored);
            }
            results.push(result);
        }

        let mut writes = Vec::new();
        for (key, record) in executor.written() {
            let write = match record {
                Some(Record { value, lease, .. }) if lease != 0 => {
                    TxnWrite::leased_put(key, value, crate::PutLease::new(lease))
                }
                Some(record) => TxnWrite::expiring_put(key, record.value, record.expiry),
                None if stored(&key).is_some() => TxnWrite::Delete { key },
                // The key didn't exist before either.
                None => continue,
            };
            writes.push(write);
        }
        Ok(Self { results, writes })
    }
}

/// Corrects the version and the create timestamp of a value that the batch has written. `stored` is the
/// record of the same key before the batch.
fn continue_from(result: &mut BatchResult, stored: &Record) {
    let (version, create_ts) = match result {
        BatchResult::Put { version, create_ts } => (version, create_ts),
        BatchResult::Get {
            record: Some(record),
        } if record.commit_ts == PLACEHOLDER_TS => (&mut record.version, &mut record.create_ts),
        _ => return,
    };
    *version = stored.version + 1;
    *create_ts = stored.create_ts;
}

/// Completes the results of a [`BatchAsTxn`].
pub fn set_commit_ts(results: &mut [BatchResult], commit_ts: Timestamp) {
    let replace_placeholder = |ts: &mut Timestamp| {
        if *ts == PLACEHOLDER_TS {
            *ts = commit_ts;
        }
    };
    for result in results {
        match result {
            BatchResult::Put { create_ts, .. } => replace_placeholder(create_ts),
            BatchResult::Get {
                record: Some(record),
            } => {
                record.expiry = record.expiry.fixed(commit_ts);
                replace_placeholder(&mut record.create_ts);
                replace_placeholder(&mut record.commit_ts);
            }
            BatchResult::Get { record: None }
            | BatchResult::Delete { .. }
            | BatchResult::Add { .. } => {}
        }
    }
}
