//! Writes events to the tables, and finds the rows that PostgreSQL refuses.

use std::collections::HashSet;
use std::pin::pin;

use bytes::{BufMut, Bytes};
use futures::SinkExt;
use itertools::Itertools;
use kvorum_client::sink::{SinkBatch, SinkEvent};
use kvorum_types::{Error, Result, printable};

use super::connection::{Connection, REQUEST_TIMEOUT, refusal, within};
use super::layout::{FIXED_COLUMNS, Layout};
use crate::key_text;

/// The signature of COPY's binary format, no flags, and no extension.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
const JSONB_VERSION: u8 = 1;
/// PostgreSQL stores the rows of one message while the next one is being encoded.
const ROWS_PER_MESSAGE: usize = 256;

/// The effect of some events on one table.
#[derive(Clone, Default)]
struct TableChanges<'a> {
    deleted: Vec<String>,
    inserted: Vec<&'a SinkEvent>,
}

/// Replaces the row of each key with the key's last value. If this value is refused, the key has no row.
pub async fn write(
    connection: &Connection,
    layout: &Layout,
    batch: &SinkBatch<'_>,
    events: &[SinkEvent],
) -> Result<()> {
    for (table, changes) in layout.tables.iter().zip(group(layout, events)?) {
        let table = table.quoted();
        if !changes.deleted.is_empty() {
            connection
                .query(&format!("DELETE FROM {table} WHERE key = ANY($1)"), &[&changes.deleted])
                .await?;
        }
        // If PostgreSQL refuses some rows, bisect them.
        let mut pending = vec![&changes.inserted[..]];
        while let Some(rows) = pending.pop() {
            match (try_copy(connection, &table, rows).await?, rows) {
                (None, _) => {}
                (Some(reason), [row]) => batch.refuse(row, &reason).await?,
                (Some(_), _) => pending.extend(rows.chunks(rows.len().div_ceil(2)).rev()),
            }
        }
    }
    Ok(())
}

fn group<'a>(layout: &Layout, events: &'a [SinkEvent]) -> Result<Vec<TableChanges<'a>>> {
    let mut tables = vec![TableChanges::default(); layout.tables.len()];
    let mut changed: HashSet<&[u8]> = HashSet::new();
    for event in events.iter().rev() {
        let key = &event.change.key[..];
        if changed.contains(key) {
            continue;
        }
        let no_table = || Error::invalid(format!("there is no table for the key {}", printable(key)));
        let table = &mut tables[layout.table_of(key).ok_or_else(no_table)?];
        // A row of the snapshot is the first event of its key.
        if !event.snapshot {
            changed.insert(key);
            table.deleted.push(key_text(key));
        }
        if event.change.value.is_some() {
            table.inserted.push(event);
        }
    }
    for table in &mut tables {
        table.inserted.reverse();
    }
    Ok(tables)
}

/// Inserts all rows, or inserts none and returns why one of them was refused.
async fn try_copy(connection: &Connection, table: &str, rows: &[&SinkEvent]) -> Result<Option<String>> {
    if rows.is_empty() {
        return Ok(None);
    }
    connection.run("SAVEPOINT attempt").await?;
    let attempt = async {
        copy(connection, table, rows)
            .await
            .map(|_| None)
            .or_else(|error| refusal(&error).map(Some).ok_or(error))
    };
    let reason = within(REQUEST_TIMEOUT, attempt).await?;
    connection
        .run(if reason.is_some() { "ROLLBACK TO attempt; RELEASE attempt" } else { "RELEASE attempt" })
        .await?;
    Ok(reason)
}

async fn copy(
    connection: &Connection,
    table: &str,
    rows: &[&SinkEvent],
) -> Result<u64, tokio_postgres::Error> {
    let columns = FIXED_COLUMNS.iter().map(|(name, _)| name).join(", ");
    let statement = format!("COPY {table} ({columns}) FROM STDIN (FORMAT binary)");
    let mut input = pin!(connection.client.copy_in(&statement).await?);
    input.feed(Bytes::from_static(COPY_HEADER)).await?;
    for rows in rows.chunks(ROWS_PER_MESSAGE) {
        input.feed(encode(rows)).await?;
    }
    input.feed(Bytes::from_static(&[0xff, 0xff])).await?;
    input.finish().await
}

fn encode(rows: &[&SinkEvent]) -> Bytes {
    let mut out = Vec::new();
    for SinkEvent { change, ts, .. } in rows {
        let key = key_text(&change.key);
        out.put_i16(FIXED_COLUMNS.len() as i16);
        put_field(&mut out, &[key.as_bytes()]);
        put_field(&mut out, &[&[JSONB_VERSION], change.value.as_deref().unwrap_or_default()]);
        put_field(&mut out, &[&change.original_ts.unwrap_or(*ts).0.to_be_bytes()]);
        if change.key == key {
            out.put_i32(-1); // NULL
        } else {
            put_field(&mut out, &[&change.key]);
        }
    }
    out.into()
}

fn put_field(out: &mut Vec<u8>, parts: &[&[u8]]) {
    out.put_i32(parts.iter().map(|part| part.len() as i32).sum());
    for part in parts {
        out.extend_from_slice(part);
    }
}
