//! The changelog never shows two rows with the same unique value, although expired rows are deleted late.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{Batch, ChangeEvent, Expiry, IndexKind, IndexSpec, Since, SubscribeOptions};
use kvorum::types::Timestamp;
use kvorum::{Client, Result};

use super::{Replica, caught_up, put_all};
use crate::changes::read_until;
use crate::support::{Cluster, TIMEOUT};

async fn create_index(client: &Client, name: &str) -> Result<()> {
    let spec = IndexSpec::new(name, IndexKind::Unique).on("number=$");
    client.indexes().ensure(spec).await.map(drop)
}

async fn past(client: &Client) -> Result<Expiry> {
    let unix_ms = client.timestamp().await?.unix_ms() - 60_000;
    Ok(Expiry::At { unix_ms })
}

fn is_unique(rows: &BTreeMap<Bytes, Bytes>) -> bool {
    rows.values().collect::<BTreeSet<_>>().len() == rows.len()
}

/// Replays the changelog after `start`, and checks each state from `unique_at` on. Returns the last one.
async fn replay(
    client: &Client,
    start: Timestamp,
    unique_at: Timestamp,
) -> Result<BTreeMap<Bytes, Bytes>> {
    let mut changes = client.subscribe(SubscribeOptions::all().since(Since::Timestamp(start)))?;
    let mut rows = BTreeMap::new();
    for delivery in read_until(&mut changes, client.timestamp().await?).await {
        let ChangeEvent::Changes(txn) = delivery.event else {
            continue;
        };
        let ts = txn.commit_ts;
        assert!(ts < unique_at || is_unique(&rows), "before {ts}: {rows:?}");
        for change in txn.changes {
            match change.value {
                Some(value) => rows.insert(change.key, value),
                None => rows.remove(&change.key),
            };
        }
    }
    assert!(is_unique(&rows), "{rows:?}");
    Ok(rows)
}

/// Passes the values 1 to 7 from rows that end to the rows `a1` to `a7`, which are in another shard.
async fn take_over_values(client: &Client) -> Result<()> {
    let ttl = Duration::from_millis(50);
    for number in 1..=4 {
        let value = number.to_string();
        let old = client
            .put_with_expiry(format!("z{number}"), value.clone(), ttl)
            .await?;
        let expiry = Expiry::from(ttl).fixed(old.commit_ts);
        while !expiry.has_passed(client.timestamp().await?) {
            tokio::time::sleep(ttl / 5).await;
        }
        match number {
            1 => drop(client.put("a1", value).await?),
            2 => drop(client.add("a2", 2).await?),
            3 => drop(client.batch(Batch::new().then_put("a3", value)).await?),
            _ => put_all(client, ["a4"].iter(), "4").await,
        }
    }

    // A sink or an import can write rows that have already expired.
    let past = past(client).await?;
    client.put("a5", "5").await?;
    client.put_with_expiry("z5", "5", past).await?;
    let both = Batch::new()
        .then_put_with_expiry("06", "6", past)
        .then_put("a6", "6");
    client.batch(both).await?;

    // The key of a lease has its value until it is deleted.
    let lease = client.leases().grant(Duration::from_secs(1)).await?.id;
    client.put_with_lease("z7", "7", lease).await?;
    while let Err(error) = client.put("a7", "7").await {
        assert!(error.is_duplicate(), "{error}");
        tokio::time::sleep(ttl).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_changelog_has_no_duplicates_of_expired_rows() -> Result<()> {
    const ROWS: usize = 50;
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let start = client.timestamp().await?;

    // While the index is built, expired duplicates of the existing rows keep appearing.
    let values = (100..100 + ROWS).map(|number| number.to_string());
    let rows = values.clone().fold(Batch::new(), |batch, value| {
        batch.then_put(format!("m{value}"), value)
    });
    client.batch(rows).await?;
    let past = past(&client).await?;
    let write_expired = async || -> Result<!> {
        loop {
            for value in values.clone() {
                client
                    .put_with_expiry(format!("x{value}"), value, past)
                    .await?;
            }
        }
    };
    tokio::select! {
        Err(error) = write_expired() => return Err(error),
        built = create_index(&client, "first") => built?,
    }
    let ready_at = client.timestamp().await?;

    // Both indexes find the same expired owners.
    create_index(&client, "second").await?;
    take_over_values(&client).await?;
    assert_eq!(replay(&client, start, ready_at).await?.len(), ROWS + 7);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL: run scripts/test"]
async fn postgres_accepts_all_rows_with_the_same_unique_constraint() -> Result<()> {
    let source = Cluster::start(1, 4).await;
    let client = source.client().await.with_deadline(TIMEOUT);
    let replica = Replica::postgres().await;
    let Replica::Postgres(server) = &replica else {
        unreachable!()
    };
    create_index(&client, "numbers").await?;
    let _sink = replica.spawn_sink(&source, "1m");
    caught_up(&client).await;
    let constraint = "ALTER TABLE bank ADD UNIQUE (value)";
    server.sql(constraint).await.expect("added");

    take_over_values(&client).await?;
    caught_up(&client).await;
    assert_eq!(replica.rows().await.len(), 7);
    replica.assert_equal(&source).await;
    Ok(())
}
