//! Compares the tables with the source.
//!
//! `jsonb` changes the text of a value: it sorts members, and removes spaces, for example. So values are compared by a
//! *digest*, a hash of their meaning.

use std::collections::BTreeMap;

use itertools::Itertools;
use kvorum_client::sink::{Comparison, SinkInfo};
use kvorum_types::{Error, Result};
use serde_json::value::RawValue;
use xxhash_rust::xxh3::xxh3_128;

use super::columns::{TableColumns, is_current, storable};
use super::connection::{Connection, get};
use super::layout::Layout;
use super::schema;
use crate::key_text;

/// Passes all rows in the snapshot of the current transaction to `comparison`, in key order.
pub async fn compare(
    connection: &Connection,
    layout: &Layout,
    sink: &SinkInfo,
    comparison: &mut Comparison,
) -> Result<()> {
    let stored = schema::read_sink(connection, sink).await?;
    if let Some(reason) = stored.as_ref().and_then(|stored| stored.mismatch(layout)) {
        return Err(Error::invalid(reason));
    }
    comparison
        .start(stored.map(|stored| stored.checkpoint).as_deref())
        .await?;

    let query = all_rows(connection, layout).await?;
    let mut rows = connection.scan(&query).await?;
    while let Some(row) = rows.next_row().await? {
        let key: Vec<u8> = get(&row, 0)?;
        let text: String = get(&row, 1)?;
        let table: i32 = get(&row, 2)?;
        // The row must have the right text for its key, and be in the right table.
        let is_in_place = text == key_text(&key) && layout.table_of(&key) == Some(table as usize);
        let value = get::<Option<String>>(&row, 3)?.unwrap_or_default();
        let has_right_columns: bool = get(&row, 4)?;
        let matches =
            |source: &[u8]| is_same_json(storable(source).as_deref().unwrap_or(source), &value);
        comparison
            .row(&key, |source| {
                is_in_place && has_right_columns && matches(source)
            })
            .await?;
    }
    Ok(())
}

/// Returns a query for all rows in key order. Its columns are the key, the key as text, the index of the table, the
/// value, and whether the typed columns match the value.
async fn all_rows(connection: &Connection, layout: &Layout) -> Result<String> {
    let mut queries = Vec::new();
    for (index, table) in layout.tables.iter().enumerate() {
        let listed = layout.columns_of(table);
        let table = table.quoted();
        let typed = TableColumns::read(connection, &table, &listed).await?.typed;
        let checks = typed
            .iter()
            .map(|column| format!(" AND {}", is_current(column)));
        queries.push(format!(
            "SELECT coalesce(key_bytes, convert_to(key, 'UTF8')), key, {index}, value::text, true{} FROM {table}",
            checks.collect::<String>()
        ));
    }
    Ok(queries.join(" UNION ALL ") + " ORDER BY 1")
}

/// Compares two documents as `jsonb` does. `serde_json::Value` would round numbers, and reject deep nesting.
pub fn is_same_json(source: &[u8], stored: &str) -> bool {
    digest(source).is_some_and(|source| Some(source) == digest(stored.as_bytes()))
}

type Digest = [u8; 16];

/// Returns a hash of a document's meaning, or `None` if it is not JSON.
///
/// It uses a stack instead of recursion, because the nesting can be deep. Each scalar pushes its digest. A closing bracket
/// replaces the digests of its array or object by one digest of them all.
fn digest(document: &[u8]) -> Option<Digest> {
    let mut rest = serde_json::from_slice::<&RawValue>(document).ok()?.get();
    // The names and values in all open arrays and objects, and the index at which each of these begins.
    let mut items = Vec::<Digest>::new();
    let mut starts = Vec::<usize>::new();
    while let Some(first) = rest.bytes().next() {
        let mut token_bytes = 1;
        match first {
            b'[' | b'{' => starts.push(items.len()),
            b']' | b'}' => {
                let start = starts.pop()?;
                let mut content: Vec<Digest> = items.drain(start..).collect();
                if first == b'}' {
                    content = canonical_members(content);
                }
                items.push(hash(first, content.as_flattened()));
            }
            b',' | b':' | b' ' | b'\t' | b'\r' | b'\n' => {}
            _ => {
                let token = serde_json::Deserializer::from_str(rest)
                    .into_iter::<&RawValue>()
                    .next()?
                    .ok()?
                    .get();
                items.push(scalar_digest(token)?);
                token_bytes = token.len();
            }
        }
        rest = &rest[token_bytes..];
    }
    items.pop()
}

