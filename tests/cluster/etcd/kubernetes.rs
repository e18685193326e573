//! The calls of Kubernetes' API server, in the forms that its storage layer uses.

use etcd_client::{
    Client as EtcdClient, Compare, CompareOp, EventType, GetOptions, KeyValue, PutOptions, Txn,
    TxnOp, TxnOpResponse, WatchOptions,
};
use futures::{StreamExt, TryStreamExt, stream};
use kvorum_protocol::v1::PlacementSettings;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_test_support::seeded;

use super::{RealEtcd, connect, next_events, next_response, revision};
use crate::support::eventually;

const PODS: &str = "/registry/pods/";

/// Executes `operation` if the key has this revision. Returns the new revision, or the key's current state.
async fn change(
    client: &mut EtcdClient,
    key: &str,
    expected: i64,
    operation: TxnOp,
) -> Result<i64, Option<KeyValue>> {
    let txn = Txn::new().when([Compare::mod_revision(key, CompareOp::Equal, expected)]);
    let response = client
        .txn(txn.and_then([operation]).or_else([TxnOp::get(key, None)]))
        .await
        .expect("executed");
    match response.op_responses().remove(0) {
        TxnOpResponse::Get(current) => Err(current.kvs().first().cloned()),
        _ => Ok(revision(response.header())),
    }
}

