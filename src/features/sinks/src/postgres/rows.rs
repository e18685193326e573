//! Writes events to the tables, and finds the rows that PostgreSQL refuses.
//!
//! A changed row is updated in place. Deleting and inserting it would also change whatever depends on it: the rows of
//! cascading foreign keys, the effects of triggers, and the columns that a user has added.

use std::collections::HashSet;

use itertools::Itertools;
use kvorum_client::sink::{SinkBatch, SinkEvent};
use kvorum_types::{Error, Result, printable};
use tokio_postgres::error::SqlState;

use super::columns::{EXACT_VALUE, TableColumns, expression, storable};
use super::connection::{Connection, REQUEST_TIMEOUT, get, refusal, within};
use super::layout::{FIXED_COLUMNS, Layout};
use super::schema;
use crate::key_text;

/// The effect of some events on one table.
#[derive(Clone, Default)]
struct TableChanges<'a> {
    deleted: Vec<String>,
    written: Vec<&'a SinkEvent>,
}

/// Why PostgreSQL has refused a row.
struct RowRefusal {
    reason: String,
    is_duplicate: bool,
}

/// Gives each key its last value. If this value is refused, the key has no row.
pub async fn write(
    connection: &Connection,
    layout: &Layout,
    batch: &SinkBatch<'_>,
    events: &[SinkEvent],
) -> Result<()> {
    for (table, changes) in layout.tables.iter().zip(group(layout, events)?) {
        if changes.deleted.is_empty() && changes.written.is_empty() {
            continue;
        }
        let table = table.quoted();
        // With this lock, nobody can add a column, a foreign key or a trigger until the commit.
        connection.run(&format!("LOCK TABLE {table} IN ROW EXCLUSIVE MODE")).await?;
        let writer =
            TableWriter { connection, columns: TableColumns::read(connection, &table).await?, table };
        if !changes.deleted.is_empty() {
            schema::check_no_cascade(connection, &writer.table).await?;
            writer.delete(&changes.deleted).await?;
        }
        for (event, refusal) in writer.write(&changes.written).await? {
            batch.refuse(event, &refusal.reason).await?;
        }
    }
    Ok(())
}

fn group<'a>(layout: &Layout, events: &'a [SinkEvent]) -> Result<Vec<TableChanges<'a>>> {
    let mut tables = vec![TableChanges::default(); layout.tables.len()];
    let mut changed: HashSet<&[u8]> = HashSet::new();
    for event in events.iter().rev() {
        let key = &event.change.key[..];
        if !changed.insert(key) {
            continue;
        }
        let no_table = || Error::invalid(format!("there is no table for the key {}", printable(key)));
        let table = &mut tables[layout.table_of(key).ok_or_else(no_table)?];
        if event.change.value.is_some() {
            table.written.push(event);
        } else {
            table.deleted.push(key_text(key));
        }
    }
    for table in &mut tables {
        table.written.reverse();
    }
    Ok(tables)
}

struct TableWriter<'a> {
    connection: &'a Connection,
    /// The quoted name.
    table: String,
    columns: TableColumns,
}

