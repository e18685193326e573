//! The tables and columns that the user has asked for.

use std::str::FromStr;

use itertools::Itertools;
use kvorum_types::{Error, KeyRange, Result, printable, quoted_key};
use xxhash_rust::xxh3::xxh3_64;

use super::columns::{EXACT_VALUE, ROW_HASH};
use crate::Options;

/// PostgreSQL silently truncates longer names.
const MAX_NAME_BYTES: usize = 63;
const TYPES: [&str; 10] = [
    "text",
    "boolean",
    "integer",
    "bigint",
    "numeric",
    "float8",
    "uuid",
    "date",
    "timestamptz",
    "jsonb",
];
/// The names and types of the columns that the sink writes.
pub const FIXED_COLUMNS: [(&str, &str); 4] = [
    ("key", "text"),
    ("value", "jsonb"),
    ("commit_ts", "bigint"),
    ("key_bytes", "bytea"),
];

/// A table in PostgreSQL, and the keys that it contains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Table {
    /// 1 to 63 characters out of `a-z`, `0-9` and `_`.
    pub name: String,
    /// If several tables contain a key, the range that starts last wins. For prefixes, this is the longest one.
    pub keys: KeyRange,
}

impl Table {
    pub(super) fn quoted(&self) -> String {
        format!("\"{}\"", self.name)
    }
}

/// A column that the sink computes from the value. It is parsed from `[TABLE.]NAME:TYPE[=PATH]`, such as
/// `orders.city:text=$.address.city`. The default path is the field with the column's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Column {
    table: Option<String>,
    pub(super) name: String,
    pub(super) kind: &'static str,
    pub(super) path: String,
}

impl FromStr for Column {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let malformed = || {
            Error::invalid("expected [TABLE.]NAME:TYPE[=PATH], such as city:text=$.address.city")
        };
        let (name, rest) = text.split_once(':').ok_or_else(malformed)?;
        let (table, name) = match name.split_once('.') {
            Some((table, name)) => (Some(table.to_owned()), name),
            None => (None, name),
        };
        check_name(name)?;
        if FIXED_COLUMNS.iter().any(|(fixed, _)| *fixed == name)
            || [EXACT_VALUE, ROW_HASH].contains(&name)
        {
            return Err(Error::invalid(format!(
                "every table already has a column {name}: choose another name"
            )));
        }
        let default_path = format!("$.\"{name}\"");
        let (kind, path) = rest.split_once('=').unwrap_or((rest, &default_path));
        let unknown = || {
            Error::invalid(format!(
                "unknown type {kind:?}; expected one of: {}",
                TYPES.join(", ")
            ))
        };
        let kind = TYPES
            .into_iter()
            .find(|known| *known == kind)
            .ok_or_else(unknown)?;
        if !path.starts_with('$') || path.contains('\0') {
            return Err(malformed());
        }
        Ok(Self {
            table,
            name: name.to_owned(),
            kind,
            path: path.to_owned(),
        })
    }
}

fn check_name(name: &str) -> Result<()> {
    let is_plain = name
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
    if is_plain && (1..=MAX_NAME_BYTES).contains(&name.len()) && name != "kvorum_sinks" {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "invalid name {name:?} for a table or column: use 1 to {MAX_NAME_BYTES} of the characters a-z, 0-9 and _. \
         The name kvorum_sinks is reserved"
    )))
}

/// Valid tables and columns, with a table for each subscribed key.
pub struct Layout {
    /// Sorted by their first keys.
    pub tables: Vec<Table>,
    columns: Vec<Column>,
    /// Makes the hashes of rows depend on the sink's name. It fits into a `bigint`.
    pub hash_seed: u64,
}

