//! The optional columns that the sink writes, and their values.
//!
//! A *typed column* holds one field of the JSON value, as in `--column city:text=$.address.city`. A generated column
//! would do the same, but adding one rewrites the table. So it is an ordinary column, whose comment records its
//! definition. The sink reads these comments for each batch, so it also maintains the columns that its options no longer
//! list.

use kvorum_types::{Error, Result};

use super::connection::{Connection, get};
use super::layout::{Column, FIXED_COLUMNS};

const COMMENT_PREFIX: &str = "kvorum: ";
/// The column with the exact value, if `jsonb` can't represent it. A table that the user has created may lack this column.
pub const EXACT_VALUE: &str = "value_bytes";
/// The column by which the sink recognises its own rows: see [`authorship`](super::authorship).
pub const ROW_HASH: &str = "kvorum_hash";

/// The dates and times that have only one reading, as a regular expression of PostgreSQL that ignores case and spaces.
///
/// PostgreSQL accepts more, and would store another time than the text means: `now` changes, `3.4.26` is in 2003,
/// `IST` is Israel's time, `UTC+3` is three hours behind UTC, and `GMT+0100` is 100 hours behind.
const UNAMBIGUOUS_TIME: &str = r"(?xi) ^\s* (?: -?infinity |
    (?: \d{4}-\d\d?-\d\d? | \d{4}/\d\d?/\d\d? | \d{8}
      | (?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*,?\s+)? (?: \d\d?[\s-][a-z]{3,9}[\s-] | [a-z]{3,9}\s\d\d?,?\s ) \d{4} )
    (?: (?:T|\s+) (?: \d\d?:\d\d (?::\d\d(?:\.\d+)?)? (?:\s?[ap]m(?!-))? | \d{4} (?:\d\d(?:\.\d+)?)? ) )?
    (?: \s* (?: Z | UTC | GMT | [+-]\d\d?(?::\d\d){0,2} | [+-]\d{4} ) | \s+ [a-z]+(?:/[a-z_-]+)+ )?
    ) \s*$";

/// The optional columns of a table.
#[derive(Default)]
pub struct TableColumns {
    pub typed: Vec<Column>,
    pub has_exact_value: bool,
    pub has_row_hash: bool,
    /// The quoted names of the columns that a user has added, except generated ones.
    pub others: Vec<String>,
}

impl TableColumns {
    /// Reads the columns of a table. `listed` has those in the sink's options. They count as typed even if someone has
    /// replaced their comments.
    pub async fn read(connection: &Connection, table: &str, listed: &[&Column]) -> Result<Self> {
        let query = "SELECT attname::text, col_description(attrelid, attnum) FROM pg_attribute
                      WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''";
        let mut columns = Self::default();
        for row in connection.query(query, &[&table]).await? {
            let name: String = get(&row, 0)?;
            let comment: Option<String> = get(&row, 1)?;
            if name == EXACT_VALUE {
                columns.has_exact_value = true;
            } else if name == ROW_HASH {
                columns.has_row_hash = true;
            } else if let Some(definition) = comment
                .as_deref()
                .and_then(|comment| comment.strip_prefix(COMMENT_PREFIX))
            {
                columns.typed.push(format!("{name}:{definition}").parse()?);
            } else if let Some(column) = listed.iter().copied().find(|column| column.name == name) {
                columns.typed.push(column.clone());
            } else if FIXED_COLUMNS.iter().all(|(fixed, _)| *fixed != name) {
                columns
                    .others
                    .push(format!("\"{}\"", name.replace('"', "\"\"")));
            }
        }
        Ok(columns)
    }
}

/// Returns the SQL that computes a typed column from the column `value`. It fails if the field doesn't suit the type.
pub fn expression(column: &Column) -> String {
    let (kind, text) = (column.kind, field_text(column));
    if let Some(is_ambiguous) = is_ambiguous(column) {
        return format!(
            "(CASE WHEN {is_ambiguous} THEN 'not an ISO 8601 time' ELSE {text} END)::{kind}"
        );
    }
    match kind {
        "jsonb" => field(column),
        // JSON doesn't distinguish 3.0 from 3. A direct cast of the number would round 3.5.
        "integer" | "bigint" => format!("trim_scale({text}::numeric)::text::{kind}"),
        _ => format!("{text}::{kind}"),
    }
}

/// Returns the SQL condition that a typed column matches the column `value`.
pub fn is_current(column: &Column) -> String {
    let is_equal = format!(
        "\"{}\" IS NOT DISTINCT FROM {}",
        column.name,
        expression(column)
    );
    match is_ambiguous(column) {
        Some(is_ambiguous) => format!("CASE WHEN {is_ambiguous} THEN false ELSE {is_equal} END"),
        None => is_equal,
    }
}

