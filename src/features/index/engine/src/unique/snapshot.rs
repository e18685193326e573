//! Reads the state, the values and the owners of a unique index at one timestamp.
//!
//! A unique value is identified by the key of its *owner row*, which names the user key that last took the value.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::time::Instant;

use crate::store::IndexStore;
use crate::tuning::SNAPSHOT_ROWS_PER_READ;
use kvorum_index_core::{
    DuplicateKeys, IndexCheckpoint, IndexDefinition, IndexVersionId, OwnerAssignment, RowError,
    UniqueState, UniqueValue, ValuesByKey, checkpoint_key,
};
use kvorum_types::{
    Condition, Expect, KeyRange, ReadAt, Result, Timestamp, TxnPart, TxnWrite, codec,
};

/// Returns the state by which writes and lookups proceed. An unverified index that is up to date and has no dead letters
/// can't have refused rows, so it counts as complete.
pub async fn read_state(
    store: &IndexStore,
    id: IndexVersionId,
    at: Timestamp,
    deadline: Instant,
) -> Result<Option<UniqueState>> {
    let state = read_stored_state(store, id, at, deadline).await?;
    let Some(UniqueState::Unverified { sweep_at_changes }) = state else {
        return Ok(state);
    };
    let (_, found) = store
        .get(checkpoint_key(id), ReadAt::Snapshot(at), deadline)
        .await?;
    let checkpoint = found
        .map(|record| IndexCheckpoint::decode(&record.value))
        .transpose()?;
    if checkpoint
        .is_none_or(|checkpoint| has_all_dead_letters(&checkpoint) && checkpoint.dead_letters == 0)
    {
        return Ok(Some(UniqueState::Complete { sweep_at_changes }));
    }
    Ok(state)
}

/// Whether the projector has seen all rows from before the index.
pub fn has_all_dead_letters(checkpoint: &IndexCheckpoint) -> bool {
    !checkpoint.is_scanning() && !checkpoint.is_halted()
}

pub async fn read_stored_state(
    store: &IndexStore,
    id: IndexVersionId,
    at: Timestamp,
    deadline: Instant,
) -> Result<Option<UniqueState>> {
    let (_, found) = store
        .get(UniqueState::key(id), ReadAt::Snapshot(at), deadline)
        .await?;
    found
        .map(|record| codec::decode(&record.value, "the state of a unique index"))
        .transpose()
}

/// Makes a transaction delete a key that was absent at its start, because it may have expired. The transaction conflicts
/// if the key exists again. If the key is already deleted, the changelog shows no change.
pub fn delete_absent(part: &mut TxnPart, key: Bytes) {
    part.conditions.push(Condition {
        key: key.clone(),
        expect: Expect::Absent,
    });
    part.writes.push(TxnWrite::Delete { key });
}

pub struct UniqueSnapshot<'a> {
    pub store: &'a IndexStore,
    pub definition: &'a IndexDefinition,
    pub at: Timestamp,
    pub deadline: Instant,
}