impl Layout {
    pub fn new(options: &Options, sink: &str, ranges: &[KeyRange]) -> Result<Self> {
        let mut tables = options.tables.clone();
        if tables.is_empty() {
            tables.push(Table {
                name: sink.replace('-', "_"),
                keys: KeyRange::all(),
            });
        }
        tables.sort_by(|left, right| left.keys.start.cmp(&right.keys.start));

        if !tables.iter().map(|table| &table.name).all_unique()
            || !tables.iter().map(|table| &table.keys.start).all_unique()
        {
            return Err(Error::invalid(
                "each --table needs its own name and its own prefix",
            ));
        }
        for Table { name, keys } in &tables {
            check_name(name)?;
            if keys.overlapping(ranges).is_empty() {
                return Err(Error::invalid(format!(
                    "the table {name} would stay empty: add a --prefix for its keys"
                )));
            }
        }

        // Each subscribed key needs a table.
        let covered = KeyRange::merge(tables.iter().map(|table| table.keys.clone()).collect());
        if let Some(rest) = ranges
            .iter()
            .flat_map(|range| range.without(&covered))
            .next()
        {
            let key = printable(&rest.start);
            return Err(Error::invalid(format!(
                "there is no table for the key {key}: add a --table, or change --prefix"
            )));
        }

        // Each column must name one of the tables. It may omit the name if there is only one.
        for Column { table, name, .. } in &options.columns {
            let has_table = match table {
                Some(wanted) => tables.iter().any(|table| table.name == *wanted),
                None => tables.len() == 1,
            };
            if !has_table {
                let names = tables
                    .iter()
                    .map(|table| format!("{}.{name}", table.name))
                    .join(" or ");
                return Err(Error::invalid(format!(
                    "the column {name} needs one of the sink's tables: write {names}"
                )));
            }
        }
        Ok(Self {
            tables,
            columns: options.columns.clone(),
            hash_seed: xxh3_64(sink.as_bytes()) >> 1,
        })
    }

    /// Returns the index of the key's table.
    pub fn table_of(&self, key: &[u8]) -> Option<usize> {
        self.tables
            .iter()
            .rposition(|table| table.keys.contains(key))
    }

    pub fn columns_of(&self, table: &Table) -> Vec<&Column> {
        self.columns
            .iter()
            .filter(|column| column.table.as_ref().is_none_or(|name| *name == table.name))
            .collect()
    }

    /// Returns the tables with their ranges. If this text changes, the tables must be rebuilt.
    pub fn describe(&self) -> String {
        let describe = |Table { name, keys }: &Table| {
            let end = keys.end.as_deref().map(quoted_key).unwrap_or_default();
            format!("{name} ({}..{end})", quoted_key(&keys.start))
        };
        self.tables.iter().map(describe).join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(tables: &[(&str, &'static str)], column: &str) -> Result<Layout> {
        let tables = tables
            .iter()
            .map(|&(name, prefix)| Table {
                name: name.into(),
                keys: KeyRange::prefix(prefix),
            })
            .collect();
        let options = Options {
            tables,
            columns: vec![column.parse()?],
            ..Options::default()
        };
        Layout::new(
            &options,
            "my-shop",
            &[KeyRange::prefix("a/"), KeyRange::prefix("b/")],
        )
    }

    #[test]
    fn the_longest_prefix_selects_the_table() {
        let layout = layout(
            &[("inner", "a/x/"), ("rest", ""), ("outer", "a/")],
            "rest.n:text",
        )
        .unwrap();
        for (key, name) in [("a/x/1", "inner"), ("a/y", "outer"), ("b/", "rest")] {
            assert_eq!(
                layout.tables[layout.table_of(key.as_bytes()).unwrap()].name,
                name
            );
        }
    }

    #[test]
    fn invalid_tables_and_columns_are_rejected() {
        assert!(layout(&[], "my_shop.n:numeric=$.a[0]").is_ok());
        for column in [
            "n",
            "n:money",
            "n:text=a",
            "key:text",
            "n\":text",
            ":text",
            "other.n:text",
        ] {
            assert!(layout(&[], column).is_err(), "{column}");
        }
        assert!(layout(&[("a", "a/"), ("b", "b/")], "a.n:text").is_ok());
        assert!(layout(&[("a", "a/"), ("b", "b/")], "n:text").is_err());
        for second in [
            ("a", "b/"),
            ("b", "a/"),
            ("b", "b/1"),
            ("b", "c/"),
            ("b\"", "b/"),
            ("kvorum_sinks", "b/"),
        ] {
            assert!(
                layout(&[("a", "a/"), second], "a.n:text").is_err(),
                "{second:?}"
            );
        }
    }
}
