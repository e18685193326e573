//! The name and the types of a table, and the encoding of its rows.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{Row, ScanOptions};
use kvorum_types::tuple::{self, AsKey, PrefixOf, TupleKey};
use kvorum_types::{Error, KeyRange, Record, Result, key_after, printable};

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

    /// Returns the bytes with which all keys of the table begin, for indexes, subscriptions and permissions.
    pub fn key_prefix(&self) -> Bytes {
        tuple::pack(self.name)
    }

    /// Returns the stored key of a row, for the calls that take bytes.
    pub fn key(&self, key: impl AsKey<K>) -> Bytes {
        [self.key_prefix(), tuple::pack(key)].concat().into()
    }

    /// The inverse of [`key`](Self::key), for the keys in changes and in the results of queries.
    ///
    /// # Errors
    /// `Corrupt` if the key belongs to another table, or doesn't match `K`.
    pub fn decode_key(&self, key: &[u8]) -> Result<K> {
        key.strip_prefix(&self.key_prefix()[..])
            .and_then(|rest| tuple::unpack(rest).ok())
            .ok_or_else(|| {
                Error::corrupt(format!(
                    "{} is not a key of the table {:?}, whose keys have the type {}",
                    printable(key),
                    self.name,
                    std::any::type_name::<K>()
                ))
            })
    }

    /// Decodes the key and the value of a row.
    pub(super) fn decode_row(&self, row: &Row) -> Result<(K, V)>
    where
        V: DeserializeOwned,
    {
        let key = self.decode_key(&row.key)?;
        let value = decode(&row.key, &row.record)?;
        Ok((key, value))
    }

    /// Selects all rows.
    pub fn all(&self) -> ScanOptions {
        self.select(tuple::range(&self.key_prefix()))
    }

    /// Selects the rows whose keys begin with these elements. Write a single element as `("ada",)`.
    pub fn prefix<P: PrefixOf<K>>(&self, elements: impl AsKey<P>) -> ScanOptions {
        self.select(tuple::range(
            &[self.key_prefix(), tuple::pack(elements)].concat(),
        ))
    }

    /// Selects the rows in a range of keys, such as `10..` or `("ada", 1)..=("ada", 9)`.
    pub fn range<T: AsKey<K>>(&self, keys: impl RangeBounds<T>) -> ScanOptions {
        let all = tuple::range(&self.key_prefix());
        let start = match keys.start_bound() {
            Bound::Included(key) => self.key(key),
            Bound::Excluded(key) => key_after(&self.key(key)),
            Bound::Unbounded => all.start,
        };
        let end = match keys.end_bound() {
            Bound::Included(key) => Some(key_after(&self.key(key))),
            Bound::Excluded(key) => Some(self.key(key)),
            Bound::Unbounded => all.end,
        };
        self.select(KeyRange { start, end })
    }

    fn select(&self, KeyRange { start, end }: KeyRange) -> ScanOptions {
        ScanOptions {
            start,
            end,
            prefix: self.key_prefix(),
            ..ScanOptions::all()
        }
    }

    /// Returns the selected range, which may be empty. Fails if the options select only some of its rows.
    pub(super) fn range_to_delete(&self, options: &ScanOptions) -> Result<KeyRange> {
        self.check_selection(options)?;
        if options.limit_rows.is_some() || options.limit_bytes.is_some() || options.at.is_some() {
            return Err(Error::invalid(
                "the deletion of a range can't have `limit_rows`, `limit_bytes` or `at`. Nothing was deleted: leave them \
                 out, or use `TableTxn::delete_rows` with a limit",
            ));
        }
        let empty = || KeyRange::new(self.key_prefix(), Some(self.key_prefix()));
        Ok(options.key_range()?.unwrap_or_else(empty))
    }

    pub(super) fn check_selection(&self, options: &ScanOptions) -> Result<()> {
        if options.prefix.starts_with(&self.key_prefix()) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the options select keys outside the table {:?}: create them with its method `all`, `prefix` or `range`",
            self.name
        )))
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