impl UniqueSnapshot<'_> {
    /// Returns the value of a row.
    pub async fn get(&self, key: &Bytes) -> Result<Option<Bytes>> {
        let (_, found) = self
            .store
            .get(key.clone(), ReadAt::Snapshot(self.at), self.deadline)
            .await?;
        Ok(found.map(|record| record.value))
    }

    /// Returns the keys of the owner rows for the unique values of a user row that is already stored. `value` is the
    /// content of the user row `key`, or `None` if it doesn't exist.
    ///
    /// A stored row can no longer be rejected. So if the index would refuse it, it has the values in its suitable parts.
    pub async fn owner_rows(&self, key: &Bytes, value: Option<Bytes>) -> BTreeSet<Bytes> {
        self.examine(key, value).await.0
    }

    /// Like `owner_rows`, and also returns the error with which the index would refuse the row.
    pub async fn examine(
        &self,
        key: &Bytes,
        value: Option<Bytes>,
    ) -> (BTreeSet<Bytes>, Option<RowError>) {
        let Some(value) = value else {
            return (BTreeSet::new(), None);
        };
        // A transaction can have thousands of values, so let other tasks run in between.
        tokio::task::consume_budget().await;
        self.store
            .parse(value.len(), || {
                let (values, error) = UniqueValue::of_stored(self.definition, key, &value);
                (values.iter().map(UniqueValue::owner_row).collect(), error)
            })
            .await
    }

    /// Like `owner_rows`, for a row that is about to be written. Fails if the row can't be indexed, so that the caller can
    /// reject the write.
    pub async fn new_owner_rows(
        &self,
        key: &Bytes,
        value: Option<Bytes>,
    ) -> Result<BTreeSet<Bytes>, RowError> {
        let (rows, error) = self.examine(key, value).await;
        error.map_or(Ok(rows), Err)
    }

    /// Returns the unique value that is duplicated. `value` is the content of the row `duplicate.key`.
    pub async fn duplicate_value(
        &self,
        duplicate: &DuplicateKeys,
        value: Option<Bytes>,
    ) -> Option<UniqueValue<'_>> {
        let value = value?;
        let (all, _) = self
            .store
            .parse(value.len(), || {
                UniqueValue::of_stored(self.definition, &duplicate.key, &value)
            })
            .await;
        all.into_iter()
            .find(|found| found.owner_row() == duplicate.row)
    }

    /// Whether the stored row of a user key has the value with this owner row.
    pub async fn has_value(&self, key: &Bytes, row: &Bytes) -> Result<bool> {
        Ok(self
            .owner_rows(key, self.get(key).await?)
            .await
            .contains(row))
    }

    /// Reads the user rows `keys`, and returns the unique values that each of them has and also owns. `owners` maps owner
    /// rows to user keys. Absent rows are left out. Only about 1 MiB of rows is in memory at a time.
    pub async fn values(
        &self,
        mut keys: &[Bytes],
        owners: &BTreeMap<Bytes, Bytes>,
    ) -> Result<ValuesByKey> {
        let mut values = ValuesByKey::new();
        while !keys.is_empty() {
            let (_, records) = self
                .store
                .read_first(keys, ReadAt::Snapshot(self.at), self.deadline)
                .await?;
            // To limit its size, the read may return records for only the first keys.
            let (read, rest) = keys.split_at(records.len().min(keys.len()));
            for (key, record) in read.iter().zip(records) {
                let Some(record) = record else { continue };
                let mut rows = self.owner_rows(key, Some(record.value)).await;
                rows.retain(|row| owners.get(row) == Some(key));
                values.insert(key.clone(), rows);
            }
            keys = rest;
        }
        Ok(values)
    }

    /// Reads the input for [`OwnerAssignment::assign`], and returns its result. The transaction also deletes the previous
    /// owners that have [expired](super::expired).
    pub async fn assign(
        &self,
        written: ValuesByKey,
        deletions: &[KeyRange],
    ) -> Result<(TxnPart, Vec<DuplicateKeys>)> {
        let mut assignment = OwnerAssignment {
            written,
            owners: BTreeMap::new(),
        };
        for rows in assignment.owner_rows().chunks(SNAPSHOT_ROWS_PER_READ) {
            let owners = self.store.values(rows, self.at, self.deadline).await?;
            // The owners' keys can be much larger than the request.
            kvorum_memory::charge(owners.values().map(Bytes::len).sum())?;
            assignment.owners.extend(owners);
        }
        let mut owners = assignment.other_owners(deletions);
        let others = self.values(&owners, &assignment.owners).await?;
        let (mut part, duplicates) = assignment.assign(&others);

        // The condition of a deletion replaces the read, so that the number of keys stays the same.
        owners.retain(|owner| !others.contains_key(owner));
        part.reads.retain(|key| owners.binary_search(key).is_err());
        for absent in owners {
            delete_absent(&mut part, absent);
        }
        Ok((part, duplicates))
    }
}
