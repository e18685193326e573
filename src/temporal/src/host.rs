//! What the engine needs from the node on which it runs.

use bytes::Bytes;
use futures::stream::BoxStream;

use kvorum_types::{KeyRange, ReadAt, Record, Result, Timestamp, TxnWrite};

pub struct StoredPage {
    pub rows: Vec<(Bytes, Record)>,
    /// The key at which the next page begins, or `None` if this page is the last one.
    pub next: Option<Bytes>,
}

/// The rows of the shard that an engine drives. Each call has a time limit of some seconds.
#[tonic::async_trait]
pub trait ShardStore: Send + Sync {
    /// Returns a new timestamp.
    async fn now(&self) -> Result<Timestamp>;

    /// Reads several keys at the same timestamp, and also returns this timestamp.
    async fn read(&self, keys: &[Bytes], at: ReadAt) -> Result<(Timestamp, Vec<Option<Record>>)>;

    /// Reads the first rows of a range: at most `max_rows`, and about 1 MiB.
    async fn page(&self, range: KeyRange, at: Timestamp, max_rows: usize) -> Result<StoredPage>;

    /// Commits a transaction. Fails with `Conflict` if one of the keys `reads` has changed after `start`.
    async fn commit(&self, start: Timestamp, reads: Vec<Bytes>, writes: Vec<TxnWrite>) -> Result<Timestamp>;

    /// Returns the keys that are written or deleted from now on, and for which `filter` is true. The stream ends if its
    /// reader falls too far behind.
    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, Bytes>;

    /// Waits until no backup is being restored.
    async fn wait_for_restore(&self);
}
