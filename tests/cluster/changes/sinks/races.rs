//! Another client writes to the target cluster at each step of a sink's batch, and its row survives.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use kvorum::client::sink::{
    ClusterTarget, SinkBatch, SinkInfo, Target, TargetOptions, TargetState, async_trait,
};
use kvorum::client::{Batch, ScanOptions};
use kvorum::types::limits::MAX_TXN_KEYS;
use kvorum::{Client, Result};

use super::{NAME, Replica, put_all};
use crate::incidents::require;
use crate::support::{Cluster, TIMEOUT, eventually};

const CONTESTED: &str = "row/00007";
const FOREIGN_VALUE: i64 = -1;

/// Pauses the writes of a target after some replies, and meanwhile writes [`CONTESTED`].
struct Interrupted {
    target: ClusterTarget,
    other: Client,
    polls_left: usize,
    has_written: Arc<AtomicBool>,
}

#[async_trait]
impl Target for Interrupted {
    fn describe(&self) -> String {
        self.target.describe()
    }

    fn options(&self) -> TargetOptions {
        self.target.options()
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        self.target.open(sink).await
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        self.target.clear(batch).await
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let mut write = self.target.write(batch);
        if self.has_written.load(Ordering::SeqCst) {
            return write.await;
        }
        let until_pause = poll_fn(|context| {
            if self.polls_left == 0 {
                return Poll::Ready(None);
            }
            self.polls_left -= 1;
            write.as_mut().poll(context).map(Some)
        });
        if let Some(result) = until_pause.await {
            return result;
        }
        self.other.put(CONTESTED, FOREIGN_VALUE.to_string()).await?;
        self.has_written.store(true, Ordering::SeqCst);
        write.await
    }
}

fn keys(numbers: std::ops::Range<usize>) -> impl Iterator<Item = String> + Clone {
    numbers.map(|number| format!("row/{number:05}"))
}

/// Runs the sink with ever later pauses, until the foreign write comes too late to stop it.
async fn race(source: &Client, replica: &Replica) -> Result<()> {
    let other = replica.client();
    let address = replica.url().replace("kvorum://", "");
    let now = source.timestamp().await?;
    for polls_left in 0.. {
        let has_written = Arc::<AtomicBool>::default();
        let target = Interrupted {
            target: ClusterTarget::new(Client::builder().endpoints([&address]).deadline(TIMEOUT)),
            other: other.clone(),
            polls_left,
            has_written: has_written.clone(),
        };
        let sink = source.sink(NAME, Box::new(target)).start()?;
        let result = sink.wait_for(now, TIMEOUT).await;
        sink.stop().await;
        if has_written.load(Ordering::SeqCst) {
            assert_eq!(
                other.counter(CONTESTED).await?,
                FOREIGN_VALUE,
                "{polls_left}"
            );
        }
        let Err(error) = result else {
            assert!(polls_left > 0, "no write has stopped the sink");
            break;
        };
        assert!(error.message.contains(CONTESTED), "{error}");
        other.delete(CONTESTED).await?;
    }
    Ok(())
}

/// Returns a source with `count` rows, and its copy.
async fn copied(count: usize) -> (Cluster, Client, Replica) {
    let source = Cluster::start_single().await;
    let client = source.client().await.with_deadline(TIMEOUT);
    let replica = Replica::cluster().await;
    for first in (0..count).step_by(MAX_TXN_KEYS) {
        put_all(&client, keys(first..count.min(first + MAX_TXN_KEYS)), "1").await;
    }
    replica.sink(&source, "run --once", 0).await;
    (source, client, replica)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiry_deletes_no_foreign_row() -> Result<()> {
    let (source, client, replica) = copied(10).await;
    // The copies of these keys have no expiry yet.
    for key in keys(7..9) {
        client
            .put_with_expiry(key, "2", Duration::from_millis(1))
            .await?;
    }
    eventually("the keys are deleted", async || {
        let rows = client
            .scan(ScanOptions::all().with_expired())
            .collect_rows();
        require(
            rows.await.map_err(|error| error.message)?.len() == 8,
            "they exist".to_owned(),
        )
    })
    .await;
    race(&client, &replica).await?;
    replica.client().delete(CONTESTED).await?;
    replica.assert_equal(&source).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_large_transaction_overwrites_no_foreign_row() -> Result<()> {
    let (_source, client, replica) = copied(10).await;
    put_all(&client, keys(0..MAX_TXN_KEYS), "2").await;
    race(&client, &replica).await?;
    assert_eq!(replica.client().counter("row/00008").await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_deleted_range_deletes_no_foreign_row() -> Result<()> {
    let (_source, client, replica) = copied(MAX_TXN_KEYS + 1).await;
    client.delete_prefix("row/").await?;
    race(&client, &replica).await?;
    assert!(replica.rows().await.into_keys().all(|key| key == CONTESTED));
    Ok(())
}

async fn copy_deletion_of_expiring_keys(delete: impl AsyncFn(&Client) -> Result<()>) -> Result<()> {
    let (source, client, replica) = copied(0).await;
    // A key expires every 10 ms, for longer than the test waits.
    for first in (0..14_000).step_by(500) {
        let mut batch = Batch::new();
        for (number, key) in (first..).zip(keys(first..first + 500)) {
            let ttl = Duration::from_millis(2_000 + 10 * number as u64);
            batch = batch.then_put_with_expiry(key, "1", ttl);
        }
        client.batch(batch).await?;
    }
    replica.sink(&source, "run --once", 0).await;
    delete(&client).await?;
    let copy = replica.sink(&source, "run --once", 0);
    tokio::time::timeout(Duration::from_secs(60), copy)
        .await
        .expect("the range is deleted");
    assert_eq!(replica.rows().await.len(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_range_is_deleted_although_its_keys_keep_expiring() -> Result<()> {
    copy_deletion_of_expiring_keys(async |client| {
        let deleted = client.transact(async |txn| txn.delete_prefix("row/"));
        deleted.await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn batches_are_deleted_although_their_keys_keep_expiring() -> Result<()> {
    copy_deletion_of_expiring_keys(async |client| client.delete_prefix("row/").await.map(drop))
        .await
}
