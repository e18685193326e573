//! Executes conditional batches on records in memory. Used by shards, and by clients for batches over several
//! shards.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::counter;
use kvorum_types::{
    BatchResult, BatchStep, BudgetExcess, BudgetKind, Condition, Record, Refusal, Timestamp, limits,
};

/// A batch in progress. Contains the records of its keys, as changed by the steps that were already executed.
pub struct BatchDraft {
    commit_ts: Timestamp,
    keys: BTreeMap<Bytes, DraftedKey>,
    read_bytes: usize,
}

#[derive(Default)]
struct DraftedKey {
    record: Option<Record>,
    is_written: bool,
}

impl BatchDraft {
    /// Starts a batch that is committed at `commit_ts`. `records` must contain the current record of each key
    /// in the conditions and steps.
    pub fn new(commit_ts: Timestamp, records: impl IntoIterator<Item = (Bytes, Option<Record>)>) -> Self {
        let drafted = |(key, record)| (key, DraftedKey { record, is_written: false });
        Self { commit_ts, keys: records.into_iter().map(drafted).collect(), read_bytes: 0 }
    }

    fn record(&self, key: &Bytes) -> Option<&Record> {
        self.keys.get(key).and_then(|drafted| drafted.record.as_ref())
    }

    /// Returns the value with which the batch began, unless a step has written the key. A caller can pass records
    /// with empty values to [`new`](Self::new), and add each value here before a step reads it.
    pub fn stored_value_mut(&mut self, key: &Bytes) -> Option<&mut Bytes> {
        let drafted = self.keys.get_mut(key).filter(|drafted| !drafted.is_written)?;
        drafted.record.as_mut().map(|record| &mut record.value)
    }

    /// Returns whether all conditions are met.
    pub fn matches(&self, conditions: &[Condition]) -> bool {
        conditions.iter().all(|condition| condition.expect.matches(self.record(&condition.key)))
    }

    /// Executes a step.
    ///
    /// # Errors
    ///
    /// The reason why the step is impossible. The whole batch must then be refused.
    pub fn execute(&mut self, step: &BatchStep) -> Result<BatchResult, Refusal> {
        match step {
            BatchStep::Put { key, value } => {
                let (version, create_ts) = self.put(key, value.clone());
                Ok(BatchResult::Put { version, create_ts })
            }
            BatchStep::Delete { key } => {
                let drafted = self.keys.entry(key.clone()).or_default();
                drafted.is_written = true;
                Ok(BatchResult::Delete { existed: drafted.record.take().is_some() })
            }
            BatchStep::Add { key, delta } => {
                let value = counter::sum(key, self.record(key).map(|record| &*record.value), *delta)?;
                self.put(key, counter::text(value));
                Ok(BatchResult::Add { value })
            }
            BatchStep::Get { key } => {
                let record = self.record(key).map(|record| Record { lease: 0, ..record.clone() });
                self.read_bytes += record.as_ref().map_or(0, |record| key.len() + record.value.len());
                if self.read_bytes > limits::MAX_BATCH_RESULT_BYTES {
                    let (kind, amount) = (BudgetKind::ReturnedBytes, self.read_bytes as u64);
                    return Err(Refusal::OverBudget(BudgetExcess { kind, amount }));
                }
                Ok(BatchResult::Get { record })
            }
        }
    }

    /// Stores a value for a key and returns its version number and creation timestamp. Several values for the
    /// same key result in one version.
    fn put(&mut self, key: &Bytes, value: Bytes) -> (u64, Timestamp) {
        let commit_ts = self.commit_ts;
        let drafted = self.keys.entry(key.clone()).or_default();
        let (version, create_ts) = match &drafted.record {
            Some(record) if record.commit_ts == commit_ts => (record.version, record.create_ts),
            Some(record) => (record.version + 1, record.create_ts),
            None => (1, commit_ts),
        };
        drafted.record = Some(Record { value, commit_ts, create_ts, version, lease: 0 });
        drafted.is_written = true;
        (version, create_ts)
    }

    /// Returns the keys that were written, with their new records. `None` means that the key was deleted.
    pub fn written(self) -> impl Iterator<Item = (Bytes, Option<Record>)> {
        self.keys
            .into_iter()
            .filter(|(_, drafted)| drafted.is_written)
            .map(|(key, drafted)| (key, drafted.record))
    }
}
