//! The boundaries of shards reveal no key that a user may not read, and requests still take one hop.

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{IndexKind, IndexSpec};
use kvorum_protocol::v1;
use prost::Message;

use super::routes::send;
use super::{SecureCluster, assert_denied, success};
use crate::support::eventually;

/// Occurs in every boundary that the users of this test may not read.
const SECRET: &str = "secret";

/// Splits the shard that contains a key.
async fn split_at(cluster: &SecureCluster, root: &Client, key: &str) -> u64 {
    let shard = root.connection().cached_shard(key.as_bytes());
    let shard = shard.expect("a shard").0;
    cluster.run(&format!("cluster split {shard} --at {key}"));
    eventually("the map has the new shard", async || {
        root.connection().map().await.expect("a map");
        match root.connection().cached_shard(key.as_bytes()) {
            Some(new) if new.0 != shard => Ok(new.0),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

/// Creates an index with a boundary that contains an indexed value.
async fn split_an_index(cluster: &SecureCluster, root: &Client) {
    for number in 10..50 {
        let value = format!(r#"{{"mail":"{SECRET}-{number}"}}"#);
        let put = root.put(format!("clinic/x{number}"), value).await;
        put.expect("written");
    }
    let spec = IndexSpec::new("mail", IndexKind::Value).prefix("clinic/");
    let index = root.indexes().ensure(spec.on("$.mail")).await;
    let progress = root
        .connection()
        .index_progress(index.expect("built").id, 1);
    let shard = progress.await.expect("the status").shards[0];
    cluster.run(&format!("cluster split {shard}"));
    eventually("a boundary has an indexed value", async || {
        let map = format!("{:?}", root.connection().map().await.expect("a map"));
        if map.contains(SECRET) {
            Ok(())
        } else {
            Err(map)
        }
    })
    .await;
}

/// Returns the replies and errors of all calls that have boundaries.
async fn replies_to(cluster: &SecureCluster, user: &str) -> Vec<(String, String)> {
    let scan = |start: &'static str, end: Option<&'static str>, reverse| v1::ScanRequest {
        start: start.into(),
        end: end.map(Bytes::from),
        reverse,
        ..Default::default()
    };
    let put = |key: &'static str| v1::SessionRequests {
        requests: vec![v1::SessionRequest {
            call: 1,
            request: Some(v1::session_request::Request::Put(v1::PutRequest {
                key: key.into(),
                ..Default::default()
            })),
        }],
    };
    let subscribe = v1::SubscribeRequest {
        from: Some(v1::subscribe_request::From::Scan(true)),
        ..Default::default()
    };
    let calls = [
        ("Cluster/GetMap", Vec::new()),
        ("Cluster/GetStatus", Vec::new()),
        ("Cluster/GetPlacement", Vec::new()),
        ("Cluster/GetDiagnostics", Vec::new()),
        // Two of the three nodes redirect these.
        ("Kv/Session", put("shop/a").encode_to_vec()),
        ("Kv/Session", put("shop/z").encode_to_vec()),
        // The node cuts these ranges at boundaries before they are denied.
        ("Kv/Scan", scan("a", None, false).encode_to_vec()),
        ("Kv/Scan", scan("a", Some("zz"), true).encode_to_vec()),
        ("Changelog/Subscribe", subscribe.encode_to_vec()),
    ];

    let mut replies = Vec::new();
    for node in 0..cluster.nodes.len() {
        let channel = cluster.channel(node, Some(user)).await;
        for (call, request) in &calls {
            let path = format!("/kvorum.v1.{call}");
            let text = match send(&channel, &path, request.clone().into()).await {
                Ok(reply) => String::from_utf8_lossy(&reply).into_owned(),
                Err(status) => format!("{status:?}"),
            };
            replies.push(((*call).to_owned(), text));
        }
    }
    let token = cluster.token(user, "1h");
    for path in ["/status", "/metrics", "/api/v1/shards", "/api/v1/overview"] {
        let (_, body) = cluster.https_get(path, Some(&token)).await;
        replies.push((path.to_owned(), body));
    }
    replies
}

async fn calls_with_secrets(cluster: &SecureCluster, user: &str) -> Vec<String> {
    let mut replies = replies_to(cluster, user).await;
    replies.retain(|(_, text)| text.contains(SECRET) || text.contains(&hex::encode(SECRET)));
    replies.into_iter().map(|(call, _)| call).collect()
}

/// Waits until puts of the keys are no longer redirected.
async fn assert_direct(cluster: &SecureCluster, client: &Client, keys: &[&'static str]) {
    let token = cluster.token("operator", "1h");
    let redirects = async || {
        let mut counters = Vec::new();
        for node in &cluster.nodes {
            let (_, metrics) = cluster
                .https(&node.http, "/metrics", Some(&token), None)
                .await;
            assert!(metrics.contains("kvorum_requests_total"), "{metrics}");
            let is_counter = |line: &&str| line.contains(r#""put""#) && line.contains(r#""moved""#);
            counters.extend(metrics.lines().filter(is_counter).map(str::to_owned));
        }
        counters
    };
    eventually("no put is redirected", async || {
        let before = redirects().await;
        for key in keys.repeat(3) {
            client.put(key, "").await.expect("written");
        }
        let after = redirects().await;
        (before == after).then_some(()).ok_or(format!("{after:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn boundaries_are_hidden_and_routing_stays_direct() {
    let cluster = SecureCluster::start(3, 2).await;
    cluster.create_user("shop", "write keys shop/");
    cluster.create_user("operator", "write cluster");
    cluster.create_user("auditor", "read cluster, read backup, write keys shop/");
    let root = cluster.client("root").await;
    let shop = cluster.client("shop").await;

    // The client of the shop is running while the shards are split.
    split_an_index(&cluster, &root).await;
    let clinic = split_at(&cluster, &root, "clinic/secret").await;
    for key in ["mall/secret", "shop/m", "zoo/secret"] {
        split_at(&cluster, &root, key).await;
    }
    cluster.run("cluster rebalance");
    assert_direct(&cluster, &shop, &["shop/a", "shop/z"]).await;

    let shown = calls_with_secrets(&cluster, "auditor").await;
    for call in [
        "Cluster/GetMap",
        "Cluster/GetStatus",
        "Cluster/GetPlacement",
        "Kv/Session",
        "/status",
        "/api/v1/shards",
    ] {
        assert!(shown.iter().any(|other| other == call), "{call}: {shown:?}");
    }
    for user in ["shop", "operator"] {
        assert_eq!(calls_with_secrets(&cluster, user).await, [""; 0], "{user}");
    }
    assert_denied(shop.get("clinic/1").await, "clinic/1");

    // The client's map has placeholders in the ranges that it is granted now.
    let keys = ["clinic/a", "clinic/z", "mall/a", "zoo/a", "zoo/z", "shop/a"];
    for prefix in ["clinic/", "mall/", "zoo/"] {
        cluster.run(&format!("role grant shop write keys {prefix}"));
    }
    assert_direct(&cluster, &shop, &keys).await;
    cluster.run("role revoke shop keys mall/");
    shop.connection().map().await.expect("a map");
    assert_direct(&cluster, &shop, &["clinic/z", "shop/a", "zoo/z"]).await;
    assert_denied(shop.get("mall/a").await, "mall/a");

    // An operator can change shards without seeing their boundaries, but can't search for them.
    let as_operator = |line: String| cluster.command("operator").args(line.split(' ')).output();
    let probe = as_operator(format!("cluster split {clinic} --at d --dry-run"));
    assert_eq!(probe.expect("started").status.code(), Some(7));
    let merged = success(as_operator(format!("cluster merge {clinic}")));
    let split = success(as_operator(format!("cluster split {clinic}")));
    assert!(merged.starts_with("done") && split.starts_with("done"));
}
