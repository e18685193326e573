//! Compares the tables with the source. Typed columns need no comparison, because PostgreSQL computes them.

use std::collections::BTreeMap;
use std::pin::pin;

use futures::TryStreamExt;
use itertools::Itertools;
use kvorum_client::sink::{Comparison, SinkInfo};
use kvorum_types::{Error, Result};
use serde_json::value::RawValue;

use super::connection::{Connection, TABLE_TIMEOUT, get, within};
use super::layout::Layout;
use super::schema;
use crate::key_text;

pub async fn compare(
    connection: &Connection,
    layout: &Layout,
    sink: &SinkInfo,
    comparison: &mut Comparison,
) -> Result<()> {
    connection.run("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await?;
    let stored = schema::read_sink(connection, sink).await?;
    if let Some(reason) = stored.as_ref().and_then(|stored| stored.mismatch(layout)) {
        return Err(Error::invalid(reason));
    }
    comparison.start(stored.map(|stored| stored.checkpoint).as_deref()).await?;
    let query = all_rows(layout);
    let mut rows = pin!(within(TABLE_TIMEOUT, connection.client.query_raw(&query, [0_i32; 0])).await?);
    while let Some(row) = within(TABLE_TIMEOUT, rows.try_next()).await? {
        let (key, text, table): (Vec<u8>, String, i32) = (get(&row, 0)?, get(&row, 1)?, get(&row, 2)?);
        let is_in_place = text == key_text(&key) && layout.table_of(&key) == Some(table as usize);
        let value = get::<Option<String>>(&row, 3)?.unwrap_or_default();
        comparison.row(&key, |source| is_in_place && is_same_json(source, &value).unwrap_or(false)).await?;
    }
    Ok(())
}

fn all_rows(layout: &Layout) -> String {
    let mut queries = layout.tables.iter().enumerate().map(|(index, table)| {
        format!(
            "SELECT coalesce(key_bytes, convert_to(key, 'UTF8')), key, {index}, value::text FROM {}",
            table.quoted()
        )
    });
    queries.join(" UNION ALL ") + " ORDER BY 1"
}

/// Compares two documents as `jsonb` does. `serde_json::Value` would round numbers, and reject deep nesting.
fn is_same_json(source: &[u8], stored: &str) -> serde_json::Result<bool> {
    use serde_json::{from_slice, from_str};
    let mut pending: Vec<(&RawValue, &RawValue)> = vec![(from_slice(source)?, from_str(stored)?)];
    while let Some((left, right)) = pending.pop() {
        let (left, right) = (left.get(), right.get());
        let is_same = match left.as_bytes() {
            _ if left == right => true,
            [b'{', ..] => {
                let [left, right]: [BTreeMap<String, &RawValue>; 2] = [from_str(left)?, from_str(right)?];
                pending.extend(left.values().copied().zip(right.values().copied()));
                left.keys().eq(right.keys())
            }
            [b'[', ..] => {
                let [left, right]: [Vec<&RawValue>; 2] = [from_str(left)?, from_str(right)?];
                pending.extend(left.iter().copied().zip(right.iter().copied()));
                left.len() == right.len()
            }
            [b'"', ..] => from_str::<String>(left)? == from_str::<String>(right)?,
            _ => decimal(left).is_some_and(|left| Some(left) == decimal(right)),
        };
        if !is_same {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether a JSON number is negative, its significant digits, and the exponent of the last one.
fn decimal(number: &str) -> Option<(bool, String, i64)> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole.trim_start_matches('-'), fraction].concat();
    let zeros = digits.len() - digits.trim_end_matches('0').len();
    let exponent = exponent.parse::<i64>().ok()?.checked_add(zeros as i64 - fraction.len() as i64)?;
    match digits.trim_matches('0') {
        "" => Some((false, String::new(), 0)),
        digits => Some((whole.starts_with('-'), digits.to_owned(), exponent)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documents_are_equal_only_if_they_have_the_same_meaning() {
        let classes: [&[&str]; 14] = [
            &["100", "1e2", " 100.00", "0.1E+3"],
            &["-100"],
            &["0", "-0.0", "0e7"],
            &["0.1", "1e-1"],
            &["0.10000000000000000000001"],
            &[r#""100""#, r#""\u003100""#],
            &["null"],
            &["true"],
            &["false"],
            &["[0]"],
            &["[0,0]", "[0, 0.0]"],
            &[r#"{"a":1,"b":[2]}"#, r#"{"b": [2.0], "a": 0, "a": 1}"#],
            &[r#"{"a":1,"b":[3]}"#],
            &[r#"{"a":1,"c":[2]}"#],
        ];
        for (one, other) in classes.into_iter().cartesian_product(classes) {
            for (left, right) in one.iter().cartesian_product(other) {
                assert_eq!(
                    is_same_json(left.as_bytes(), right).unwrap_or(false),
                    one == other,
                    "{left} {right}"
                );
            }
        }
    }
}
