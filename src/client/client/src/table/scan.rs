//! Decodes the rows of a scan.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::stream::{self, BoxStream, Stream, StreamExt};
use serde::de::DeserializeOwned;

use super::prefixed::PrefixedTable;
use crate::{Row, ScanOptions};
use kvorum_types::tuple::TupleKey;
use kvorum_types::{Error, Result};

/// A stream of the keys and values of a [`Table`](super::Table).
pub struct TableScan<K, V> {
    table: PrefixedTable<K, V>,
    rows: BoxStream<'static, Result<Row>>,
}

impl<K: TupleKey, V: DeserializeOwned> TableScan<K, V> {
    pub(super) fn new<R>(
        table: PrefixedTable<K, V>,
        options: ScanOptions,
        scan: impl FnOnce(ScanOptions) -> R,
    ) -> Self
    where
        R: Stream<Item = Result<Row>> + Send + 'static,
    {
        let checked = if options.keys_only {
            Err(Error::invalid(
                "a scan with `keys_only` has no values to decode: use `Client::scan` or `Txn::scan`, and \
                 `Table::decode_key`",
            ))
        } else {
            table.check_selection(&options)
        };
        let rows = match checked {
            Ok(()) => scan(options).boxed(),
            Err(error) => stream::iter([Err(error)]).boxed(),
        };
        Self { table, rows }
    }

    /// Returns the next key and value, or `None` at the end.
    ///
    /// # Errors
    /// `Corrupt` if a row doesn't have the table's types. The following rows can still be read.
    pub async fn next(&mut self) -> Option<Result<(K, V)>> {
        StreamExt::next(self).await
    }

    /// Collects the remaining rows in memory. Intended for scans that are known to be small.
    pub async fn collect_rows(self) -> Result<Vec<(K, V)>> {
        futures::TryStreamExt::try_collect(self).await
    }
}

impl<K: TupleKey, V: DeserializeOwned> Stream for TableScan<K, V> {
    type Item = Result<(K, V)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let decoded = match ready!(self.rows.poll_next_unpin(cx)) {
            Some(Ok(row)) => Some(self.table.decode_row(&row)),
            Some(Err(error)) => Some(Err(error)),
            None => None,
        };
        Poll::Ready(decoded)
    }
}
