//! Scans within a transaction: stored rows at the start timestamp, merged with the transaction's own writes.
//!
//! ```text
//! stored rows:   a=1  b=1  c=1  d=1
//! own writes:         b=2       delete d  e=5
//! result:        a=1  b=2  c=1            e=5
//! ```
//!
//! The stored rows in ranges that the transaction has deleted are not read.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};

use super::buffer::{self, BufferedWrite};
use super::txn::{ReadCheck, Txn, TxnInner};
use crate::kv::scan::RowBudget;
use crate::{Client, Row, ScanOptions};
use kvorum_types::{Error, KeyRange, Result, key_after};

/// A stream of the rows of a scan within a transaction, in order of their keys. Created by
/// [`Txn::scan`](super::Txn::scan). The stream ends after an error.
pub struct TxnScan {
    rows: Pin<Box<dyn Stream<Item = Result<Row>> + Send>>,
}

impl TxnScan {
    /// Returns the next row, or `None` at the end.
    pub async fn next(&mut self) -> Option<Result<Row>> {
        StreamExt::next(self).await
    }

    /// Collects the remaining rows in memory. Intended for scans that are known to be small.
    pub async fn collect_rows(self) -> Result<Vec<Row>> {
        futures::TryStreamExt::try_collect(self).await
    }
}

impl Stream for TxnScan {
    type Item = Result<Row>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.rows.as_mut().poll_next(cx)
    }
}

/// A scan with the transaction's writes at its beginning.
struct BegunScan {
    range: KeyRange,
    /// The scan's index in the buffer, under which the part of the range that was read is recorded. `None` if the
    /// scan is not validated.
    scan: Option<usize>,
    /// The parts of `range` that the transaction has not deleted, in the order of the scan.
    stored_parts: Vec<KeyRange>,
    merger: ScanMerger,
}

/// Registers a scan, and copies the transaction's writes in its range. Returns `None` if the range is empty.
fn begin(inner: &TxnInner, options: &ScanOptions, check: ReadCheck) -> Result<Option<BegunScan>> {
    if options.at.is_some() {
        return Err(Error::invalid(
            "a scan within a transaction reads at the transaction's start timestamp: leave `at` out, or use \
             `Client::snapshot` to read at another one",
        ));
    }

    let range = options.key_range()?;
    let mut buffer = inner.buffer.lock();
    buffer.check_open()?;
    let Some(range) = range else { return Ok(None) };

    let own = buffer.writes_in(&range);
    let own = if options.reverse {
        own.into_iter().rev().collect()
    } else {
        own.into()
    };
    let merger = ScanMerger {
        own,
        stored: None,
        reverse: options.reverse,
        keys_only: options.keys_only,
    };
    let mut stored_parts = buffer.deleted().remaining_parts(&range);
    if options.reverse {
        stored_parts.reverse();
    }
    let scan = (check == ReadCheck::Validated).then(|| buffer.begin_scan());
    Ok(Some(BegunScan {
        range,
        scan,
        stored_parts,
        merger,
    }))
}

fn rows(
    inner: Arc<TxnInner>,
    options: ScanOptions,
    check: ReadCheck,
) -> impl Stream<Item = Result<Row>> + Send {
    // Begin outside the stream, so that writes between this call and the first poll are not included.
    let begun = begin(&inner, &options, check);
    async_stream::try_stream! {
        let Some(BegunScan { range, scan, stored_parts, mut merger }) = begun? else { return };
        let check_open = || inner.buffer.lock().check_open();
        let record_scanned = |scanned: KeyRange| {
            if let Some(scan) = scan {
                inner.buffer.lock().record_scanned(scan, scanned);
            }
        };
        check_open()?;
        let at = inner.reader.start_ts().await?;

        // Read more stored rows than the limit, because each of the transaction's own writes can hide one.
        let wanted = options.limit_rows.map(|rows| rows.saturating_add(merger.own.len() as u64));
        let stored = ScanOptions { at: Some(at), limit_rows: wanted, limit_bytes: None, ..options.clone() };
        let mut stored = scan_parts(inner.reader.client.clone(), stored, stored_parts);
        let mut limits = RowBudget::new(&options);

        while limits.rows_left != Some(0) {
            if merger.stored.is_none() {
                merger.stored = stored.next().await.transpose()?;
            }
            // The transaction may have ended during the read. After its commit, the stored rows may already contain
            // its writes, and merging would apply an addition twice. So fail instead.
            check_open()?;
            if merger.own.is_empty() && merger.stored.is_none() {
                record_scanned(range.clone());
                break;
            }

            let Some(row) = merger.next_row()? else { continue };
            // Record the row even if it exceeds the byte limit and is not returned. The scan then ends
            // because of this row, so a change to the row must be a conflict.
            record_scanned(scanned_range(&range, &row.key, options.reverse));
            if !limits.admit(&row) {
                break;
            }
            yield row;
        }
    }
}

