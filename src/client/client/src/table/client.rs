//! Reads and writes of a table outside transactions.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::prefixed::PrefixedTable;
use super::scan::TableScan;
use super::schema::{decode, decode_all, encode};
use super::update::{self, UpdatedValue};
use crate::{
    Bytes, CasResult, Client, DeleteResult, Expect, Expiry, LeaseId, PutResult, ScanOptions,
    Written,
};
use kvorum_types::tuple::{AsKey, TupleKey};
use kvorum_types::{Record, Result, Timestamp};

/// A client for one [`Table`](super::Table). Created by [`Client::table`].
///
/// The calls fail like those of [`Client`]. In addition, reads fail with `Corrupt` if a value is not valid JSON for `V`,
/// and writes fail with `Invalid` if it can't be represented as JSON.
#[derive(Debug)]
pub struct TableClient<K, V> {
    client: Client,
    table: PrefixedTable<K, V>,
}

impl<K, V> Clone for TableClient<K, V> {
    fn clone(&self) -> Self {
        self.client.table(&self.table)
    }
}

/// A decoded value and its version.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TypedRecord<V> {
    /// The value.
    pub value: V,
    /// The commit timestamp of this version.
    pub commit_ts: Timestamp,
    /// The timestamp at which the key was created.
    pub create_ts: Timestamp,
    /// The number of this version. It is 1 when the key is created, and increases with each write.
    pub version: u64,
    /// The lease with which the row expires.
    pub lease: Option<LeaseId>,
    /// When the row expires.
    pub expiry: Expiry,
}

impl<V: DeserializeOwned> TypedRecord<V> {
    pub(super) fn decode(key: &[u8], record: Option<Record>) -> Result<Option<Self>> {
        let Some(record) = record else {
            return Ok(None);
        };
        Ok(Some(Self {
            value: decode(key, &record)?,
            commit_ts: record.commit_ts,
            create_ts: record.create_ts,
            version: record.version,
            lease: record.lease_id(),
            expiry: record.expiry,
        }))
    }
}

impl Client {
    /// Returns a client for the rows of a table.
    pub fn table<K, V>(&self, table: impl Into<PrefixedTable<K, V>>) -> TableClient<K, V> {
        TableClient {
            client: self.clone(),
            table: table.into(),
        }
    }
}

impl<K: TupleKey, V: Serialize + DeserializeOwned> TableClient<K, V> {
    /// Reads a value; `None` if the row does not exist.
    pub async fn get(&self, key: impl AsKey<K>) -> Result<Option<V>> {
        Ok(self.get_record(key).await?.map(|record| record.value))
    }

    /// Returns the key and the value of the row that has `value` in a unique index on this table, like [`Client::lookup`].
    pub async fn lookup(&self, index: &str, value: impl Serialize) -> Result<Option<(K, V)>> {
        let Some(row) = self.client.lookup(index, value).await? else {
            return Ok(None);
        };
        self.table.decode_row(&row).map(Some)
    }

    /// Reads a value with its version.
    pub async fn get_record(&self, key: impl AsKey<K>) -> Result<Option<TypedRecord<V>>> {
        let key = self.table.key(key);
        TypedRecord::decode(&key, self.client.get(&key).await?)
    }

