//! Gives a workflow engine access to the rows of its shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::time::Instant;

use crate::host::{ShardStore, StoredPage};
use kvorum_client::Client;
use kvorum_memory::{CallMemory, FairTurns};
use kvorum_node::internal_rows::InternalRows;
use kvorum_node::requests::restore;
use kvorum_replica::replica::Replica;
use kvorum_types::{Direction, KeyRange, ReadAt, Record, Result, Timestamp, TxnWrite};

const TIMEOUT: Duration = Duration::from_secs(10);
/// A page of a history can have several MiB, and thousands of calls may want one at the same time.
const MAX_CONCURRENT_PAGES: usize = 8;

pub struct WorkflowStore {
    rows: InternalRows,
    client: Client,
    replica: Arc<Replica>,
    pages: FairTurns,
}

impl WorkflowStore {
    pub fn new(rows: InternalRows, client: Client, replica: Arc<Replica>) -> Self {
        Self { rows, client, replica, pages: FairTurns::new(MAX_CONCURRENT_PAGES) }
    }
}

#[tonic::async_trait]
impl ShardStore for WorkflowStore {
    async fn now(&self) -> Result<Timestamp> {
        self.rows.now().await
    }

    async fn read(&self, keys: &[Bytes], at: ReadAt) -> Result<(Timestamp, Vec<Option<Record>>)> {
        self.rows.read(keys, at, Instant::now() + TIMEOUT).await
    }

    async fn page(&self, range: KeyRange, at: Timestamp, max_rows: usize) -> Result<StoredPage> {
        let _turn = self.pages.acquire(&CallMemory::current()).await;
        let page = self
            .rows
            .page(range, Direction::Forward, ReadAt::Snapshot(at), max_rows, Instant::now() + TIMEOUT)
            .await?;
        Ok(StoredPage { rows: page.rows, next: page.next })
    }

    async fn commit(&self, start: Timestamp, reads: Vec<Bytes>, writes: Vec<TxnWrite>) -> Result<Timestamp> {
        self.rows.commit(start, reads, writes, Instant::now() + TIMEOUT).await
    }

    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, Bytes> {
        let mut changes = self.replica.group().replica().subscribe_to_keys(filter);
        futures::stream::poll_fn(move |context| changes.poll_recv(context)).map(|change| change.key).boxed()
    }

    async fn wait_for_restore(&self) {
        restore::subscribe_when_finished(&self.client, || ()).await;
    }
}
