//! Reads and writes of a table within a transaction.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::TypedRecord;
use super::prefixed::PrefixedTable;
use super::scan::TableScan;
use super::schema::{decode_all, decode_found, encode};
use super::update::{self, UpdatedValue};
use crate::{Expiry, LeaseId, ScanOptions, Txn};
use kvorum_types::Result;
use kvorum_types::tuple::{AsKey, TupleKey};

/// A transaction's view of one [`Table`](super::Table), including the transaction's own writes. Created by [`Txn::table`].
///
/// The calls fail like those of [`Txn`]. In addition, reads fail with `Corrupt` if a value is not valid JSON for `V`,
/// and writes fail with `Invalid` if it can't be represented as JSON.
#[derive(Debug)]
pub struct TableTxn<K, V> {
    txn: Txn,
    table: PrefixedTable<K, V>,
}

impl<K, V> Clone for TableTxn<K, V> {
    fn clone(&self) -> Self {
        self.txn.table(&self.table)
    }
}

impl Txn {
    /// Returns this transaction's view of a table.
    pub fn table<K, V>(&self, table: impl Into<PrefixedTable<K, V>>) -> TableTxn<K, V> {
        TableTxn {
            txn: self.clone(),
            table: table.into(),
        }
    }
}

impl<K: TupleKey, V: Serialize + DeserializeOwned> TableTxn<K, V> {
    /// Reads a value; `None` if the row does not exist.
    pub async fn get(&self, key: impl AsKey<K>) -> Result<Option<V>> {
        Ok(self.get_record(key).await?.map(|record| record.value))
    }

    /// Returns the key and the value of the row that has `value` in a unique index on this table, like [`Txn::lookup`].
    pub async fn lookup(&self, index: &str, value: impl Serialize) -> Result<Option<(K, V)>> {
        let Some(row) = self.txn.lookup(index, value).await? else {
            return Ok(None);
        };
        self.table.decode_row(&row).map(Some)
    }

    /// Reads a value with its version, like [`Txn::get`].
    pub async fn get_record(&self, key: impl AsKey<K>) -> Result<Option<TypedRecord<V>>> {
        let key = self.table.key(key);
        TypedRecord::decode(&key, self.txn.get(&key).await?)
    }

    /// Locks a row and reads its value, like [`Txn::get_for_update`].
    pub async fn get_for_update(&self, key: impl AsKey<K>) -> Result<Option<V>> {
        let key = self.table.key(key);
        decode_found(&key, self.txn.get_for_update(&key).await?)
    }

