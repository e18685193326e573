//! The driver's contract with targets, with failures at chosen moments.

use std::sync::Arc;

use bytes::Bytes;
use kvorum::client::ScanOptions;
use kvorum::client::sink::{
    ClusterTarget, SinkBatch, SinkInfo, SinkState, Target, TargetOptions, TargetState, async_trait,
};
use kvorum::{Client, Error, ErrorKind, Result};
use parking_lot::Mutex;

use super::{NAME, put_all, reported, rows, second_cluster};
use crate::changes::key;
use crate::incidents::require;
use crate::support::{Cluster, TIMEOUT, eventually};

/// An untracked target that records ids and keys. It fails after it has received more than `capacity` messages.
struct Recorder {
    received: Arc<Mutex<Vec<(String, Bytes)>>>,
    capacity: usize,
}

#[async_trait]
impl Target for Recorder {
    fn describe(&self) -> String {
        "recorder".to_owned()
    }

    fn options(&self) -> TargetOptions {
        TargetOptions {
            batch_events: 1,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, _: &SinkInfo) -> Result<TargetState> {
        Ok(TargetState::Untracked)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        while let Some(events) = batch.next_events().await? {
            self.received.lock().extend(
                events
                    .into_iter()
                    .map(|event| (event.id(), event.change.key)),
            );
        }
        if self.received.lock().len() > self.capacity {
            Err(Error::unavailable("full"))
        } else {
            Ok(())
        }
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        self.received.lock().push((batch.id(), "clear".into()));
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_continues_the_snapshot_with_the_same_ids() -> Result<()> {
    let source = Cluster::start(1, 2).await;
    let client = source.client().await;
    let received = Arc::default();
    put_all(&client, ["a", "b", "y", "z"].iter(), "1").await;
    let start = |capacity| {
        let target = Recorder {
            received: Arc::clone(&received),
            capacity,
        };
        client
            .sink(NAME, Box::new(target))
            .takeover_after(2 * TIMEOUT)
            .start()
    };
    let first = start(2)?;
    let report = reported(&client, SinkState::Retrying).await;
    assert_eq!(
        (report.snapshot_rows, report.error),
        (2, Some(Error::unavailable("full")))
    );
    let second = start(usize::MAX)?;
    eventually("the second one waits", async || {
        require(second.status().state == SinkState::Standby, "not yet")
    })
    .await;
    client.delete("z").await?;
    first.stop().await;
    second.wait_for(client.timestamp().await?, TIMEOUT).await?;
    let mut received = received.lock().clone();
    assert_eq!(received[2], received[3], "the failed row is repeated");
    received.dedup();
    assert_eq!(
        received.into_iter().map(|(_, key)| key).collect::<Vec<_>>(),
        ["a", "b", "y", "z", "z"]
    );
    Ok(())
}

/// A target that sends each write twice, and loses the replies.
struct Unreliable(ClusterTarget);

#[async_trait]
impl Target for Unreliable {
    fn describe(&self) -> String {
        self.0.describe()
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        self.0.open(sink).await
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        self.0.write(batch).await?;
        assert_eq!(
            self.0
                .write(batch)
                .await
                .expect_err("an outdated write")
                .kind,
            ErrorKind::Conflict
        );
        assert_eq!(
            self.0
                .clear(batch)
                .await
                .expect_err("an outdated deletion")
                .kind,
            ErrorKind::Conflict
        );
        Err(Error::undetermined("the reply was lost"))
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        self.0.clear(batch).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_writes_and_lost_replies_take_effect_once() -> Result<()> {
    let source = Cluster::start(1, 2).await;
    let copy = second_cluster().await;
    let client = source.client().await;
    let target = copy.client().await;
    put_all(&client, (0..2).map(key), "1").await;
    let unreliable = Unreliable(ClusterTarget::new(
        Client::builder().endpoints(copy.endpoints()),
    ));
    let now = client.timestamp().await?;
    let sink = client.sink(NAME, Box::new(unreliable)).start()?;
    sink.wait_for(now, TIMEOUT).await?;
    assert_eq!(rows(&target).await, rows(&client).await);
    let copied = target
        .scan(ScanOptions::range("0", "9"))
        .collect_rows()
        .await?;
    assert_eq!(
        copied
            .iter()
            .map(|row| row.record.version)
            .collect::<Vec<_>>(),
        [1, 1]
    );
    Ok(())
}
