//! The name and the types of a table, and the encoding of its rows.

use std::fmt;
use std::marker::PhantomData;
use std::ops::RangeBounds;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::prefixed::PrefixedTable;
use crate::ScanOptions;
use kvorum_types::tuple::{AsKey, PrefixOf, TupleKey};
use kvorum_types::{Error, Record, Result, printable};

/// A set of rows with keys of type `K` and values of type `V`. Use it with [`Client::table`](crate::Client::table) or
/// [`Txn::table`](crate::Txn::table). A table need not be created.
///
/// A row is an ordinary key: the tuple of the table's name and the elements of `K`, such as `("orders", "ada", 17)`.
/// Its value is JSON.
///
/// ```no_run
/// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
/// use kvorum::client::Table;
///
/// const ORDERS: Table<(String, u64), Vec<String>> = Table::new("orders");
///
/// let orders = client.table(ORDERS);
/// orders.put(("ada", 17), &vec!["lamp".into()]).await?;
/// for ((_, number), products) in orders.scan(ORDERS.prefix(("ada",))).collect_rows().await? {
///     println!("{number}: {products:?}");
/// }
/// # Ok(())
/// # }
/// ```
pub struct Table<K, V> {
    name: &'static str,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for Table<K, V> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<K, V> Copy for Table<K, V> {}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Table").field(&self.name).finish()
    }
}

impl<K: TupleKey, V> Table<K, V> {
    /// Declares a table.
    ///
    /// # Panics
    /// If the name contains a zero byte, because its keys would then have the prefix of another table.
    pub const fn new(name: &'static str) -> Self {
        let mut rest = name.as_bytes();
        while let [byte, tail @ ..] = rest {
            assert!(
                *byte != 0,
                "the name of a table must not contain a zero byte"
            );
            rest = tail;
        }
        Self {
            name,
            types: PhantomData,
        }
    }

    /// Returns this table under a prefix, such as that of a tenant. Its keys are the elements of `prefix`, followed by
    /// those of the keys of this table.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::Table;
    ///
    /// const STOCK: Table<String, u32> = Table::new("stock");
    ///
    /// // Writes the key ("tenants", 7, "stock", "lamp").
    /// let stock = STOCK.under(("tenants", 7_u64));
    /// client.table(&stock).put("lamp", &3).await?;
    /// assert_eq!(client.table(&stock).count(stock.all()).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn under<P: TupleKey>(&self, prefix: impl AsKey<P>) -> PrefixedTable<K, V> {
        self.at_root().under(prefix)
    }

    /// Returns the bytes with which all keys of the table begin, for indexes, subscriptions and permissions.
    pub fn key_prefix(&self) -> Bytes {
        self.at_root().key_prefix()
    }

    /// Returns the stored key of a row, for the calls that take bytes.
    pub fn key(&self, key: impl AsKey<K>) -> Bytes {
        self.at_root().key(key)
    }

    /// The inverse of [`key`](Self::key), for the keys in changes and in the results of queries.
    ///
    /// # Errors
    /// `Corrupt` if the key belongs to another table, or doesn't match `K`.
    pub fn decode_key(&self, key: &[u8]) -> Result<K> {
        self.at_root().decode_key(key)
    }

    /// Selects all rows.
    pub fn all(&self) -> ScanOptions {
        self.at_root().all()
    }

    /// Selects the rows whose keys begin with these elements. Write a single element as `("ada",)`.
    pub fn prefix<P: PrefixOf<K>>(&self, elements: impl AsKey<P>) -> ScanOptions {
        self.at_root().prefix(elements)
    }

    /// Selects the rows in a range of keys, such as `10..` or `("ada", 1)..=("ada", 9)`.
    pub fn range<T: AsKey<K>>(&self, keys: impl RangeBounds<T>) -> ScanOptions {
        self.at_root().range(keys)
    }

    fn at_root(&self) -> PrefixedTable<K, V> {
        (*self).into()
    }
}

impl<K, V> From<Table<K, V>> for PrefixedTable<K, V> {
    fn from(table: Table<K, V>) -> Self {
        Self::at_root(table.name)
    }
}

pub(super) fn encode<V: Serialize>(key: &[u8], value: &V) -> Result<Bytes> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| {
        Error::invalid(format!(
            "the value for key {} can't be represented as JSON: {error}",
            printable(key)
        ))
    })
}

pub(super) fn decode<V: DeserializeOwned>(key: &[u8], record: &Record) -> Result<V> {
    record
        .json()
        .map_err(|error| Error::corrupt(format!("key {}: {}", printable(key), error.message)))
}

pub(super) fn decode_found<V: DeserializeOwned>(
    key: &[u8],
    record: Option<Record>,
) -> Result<Option<V>> {
    record.map(|record| decode(key, &record)).transpose()
}

pub(super) fn decode_all<V: DeserializeOwned>(
    keys: &[Bytes],
    records: Vec<Option<Record>>,
) -> Result<Vec<Option<V>>> {
    let rows = keys.iter().zip(records);
    rows.map(|(key, found)| decode_found(key, found)).collect()
}