    /// Reads several values at one timestamp, like [`Client::get_many`]. The list of keys may be empty.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item: AsKey<K>>,
    ) -> Result<Vec<Option<V>>> {
        let keys: Vec<_> = keys.into_iter().map(|key| self.table.key(key)).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let records = self.client.get_many(&keys).await?.records;
        decode_all(&keys, records)
    }

    /// Scans the rows that the table's `all`, `prefix` or `range` selects, like [`Client::scan`].
    pub fn scan(&self, options: ScanOptions) -> TableScan<K, V> {
        TableScan::new(self.table.clone(), options, |options| {
            self.client.scan(options)
        })
    }

    /// Counts the selected rows, like [`Client::count`].
    pub async fn count(&self, options: ScanOptions) -> Result<u64> {
        self.table.check_selection(&options)?;
        self.client.count(options).await
    }

    /// Writes a row.
    pub async fn put(&self, key: impl AsKey<K>, value: &V) -> Result<PutResult> {
        let key = self.table.key(key);
        self.client.put(&key, encode(&key, value)?).await
    }

    /// Writes a row that expires, like [`Client::put_with_expiry`].
    pub async fn put_with_expiry(
        &self,
        key: impl AsKey<K>,
        value: &V,
        expiry: impl Into<Expiry>,
    ) -> Result<PutResult> {
        let key = self.table.key(key);
        self.client
            .put_with_expiry(&key, encode(&key, value)?, expiry)
            .await
    }

    /// Writes a row that is deleted when the lease ends, like [`Client::put_with_lease`].
    pub async fn put_with_lease(
        &self,
        key: impl AsKey<K>,
        value: &V,
        lease: LeaseId,
    ) -> Result<Timestamp> {
        let key = self.table.key(key);
        self.client
            .put_with_lease(&key, encode(&key, value)?, lease)
            .await
    }

    /// Writes a row unless it exists. Returns whether it was written.
    pub async fn insert(&self, key: impl AsKey<K>, value: &V) -> Result<Written<bool>> {
        let result = self.compare_and_swap(key, Expect::Absent, value).await?;
        Ok(Written {
            value: result.swapped(),
            commit_ts: result.commit_ts(),
        })
    }

    /// Writes a row if it meets the condition, like [`Client::compare_and_swap`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsKey<K>,
        expect: Expect,
        value: &V,
    ) -> Result<CasResult> {
        let key = self.table.key(key);
        self.client
            .compare_and_swap(&key, expect, Some(encode(&key, value)?))
            .await
    }

    /// Writes a row that expires if it meets the condition, like [`Client::compare_and_swap_with_expiry`].
    pub async fn compare_and_swap_with_expiry(
        &self,
        key: impl AsKey<K>,
        expect: Expect,
        value: &V,
        expiry: impl Into<Expiry>,
    ) -> Result<CasResult> {
        let key = self.table.key(key);
        self.client
            .compare_and_swap_with_expiry(&key, expect, encode(&key, value)?, expiry)
            .await
    }

    /// Reads a value, changes it, and writes it back with a compare-and-swap. If another client has changed
    /// the row in the meantime, tries again, until the client's deadline. Returns the new value.
    ///
    /// `change` receives `None` if the row does not exist. It may be called several times. The row keeps its lease or its
    /// expiry, and the fields that `V` doesn't have. If these are in the elements of a list, `change` may only append
    /// to this list or empty it; otherwise, the call fails with `Invalid`.
    pub async fn update(
        &self,
        key: impl AsKey<K>,
        mut change: impl FnMut(Option<V>) -> V,
    ) -> Result<Written<V>> {
        let key = self.table.key(key);
        let until = self.client.connection.deadline.until()?;
        let client = self.client.with_deadline_at(until.into_std());
        let mut held = client.get(&key).await?;
        loop {
            let UpdatedValue { value, encoded } = update::apply(&key, held.as_ref(), &mut change)?;
            match replace(&client, &key, encoded, held).await? {
                Replacement::Committed(commit_ts) => return Ok(Written { value, commit_ts }),
                Replacement::Changed(current) => held = current,
            }
        }
    }

    /// Deletes a row, which need not exist.
    pub async fn delete(&self, key: impl AsKey<K>) -> Result<DeleteResult> {
        self.client.delete(self.table.key(key)).await
    }

    /// Deletes the selected rows in batches, like [`Client::delete_range`], and returns their number. This is not atomic.
    ///
    /// # Errors
    /// As for [`Client::delete_range`]. Also `Invalid` if the options have a limit or a timestamp.
    pub async fn delete_rows(&self, options: ScanOptions) -> Result<Written<u64>> {
        let range = self.table.range_to_delete(&options)?;
        let ignore_progress = drop;
        self.client.delete_range(range, ignore_progress).await
    }
}

impl<K: TupleKey> TableClient<K, i64> {
    /// Adds to a counter, like [`Client::add`].
    pub async fn add(&self, key: impl AsKey<K>, delta: i64) -> Result<crate::AddResult> {
        self.client.add(self.table.key(key), delta).await
    }

    /// Adds to a counter unless the sum is out of bounds, like [`Client::add_within`].
    pub async fn add_within(
        &self,
        key: impl AsKey<K>,
        delta: i64,
        bounds: impl std::ops::RangeBounds<i64>,
    ) -> Result<crate::AddResult> {
        let key = self.table.key(key);
        self.client.add_within(key, delta, bounds).await
    }

    /// Adds to a counter that expires, like [`Client::add_with_expiry`].
    pub async fn add_with_expiry(
        &self,
        key: impl AsKey<K>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Result<crate::AddResult> {
        self.client
            .add_with_expiry(self.table.key(key), delta, expiry)
            .await
    }
}

enum Replacement {
    Committed(Timestamp),
    /// Nothing was written, because the key has changed. This is its current record.
    Changed(Option<Record>),
}

/// Replaces the record `old`, and keeps its lease or its expiry.
async fn replace(
    client: &Client,
    key: &[u8],
    value: Bytes,
    old: Option<Record>,
) -> Result<Replacement> {
    if old.as_ref().is_none_or(Record::is_permanent) {
        let expect = old.map_or(Expect::Absent, |record| Expect::CommitTs(record.commit_ts));
        return match client.compare_and_swap(key, expect, Some(value)).await? {
            CasResult::Mismatch { current, .. } => Ok(Replacement::Changed(current)),
            swapped => Ok(Replacement::Committed(swapped.commit_ts())),
        };
    }

    // Use a transaction for a record with a lease or an expiry. It returns the record that it has read.
    let value = &value;
    let old = &old;
    let attempt = |txn: crate::Txn| async move {
        let current = txn.get(key).await?;
        if current == *old {
            txn.replace(key, value.clone(), old.as_ref())?;
        }
        Ok(current)
    };
    let committed = Box::pin(client.transact(attempt)).await?;
    if committed.value == *old {
        Ok(Replacement::Committed(committed.commit_ts))
    } else {
        Ok(Replacement::Changed(committed.value))
    }
}
