//! Checks that the changelog is truncated even if a consumer is slow or has stopped, and that such a consumer
//! receives an error if it missed changes.

use std::time::Duration;

use bytes::Bytes;
use kvorum::ErrorKind;
use kvorum::client::{ChangeEvent, ScanOptions, Since, SubscribeOptions, Timestamp};
use tokio::time::Instant;

use super::read_until;
use crate::support::{Cluster, eventually};

const RETENTION: &str = "4s";
const WRITERS: u64 = 16;
const VALUE_BYTES: usize = 2000;

/// Writes for the duration `time`. Returns the number of writes.
async fn write_for(client: &kvorum::Client, time: Duration) -> u64 {
    let until = Instant::now() + time;
    let mut tasks = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        tasks.spawn(async move {
            let mut count = 0_u64;
            while Instant::now() < until {
                let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
                client
                    .put(super::key(writer * 3 + count % 3), value)
                    .await
                    .expect("writes");
                count += 1;
            }
            count
        });
    }
    tasks.join_all().await.into_iter().sum()
}

/// Counts the changes that are still available in the changelog. Returns an error if some of them are
/// truncated in the meantime.
async fn count_available(client: &kvorum::Client) -> kvorum::Result<usize> {
    let until = client.timestamp().await?;
    let mut stream = client.subscribe(SubscribeOptions::all().since(Since::Oldest))?;
    stream.request_progress(until);
    let mut count = 0;
    loop {
        match stream.recv().await?.event {
            ChangeEvent::Changes(_) => count += 1,
            ChangeEvent::Progress(ts) if ts >= until => return Ok(count),
            ChangeEvent::Progress(_) | ChangeEvent::Row(_) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn slow_consumers_do_not_delay_truncation() {
    let cluster = Cluster::start_with(3, 8, &[("KVORUM_CHANGELOG_RETENTION", RETENTION)]).await;
    let client = cluster.client().await;
    client.put(super::key(0), "first").await.expect("writes");
    // One consumer stops after its first event, and another one is slow.
    let options = SubscribeOptions::all().since(Since::Oldest);
    let stopped = client
        .consumers()
        .open("stopped", options.clone())
        .await
        .expect("opens");
    let first = stopped
        .subscribe()
        .expect("subscribed")
        .recv()
        .await
        .expect("an event");
    stopped
        .acknowledge(&first.cursor())
        .await
        .expect("acknowledged");
    let slow = client
        .consumers()
        .open("slow", options.clone())
        .await
        .expect("opens");
    let slow_task = tokio::spawn(async move {
        let mut stream = slow.subscribe().expect("subscribed");
        loop {
            match stream.recv().await {
                Ok(delivery) => slow
                    .acknowledge(&delivery.cursor())
                    .await
                    .expect("acknowledged"),
                Err(error) => return error,
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let written = write_for(&client, Duration::from_secs(15)).await;
    let available_count = eventually("the available changes are counted", async || {
        count_available(&client)
            .await
            .map_err(|error| error.to_string())
    });
    let available_count = available_count.await as u64;
    println!("{available_count} of {written} changes are available");
    // Changes are kept for only a little more than four seconds, and the writes took 15 seconds. Less than
    // half of the changes must therefore be available.
    assert!(
        available_count < written / 2,
        "changes are kept for the slow consumers"
    );
    let error = slow_task.await.expect("no panic");
    assert_eq!(
        (error.kind, error.oldest.is_some()),
        (ErrorKind::TooOld, true),
        "{error}"
    );
    let stopped_again = client
        .consumers()
        .open("stopped", options.clone())
        .await
        .expect("opens");
    let error = stopped_again
        .subscribe()
        .expect("subscribed")
        .recv()
        .await
        .expect_err("the changes are truncated");
    let oldest = error.oldest.expect("the oldest available timestamp");
    assert_eq!(error.kind, ErrorKind::TooOld, "{error}");
    assert!(oldest > Timestamp::ZERO);
    eventually("both consumers are listed as truncated", async || {
        let consumers = client
            .consumers()
            .list()
            .all()
            .await
            .map_err(|error| error.to_string())?;
        if consumers.iter().all(|consumer| consumer.truncated) {
            Ok(())
        } else {
            Err(format!("{consumers:?}"))
        }
    })
    .await;
    // The documented recovery: a scan, and then the changes after it.
    let consumer = client
        .consumers()
        .reset("stopped", options.since(Since::Scan))
        .await
        .expect("opens");
    let mut stream = consumer.subscribe().expect("subscribed");
    let until = client.timestamp().await.expect("a timestamp");
    let rows = read_until(&mut stream, until).await;
    let found = rows
        .iter()
        .filter(|delivery| matches!(delivery.event, ChangeEvent::Row(_)))
        .count();
    let stored = client
        .scan(ScanOptions::all().at(until))
        .collect_rows()
        .await
        .expect("reads")
        .len();
    assert_eq!(found, stored);
    consumer
        .acknowledge(&rows.last().expect("progress").cursor())
        .await
        .expect("acknowledged");
    let written = client.put("after", "all").await.expect("writes");
    loop {
        if let ChangeEvent::Changes(changes) = stream.recv().await.expect("an event").event {
            assert_eq!(
                (changes.commit_ts, &changes.changes[0].key[..]),
                (written.commit_ts, &b"after"[..])
            );
            break;
        }
    }
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_changelog_is_truncated_by_size() {
    let cluster = Cluster::start_with(
        3,
        1,
        &[
            ("KVORUM_CHANGELOG_MIB", "1"),
            ("KVORUM_CHANGELOG_RETENTION", "20s"),
        ],
    )
    .await;
    let client = cluster.client().await;
    let first_ts = client
        .put(super::key(0), "first")
        .await
        .expect("writes")
        .commit_ts;
    write_for(&client, Duration::from_secs(6)).await;
    eventually("the changelog is truncated", async || {
        // The retention time has not passed yet, so the changelog was truncated because of its size.
        match client
            .connection()
            .count_changes_after(&[kvorum::types::KeyRange::all()], first_ts.prev())
            .await
        {
            Err(error) if error.oldest.is_some() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let max_changes = 1024 * 1024 / VALUE_BYTES;
    eventually(
        "the changelog is within its size limit",
        async || match count_available(&client).await {
            Ok(kept) if kept <= max_changes => Ok(()),
            Err(error) => Err(error.to_string()),
            Ok(kept) => Err(format!(
                "{kept} changes of {VALUE_BYTES} bytes are kept, over the limit of {max_changes}"
            )),
        },
    )
    .await;
}
