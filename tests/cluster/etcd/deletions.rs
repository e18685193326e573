//! Deletions of large ranges, and transactions whose keys other clients keep writing.

use std::sync::atomic::{AtomicBool, Ordering};

use etcd_client::{
    Compare, CompareOp, DeleteOptions, EventType, GetOptions, PutOptions, Txn, TxnOp,
    TxnOpResponse, WatchOptions,
};
use futures::future::join_all;
use kvorum::client::{ChangeEvent, IndexKind, IndexSpec, Since, SubscribeOptions};

use super::{connect, next_response, revision, start};
use crate::support::{Cluster, TIMEOUT, eventually};

/// Writes keys between `l` and `n`, half of them into each shard.
async fn fill(cluster: &Cluster, keys: usize) {
    let client = cluster.client().await;
    for first in (0..keys).step_by(2000) {
        let key =
            |number: usize| format!("{}/{number:07}", if number < keys / 2 { "l" } else { "m" });
        let put = client.transact(async |txn| {
            (first..keys.min(first + 2000))
                .try_for_each(|number| txn.put(key(number), r#"{"n":1}"#))
        });
        put.await.expect("written");
    }
}

fn all() -> GetOptions {
    GetOptions::new().with_range("n")
}

fn delete_all() -> DeleteOptions {
    DeleteOptions::new().with_range("n")
}

/// Runs `work` while four clients keep writing between `l` and `n`. Two of them use a lease, and therefore take locks.
async fn under_writers<T>(address: &str, work: impl Future<Output = T>) -> T {
    let mut client = connect(address).await;
    let is_done = &AtomicBool::new(false);
    let lease = client.lease_grant(3600, None).await.expect("granted").id();
    let writers = [("l/a", 0), ("l/b", lease), ("m/a", 0), ("m/b", lease)].map(|(key, lease)| {
        let mut client = client.clone();
        async move {
            while !is_done.load(Ordering::Relaxed) {
                // On a slow machine, a put can time out while it waits for a deletion.
                if let Err(error) = client
                    .put(key, r#"{"n":2}"#, Some(PutOptions::new().with_lease(lease)))
                    .await
                {
                    assert!(error.to_string().contains("timed out"), "{error}");
                }
            }
        }
    });
    let work = async {
        let result = work.await;
        is_done.store(true, Ordering::Relaxed);
        result
    };
    tokio::join!(join_all(writers), work).1
}

/// Deletes the keys of [`fill`] under writers, and checks reads, watchers and subscribers.
async fn delete_and_check(cluster: &Cluster, keys: usize) {
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let native = cluster.client().await;
    let options = WatchOptions::new()
        .with_range("n")
        .with_filters([etcd_client::WatchFilterType::NoPut]);
    let mut watches = client.watch_client().max_decoding_message_size(usize::MAX);
    let live = watches
        .watch("l", Some(options.clone().with_prev_key()))
        .await
        .expect("watching");
    let mut streams = vec![(live, true)];
    assert!(next_response(&mut streams[0].0).await.created());
    let deleted = under_writers(
        &cluster.nodes[0].etcd,
        client.delete("l", Some(delete_all())),
    )
    .await
    .expect("deleted");
    let at = revision(deleted.header());
    let count = deleted.deleted();
    assert!((keys..=keys + 4).contains(&(count as usize)), "{count}");
    for (at, expected) in [(at - 1, count), (at, 0)] {
        let found = client
            .get("l", Some(all().with_count_only().with_revision(at)))
            .await
            .expect("counted");
        assert_eq!(found.count(), expected);
    }

    let late = watches
        .watch("l", Some(options.with_start_revision(at).with_fragment()))
        .await;
    streams.push((late.expect("watching"), false));
    for (mut stream, is_one_response) in streams {
        let mut seen: Vec<Vec<u8>> = Vec::new();
        while seen.len() < count as usize {
            let response = next_response(&mut stream).await;
            assert!(!response.canceled(), "{}", response.cancel_reason());
            for event in response.events() {
                let kv = event.kv().expect("a key");
                assert_eq!(
                    (
                        event.event_type(),
                        kv.mod_revision(),
                        event.prev_kv().is_some()
                    ),
                    (EventType::Delete, at, is_one_response)
                );
                seen.push(kv.key().to_vec());
            }
            assert!(!is_one_response || seen.len() == count as usize);
        }
        assert!(seen.len() == count as usize && seen.is_sorted_by(|a, b| a < b));
    }

    let before = kvorum::types::Timestamp(at as u64 - 1);
    let mut changes = native
        .subscribe(SubscribeOptions::all().since(Since::Timestamp(before)))
        .expect("valid");
    let first = loop {
        let delivery = tokio::time::timeout(TIMEOUT, changes.recv())
            .await
            .expect("in time");
        if let ChangeEvent::Changes(first) = delivery.expect("an event").event {
            break first;
        }
    };
    assert_eq!(
        (first.commit_ts.prev(), first.changes.len()),
        (before, count as usize)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_range_with_more_keys_than_a_transaction_is_deleted_at_one_revision() {
    let cluster = start(1, &[]).await;
    fill(&cluster, 20_200).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client
        .indexes()
        .ensure(
            IndexSpec::new("n", IndexKind::Value)
                .prefix("l/0")
                .on("$.n"),
        )
        .await
        .expect("built");
    delete_and_check(&cluster, 20_200).await;
    eventually("the index is empty", async || {
        let page = client
            .query("n")
            .page()
            .await
            .map_err(|error| error.to_string())?;
        if page.items.is_empty() {
            Ok(())
        } else {
            Err("it has rows".to_owned())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn deleting_200_000_keys_stays_within_the_memory_limit() {
    let cluster = start(1, &[("KVORUM_MEMORY_MIB", "512")]).await;
    fill(&cluster, 200_000).await;
    // The keys of the whole range would exceed the budget of a transaction.
    let first = Txn::new().and_then([
        TxnOp::put("z", "", None),
        TxnOp::get("l", Some(all().with_limit(1))),
    ]);
    let responses = connect(&cluster.nodes[0].etcd)
        .await
        .txn(first)
        .await
        .expect("read")
        .op_responses();
    assert!(
        matches!(&responses[1], TxnOpResponse::Get(found) if found.count() == 200_000 && found.kvs().len() == 1)
    );
    delete_and_check(&cluster, 200_000).await;
    let peak_mib = super::watches::peak_memory_mib(&cluster.nodes[0]);
    println!("peak memory of the node: {peak_mib} MiB");
    assert!(peak_mib < 512, "{peak_mib} MiB");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn deletions_and_comparisons_of_ranges_make_progress_under_writers() {
    let cluster = start(3, &[]).await;
    let mut client = connect(&cluster.nodes[1].etcd).await;
    let rounds = async {
        for keys in [5000, 100, 500] {
            fill(&cluster, keys).await;
            let exist = Compare::version("l", CompareOp::Greater, 0).with_range("n");
            let get = TxnOp::get("l", Some(all().with_limit(2)));
            let txn = Txn::new().when([exist]).and_then([
                get.clone(),
                TxnOp::delete("l", Some(delete_all())),
                get,
            ]);
            let responses = client.txn(txn).await.expect("committed").op_responses();
            let [
                TxnOpResponse::Get(before),
                TxnOpResponse::Delete(deleted),
                TxnOpResponse::Get(after),
            ] = &responses[..]
            else {
                panic!("{responses:?}")
            };
            assert!(before.count() >= keys as i64 && before.more());
            assert_eq!(
                (before.kvs().len(), deleted.deleted(), after.count()),
                (2, before.count(), 0)
            );
        }
    };
    under_writers(&cluster.nodes[0].etcd, rounds).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_crash_deletes_all_keys_or_none() {
    let mut cluster = start(1, &[]).await;
    fill(&cluster, 8000).await;
    for (failpoint, expected) in [("commit-primary", 8000), ("resolve-locks:4", 0)] {
        cluster.kill(0);
        cluster.nodes[0].start_with(&[("KVORUM_FAILPOINT", failpoint)]);
        let result = connect(&cluster.nodes[0].etcd)
            .await
            .delete("l", Some(delete_all()))
            .await;
        assert!(result.is_err() || expected == 0);
        cluster.nodes[0].exit().await;
        cluster.restart(0);
        let mut client = connect(&cluster.nodes[0].etcd).await;
        // Count before and after the recovery, for which the writes wait.
        for _ in 0..2 {
            let found = client
                .get("l", Some(all().with_count_only()))
                .await
                .expect("counted");
            assert_eq!(found.count(), expected, "{failpoint}");
            for key in ["l/", "l/z", "m/z"] {
                cluster
                    .client()
                    .await
                    .with_deadline(TIMEOUT)
                    .delete(key)
                    .await
                    .expect("not locked");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_unique_value_is_rejected_until_its_range_is_deleted_or_its_lease_expires() {
    let cluster = start(1, &[]).await;
    let spec = IndexSpec::new("by_n", IndexKind::Unique).on("$.n");
    cluster
        .client()
        .await
        .with_deadline(TIMEOUT)
        .indexes()
        .ensure(spec)
        .await
        .expect("built");
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let value = r#"{"n":1}"#;
    client.put("l/1", value, None).await.expect("written");
    let txn = Txn::new().and_then([TxnOp::put("a", "", None), TxnOp::put("z", value, None)]);
    for result in [
        client.put("z", value, None).await.map(drop),
        client.txn(txn).await.map(drop),
    ] {
        let error = result.expect_err("a duplicate").to_string();
        assert!(
            error.contains("unique index by_n") && error.contains("l/1"),
            "{error}"
        );
    }
    client
        .delete("l", Some(delete_all()))
        .await
        .expect("deleted");
    eventually("a short lease has the value", async || {
        let options =
            PutOptions::new().with_lease(client.lease_grant(2, None).await.expect("granted").id());
        client
            .put("y", value, Some(options))
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    eventually("the value is free", async || {
        client
            .put("z", value, None)
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(
        client
            .get("", Some(GetOptions::new().with_all_keys()))
            .await
            .expect("read")
            .count(),
        1
    );
}