/// Lists the keys with a prefix in pages at one revision, using the clients in turn. Calls `between` after each page.
async fn list(
    clients: &mut [EtcdClient],
    prefix: &str,
    limit: i64,
    mut between: impl AsyncFnMut(),
) -> (Vec<KeyValue>, i64) {
    let mut all = Vec::<KeyValue>::new();
    let mut at = 0;
    let mut total = 0;
    for turn in 0.. {
        let start = all
            .last()
            .map_or(prefix.into(), |last| [last.key(), b"\0"].concat());
        let options = GetOptions::new()
            .with_range(format!("{}0", &prefix[..prefix.len() - 1]))
            .with_limit(limit);
        let page = clients[turn % clients.len()]
            .get(start, Some(options.with_revision(at)))
            .await
            .expect("a page");
        if at == 0 {
            (at, total) = (revision(page.header()), page.count());
        }
        // Kubernetes reports the number of remaining items.
        assert_eq!(page.count(), total - all.len() as i64);
        all.extend_from_slice(page.kvs());
        if !page.more() {
            break;
        }
        between().await;
    }
    assert_eq!(all.len() as i64, total);
    (all, at)
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_created_listed_watched_updated_and_compacted() {
    let cluster = super::start(3, &[("KVORUM_ETCD_PROGRESS_INTERVAL", "500ms")]).await;
    cluster
        .split(&cluster.client().await, 0, Some("/registry/pods/pod-20"))
        .await;
    let mut clients =
        futures::future::join_all(cluster.nodes.iter().map(|node| connect(&node.etcd))).await;
    let mut client = clients[0].clone();
    let pod = |number: usize| format!("{PODS}pod-{number:02}");
    let mut created = Vec::new();
    for key in (0..50).map(pod) {
        created.push(
            change(&mut client, &key, 0, TxnOp::put(&*key, "pending", None))
                .await
                .expect("created"),
        );
    }
    let conflict = change(&mut client, &pod(0), 0, TxnOp::put(pod(0), "again", None))
        .await
        .expect_err("it exists");
    assert_eq!(conflict.expect("a key").mod_revision(), created[0]);

    // Pods are updated during the list. A watch from the list's revision receives exactly these updates.
    let mut updated = Vec::new();
    let update = async || {
        let key = pod(49 - updated.len());
        let old = created[49 - updated.len()];
        updated.push(
            change(&mut client, &key, old, TxnOp::put(&*key, "running", None))
                .await
                .expect("updated"),
        );
    };
    let (pods, listed_at) = list(&mut clients, PODS, 7, update).await;
    assert_eq!(
        pods.iter().map(KeyValue::mod_revision).collect::<Vec<_>>(),
        created
    );
    let options = WatchOptions::new()
        .with_prefix()
        .with_prev_key()
        .with_progress_notify();
    let mut watch = clients[1]
        .watch(PODS, Some(options.with_start_revision(listed_at + 1)))
        .await
        .expect("watching");
    let stale = change(
        &mut client,
        &pod(49),
        created[49],
        TxnOp::delete(pod(49), None),
    )
    .await
    .expect_err("changed");
    assert_eq!(stale.expect("a key").value(), b"running");
    updated.push(
        change(
            &mut client,
            &pod(0),
            created[0],
            TxnOp::delete(pod(0), None),
        )
        .await
        .expect("deleted"),
    );
    let events = next_events(&mut watch, updated.len()).await;
    assert_eq!(
        events
            .iter()
            .filter_map(|event| event.kv())
            .map(KeyValue::mod_revision)
            .collect::<Vec<_>>(),
        updated
    );
    assert!(
        events
            .iter()
            .all(|event| event.prev_kv().is_some_and(|old| old.value() == b"pending"))
    );
    assert_eq!(
        events.last().map(|event| event.event_type()),
        Some(EventType::Delete)
    );

    // A consistent read from the watch cache: get the current revision, and wait until the watch has reached it.
    let other = revision(
        client
            .put("/registry/services/a", "", None)
            .await
            .expect("written")
            .header(),
    );
    let current = revision(
        clients[2]
            .get(PODS, Some(GetOptions::new().with_limit(1)))
            .await
            .expect("read")
            .header(),
    );
    assert!(current >= other);
    watch.request_progress().await.expect("sent");
    let mut requested = 0;
    let mut periodic = 0;
    while requested == 0 || periodic < current {
        let response = next_response(&mut watch).await;
        assert!(
            response.events().is_empty() && !response.canceled(),
            "{response:?}"
        );
        *(if response.watch_id() == -1 {
            &mut requested
        } else {
            &mut periodic
        }) = revision(response.header());
    }
    assert!(requested >= current);

    // The compactor claims its turn with the version of a key, and then compacts.
    let claim = Txn::new().when([Compare::version("compact_rev_key", CompareOp::Equal, 0)]);
    let claim = claim.and_then([TxnOp::put("compact_rev_key", current.to_string(), None)]);
    assert!(
        client
            .txn(claim.clone())
            .await
            .expect("executed")
            .succeeded()
    );
    assert!(!clients[1].txn(claim).await.expect("executed").succeeded());
    client.compact(current, None).await.expect("compacted");
    let expired = clients[2]
        .get(
            PODS,
            Some(GetOptions::new().with_prefix().with_revision(listed_at)),
        )
        .await;
    assert!(
        expired
            .expect_err("compacted")
            .to_string()
            .contains("required revision has been compacted")
    );
    let options = WatchOptions::new()
        .with_prefix()
        .with_start_revision(listed_at);
    let mut expired = clients[1]
        .watch(PODS, Some(options))
        .await
        .expect("watching");
    assert!(next_response(&mut expired).await.created());
    assert_eq!(
        next_response(&mut expired).await.compact_revision(),
        current
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn events_that_share_a_lease_expire_together() {
    let cluster = super::start(3, &[]).await;
    let mut client = connect(&cluster.nodes[1].etcd).await;
    let options = WatchOptions::new().with_prefix().with_prev_key();
    let mut watch = client
        .watch("/registry/events/", Some(options))
        .await
        .expect("watching");
    assert!(next_response(&mut watch).await.created());
    let lease = client.lease_grant(10, None).await.expect("granted").id();
    let create = |number: usize| {
        let mut client = client.clone();
        let key = format!("/registry/events/{number}");
        async move {
            change(
                &mut client,
                &key,
                0,
                TxnOp::put(&*key, "event", Some(PutOptions::new().with_lease(lease))),
            )
            .await
        }
    };
    stream::iter(0..20)
        .map(create)
        .buffer_unordered(20)
        .try_collect::<Vec<_>>()
        .await
        .expect("created");
    let events = next_events(&mut watch, 40).await;
    let deleted_at = events[20].kv().expect("a key").mod_revision();
    for event in &events[20..] {
        assert_eq!(
            (event.event_type(), event.kv().map(KeyValue::mod_revision)),
            (EventType::Delete, Some(deleted_at))
        );
        assert_eq!(event.prev_kv().map(KeyValue::lease), Some(lease));
    }
}

/// Both systems are scaled down: etcd's limit is 8 MiB instead of 8 GiB, and kvorum's shards are split at 4 MiB.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn the_store_grows_beyond_the_limit_of_etcd() {
    const OBJECTS: usize = 320;
    let fill = async |client: EtcdClient| {
        let create = |number: usize| {
            let mut client = client.clone();
            let mut value = vec![0; 100 * 1024];
            seeded::fill(&mut value);
            async move {
                client
                    .put(format!("/registry/secrets/{number:03}"), value, None)
                    .await
            }
        };
        stream::iter(0..OBJECTS)
            .map(create)
            .buffer_unordered(4)
            .try_collect::<Vec<_>>()
            .await
    };
    let etcd = RealEtcd::start(&[
        "--quota-backend-bytes",
        "8388608",
        "--backend-batch-limit",
        "10",
    ])
    .await;
    let error = fill(connect(&etcd.address).await)
        .await
        .expect_err("etcd is full")
        .to_string();
    assert!(error.contains("database space exceeded"), "{error}");
    drop(etcd);

    let cluster = super::start(3, &[]).await;
    let settings = PlacementSettings {
        max_moves: Some(4),
        max_shard_bytes: Some(4 << 20),
        ..Default::default()
    };
    cluster
        .change(What::Settings(settings), false)
        .await
        .expect("changed");
    let mut clients =
        futures::future::join_all(cluster.nodes.iter().map(|node| connect(&node.etcd))).await;
    let mut watch = clients[1]
        .watch("/registry/", Some(WatchOptions::new().with_prefix()))
        .await
        .expect("watching");
    assert!(next_response(&mut watch).await.created());
    let (filled, events) = tokio::join!(fill(clients[0].clone()), next_events(&mut watch, OBJECTS));
    assert_eq!(
        (filled.expect("written").len(), events.len()),
        (OBJECTS, OBJECTS)
    );
    eventually("the store is split", async || {
        match cluster.placement().await?.shards.len() {
            5.. => Ok(()),
            shards => Err(format!("{shards} shards")),
        }
    })
    .await;
    assert_eq!(
        list(&mut clients, "/registry/secrets/", 25, async || {})
            .await
            .0
            .len(),
        OBJECTS
    );
}
