//! Writes events to the tables, and finds the rows that PostgreSQL refuses.
//!
//! A changed row is updated in place. Deleting and inserting it would also change whatever depends on it: the rows of
//! cascading foreign keys, the effects of triggers, and the columns that a user has added.
//!
//! ```text
//! 1. keep only the last change of each key
//! 2. apply the deletions and writes; if PostgreSQL refuses a statement, halve its rows until the culprits are found
//! 3. repeat step 2 with the remaining changes while that makes progress
//! 4. delete the outdated rows of the refused keys, try those keys once more, and report the rest to the driver
//! ```
//!
//! A row is *refused* if PostgreSQL rejects its data, for example because of a constraint. This concerns only that row: the
//! other rows of the batch are still written. A row is *outdated* if the table still has the old value of a refused key.
//!
//! No statement changes a [foreign row](super::authorship). If one is in the way, the batch fails.

use std::collections::{BTreeSet, HashSet};

use itertools::Itertools;
use kvorum_client::sink::{ForeignRows, SinkBatch, SinkEvent};
use kvorum_types::{Error, Result, printable};
use tokio_postgres::error::SqlState;

use super::columns::{EXACT_VALUE, ROW_HASH, TableColumns, expression, storable};
use super::connection::{Connection, get};
use super::failure::RowRefusal;
use super::foreign_keys::ForeignKey;
use super::layout::{FIXED_COLUMNS, Layout, Table};
use super::{authorship, encoding};
use crate::key_text;

/// Bits of `pg_trigger.tgtype`.
const ON_INSERT: i16 = 4;
const ON_DELETE: i16 = 8;
const ON_UPDATE: i16 = 16;

/// The changes of one table that have not been applied yet.
#[derive(Clone, Default)]
struct TableChanges<'a> {
    deleted: Vec<String>,
    written: Vec<&'a SinkEvent>,
    /// Why the last attempt has not applied `deleted`.
    deletion_error: Option<Error>,
    /// Why the last attempt has not applied `written`.
    refused: Vec<RefusedRow<'a>>,
}

impl TableChanges<'_> {
    fn count(&self) -> usize {
        self.deleted.len() + self.written.len()
    }

    /// Returns whether another attempt could succeed after other rows have changed.
    fn depends_on_other_rows(&self) -> bool {
        !self.deleted.is_empty()
            || self.violates(&SqlState::UNIQUE_VIOLATION)
            || self.violates(&SqlState::EXCLUSION_VIOLATION)
            || self.violates(&SqlState::FOREIGN_KEY_VIOLATION)
    }

    fn violates(&self, code: &SqlState) -> bool {
        self.refused
            .iter()
            .any(|(_, refusal)| refusal.code == *code)
    }
}

type RefusedRow<'a> = (&'a SinkEvent, RowRefusal);

/// Gives each key its last value. If this value is refused, the key has no row.
pub async fn write(
    connection: &Connection,
    layout: &Layout,
    batch: &SinkBatch<'_>,
    events: &[SinkEvent],
) -> Result<()> {
    // A key that the database can't store has no row, so there is nothing to delete.
    let missing = encoding::missing_characters(connection, events).await?;
    let (changes, unstorable): (Vec<_>, Vec<_>) = last_changes(events)
        .into_iter()
        .partition(|event| is_storable(&event.change.key, &missing));
    for event in unstorable {
        if event.change.value.is_some() {
            let reason = format!(
                "the database's encoding {} lacks a character of the key",
                connection.encoding
            );
            batch.refuse(event, &reason).await?;
        }
    }

    let mut tables = Vec::new();
    for (table, changes) in layout.tables.iter().zip(group(layout, &changes)?) {
        if changes.count() > 0 {
            tables.push((TableWriter::lock(connection, layout, table).await?, changes));
        }
    }
    apply_in_valid_order(&mut tables).await?;
    for (writer, changes) in tables {
        for (event, refusal) in writer.replace_refused(changes).await? {
            batch.refuse(event, &refusal.reason).await?;
        }
    }
    Ok(())
}

/// Repeats the remaining changes while this makes progress. Constraints that can't be deferred need a certain order: a
/// customer is inserted before its orders and deleted after them, and a unique value is released before it is taken.
async fn apply_in_valid_order(tables: &mut [(TableWriter<'_>, TableChanges<'_>)]) -> Result<()> {
    loop {
        let mut has_progressed = false;
        for (writer, changes) in tables.iter_mut() {
            let before = changes.count();
            writer.delete_unreferenced(changes).await?;
            writer.write_remaining(changes).await?;
            if changes.count() < before {
                has_progressed = true;
            }
        }
        let is_worth_repeating = has_progressed
            && tables
                .iter()
                .any(|(_, changes)| changes.depends_on_other_rows());
        if !is_worth_repeating {
            break;
        }
    }

    // A refused write is only reported, but a deletion that is still blocked fails the batch.
    for (_, changes) in tables.iter_mut() {
        if let Some(error) = changes.deletion_error.take() {
            return Err(error);
        }
    }
    Ok(())
}

