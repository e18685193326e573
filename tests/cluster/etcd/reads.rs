//! Counts, consistent lists, and reads and watches while parts of the cluster are unavailable.

use std::time::Duration;

use etcd_client::{
    Client as EtcdClient, ConnectOptions, GetOptions, Txn, TxnOp, TxnOpResponse, WatchOptions,
};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use kvorum_protocol::v1::MoveReplica;
use kvorum_protocol::v1::change_placement_request::What;
use tokio_util::task::AbortOnDropHandle;

use super::{connect, next_events, next_response, revision};
use crate::support::{Cluster, WITH_ETCD, eventually};

async fn put(client: &mut EtcdClient, key: &str) -> i64 {
    revision(
        client
            .put(key, "value", None)
            .await
            .expect("written")
            .header(),
    )
}

/// Writes the keys `b/0000000`, `b/0000001` and so on.
async fn fill(client: &EtcdClient, keys: usize) {
    let write = |first: usize| {
        let puts =
            (first..first + 125).map(|number| TxnOp::put(format!("b/{number:07}"), "v", None));
        let mut client = client.clone();
        let txn = Txn::new().and_then(puts.collect::<Vec<_>>());
        async move { client.txn(txn).await.map(drop) }
    };
    stream::iter((0..keys).step_by(125))
        .map(write)
        .buffer_unordered(4)
        .try_collect::<()>()
        .await
        .expect("written");
}

