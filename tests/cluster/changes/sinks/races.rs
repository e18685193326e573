//! Another client writes to the target cluster at each step of a sink's batch, and its row survives. Expiries in the target
//! neither stall a batch nor divide it.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use kvorum::client::sink::{
    ClusterTarget, SinkBatch, SinkInfo, Target, TargetOptions, TargetState, async_trait,
};
use kvorum::client::{Batch, ChangeEvent, ScanOptions, Since, SubscribeOptions};
use kvorum::types::limits::MAX_TXN_KEYS;
use kvorum::{Client, Result};

use super::{NAME, Replica, put_all};
use crate::changes::read_until;
use crate::incidents::require;
use crate::support::{Cluster, Process, TIMEOUT, connect_client, eventually};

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

/// Copies a change of `count` keys while one of them expires in the copy every 10 ms. Returns the copy, and the number of
/// its transactions with other changes than expiries.
async fn copy_change_of_expiring_keys(
    count: usize,
    change: impl AsyncFn(&Client) -> Result<()>,
) -> Result<(Replica, usize)> {
    let (source, client, replica) = copied(0).await;
    for first in (0..count).step_by(500) {
        let mut batch = Batch::new();
        for (number, key) in (first..).zip(keys(first..first + 500)) {
            let ttl = Duration::from_millis(1 + 10 * number as u64);
            batch = batch.then_put_with_expiry(key, "1", ttl);
        }
        client.batch(batch).await?;
    }
    replica.sink(&source, "run --once", 0).await;
    let target = replica.client();
    let since = Since::Timestamp(target.timestamp().await?);
    change(&client).await?;
    let copy = replica.sink(&source, "run --once", 0);
    tokio::time::timeout(Duration::from_secs(60), copy)
        .await
        .expect("the change is copied");

    let mut changes = target.subscribe(SubscribeOptions::prefix("row/").since(since))?;
    let events = read_until(&mut changes, target.timestamp().await?).await;
    let copied = events.iter().filter(|delivery| match &delivery.event {
        ChangeEvent::Changes(txn) => txn.changes.iter().any(|change| !change.is_expiry()),
        _ => false,
    });
    let transactions = copied.count();
    drop(changes);
    Ok((replica, transactions))
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_extended_although_their_copies_keep_expiring() -> Result<()> {
    const COUNT: usize = 5_000;
    let (replica, transactions) = copy_change_of_expiring_keys(COUNT, async |client| {
        put_all(client, keys(0..COUNT), "2").await;
        Ok(())
    })
    .await?;
    assert_eq!(transactions, 1);
    assert_eq!(replica.sum().await, 2 * COUNT as i64);
    let last = replica.client().get("row/04999").await?;
    assert_eq!(
        last.map(|record| record.version),
        Some(2),
        "it has never expired"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_range_is_deleted_atomically_although_its_keys_keep_expiring() -> Result<()> {
    let (replica, transactions) = copy_change_of_expiring_keys(14_000, async |client| {
        let deleted = client.transact(async |txn| txn.delete_prefix("row/"));
        deleted.await.map(drop)
    })
    .await?;
    assert_eq!((replica.rows().await.len(), transactions), (0, 1));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn batches_are_deleted_although_their_keys_keep_expiring() -> Result<()> {
    let delete = async |client: &Client| client.delete_prefix("row/").await.map(drop);
    let (replica, _) = copy_change_of_expiring_keys(14_000, delete).await?;
    assert_eq!(replica.rows().await.len(), 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_without_overwrite_guards_gets_no_rows_until_it_is_upgraded() -> Result<()> {
    let source = Cluster::start_single().await;
    let client = source.client().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "target");
    node.start_with(&[("KVORUM_MAX_CLUSTER_VERSION", "4")]);
    node.wait_state("serving").await;

    let written = client.put("row/1", "1").await?.commit_ts;
    let builder = Client::builder().endpoints([&node.grpc]);
    let target = ClusterTarget::new(builder.deadline(Duration::from_secs(1)));
    let sink = client.sink(NAME, Box::new(target)).start()?;
    eventually("the sink names the version", async || {
        let error = format!("{:?}", sink.status().retry_error);
        require(error.contains("needs cluster version 5"), error)
    })
    .await;
    assert_eq!(connect_client([&node.grpc]).await.get("row/1").await?, None);

    node.kill();
    node.start();
    sink.wait_for(written, TIMEOUT).await?;
    assert_eq!(
        connect_client([&node.grpc]).await.counter("row/1").await?,
        1
    );
    sink.stop().await;
    Ok(())
}