    /// Reads several values, and returns them in the order of the keys.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item: AsKey<K>>,
    ) -> Result<Vec<Option<V>>> {
        let keys: Vec<_> = keys.into_iter().map(|key| self.table.key(key)).collect();
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let records = self.txn.get_many(&keys).await?;
        decode_all(&keys, records)
    }

    /// Scans the rows that the table's `all`, `prefix` or `range` selects, like [`Txn::scan`].
    pub fn scan(&self, options: ScanOptions) -> TableScan<K, V> {
        TableScan::new(self.table.clone(), options, |options| {
            self.txn.scan(options)
        })
    }

    /// Locks and returns the first selected rows that others have not locked, like [`Txn::scan_skip_locked`]. Ignores
    /// `keys_only`.
    pub async fn scan_skip_locked(&self, options: ScanOptions) -> Result<Vec<(K, V)>> {
        self.table.check_selection(&options)?;
        let rows = self
            .txn
            .scan_skip_locked(ScanOptions {
                keys_only: false,
                ..options
            })
            .await?;
        rows.iter().map(|row| self.table.decode_row(row)).collect()
    }

    /// Counts the selected rows. This reads their keys, and conflicts like a scan.
    pub async fn count(&self, options: ScanOptions) -> Result<u64> {
        self.for_each_key(options, |_| Ok(())).await
    }

    /// Writes a row when the transaction is committed.
    pub fn put(&self, key: impl AsKey<K>, value: &V) -> Result<()> {
        let key = self.table.key(key);
        self.txn.put(&key, encode(&key, value)?)
    }

    /// Writes a row that expires, like [`Txn::put_with_expiry`].
    pub fn put_with_expiry(
        &self,
        key: impl AsKey<K>,
        value: &V,
        expiry: impl Into<Expiry>,
    ) -> Result<()> {
        let key = self.table.key(key);
        self.txn.put_with_expiry(&key, encode(&key, value)?, expiry)
    }

    /// Writes a row that is deleted when the lease ends, like [`Txn::put_with_lease`].
    pub fn put_with_lease(&self, key: impl AsKey<K>, value: &V, lease: LeaseId) -> Result<()> {
        let key = self.table.key(key);
        self.txn.put_with_lease(&key, encode(&key, value)?, lease)
    }

    /// Writes a row unless it exists. Returns whether it was written.
    pub async fn insert(&self, key: impl AsKey<K>, value: &V) -> Result<bool> {
        let key = self.table.key(key);
        let is_new = self.txn.get(&key).await?.is_none();
        if is_new {
            self.txn.put(&key, encode(&key, value)?)?;
        }
        Ok(is_new)
    }

    /// Reads a value, changes it and writes it back. `change` receives `None` if the row does not exist. Returns the
    /// new value. The row keeps its lease or its expiry, and its unknown fields, as in
    /// [`TableClient::update`](super::TableClient::update).
    pub async fn update(
        &self,
        key: impl AsKey<K>,
        change: impl FnOnce(Option<V>) -> V,
    ) -> Result<V> {
        let key = self.table.key(key);
        let old = self.txn.get(&key).await?;
        let UpdatedValue { value, encoded } = update::apply(&key, old.as_ref(), change)?;
        self.txn.replace(&key, encoded, old.as_ref())?;
        Ok(value)
    }

    /// Deletes a row when the transaction is committed. The row need not exist.
    pub fn delete(&self, key: impl AsKey<K>) -> Result<()> {
        self.txn.delete(self.table.key(key))
    }

    /// Deletes the selected rows, and returns their number. Each row counts towards the size of the transaction.
    pub async fn delete_rows(&self, options: ScanOptions) -> Result<u64> {
        self.for_each_key(options, |key| self.txn.delete(key)).await
    }

    /// Deletes the selected rows without reading them, however many there are, like [`Txn::delete_range`].
    ///
    /// # Errors
    /// As for [`Txn::delete_range`]. Also `Invalid` if the options have a limit or a timestamp.
    pub fn delete_range(&self, options: ScanOptions) -> Result<()> {
        self.txn.delete_range(self.table.range_to_delete(&options)?)
    }

    /// Calls `visit` for each selected key, and returns the number of keys.
    async fn for_each_key(
        &self,
        options: ScanOptions,
        visit: impl Fn(&[u8]) -> Result<()>,
    ) -> Result<u64> {
        self.table.check_selection(&options)?;
        let mut rows = self.txn.scan(options.keys_only());
        let mut count = 0;
        while let Some(row) = rows.next().await {
            visit(&row?.key)?;
            count += 1;
        }
        Ok(count)
    }
}

impl<K: TupleKey> TableTxn<K, i64> {
    /// Adds to a counter without reading it, like [`Txn::add`].
    pub fn add(&self, key: impl AsKey<K>, delta: i64) -> Result<()> {
        self.txn.add(self.table.key(key), delta)
    }

    /// Adds to a counter unless the sum is out of bounds, like [`Txn::add_within`].
    pub fn add_within(
        &self,
        key: impl AsKey<K>,
        delta: i64,
        bounds: impl std::ops::RangeBounds<i64>,
    ) -> Result<()> {
        self.txn.add_within(self.table.key(key), delta, bounds)
    }

    /// Adds to a counter that expires, like [`Txn::add_with_expiry`].
    pub fn add_with_expiry(
        &self,
        key: impl AsKey<K>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Result<()> {
        self.txn.add_with_expiry(self.table.key(key), delta, expiry)
    }
}
