//! Reads of a table within a transaction that its commit doesn't validate.

use serde::de::DeserializeOwned;

use super::client::TypedRecord;
use super::prefixed::PrefixedTable;
use super::scan::TableScan;
use super::schema::decode_all;
use crate::{ScanOptions, TxnSnapshot};
use kvorum_types::Result;
use kvorum_types::tuple::{AsKey, TupleKey};

/// The reads of [`TableTxn`](super::TableTxn) without a conflict check. Created by [`TxnSnapshot::table`].
#[derive(Debug)]
pub struct TableSnapshot<K, V> {
    snapshot: TxnSnapshot,
    table: PrefixedTable<K, V>,
}

impl<K, V> Clone for TableSnapshot<K, V> {
    fn clone(&self) -> Self {
        self.snapshot.table(&self.table)
    }
}

impl TxnSnapshot {
    /// Returns a view of a table for reads that the commit doesn't validate.
    pub fn table<K, V>(&self, table: impl Into<PrefixedTable<K, V>>) -> TableSnapshot<K, V> {
        TableSnapshot {
            snapshot: self.clone(),
            table: table.into(),
        }
    }
}

impl<K: TupleKey, V: DeserializeOwned> TableSnapshot<K, V> {
    /// Reads a value; `None` if the row does not exist.
    pub async fn get(&self, key: impl AsKey<K>) -> Result<Option<V>> {
        Ok(self.get_record(key).await?.map(|record| record.value))
    }

    /// Reads a value with its version, like [`TxnSnapshot::get`].
    pub async fn get_record(&self, key: impl AsKey<K>) -> Result<Option<TypedRecord<V>>> {
        let key = self.table.key(key);
        TypedRecord::decode(&key, self.snapshot.get(&key).await?)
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
        let records = self.snapshot.get_many(&keys).await?;
        decode_all(&keys, records)
    }

    /// Scans the rows that the table's `all`, `prefix` or `range` selects, like [`TxnSnapshot::scan`].
    pub fn scan(&self, options: ScanOptions) -> TableScan<K, V> {
        TableScan::new(self.table.clone(), options, |options| {
            self.snapshot.scan(options)
        })
    }
}