/// Scans one part after the other. The limits in `options` apply to each part.
fn scan_parts(
    client: Client,
    options: ScanOptions,
    parts: Vec<KeyRange>,
) -> impl Stream<Item = Result<Row>> + Send + Unpin {
    stream::iter(parts).flat_map(move |part| {
        client.scan(ScanOptions {
            start: part.start,
            end: part.end,
            ..options.clone()
        })
    })
}

/// Returns the part of a range that a scan has read so far. `last` is the last key that it has read.
fn scanned_range(range: &KeyRange, last: &Bytes, reverse: bool) -> KeyRange {
    if reverse {
        return KeyRange::new(last.clone(), range.end.clone());
    }
    KeyRange::new(range.start.clone(), Some(key_after(last)))
}

/// Merges the stored rows with the transaction's own writes, in the order of the scan. A write replaces the
/// stored row with the same key.
struct ScanMerger {
    /// The transaction's writes that have not been merged yet.
    own: VecDeque<(Bytes, BufferedWrite)>,
    /// The next stored row. The caller refills it before each call of `next_row`, so `None` then means that there are
    /// no more stored rows.
    stored: Option<Row>,
    reverse: bool,
    keys_only: bool,
}

impl ScanMerger {
    /// Returns the next row, or `None` if the transaction has deleted the next key.
    fn next_row(&mut self) -> Result<Option<Row>> {
        use std::cmp::Ordering;
        // `Less` means that the own write comes first, and `Greater` that the stored row does.
        let order = match (self.own.front(), &self.stored) {
            (None, _) => Ordering::Greater,
            (Some(_), None) => Ordering::Less,
            (Some((own, _)), Some(stored)) if self.reverse => stored.key.cmp(own),
            (Some((own, _)), Some(stored)) => own.cmp(&stored.key),
        };
        if order == Ordering::Greater {
            return Ok(self.stored.take());
        }
        let Some((key, mut write)) = self.own.pop_front() else {
            return Ok(None);
        };

        let base = if order == Ordering::Equal {
            self.stored.take()
        } else {
            None
        };
        match &mut write {
            // With `keys_only`, the stored rows are received without their values, so the sum can't be
            // computed. It isn't needed either, because the scan returns no values. So put an empty value.
            BufferedWrite::Add(..) if self.keys_only => {
                let expiry = base
                    .as_ref()
                    .map(|row| row.record.expiry)
                    .unwrap_or_default();
                write = BufferedWrite::Put(Bytes::new(), expiry);
            }
            BufferedWrite::Put(value, _) | BufferedWrite::LeasedPut(value, _) if self.keys_only => {
                value.clear()
            }
            _ => {}
        }
        let record = buffer::apply_write(&key, Some(&write), base.map(|row| row.record))?;
        Ok(record.map(|record| Row { key, record }))
    }
}

impl Txn {
    /// Scans a range of keys. The result includes the writes that the transaction had made when the scan
    /// began.
    ///
    /// The commit fails with a conflict if another transaction has inserted, changed or deleted a key in the
    /// part of the range that the scan has returned. Changes in the rest of the range don't matter.
    ///
    /// If the options are invalid or contain a timestamp, the stream yields only an error. Read it inside the
    /// transaction's closure: afterwards, it fails with `Invalid`.
    pub fn scan(&self, options: ScanOptions) -> TxnScan {
        self.scan_rows(options, ReadCheck::Validated)
    }

    pub(super) fn scan_rows(&self, options: ScanOptions, check: ReadCheck) -> TxnScan {
        TxnScan {
            rows: Box::pin(rows(Arc::clone(&self.inner), options, check)),
        }
    }
}