async fn count(client: &mut EtcdClient, prefix: &str, at: i64) -> i64 {
    let options = GetOptions::new()
        .with_prefix()
        .with_limit(1)
        .with_revision(at);
    client
        .get(prefix, Some(options))
        .await
        .expect("counted")
        .count()
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_stay_exact_through_writes_splits_and_merges() {
    let cluster = Cluster::start_with(1, 1, &[WITH_ETCD]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let native = cluster.client().await;
    fill(&client, 10_000).await;
    let filled = put(&mut client, "a").await;
    for round in 0..4 {
        assert_eq!(count(&mut client, "b/", 0).await, 10_000 + round);
        assert_eq!(count(&mut client, "b/", filled).await, 10_000);
        assert_eq!(count(&mut client, "b/0007", 0).await, 1000 + 2 * round);
        if round == 1 {
            cluster.split(&native, 0, Some("b/0005")).await;
        }
        let create = |suffix: &str| TxnOp::put(format!("b/000750{round}{suffix}"), "", None);
        let delete = TxnOp::delete(format!("b/000250{round}"), None);
        let changes = [
            create("x"),
            create("y"),
            delete,
            TxnOp::put("b/0003000", "new", None),
        ];
        client
            .txn(Txn::new().and_then(changes))
            .await
            .expect("written");
        if round == 2 {
            cluster.merge(&native, 0).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn counts_of_a_million_keys_are_exact() {
    let cluster = Cluster::start_exclusive(1, 1, &[WITH_ETCD]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    fill(&client, 1_000_000).await;
    for round in 1..=9 {
        put(&mut client, &format!("b/0{round}")).await;
        assert_eq!(count(&mut client, "b/", 0).await, 1_000_000 + round);
    }
}

/// The periodic notification comes only after ten minutes, and the test requests none.
#[tokio::test(flavor = "multi_thread")]
async fn the_read_of_a_consistent_list_brings_its_watcher_up_to_date_on_any_node() {
    let cluster = super::start(3, &[]).await;
    let mut clients = join_all(cluster.nodes.iter().map(|node| connect(&node.etcd))).await;
    let options = WatchOptions::new().with_prefix().with_progress_notify();
    let mut watch = clients[0]
        .watch("/registry/pods/", Some(options))
        .await
        .expect("watching");
    assert!(next_response(&mut watch).await.created());
    for client in &mut clients {
        put(client, "/registry/pods/a").await;
        next_events(&mut watch, 1).await;
        // An announcement may be lost.
        eventually(
            "the watcher has reached the revision of a read",
            async || {
                let read = client
                    .get("/registry/pods", Some(GetOptions::new().with_limit(1)))
                    .await
                    .expect("read");
                let reach = async {
                    while revision(next_response(&mut watch).await.header())
                        < revision(read.header())
                    {}
                };
                tokio::time::timeout(Duration::from_secs(3), reach)
                    .await
                    .map_err(|error| error.to_string())
            },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_progress_request_is_answered_for_a_busy_and_an_idle_shard() {
    let cluster = super::start(1, &[]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let mut watch = client.watch("a", None).await.expect("watching");
    watch.watch("z", None).await.expect("sent");
    for _ in 0..2 {
        assert!(next_response(&mut watch).await.created());
    }
    let mut writer = client.clone();
    let _writer = AbortOnDropHandle::new(tokio::spawn(async move {
        while writer.put("a", "busy", None).await.is_ok() {}
    }));
    let mut newest = 0;
    let mut progress = 0;
    for _ in 0..20 {
        let written = put(&mut client, "other").await;
        watch.request_progress().await.expect("sent");
        loop {
            let response = next_response(&mut watch).await;
            let at = revision(response.header());
            assert!(at >= newest, "{at} follows {newest}");
            newest = at;
            assert!(
                response
                    .events()
                    .iter()
                    .filter_map(|event| event.kv())
                    .all(|kv| kv.mod_revision() > progress)
            );
            if response.watch_id() == -1 {
                progress = at;
                break;
            }
        }
        assert!(progress >= written);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_watcher_continues_while_a_shard_without_its_keys_has_no_majority() {
    let mut cluster = Cluster::start_with(3, 1, &[WITH_ETCD]).await;
    let old = put(&mut connect(&cluster.nodes[0].etcd).await, "b").await;
    let options = ConnectOptions::new().with_require_leader(true);
    let mut client = EtcdClient::connect([&cluster.nodes[0].etcd], Some(options))
        .await
        .expect("connected");
    // Both watchers begin in one shard.
    let mut watch = client.watch("a", None).await.expect("watching");
    watch.watch("z", None).await.expect("sent");
    for _ in 0..2 {
        assert!(next_response(&mut watch).await.created());
    }
    let native = cluster.client().await;
    cluster.split(&native, 0, Some("m")).await;
    let shard = cluster.shards(&native).await[1];
    cluster.add_node_with(&[]).await;
    let from = cluster.nodes[1]
        .status()
        .await
        .expect("a status")
        .node
        .expect("a node")
        .id;
    eventually("the second shard has moved to the new node", async || {
        let placement = cluster.placement().await?;
        if placement
            .shards
            .iter()
            .any(|one| one.id == shard && !one.voters.contains(&from))
        {
            return Ok(());
        }
        Err(format!(
            "{:?}",
            cluster
                .change(What::MoveReplica(MoveReplica { shard, from, to: 4 }), false)
                .await
        ))
    })
    .await;
    (2..4).for_each(|node| cluster.kill(node));
    wait_until_unreadable(&mut client, "z").await;

    let written = native
        .put("a", "value")
        .await
        .expect("written")
        .commit_ts
        .0
        .cast_signed();
    assert_eq!(
        next_events(&mut watch, 1).await[0]
            .kv()
            .expect("a key")
            .mod_revision(),
        written
    );
    // A watcher of the unavailable shard doesn't keep another one from catching up.
    for key in ["y", "b"] {
        watch
            .watch(key, Some(WatchOptions::new().with_start_revision(old)))
            .await
            .expect("sent");
    }
    assert_eq!(
        next_events(&mut watch, 1).await[0]
            .kv()
            .expect("a key")
            .mod_revision(),
        old
    );
}

async fn wait_until_unreadable(client: &mut EtcdClient, key: &str) {
    eventually(
        "linearizable reads fail",
        async || match tokio::time::timeout(Duration::from_secs(1), client.get(key, None)).await {
            Ok(Ok(_)) => Err("the leader still has its lease".to_owned()),
            _ => Ok(()),
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_without_a_majority_answers_serializable_reads() {
    let mut cluster = super::start(3, &[]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let first = put(&mut client, "b").await;
    // With the last two keys, both shards of this node have reached the revision of `y`.
    for key in ["y", "a", "z"] {
        put(&mut client, key).await;
        client.get(key, None).await.expect("read");
    }
    (1..3).for_each(|node| cluster.kill(node));
    wait_until_unreadable(&mut client, "b").await;
    let one = GetOptions::new().with_serializable();
    let range = one.clone().with_range("z");
    for (options, keys, count) in [
        (one.clone(), 1, 1),
        (range.clone().with_count_only(), 0, 2),
        (range.clone().with_revision(first), 1, 1),
        (range, 2, 2),
    ] {
        let found = client.get("b", Some(options.clone())).await.expect("read");
        assert_eq!(
            (found.kvs().len(), found.count()),
            (keys, count),
            "{options:?}"
        );
    }
    let txn = client
        .txn(Txn::new().and_then([TxnOp::get("y", Some(one))]))
        .await
        .expect("read");
    assert!(matches!(&txn.op_responses()[..], [TxnOpResponse::Get(found)] if found.count() == 1));
}
