//! Keys with a time to live, as etcd's clients see them.

use etcd_client::{Compare, CompareOp, Event, EventType, Txn, TxnOp, WatchOptions};
use kvorum::Result;
use kvorum::client::{Batch, Expiry};
use kvorum_types::Timestamp;

use super::{connect, next_response};
use crate::support::{Cluster, TIMEOUT};

/// Returns the events of all keys after a timestamp, with their previous values, up to the first that matches.
async fn events_until(
    cluster: &Cluster,
    after: Timestamp,
    is_last: impl Fn(&Event) -> bool,
) -> Vec<Event> {
    let start = after.0.cast_signed() + 1;
    let options = WatchOptions::new()
        .with_all_keys()
        .with_prev_key()
        .with_start_revision(start);
    let mut etcd = connect(&cluster.nodes[0].etcd).await;
    let mut watch = etcd.watch("", Some(options)).await.expect("watching");
    let mut events = Vec::new();
    while !events.iter().any(&is_last) {
        events.extend_from_slice(next_response(&mut watch).await.events());
    }
    events
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_key_is_absent_and_a_put_creates_it_again() -> Result<()> {
    let cluster = super::start(1, &[]).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let mut etcd = connect(&cluster.nodes[0].etcd).await;
    let past = Expiry::At {
        unix_ms: client.timestamp().await?.unix_ms() - 60_000,
    };
    let written_at = client.put_with_expiry("lock", "old", past).await?.commit_ts;

    assert_eq!(etcd.get("lock", None).await.expect("read").count(), 0);
    let is_free = Compare::create_revision("lock", CompareOp::Equal, 0);
    let lock = Txn::new()
        .when([is_free])
        .and_then([TxnOp::put("lock", "new", None)]);
    assert!(etcd.txn(lock).await.expect("executed").succeeded());

    let events = events_until(&cluster, written_at, |event| {
        event.event_type() == EventType::Put
    })
    .await;
    let put = events.last().expect("the put");
    assert_eq!(put.kv().map(|kv| kv.version()), Some(1));
    assert!(put.prev_kv().is_none(), "{put:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn expiries_have_previous_values_that_are_too_large_for_the_changelog() -> Result<()> {
    const VALUE_BYTES: usize = 1_000_000;
    let cluster = super::start(1, &[]).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let mut batch = Batch::new();
    for key in ["k1", "k2", "k3"] {
        batch =
            batch.then_put_with_expiry(key, vec![b'x'; VALUE_BYTES], Expiry::After { ttl_ms: 1 });
    }
    let written_at = client.batch(batch).await?.commit_ts;

    let events = events_until(&cluster, written_at, |event| {
        event.kv().is_some_and(|kv| kv.key() == b"k3")
    })
    .await;
    let sizes: Vec<_> = events
        .iter()
        .map(|event| event.prev_kv().map(|kv| kv.value().len()))
        .collect();
    assert_eq!(sizes, [Some(VALUE_BYTES); 3]);
    Ok(())
}
