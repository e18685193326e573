//! A transaction for values of the application's own types, stored as JSON.

use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Txn, TxnScan};
use crate::kv::typed::{decode, decode_all, decode_row, encode};
use crate::{Row, ScanOptions, TypedRecord, TypedScan};
use kvorum_types::Result;

/// A transaction that stores values of type `T` as JSON. Created by [`Txn::typed`].
pub struct TypedTxn<T> {
    txn: Txn,
    value: PhantomData<fn() -> T>,
}

impl<T> Clone for TypedTxn<T> {
    fn clone(&self) -> Self {
        Self { txn: self.txn.clone(), value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> TypedTxn<T> {
    /// Reads a value, including the transaction's own writes; `None` if the key does not exist.
    ///
    /// # Errors
    /// As for [`Txn::get`]. Also `Corrupt` if the value is not valid JSON for `T`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedRecord<T>>> {
        let key = key.as_ref();
        self.txn.get(key).await?.map(|record| decode(key, record)).transpose()
    }

    /// Reads several values and returns them in the order of the keys.
    ///
    /// # Errors
    /// As for [`Txn::get_many`]. Also `Corrupt` if a value is not valid JSON for `T`.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<TypedRecord<T>>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let records = self.txn.get_many(&keys).await?;
        decode_all(&keys, records)
    }

    /// Scans a range of keys, like [`Txn::scan`].
    pub fn scan(&self, options: ScanOptions) -> TypedScan<T, TxnScan> {
        TypedScan::new(&options, self.txn.scan(options.clone()))
    }

    /// Writes a value when the transaction is committed.
    pub fn put(&self, key: impl AsRef<[u8]>, value: &T) -> Result<()> {
        let key = key.as_ref();
        self.txn.put(key, encode(key, value)?)
    }

    /// Reads a value, changes it and writes it back. `change` receives `None` if the key does not exist.
    pub async fn update(&self, key: impl AsRef<[u8]>, change: impl FnOnce(Option<T>) -> T) -> Result<()> {
        let key = key.as_ref();
        let held = self.get(key).await?;
        self.put(key, &change(held.map(|record| record.value)))
    }

    /// Decodes the value of a row. Returns the key and the decoded value.
    pub fn decode_row(&self, row: Row) -> Result<(Bytes, TypedRecord<T>)> {
        decode_row(row)
    }
}

impl Txn {
    /// Returns a view of this transaction for values of type `T`, stored as JSON.
    pub fn typed<T: Serialize + DeserializeOwned>(&self) -> TypedTxn<T> {
        TypedTxn { txn: self.clone(), value: PhantomData }
    }
}