/// Sorts the members of an object. Of several with the same name, only the last one is kept. In the argument and in the
/// result, the digests of names and values alternate.
fn canonical_members(content: Vec<Digest>) -> Vec<Digest> {
    let mut members = BTreeMap::<Digest, Digest>::new();
    for (name, value) in content.into_iter().tuples::<(_, _)>() {
        members.insert(name, value);
    }
    members
        .into_iter()
        .flat_map(|(name, value)| [name, value])
        .collect()
}

fn scalar_digest(token: &str) -> Option<Digest> {
    Some(match token.bytes().next()? {
        b'"' => hash(b'"', serde_json::from_str::<String>(token).ok()?.as_bytes()),
        literal @ (b't' | b'f' | b'n') => hash(literal, &[]),
        _ => {
            let Decimal {
                is_negative,
                digits,
                exponent,
            } = decimal(token)?;
            let sign = if is_negative { b'-' } else { b'+' };
            hash(sign, format!("{digits}e{exponent}").as_bytes())
        }
    })
}

fn hash(kind: u8, content: &[u8]) -> Digest {
    xxh3_128(&[&[kind], content].concat()).to_be_bytes()
}

/// A number in a form that doesn't depend on how it was written. For example, `-1.50e3` and `-1500` are both negative,
/// with the digits 15 and the exponent 2. The default value is zero.
#[derive(Default)]
struct Decimal {
    is_negative: bool,
    /// The digits without leading and trailing zeros.
    digits: String,
    /// The power of ten of the last digit.
    exponent: i64,
}

/// Parses a JSON number. Returns `None` if its exponent is out of range.
fn decimal(number: &str) -> Option<Decimal> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole.trim_start_matches('-'), fraction].concat();

    // Leaving out the decimal point lowers the exponent, and leaving out the trailing zeros raises it.
    let trailing_zeros = digits.len() - digits.trim_end_matches('0').len();
    let exponent = exponent
        .parse::<i64>()
        .ok()?
        .checked_add(trailing_zeros as i64 - fraction.len() as i64)?;
    match digits.trim_matches('0') {
        "" => Some(Decimal::default()),
        digits => Some(Decimal {
            is_negative: whole.starts_with('-'),
            digits: digits.to_owned(),
            exponent,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_of_any_depth_are_compared() {
        let nested = |number: &str| {
            format!(
                "{}{number}{}",
                r#"{"a":["#.repeat(30_000),
                "]}".repeat(30_000)
            )
        };
        assert_eq!(
            ["1.0", "2"].map(|number| is_same_json(nested("1").as_bytes(), &nested(number))),
            [true, false]
        );
    }

    #[test]
    fn documents_are_equal_only_if_they_have_the_same_meaning() {
        let classes: [&[&str]; 19] = [
            &["100", "1e2", " 100.00", "0.1E+3"],
            &["-100"],
            &["0", "-0.0", "0e7"],
            &["0.1", "1e-1"],
            &["0.10000000000000000000001"],
            &[r#""100""#, r#""\u003100""#],
            &["null"],
            &["true"],
            &["false"],
            &["[]"],
            &["{}"],
            &["[0]"],
            &["[[0],0]"],
            &["[0,[0]]"],
            &[r#"["a",1,"b",[2]]"#],
            &["[0,0]", "[0, 0.0]"],
            &[r#"{"a":1,"b":[2]}"#, r#"{"b": [2.0], "a": 0, "a": 1}"#],
            &[r#"{"a":1,"b":[3]}"#],
            &[r#"{"a":1,"c":[2]}"#],
        ];
        for (one, other) in classes.into_iter().cartesian_product(classes) {
            for (left, right) in one.iter().cartesian_product(other) {
                assert_eq!(
                    is_same_json(left.as_bytes(), right),
                    one == other,
                    "{left} {right}"
                );
            }
        }
    }
}
