//! In another cluster, the copy of a key lives as long as its lease in the source.

use std::time::Duration;

use kvorum::client::Expiry;
use kvorum::{Client, Result};

use super::{Replica, caught_up};
use crate::incidents::require;
use crate::leases::wait_for_keys;
use crate::support::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(3600);

async fn expiry_ms(client: &Client, key: &str) -> Option<u64> {
    let record = client.get(key).await.expect("read");
    record.expect("the key exists").expiry.unix_ms()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leased_key_is_extended_while_it_is_renewed_and_expires_without_the_source() -> Result<()>
{
    let mut source = Cluster::start_single().await;
    let client = source.client().await;
    let replica = Replica::cluster().await;
    let target = replica.client();
    let granted_ms = client.timestamp().await?.unix_ms();
    let long = client.leases().grant(LONG).await?.id;
    client.put_with_lease("long", "1", long).await?;
    client.put_with_expiry("session", "1", LONG).await?;
    let mut sink = replica.spawn_sink(&source, "2s");
    caught_up(&client).await;

    // The snapshot has the remaining time.
    let hour_ms = LONG.as_millis() as u64;
    let latest_ms = target.timestamp().await?.unix_ms() + hour_ms + 5_000;
    let copied_ms = expiry_ms(target, "long").await.expect("an expiry");
    assert!((granted_ms + hour_ms..=latest_ms).contains(&copied_ms));
    assert_eq!(
        expiry_ms(target, "session").await,
        expiry_ms(&client, "session").await
    );

    // A key from the stream outlives its first expiry without a gap. One that has left the lease is not extended.
    let short = client.leases().grant(Duration::from_secs(3)).await?.id;
    let holder = client.clone();
    let holding = tokio::spawn(async move { holder.leases().hold(short).await });
    client.put_with_lease("short", "1", short).await?;
    client.put_with_lease("left", "1", short).await?;
    client.put("left", "2").await?;
    caught_up(&client).await;
    let first = target.get("short").await?.expect("copied");
    eventually("the first expiry has passed", async || {
        let now = target.timestamp().await.map_err(|error| error.message)?;
        require(first.expiry.has_passed(now), "not yet")
    })
    .await;
    let extended = target.get("short").await?.expect("extended");
    assert_eq!(extended.create_ts, first.create_ts);
    assert_eq!(expiry_ms(target, "left").await, None);
    assert_eq!(target.get("long").await?.expect("copied").version, 1);
    replica.assert_equal(&source).await;

    // The next process brings back a key that has gone in the meantime.
    sink.kill().expect("killed");
    target.delete("short").await?;
    let output = replica.sink(&source, "verify", 1).await;
    assert!(output.starts_with("missing\tshort\n"), "{output}");
    replica.sink(&source, "run --once", 0).await;
    replica.assert_equal(&source).await;
    replica.sink(&source, "run --once --rebuild", 0).await;
    replica.assert_equal(&source).await;

    target.put_with_expiry("long", "1", Expiry::Never).await?;
    target.put_with_expiry("session", "1", 2 * LONG).await?;
    let output = replica.sink(&source, "verify", 1).await;
    assert!(
        output.starts_with("changed\tlong\nchanged\tsession\n"),
        "{output}"
    );

    source.kill(0);
    holding.abort();
    wait_for_keys(target, &["kvorum-sink/bank", "left", "long", "session"]).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_permanent_copies_of_version_1_get_the_time_of_their_leases() -> Result<()> {
    /// The bytes before the checkpoint, which version 1 doesn't write.
    const HEADER_BYTES: usize = 34;
    let source = Cluster::start_single().await;
    let client = source.client().await;
    let replica = Replica::cluster().await;
    let target = replica.client();
    let lease = client.leases().grant(LONG).await?.id;
    client.put_with_lease("lock", "1", lease).await?;
    client.put("plain", "1").await?;
    replica.sink(&source, "run --once", 0).await;
    let record = target.get("kvorum-sink/bank").await?.expect("a record");
    target.put("lock", "1").await?;
    target.put("own", "1").await?;
    let checkpoint = record.value.slice(HEADER_BYTES..);
    target.put("kvorum-sink/bank", checkpoint).await?;

    client.put("plain", "2").await?;
    replica.sink(&source, "run --once", 0).await;
    assert!(expiry_ms(target, "lock").await.is_some());
    assert_eq!(target.counter("plain").await?, 2);
    let output = replica.sink(&source, "run --once --rebuild", 2).await;
    assert!(output.contains("(1, such as \"own\")"), "{output}");

    // The stream doesn't change that row either.
    client.put("own", "2").await?;
    let output = replica.sink(&source, "run --once", 2).await;
    assert!(output.contains("(1, such as \"own\")"), "{output}");
    assert_eq!(target.counter("own").await?, 1);
    Ok(())
}