/// Returns the last change of each key, in the order of the events.
fn last_changes(events: &[SinkEvent]) -> Vec<&SinkEvent> {
    let mut changed: HashSet<&[u8]> = HashSet::new();
    let mut last: Vec<&SinkEvent> = events.iter().rev().collect();
    last.retain(|&event| changed.insert(&event.change.key));
    last.reverse();
    last
}

fn is_storable(key: &[u8], missing: &BTreeSet<char>) -> bool {
    missing.is_empty() || !key_text(key).contains(|character| missing.contains(&character))
}

/// Returns the changes of each table of the layout.
fn group<'a>(layout: &Layout, events: &[&'a SinkEvent]) -> Result<Vec<TableChanges<'a>>> {
    let mut tables = vec![TableChanges::default(); layout.tables.len()];
    for &event in events {
        let key = &event.change.key[..];
        let no_table =
            || Error::invalid(format!("there is no table for the key {}", printable(key)));
        let table = &mut tables[layout.table_of(key).ok_or_else(no_table)?];
        if event.change.value.is_some() {
            table.written.push(event);
        } else {
            table.deleted.push(key_text(key));
        }
    }
    Ok(tables)
}

fn keys_of(rows: &[&SinkEvent]) -> Vec<String> {
    rows.iter().map(|row| key_text(&row.change.key)).collect()
}

struct TableWriter<'a> {
    connection: &'a Connection,
    layout: &'a Layout,
    /// The quoted name.
    table: String,
    columns: TableColumns,
    foreign_keys: Vec<ForeignKey>,
}

impl<'a> TableWriter<'a> {
    /// Reads the definition of a table. Nobody can add a column, a foreign key or a trigger until the commit.
    async fn lock(connection: &'a Connection, layout: &'a Layout, table: &Table) -> Result<Self> {
        let name = table.quoted();
        connection
            .run(&format!("LOCK TABLE {name} IN ROW EXCLUSIVE MODE"))
            .await?;
        let columns = TableColumns::read(connection, &name, &layout.columns_of(table)).await?;
        let foreign_keys = ForeignKey::referencing(connection, &name).await?;
        Ok(Self {
            connection,
            layout,
            table: name,
            columns,
            foreign_keys,
        })
    }

    /// Deletes the rows that no foreign key references, and leaves the others in `changes`.
    ///
    /// Deleting a referenced row would fail, or would cascade to rows that a sink maintains, although their keys have not
    /// changed. The batch may also delete or change the referencing rows, so a later attempt can succeed.
    async fn delete_unreferenced(&self, changes: &mut TableChanges<'_>) -> Result<()> {
        if changes.deleted.is_empty() {
            return Ok(());
        }
        let mut unreferenced = std::mem::take(&mut changes.deleted);
        changes.deletion_error = None;
        for foreign_key in &self.foreign_keys {
            if !foreign_key.reacts_to_deletions {
                continue;
            }
            let referenced = foreign_key
                .referenced_rows(self.connection, &unreferenced)
                .await?;
            if let Some(key) = referenced.keys().next() {
                changes.deletion_error = Some(foreign_key.error("deleted", key));
            }
            unreferenced.retain(|key| !referenced.contains_key(key));
            changes.deleted.extend(referenced.into_keys());
        }
        self.delete(&unreferenced).await.map(drop)
    }

    /// Returns the number of rows that existed.
    async fn delete(&self, keys: &[String]) -> Result<u64> {
        let statement = format!(
            "DELETE FROM {} AS stored WHERE key = ANY($1) AND {}",
            self.table,
            authorship::may_change(self.layout)
        );
        let deleted_rows = self.connection.execute(&statement, &[&keys]).await?;
        if deleted_rows < keys.len() as u64 {
            self.check_not_foreign(keys).await?;
        }
        Ok(deleted_rows)
    }

    /// Fails if one of the keys has a foreign row.
    async fn check_not_foreign(&self, keys: &[String]) -> Result<()> {
        if keys.is_empty() {
            return Ok(());
        }
        let query = format!(
            "SELECT key FROM {} AS stored WHERE key = ANY($1) AND NOT {} ORDER BY key",
            self.table,
            authorship::may_change(self.layout)
        );
        let rows = self.connection.query(&query, &[&keys]).await?;
        let foreign: Vec<String> = rows.iter().map(|row| get(row, 0)).try_collect()?;
        ForeignRows::refuse(foreign.len() as u64, &foreign)
    }

