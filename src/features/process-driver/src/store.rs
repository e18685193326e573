//! The rows of the shard that a driver works on.
//!
//! Processes are spread over 256 *partitions* by their ids, and a shard holds a range of these. A *list* is a kind of row
//! that each partition has, such as its timers.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use crate::task_index::row_key;
use crate::tuning::DELETIONS_PER_TXN;
use kvorum_types::codec::keyspace::partition_prefix;
use kvorum_types::{KeyRange, ReadAt, Record, Result, Timestamp, TxnWrite};

pub type StoredRows = Vec<(Bytes, Record)>;

/// Each read and commit has a time limit of some seconds.
pub trait ShardStore: Send + Sync {
    /// Returns a new timestamp.
    fn now(&self) -> BoxFuture<'_, Result<Timestamp>>;

    /// Returns a timestamp that may be a few seconds old, but at which reads are cheap.
    fn recent(&self) -> BoxFuture<'_, Result<Timestamp>>;

    /// Reads several keys at the same timestamp, and also returns this timestamp.
    fn read<'a>(
        &'a self,
        keys: &'a [Bytes],
        at: ReadAt,
    ) -> BoxFuture<'a, Result<(Timestamp, Vec<Option<Record>>)>>;

    /// Reads the first rows of a range: at most `max_rows`, and about 1 MiB. Also returns the key at which the next page
    /// begins. A page without rows isn't necessarily the last one: it may have covered only deleted rows.
    fn page(
        &self,
        range: KeyRange,
        at: Timestamp,
        max_rows: usize,
    ) -> BoxFuture<'_, Result<(StoredRows, Option<Bytes>)>>;

    /// Commits a transaction. Fails with `Conflict` if one of the keys `reads` has changed after `start`.
    fn commit(
        &self,
        start: Timestamp,
        reads: Vec<Bytes>,
        writes: Vec<TxnWrite>,
    ) -> BoxFuture<'_, Result<Timestamp>>;

    /// Returns the keys that change from now on and match `filter`, each with true if it was deleted. The stream ends if
    /// its reader falls too far behind.
    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, (Bytes, bool)>;

    /// Whether a backup is being restored.
    fn is_restoring(&self) -> BoxFuture<'_, Result<bool>>;
}

impl dyn ShardStore {
    /// Returns the timestamp of the read, and the row with the first of `keys` that exists.
    pub async fn find(&self, keys: &[Bytes], at: ReadAt) -> Result<(Timestamp, Option<Record>)> {
        let (as_of, rows) = self.read(keys, at).await?;
        Ok((as_of, rows.into_iter().flatten().next()))
    }

    /// Reads the page that begins `range`, and removes it from `range`. Returns `None` after the last page.
    pub async fn next_page(
        &self,
        range: &mut Option<KeyRange>,
        at: Timestamp,
        max_rows: usize,
    ) -> Result<Option<StoredRows>> {
        let Some(rest) = range.take() else {
            return Ok(None);
        };
        let (rows, next) = self.page(rest.clone(), at, max_rows).await?;
        *range = next
            .filter(|next| rest.contains(next))
            .map(|next| KeyRange::new(next, rest.end));
        Ok(Some(rows))
    }

    /// Deletes the rows that `ranges` had at `at`, and `last_keys`. Many rows need several transactions, of which the last one
    /// deletes all `last_keys`. Each fails if one of the keys `guards` has changed after `at`.
    pub async fn delete(
        &self,
        ranges: &[KeyRange],
        last_keys: Vec<Bytes>,
        at: Timestamp,
        guards: &[Bytes],
    ) -> Result<()> {
        let mut writes = Vec::new();
        for range in ranges {
            let mut rest = Some(range.clone());
            while let Some(rows) = self
                .next_page(&mut rest, at, DELETIONS_PER_TXN - writes.len())
                .await?
            {
                writes.extend(rows.into_iter().map(|(key, _)| TxnWrite::Delete { key }));
                if writes.len() >= DELETIONS_PER_TXN {
                    self.commit(at, guards.to_vec(), std::mem::take(&mut writes))
                        .await?;
                }
            }
        }
        writes.extend(last_keys.into_iter().map(|key| TxnWrite::Delete { key }));
        if !writes.is_empty() {
            self.commit(at, guards.to_vec(), writes).await?;
        }
        Ok(())
    }
}

/// A shard that this node leads. After a split or a merge, new drivers take over.
#[derive(Clone)]
pub struct EngineShard {
    pub store: Arc<dyn ShardStore>,
    pub keys: KeyRange,
}

impl EngineShard {
    /// Returns the range of a list's rows in each partition.
    pub(crate) fn ranges(&self, list: &[u8]) -> Vec<KeyRange> {
        self.partitions()
            .map(|partition| KeyRange::prefix(row_key(partition as u8, list, &[])))
            .collect()
    }

    /// Returns the partitions of processes that this shard holds.
    pub fn partitions(&self) -> Range<u16> {
        let mut own =
            (0..=u8::MAX).filter(|partition| self.keys.contains(&partition_prefix(*partition, 0)));
        let Some(first) = own.next() else {
            return 0..0;
        };
        let last = own.next_back().unwrap_or(first);
        u16::from(first)..u16::from(last) + 1
    }
}
