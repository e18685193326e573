//! Lookups in unique indexes within a transaction.
//!
//! Only nodes can extract the values of an index from a row. So a lookup sends the transaction's uncommitted rows along,
//! and receives the hashes of their values. Each row is sent once for each index, unless it is written again.

use std::collections::HashMap;

use bytes::Bytes;
use serde::Serialize;

use super::buffer::apply_write;
use super::txn::Txn;
use crate::Row;
use crate::index::lookup::{request, stored_row};
use kvorum_definitions::index::limits::MAX_LOOKUP_ROWS_BYTES;
use kvorum_protocol::v1;
use kvorum_routing::calls::query::ActiveIndex;
use kvorum_routing::request::unexpected_reply;
use kvorum_types::{ErrorKind, KeyRange, Result};

/// The uncommitted rows that were sent to each index version, by key.
pub(super) type HashedRows = HashMap<(u64, u32), HashMap<Bytes, HashedRow>>;

pub(super) struct HashedRow {
    value: Bytes,
    /// The concatenated hashes of the row's unique values.
    hashes: Bytes,
}

impl Txn {
    /// Like [`Client::lookup`](crate::Client::lookup), at the start timestamp, and including the transaction's own writes.
    ///
    /// The transaction conflicts if the row changes before the commit or, if there is no row, if another key takes the
    /// value. A lookup counts as up to two read keys.
    ///
    /// # Errors
    /// As for [`Client::lookup`](crate::Client::lookup) and [`get`](Self::get). `TooOld` if the index was built after the
    /// start timestamp. The closure then runs again.
    pub async fn lookup(&self, index: &str, value: impl Serialize) -> Result<Option<Row>> {
        let mut lookup = request(value)?;
        let reader = &self.inner.reader;
        lookup.at_ts = self.start_ts().await?.0;
        let connection = &reader.client.connection;
        let found = connection
            .with_active_index(index, |index| self.lookup_in(index, lookup.clone()))
            .await;
        found.inspect_err(|error| {
            if error.kind == ErrorKind::TooOld {
                reader.hints.lock().restart = Some(error.clone());
            }
        })
    }

    async fn lookup_in(&self, index: ActiveIndex, lookup: v1::UniqueLookup) -> Result<Option<Row>> {
        // Compute the rows that the transaction has written under the index's prefix.
        let writes = self
            .inner
            .buffer
            .lock()
            .writes_in(&KeyRange::prefix(index.prefix));
        let mut own = Vec::new();
        for (key, write) in &writes {
            let record = if write.needs_base() {
                self.get(key).await?
            } else {
                apply_write(key, Some(write), None)?
            };
            if let Some(record) = record {
                own.push(Row {
                    key: key.clone(),
                    record,
                });
            }
        }

        // One of these rows takes precedence over the stored one.
        let (mut found, hashes) = self.send_with_rows(index.id, lookup, &own).await?;
        let value = found
            .value
            .take()
            .filter(|value| !value.hash.is_empty())
            .ok_or_else(unexpected_reply)?;
        let has_value = |hashes: &Bytes| {
            hashes
                .chunks(value.hash.len())
                .any(|hash| hash == &value.hash[..])
        };
        if let Some(position) = hashes.iter().position(has_value) {
            return Ok(Some(own.swap_remove(position)));
        }

        // The commit must check that the row is unchanged, or that the value is still free.
        let mut buffer = self.inner.buffer.lock();
        if !found.key.is_empty() {
            buffer.record_reads(std::slice::from_ref(&found.key))?;
        }
        if found.record.is_none() {
            buffer.record_absent_value(value)?;
        }

        // If the transaction has written the stored row, this row no longer has the value.
        let is_written = |row: &Row| writes.iter().any(|(key, _)| *key == row.key);
        Ok(stored_row(found).filter(|row| !is_written(row)))
    }

    /// Executes a lookup, and also returns the hashes of each row. Repeats it if the new rows don't fit into one request.
    async fn send_with_rows(
        &self,
        id: (u64, u32),
        lookup: v1::UniqueLookup,
        rows: &[Row],
    ) -> Result<(v1::UniqueLookupResult, Vec<Bytes>)> {
        let mut hashes: Vec<Option<Bytes>> =
            rows.iter().map(|row| self.known_hashes(id, row)).collect();
        loop {
            let (sent, uncommitted): (Vec<_>, Vec<_>) =
                next_rows(rows, &hashes).into_iter().unzip();
            let request = v1::UniqueLookup {
                uncommitted,
                ..lookup.clone()
            };
            let found = self
                .inner
                .reader
                .client
                .connection
                .lookup_in(id, request)
                .await?;
            for (number, position) in sent.into_iter().enumerate() {
                let row = &rows[position];
                let received = found
                    .uncommitted_hashes
                    .get(number)
                    .ok_or_else(unexpected_reply)?;
                let hashed = HashedRow {
                    value: row.record.value.clone(),
                    hashes: Bytes::copy_from_slice(received),
                };
                self.inner
                    .hashed_rows
                    .lock()
                    .entry(id)
                    .or_default()
                    .insert(row.key.clone(), hashed);
                hashes[position] = Some(received.clone());
            }

            if hashes.iter().all(Option::is_some) {
                return Ok((found, hashes.into_iter().flatten().collect()));
            }
        }
    }

    fn known_hashes(&self, id: (u64, u32), row: &Row) -> Option<Bytes> {
        let all = self.inner.hashed_rows.lock();
        let known = all.get(&id)?.get(&row.key)?;
        (known.value == row.record.value).then(|| known.hashes.clone())
    }
}

/// Returns the first rows without hashes that fit into a request, with their positions.
fn next_rows(rows: &[Row], hashes: &[Option<Bytes>]) -> Vec<(usize, v1::StoredRow)> {
    let mut next = Vec::new();
    let mut size_bytes = 0;
    for (position, row) in rows.iter().enumerate() {
        if hashes[position].is_some() {
            continue;
        }
        size_bytes += row.key.len() + row.record.value.len();
        if size_bytes > MAX_LOOKUP_ROWS_BYTES && !next.is_empty() {
            break;
        }
        next.push((
            position,
            v1::StoredRow {
                key: row.key.clone(),
                value: row.record.value.clone(),
            },
        ));
    }
    next
}
