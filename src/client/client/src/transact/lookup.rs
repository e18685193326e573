//! Lookups in unique indexes within a transaction.
//!
//! Only nodes can extract the values of an index from a row. So a lookup sends the transaction's uncommitted rows along,
//! and receives the hashes of their values. Each row is sent once for each index, unless it is written again.

use std::collections::HashMap;

use bytes::Bytes;
use serde::Serialize;

use super::buffer::{BufferedWrite, apply_write};
use super::txn::Txn;
use crate::Row;
use crate::index::lookup::{request, stored_row};
use kvorum_definitions::index::limits::MAX_LOOKUP_ROWS_BYTES;
use kvorum_protocol::v1;
use kvorum_routing::calls::query::ActiveIndex;
use kvorum_routing::request::unexpected_reply;
use kvorum_types::{ErrorKind, KeyRange, Result};

/// The uncommitted rows that were sent to each index version (the index's id and the version's number), by key.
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
        let prefix = KeyRange::prefix(index.prefix);
        let writes = self.inner.buffer.lock().writes_in(&prefix);
        let mut own_rows = self.rows_after(&writes).await?;
        let (mut result, hashes) = self.send_with_rows(index.id, lookup, &own_rows).await?;

        // An uncommitted row with the value takes precedence over the stored one.
        let value = result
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
            return Ok(Some(own_rows.swap_remove(position)));
        }

        // The commit must check that the result is still valid. The reply is one of these:
        // - A key and a record: this row has the value, and must not change.
        // - Only a key: this row had the value earlier. It must not change, and the value must stay free.
        // - Neither: the value must stay free.
        let mut buffer = self.inner.buffer.lock();
        if !result.key.is_empty() {
            buffer.record_reads(std::slice::from_ref(&result.key))?;
        }
        if result.record.is_none() {
            buffer.record_absent_value(value)?;
        }

        // If the transaction has overwritten or deleted the stored row, the row no longer has the value. Otherwise, it
        // would have been found among `own_rows` above.
        let is_written = |row: &Row| {
            buffer.deleted().contains(&row.key) || writes.iter().any(|(key, _)| *key == row.key)
        };
        Ok(stored_row(result).filter(|row| !is_written(row)))
    }

    /// Returns the rows that result from the transaction's `writes`.
    async fn rows_after(&self, writes: &[(Bytes, BufferedWrite)]) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (key, write) in writes {
            let record = if write.needs_base() {
                self.get(key).await?
            } else {
                apply_write(key, Some(write), None)?
            };
            if let Some(record) = record {
                rows.push(Row {
                    key: key.clone(),
                    record,
                });
            }
        }
        Ok(rows)
    }

    /// Executes a lookup in the index version `id`. Returns its result, and the hashes of each of `rows`, in their order.
    ///
    /// Only the rows with unknown hashes are sent along. If they don't fit into one request, the lookup is repeated with
    /// the remaining ones.
    async fn send_with_rows(
        &self,
        id: (u64, u32),
        lookup: v1::UniqueLookup,
        rows: &[Row],
    ) -> Result<(v1::UniqueLookupResult, Vec<Bytes>)> {
        let mut hashes: Vec<Option<Bytes>> =
            rows.iter().map(|row| self.known_hashes(id, row)).collect();
        let connection = &self.inner.reader.client.connection;
        loop {
            let positions = next_positions(rows, &hashes);
            let mut request = lookup.clone();
            request.uncommitted = positions
                .iter()
                .map(|&position| v1::StoredRow {
                    key: rows[position].key.clone(),
                    value: rows[position].record.value.clone(),
                })
                .collect();
            let result = connection.lookup_in(id, request).await?;

            // The reply has the hashes in the order of the rows in the request.
            let mut received = result.uncommitted_hashes.iter();
            for position in positions {
                let row_hashes = received.next().ok_or_else(unexpected_reply)?;
                self.remember_hashes(id, &rows[position], row_hashes);
                hashes[position] = Some(row_hashes.clone());
            }

            if hashes.iter().all(Option::is_some) {
                return Ok((result, hashes.into_iter().flatten().collect()));
            }
        }
    }

    fn remember_hashes(&self, id: (u64, u32), row: &Row, hashes: &[u8]) {
        let hashed = HashedRow {
            value: row.record.value.clone(),
            hashes: Bytes::copy_from_slice(hashes),
        };
        let mut all = self.inner.hashed_rows.lock();
        all.entry(id).or_default().insert(row.key.clone(), hashed);
    }

    /// Returns the hashes from an earlier lookup, unless the row has been written again since then.
    fn known_hashes(&self, id: (u64, u32), row: &Row) -> Option<Bytes> {
        let all = self.inner.hashed_rows.lock();
        let known = all.get(&id)?.get(&row.key)?;
        (known.value == row.record.value).then(|| known.hashes.clone())
    }
}

/// Returns the positions of the first rows without hashes that fit into a request.
fn next_positions(rows: &[Row], hashes: &[Option<Bytes>]) -> Vec<usize> {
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
        next.push(position);
    }
    next
}