impl TableWriter<'_> {
    /// Returns the number of rows that existed.
    async fn delete(&self, keys: &[String]) -> Result<u64> {
        let statement = format!("DELETE FROM {} WHERE key = ANY($1)", self.table);
        within(REQUEST_TIMEOUT, self.connection.client.execute(&statement, &[&keys])).await
    }

    /// Writes rows, and returns those that are refused.
    async fn write<'e>(&self, rows: &[&'e SinkEvent]) -> Result<Vec<(&'e SinkEvent, RowRefusal)>> {
        let mut refused = self.write_accepted(rows).await?;
        // A row can take a unique value only after its previous owner has been updated.
        while refused.iter().any(|(_, refusal)| refusal.is_duplicate) {
            let rows: Vec<&SinkEvent> = refused.iter().rev().map(|(row, _)| *row).collect();
            refused = self.write_accepted(&rows).await?;
            if refused.len() == rows.len() {
                break;
            }
        }
        let Some((first, refusal)) = refused.first() else { return Ok(refused) };

        // A refused key must not keep its outdated row. And rows can only exchange unique values if they are inserted again.
        let keys: Vec<String> = refused.iter().map(|(row, _)| key_text(&row.change.key)).collect();
        if let Some(dependent) = self.find_dependent(&keys).await? {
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
        if self.delete(&keys).await? == 0 {
            return Ok(refused);
        }
        self.write_accepted(&refused.iter().map(|(row, _)| *row).collect_vec()).await
    }

    /// Describes something else that deleting the rows of these keys would change.
    async fn find_dependent(&self, keys: &[String]) -> Result<Option<String>> {
        // The bit 8 of a trigger's type stands for DELETE.
        let query = format!(
            "SELECT dependent FROM (
               SELECT format('the foreign key %s', conname) FROM pg_constraint
                WHERE confrelid = to_regclass($1) AND NOT (condeferrable AND confdeltype = 'a')
               UNION ALL SELECT format('the trigger %s', tgname) FROM pg_trigger
                WHERE tgrelid = to_regclass($1) AND NOT tgisinternal AND tgtype & 8 <> 0
               UNION ALL SELECT format('the column %s', attname) FROM pg_attribute
                WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
                  AND attname::text <> ALL($2::text[])
             ) AS found (dependent) WHERE EXISTS (SELECT FROM {} WHERE key = ANY($3))",
            self.table
        );
        let rows = self.connection.query(&query, &[&self.table, &self.column_names(), &keys]).await?;
        rows.first().map(|row| get(row, 0)).transpose()
    }

    fn column_names(&self) -> Vec<&str> {
        let fixed = FIXED_COLUMNS.iter().map(|(name, _)| *name);
        let typed = self.columns.typed.iter().map(|column| column.name.as_str());
        fixed.chain(self.columns.has_exact_value.then_some(EXACT_VALUE)).chain(typed).collect()
    }

    /// Writes the rows that PostgreSQL accepts, and finds the others by bisection.
    async fn write_accepted<'e>(&self, rows: &[&'e SinkEvent]) -> Result<Vec<(&'e SinkEvent, RowRefusal)>> {
        let mut refused = Vec::new();
        let mut pending = vec![rows];
        while let Some(rows) = pending.pop() {
            match (self.try_write(rows).await?, rows) {
                (None, _) => {}
                (Some(refusal), [row]) => refused.push((*row, refusal)),
                (Some(_), _) => pending.extend(rows.chunks(rows.len().div_ceil(2)).rev()),
            }
        }
        Ok(refused)
    }

    /// Writes all rows, or writes none and returns why one of them was refused.
    async fn try_write(&self, rows: &[&SinkEvent]) -> Result<Option<RowRefusal>> {
        if rows.is_empty() {
            return Ok(None);
        }
        self.connection.run("SAVEPOINT attempt").await?;
        let attempt = async {
            let Err(error) = self.upsert(rows).await else { return Ok(None) };
            let is_duplicate = error.code() == Some(&SqlState::UNIQUE_VIOLATION);
            refusal(&error).map(|reason| Some(RowRefusal { reason, is_duplicate })).ok_or(error)
        };
        let refusal = within(REQUEST_TIMEOUT, attempt).await?;
        let end = if refusal.is_some() { "ROLLBACK TO attempt; RELEASE attempt" } else { "RELEASE attempt" };
        self.connection.run(end).await?;
        Ok(refusal)
    }

    async fn upsert(&self, rows: &[&SinkEvent]) -> Result<u64, tokio_postgres::Error> {
        let keys: Vec<String> = rows.iter().map(|row| key_text(&row.change.key)).collect();
        let mut replaced = Vec::new();
        let mut timestamps = Vec::new();
        let mut key_bytes = Vec::new();
        for (SinkEvent { change, ts, .. }, key) in rows.iter().copied().zip(&keys) {
            replaced
                .push(change.value.as_deref().filter(|_| self.columns.has_exact_value).and_then(storable));
            timestamps.push(change.original_ts.unwrap_or(*ts).0.cast_signed());
            key_bytes.push((change.key != *key).then_some(&change.key[..]));
        }
        let values: Vec<&[u8]> =
            rows.iter().map(|row| row.change.value.as_deref().unwrap_or_default()).collect();
        let statement = self.upsert_statement(rows.iter().all(|row| row.snapshot));
        self.connection
            .client
            .execute(&statement, &[&keys, &values, &replaced, &timestamps, &key_bytes])
            .await
    }

    /// `are_new` means that the table has no row for any of the keys.
    fn upsert_statement(&self, are_new: bool) -> String {
        let table = &self.table;
        let names = self.column_names().iter().map(|name| format!("\"{name}\"")).collect_vec();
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
             ), changed AS (SELECT *{} FROM parsed)",
            typed.collect::<String>()
        );
        if are_new {
            return format!("{new} INSERT INTO {table} ({all}) SELECT {all} FROM changed");
        }
        // The first column is the key.
        let assignments = names[1..].iter().map(|name| format!("{name} = changed.{name}")).join(", ");
        format!(
            "{new}, updated AS (
               UPDATE {table} AS stored SET {assignments} FROM changed
                WHERE stored.key = changed.key AND stored.key = ANY($1) RETURNING stored.key
             ) INSERT INTO {table} ({all}) SELECT {all} FROM changed
                WHERE NOT EXISTS (SELECT FROM updated WHERE updated.key = changed.key)"
        )
    }
}
