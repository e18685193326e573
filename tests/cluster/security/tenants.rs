//! Tests what a user with a grant on one prefix sees of shared indexes, locks, hot keys and sizes.

use kvorum::client::{IndexKind, IndexSpec};
use kvorum::tuple::pack;
use kvorum::types::KeyRange;
use tokio_util::sync::CancellationToken;

use super::{SecureCluster, assert_denied};
use crate::requests::activity::{hold, wait_for_locks};

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_queries_only_its_rows_of_a_shared_index() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("acme", "read keys files/acme/, read index *");
    let (root, acme) = (cluster.client("root").await, cluster.client("acme").await);
    let rows = [
        ("files/acme/a", r#"{"size":1}"#),
        ("files/acme/b", r#"{"size":2}"#),
        ("files/secret/a", r#"{"size":4}"#),
        ("files/secret/broken", r#"{"size":"text"}"#),
    ];
    for (key, value) in rows {
        root.put(key, value).await.expect("written");
    }
    let shared = |name, kind| IndexSpec::new(name, kind).prefix("files/");
    let specs = [
        shared("by_size", IndexKind::Value)
            .on("tenant=key-part:0")
            .on("$.size:number"),
        shared("used", IndexKind::Sum)
            .on("tenant=key-part:0")
            .measure("$.size"),
        shared("size_first", IndexKind::Value)
            .on("$.size")
            .on("tenant=key-part:0"),
    ];
    for spec in specs {
        root.indexes().ensure(spec).await.expect("built");
    }

    let own = r#"tenant = "acme""#;
    let query = acme.query("by_size").filter(own).with_rows().limit(1);
    let page = query.all(10).await.expect("allowed");
    let keys = Vec::from_iter(page.items.iter().filter_map(|item| item.key.clone()));
    assert_eq!(keys, ["files/acme/a", "files/acme/b"]);
    assert!(!format!("{page:?}").contains("secret"), "{page:?}");
    let used = acme
        .query("used")
        .filter(own)
        .page()
        .await
        .expect("allowed");
    assert_eq!(
        used.items[0].json.get("sum").and_then(|sum| sum.as_u64()),
        Some(3)
    );

    let unconfined = [
        "size > 0",
        r#"tenant = "secret""#,
        r#"tenant in ("acme", "secret")"#,
        r#"tenant = "acme" or size = 4"#,
        r#"tenant != "acme""#,
        r#"tenant prefix "acme""#,
    ];
    for filter in unconfined {
        assert_denied(
            acme.query("by_size").filter(filter).page().await,
            "add a filter",
        );
    }
    assert_denied(
        acme.query("size_first").filter(own).page().await,
        "add a filter",
    );
    assert_denied(acme.indexes().status("by_size").await, "all keys");

    // This key has the same first part, but is outside the grant.
    root.put("files/acme", r#"{"size":8}"#)
        .await
        .expect("written");
    assert_denied(
        acme.query("used").filter(own).page().await,
        "also selects rows",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_with_tuple_keys_sees_no_other_element_with_the_same_value() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("seven", "read keys (7,), read index shared");
    let (root, seven) = (cluster.client("root").await, cluster.client("seven").await);
    for key in [pack((7_i64, "a")), pack((8_i64, "a"))] {
        root.put(key, "{}").await.expect("written");
    }
    let spec = IndexSpec::new("shared", IndexKind::Value).on("tenant=key-element:0");
    root.indexes().ensure(spec).await.expect("built");

    let query = |tenant: u32| {
        seven
            .query("shared")
            .filter(kvorum::client::field("tenant").eq(tenant))
    };
    assert_eq!(query(7).page().await.expect("allowed").items.len(), 1);
    assert_denied(query(8).page().await, "add a filter");
    root.put(pack((7.0_f64, "a")), "{}").await.expect("written");
    assert_denied(query(7).page().await, "also selects rows");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_sees_and_cancels_only_the_activity_on_its_keys() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("acme", "write keys acme/");
    cluster.create_user("viewer", "read keys acme/");
    let (root, acme) = (cluster.client("root").await, cluster.client("acme").await);
    root.put("secret/a", "1").await.expect("written");
    acme.put("acme/a", "1").await.expect("written");
    let finish = CancellationToken::new();
    let foreign = hold(&root, "secret/a", "foreign", &finish);
    let foreign_id = wait_for_locks(&root, 1).await.remove(0).transaction;
    let own = hold(&acme, "acme/a", "own", &finish);
    wait_for_locks(&root, 2).await;

    let visible = wait_for_locks(&acme, 1).await.remove(0);
    assert_eq!(
        (&visible.key[..], visible.user.as_deref()),
        (&b"acme/a"[..], Some("acme"))
    );
    let hot = acme
        .activity()
        .hot_keys(KeyRange::all(), 10)
        .await
        .expect("allowed");
    assert!(
        hot.writes.len() == 1 && !format!("{hot:?}").contains("secret"),
        "{hot:?}"
    );
    assert_denied(
        acme.activity().estimate_size(KeyRange::all()).await,
        "all keys",
    );
    let size = acme
        .activity()
        .estimate_size(KeyRange::prefix("acme/"))
        .await;
    assert_eq!(size.expect("allowed").keys, 1);

    assert_denied(acme.activity().cancel(&foreign_id).await, "may not write");
    let viewer = cluster.client("viewer").await;
    assert_denied(
        viewer.activity().cancel(&visible.transaction).await,
        "write",
    );
    let cancelled = acme.activity().cancel(&visible.transaction).await;
    assert_eq!(cancelled.expect("allowed").locks.len(), 1);
    let is_cancel = |entry: &serde_json::Value| {
        entry["action"] == "transaction.cancel" && entry["user"] == "acme"
    };
    cluster.audit_entry(is_cancel).await;

    finish.cancel();
    assert_denied(own.await.expect("ends"), "cancelled");
    foreign.await.expect("ends").expect("is committed");
}