/// For a column of dates or times, returns the SQL condition that its field is not an [`UNAMBIGUOUS_TIME`].
fn is_ambiguous(column: &Column) -> Option<String> {
    matches!(column.kind, "date" | "timestamptz")
        .then(|| format!("{} !~ {}", field_text(column), literal(UNAMBIGUOUS_TIME)))
}

fn field(column: &Column) -> String {
    format!("jsonb_path_query_first(value, {})", literal(&column.path))
}

fn field_text(column: &Column) -> String {
    format!("({} #>> '{{}}')", field(column))
}

/// Adds a typed column and fills it, unless it exists.
pub async fn add(connection: &Connection, table: &str, column: &Column) -> Result<()> {
    let Column {
        name, kind, path, ..
    } = column;
    let definition = format!("{COMMENT_PREFIX}{kind}={path}");
    let query = "SELECT col_description(attrelid, attnum) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = $2";
    if let Some(existing) = connection.query(query, &[&table, name]).await?.first() {
        let comment = get::<Option<String>>(existing, 0)?.unwrap_or_default();
        if comment == definition {
            return Ok(());
        }
        if !comment.starts_with(COMMENT_PREFIX) {
            return Err(Error::invalid(format!(
                "the table {table} already has a column {name}, and its comment doesn't say that a sink has written it: \
                 choose another name for --column, or rename that column"
            )));
        }
        return Err(Error::invalid(format!(
            "the column {name} of the table {table} has another definition in its comment. To replace it, run `ALTER \
             TABLE {table} DROP COLUMN \"{name}\"`, and start the sink again"
        )));
    }
    let value = expression(column);
    let statements = format!(
        r#"ALTER TABLE {table} ADD COLUMN "{name}" {kind};
           COMMENT ON COLUMN {table}."{name}" IS {};
           UPDATE {table} SET "{name}" = {value} WHERE {value} IS NOT NULL;
           SET CONSTRAINTS ALL IMMEDIATE; SET CONSTRAINTS ALL DEFERRED"#,
        literal(&definition)
    );
    connection.change_table(&statements).await.map_err(|error| {
        Error::new(
            error.kind,
            format!(
                "can't add the column {name} to the table {table}: {}",
                error.message
            ),
        )
    })
}

/// Returns a text as a string constant of SQL.
fn literal(text: &str) -> String {
    format!("E'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// Replaces the escapes that `jsonb` refuses with U+FFFD: those of a zero and of half a surrogate pair. Returns `None` if
/// the JSON text has none.
pub fn storable(json: &[u8]) -> Option<Vec<u8>> {
    const ESCAPE_BYTES: usize = 6;
    // Returns the code of the escape `\uXXXX` at a position, if there is one.
    let code_at = |position: usize| {
        let digits = json
            .get(position..position + ESCAPE_BYTES)?
            .strip_prefix(b"\\u")?;
        digits.iter().try_fold(0, |code, digit| {
            Some(code * 16 + char::from(*digit).to_digit(16)?)
        })
    };
    let mut replaced: Option<Vec<u8>> = None;
    let mut position = 0;
    while let Some(offset) = json
        .get(position..)
        .and_then(|rest| rest.iter().position(|byte| *byte == b'\\'))
    {
        position += offset;
        match code_at(position) {
            // A complete surrogate pair is valid, so skip its second half too.
            Some(0xd800..=0xdbff)
                if matches!(code_at(position + ESCAPE_BYTES), Some(0xdc00..=0xdfff)) =>
            {
                position += ESCAPE_BYTES;
            }
            Some(0 | 0xd800..=0xdfff) => {
                let text = replaced.get_or_insert_with(|| json.to_vec());
                text[position..position + ESCAPE_BYTES].copy_from_slice(b"\\ufffd");
            }
            _ => {}
        }
        // The escaped character may be another backslash.
        position += 2;
    }
    replaced
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_escapes_that_jsonb_refuses_are_replaced() {
        for (json, expected) in [
            (r#""a\u0000\u0000""#, Some(r#""a\ufffd\ufffd""#)),
            (r#""\uD83D!\ude00\ud83d""#, Some(r#""\ufffd!\ufffd\ufffd""#)),
            (r#""\\\u0000""#, Some(r#""\\\ufffd""#)),
            (r#""\\u0000 \ud83d\ude00 \u00e9""#, None),
            (r"\u000", None),
            (r"\", None),
        ] {
            assert_eq!(
                storable(json.as_bytes()).as_deref(),
                expected.map(str::as_bytes),
                "{json}"
            );
        }
    }
}
