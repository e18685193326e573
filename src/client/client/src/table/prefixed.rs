//! The keys of a table: where they are stored, and how they are selected and decoded.

use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::schema::decode;
use crate::{Row, ScanOptions};
use kvorum_types::tuple::{self, AsKey, PrefixOf, TupleKey};
use kvorum_types::{Error, KeyRange, Result, key_after, printable};

/// A [`Table`](super::Table) whose keys begin with a prefix, such as `("tenants", 7, "orders", "ada", 17)`. Created by
/// [`Table::under`](super::Table::under); cheap to clone. A `Table` converts into one with an empty prefix.
///
/// Select its rows with its own methods: those of the original table select keys without the prefix.
pub struct PrefixedTable<K, V> {
    name: &'static str,
    /// The packed elements of the prefix, followed by the name.
    key_prefix: Bytes,
    types: PhantomData<fn() -> (K, V)>,
}

impl<K, V> Clone for PrefixedTable<K, V> {
    fn clone(&self) -> Self {
        Self {
            key_prefix: self.key_prefix.clone(),
            ..*self
        }
    }
}

impl<K, V> From<&Self> for PrefixedTable<K, V> {
    fn from(table: &Self) -> Self {
        table.clone()
    }
}

impl<K, V> fmt::Debug for PrefixedTable<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrefixedTable({})", self.describe())
    }
}

impl<K, V> PrefixedTable<K, V> {
    pub(super) fn at_root(name: &'static str) -> Self {
        Self {
            name,
            key_prefix: tuple::pack(name),
            types: PhantomData,
        }
    }

    /// Returns the quoted name, and the prefix if there is one.
    fn describe(&self) -> String {
        match self.key_prefix.strip_suffix(&tuple::pack(self.name)[..]) {
            Some(prefix) if !prefix.is_empty() => {
                format!("{:?} under {}", self.name, printable(prefix))
            }
            _ => format!("{:?}", self.name),
        }
    }
}

impl<K: TupleKey, V> PrefixedTable<K, V> {
    /// Returns this table under a further prefix, whose elements come before the present ones.
    pub fn under<P: TupleKey>(&self, prefix: impl AsKey<P>) -> Self {
        Self {
            key_prefix: [tuple::pack(prefix), self.key_prefix()].concat().into(),
            ..*self
        }
    }

    /// Returns the bytes with which all keys of the table begin, for indexes, subscriptions and permissions.
    pub fn key_prefix(&self) -> Bytes {
        self.key_prefix.clone()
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
        key.strip_prefix(&self.key_prefix[..])
            .and_then(|rest| tuple::unpack(rest).ok())
            .ok_or_else(|| {
                Error::corrupt(format!(
                    "{} is not a key of the table {}, whose keys have the type {}",
                    printable(key),
                    self.describe(),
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
        self.select(tuple::range(&self.key_prefix))
    }

    /// Selects the rows whose keys begin with these elements. Write a single element as `("ada",)`.
    pub fn prefix<P: PrefixOf<K>>(&self, elements: impl AsKey<P>) -> ScanOptions {
        self.select(tuple::range(
            &[self.key_prefix(), tuple::pack(elements)].concat(),
        ))
    }

    /// Selects the rows in a range of keys, such as `10..` or `("ada", 1)..=("ada", 9)`.
    pub fn range<T: AsKey<K>>(&self, keys: impl RangeBounds<T>) -> ScanOptions {
        let all = tuple::range(&self.key_prefix);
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
        if options.prefix.starts_with(&self.key_prefix) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the options select keys outside the table {}: create them with its method `all`, `prefix` or `range`",
            self.describe()
        )))
    }
}