    /// Writes the rows that PostgreSQL accepts, and leaves the others in `changes`.
    async fn write_remaining(&self, changes: &mut TableChanges<'_>) -> Result<()> {
        if changes.written.is_empty() {
            return Ok(());
        }

        // Note the referenced values, to check afterwards that no update has cascaded to other rows.
        let mut references = Vec::new();
        for foreign_key in &self.foreign_keys {
            if foreign_key.reacts_to_updates {
                let keys = keys_of(&changes.written);
                references.push((
                    foreign_key,
                    foreign_key.referenced_rows(self.connection, &keys).await?,
                ));
            }
        }

        changes.refused = self.write_accepted(&changes.written).await?;
        for (foreign_key, before) in references {
            foreign_key
                .check_unchanged(self.connection, &before)
                .await?;
        }

        // Retry the refused rows in reverse order. If each row can only be written after the next one, the original
        // order would write one row per attempt, while the reverse order writes them all in one.
        changes.written = changes.refused.iter().rev().map(|(row, _)| *row).collect();

        // A foreign row is not updated, so the insertion of its key is refused.
        self.check_not_foreign(&keys_of(&changes.written)).await
    }

    /// Deletes the outdated rows of refused keys, and tries to insert the new ones. Returns the rows that are still
    /// refused. Fails if the deletion would affect a foreign key, a trigger or a column that a user has added.
    ///
    /// A key whose update was refused still has its old value in the table, which must not stay there. Deleting these
    /// rows can also remove the obstacle: if two rows exchange unique values, neither can be updated first, but both
    /// can be inserted once their old rows are gone.
    async fn replace_refused<'e>(&self, changes: TableChanges<'e>) -> Result<Vec<RefusedRow<'e>>> {
        // Choose the kinds of triggers that forbid the replacement. The deletion always fires those for deletions.
        let mut operations = ON_DELETE;
        if changes.violates(&SqlState::UNIQUE_VIOLATION)
            || changes.violates(&SqlState::EXCLUSION_VIOLATION)
        {
            // The insertion may then succeed. It would fire the triggers for insertions, and skip those for updates.
            operations |= ON_INSERT | ON_UPDATE;
        }
        let refused = changes.refused;
        let Some((first, refusal)) = refused.first() else {
            return Ok(refused);
        };
        let keys = keys_of(&changes.written);
        if let Some(dependent) = self.find_dependent(&keys, operations).await? {
            return Err(Error::invalid(format!(
                "the table {} refuses the key {} at {}: {}. Its outdated row can't be removed, because that would affect \
                 {dependent}. Nothing was skipped. Change the table so that it accepts the row; if rows exchange unique \
                 values, make the constraint DEFERRABLE",
                self.table,
                printable(&first.change.key),
                first.ts,
                refusal.reason
            )));
        }

        // If no old row existed, the table is unchanged, and another attempt would be refused again.
        let deleted_rows = self.delete(&keys).await?;
        if deleted_rows == 0 {
            return Ok(refused);
        }
        self.write_accepted(&refused.iter().map(|(row, _)| *row).collect_vec())
            .await
    }

    /// Describes something else that deleting the rows of these keys would change. Only triggers for `operations` count.
    async fn find_dependent(&self, keys: &[String], operations: i16) -> Result<Option<String>> {
        let query = format!(
            "SELECT dependent FROM (
               SELECT format('the foreign key %s', conname) FROM pg_constraint
                WHERE confrelid = to_regclass($1) AND NOT (condeferrable AND confdeltype = 'a')
               UNION ALL SELECT format('the trigger %s', tgname) FROM pg_trigger
                WHERE tgrelid = to_regclass($1) AND NOT tgisinternal AND tgtype & {operations} <> 0
               UNION ALL SELECT format('the column %s', attname) FROM pg_attribute
                WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
                  AND attname::text <> ALL($2::text[])
             ) AS found (dependent) WHERE EXISTS (SELECT FROM {} WHERE key = ANY($3))",
            self.table
        );
        let rows = self
            .connection
            .query(&query, &[&self.table, &self.column_names(), &keys])
            .await?;
        rows.first().map(|row| get(row, 0)).transpose()
    }

    fn column_names(&self) -> Vec<&str> {
        let fixed = FIXED_COLUMNS.iter().map(|(name, _)| *name);
        let typed = self.columns.typed.iter().map(|column| column.name.as_str());
        fixed
            .chain(self.columns.has_exact_value.then_some(EXACT_VALUE))
            .chain([ROW_HASH])
            .chain(typed)
            .collect()
    }

    /// Writes the rows that PostgreSQL accepts, and finds the others by bisection.
    async fn write_accepted<'e>(&self, rows: &[&'e SinkEvent]) -> Result<Vec<RefusedRow<'e>>> {
        let mut refused = Vec::new();
        let mut pending = vec![rows];
        while let Some(rows) = pending.pop() {
            let Some(refusal) = self.try_write(rows).await? else {
                continue;
            };
            if let [row] = rows {
                refused.push((*row, refusal));
            } else {
                // `pending` is a stack, so the first half is tried first.
                let (first_half, second_half) = rows.split_at(rows.len().div_ceil(2));
                pending.push(second_half);
                pending.push(first_half);
            }
        }
        Ok(refused)
    }

    /// Writes all rows, or writes none and returns why one of them was refused.
    async fn try_write(&self, rows: &[&SinkEvent]) -> Result<Option<RowRefusal>> {
        if rows.is_empty() {
            return Ok(None);
        }
        let keys = keys_of(rows);

        // Each column is sent as an array with one element per row. Two of the arrays are usually all null:
        //
        // - `jsonb` refuses some valid JSON, such as the escape `\u0000`. For such a value, `replaced` has a copy without
        //   these escapes. The copy goes into the column `value`, and the original into the column `EXACT_VALUE`. If the
        //   table lacks that column, nothing is replaced, and PostgreSQL refuses the row.
        // - The column `key` is text. If this text differs from the bytes of the key, `key_bytes` has those bytes.
        let mut replaced = Vec::new();
        let mut timestamps = Vec::new();
        let mut key_bytes = Vec::new();
        for (SinkEvent { change, ts, .. }, key) in rows.iter().copied().zip(&keys) {
            if self.columns.has_exact_value {
                replaced.push(change.value.as_deref().and_then(storable));
            } else {
                replaced.push(None);
            }
            timestamps.push(change.original_ts.unwrap_or(*ts).0.cast_signed());
            key_bytes.push((change.key != *key).then_some(&change.key[..]));
        }
        let values: Vec<&[u8]> = rows
            .iter()
            .map(|row| row.change.value.as_deref().unwrap_or_default())
            .collect();
        let are_new = rows.iter().all(|row| row.snapshot);
        let statement = self.upsert_statement(are_new);
        let outcome = self
            .connection
            .attempt(
                &statement,
                &[&keys, &values, &replaced, &timestamps, &key_bytes],
            )
            .await?;
        Ok(outcome.err())
    }

    /// Returns a statement that updates the existing rows, and inserts the others. Its parameters are the five arrays of
    /// `try_write`. `are_new` means that the table has no row for any of the keys.
    fn upsert_statement(&self, are_new: bool) -> String {
        let table = &self.table;
        let names = self
            .column_names()
            .iter()
            .map(|name| format!("\"{name}\""))
            .collect_vec();
        let typed = self
            .columns
            .typed
            .iter()
            .map(|column| format!(", {} AS \"{}\"", expression(column), column.name));
        let all = names.join(", ");
        let new = format!(
            "WITH parsed AS MATERIALIZED (
               SELECT key, convert_from(coalesce(replaced, exact), 'UTF8')::jsonb AS value, commit_ts, key_bytes,
                      CASE WHEN replaced IS NOT NULL THEN exact END AS {EXACT_VALUE}
                 FROM unnest($1::text[], $2::bytea[], $3::bytea[], $4::bigint[], $5::bytea[])
                   AS input (key, exact, replaced, commit_ts, key_bytes)
             ), changed AS (SELECT *, {} AS {ROW_HASH}{} FROM parsed)",
            authorship::hash(self.layout, "parsed"),
            typed.collect::<String>()
        );
        if are_new {
            return format!("{new} INSERT INTO {table} ({all}) SELECT {all} FROM changed");
        }
        // The first column is the key.
        let assignments = names[1..]
            .iter()
            .map(|name| format!("{name} = changed.{name}"))
            .join(", ");
        let may_change = authorship::may_change(self.layout);
        format!(
            "{new}, updated AS (
               UPDATE {table} AS stored SET {assignments} FROM changed
                WHERE stored.key = changed.key AND stored.key = ANY($1) AND {may_change} RETURNING stored.key
             ) INSERT INTO {table} ({all}) SELECT {all} FROM changed
                WHERE NOT EXISTS (SELECT FROM updated WHERE updated.key = changed.key)"
        )
    }
}
