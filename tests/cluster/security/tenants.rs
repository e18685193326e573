//! Tests what a user with a grant on one prefix sees of shared indexes, locks, hot keys and sizes.

use std::time::Duration;

use kvorum::client::{IndexKind, IndexSpec, Timestamp};
use kvorum::tuple::pack;
use kvorum::types::KeyRange;
use kvorum_index_core::{IndexDefinition, IndexReader, Query, QueryText, plan};
use kvorum_protocol::v1::index_version_request::What;
use kvorum_protocol::{convert, v1};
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

/// Returns a token for the first page of a query, with timestamps that no node has issued together.
fn edited_token(
    definition: &IndexDefinition,
    filter: &str,
    read_ts: Timestamp,
    watermark: Timestamp,
) -> bytes::Bytes {
    let text = QueryText {
        filter,
        ..QueryText::default()
    };
    let query = Query::parse(&text).expect("a query");
    let (mut reader, _) = IndexReader::start(plan(definition, &query).expect("a plan"));
    reader.stop();
    reader.page_token(read_ts, watermark).expect("a token")
}

#[tokio::test(flavor = "multi_thread")]
async fn no_choice_of_timestamps_shows_a_tenant_a_foreign_row_that_was_moved() -> kvorum::Result<()>
{
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("acme", "read keys audit/acme/, read index *");
    let (root, acme) = (cluster.client("root").await, cluster.client("acme").await);
    root.put("audit/acme/1", r#"{"fine":1}"#).await?;
    root.put("audit/acme", r#"{"fine":5000}"#).await?;
    let shared = |name, kind| {
        IndexSpec::new(name, kind)
            .prefix("audit/")
            .on("tenant=key-part:0")
    };
    let specs = [
        shared("rows", IndexKind::Value).covering("$.fine"),
        shared("groups", IndexKind::Sum).measure("$.fine"),
    ];
    for spec in specs {
        root.indexes().ensure(spec).await?;
    }
    let during = root.timestamp().await?;
    root.delete("audit/acme").await?;

    let filter = r#"tenant = "acme""#;
    for name in ["rows", "groups"] {
        let now = acme.query(name).filter(filter).page().await?;
        assert_eq!(now.items.len(), 1);

        let record = root.connection().require_index(name).await?;
        let active = record.active.expect("built");
        let spec = convert::index_spec_from_proto(active.spec.expect("a definition"))?;
        let definition = IndexDefinition::new(record.id, active.number, spec)?;
        let token = |read_ts| edited_token(&definition, filter, read_ts, now.watermark);
        let with_token = |read_ts| acme.query(name).filter(filter).page_token(token(read_ts));
        assert_eq!(with_token(now.read_ts).page().await?.items, now.items);
        assert_denied(with_token(during).page().await, "also selects rows");

        // A request in a session has fields for the same two timestamps.
        let request = What::Query(v1::IndexQuery {
            filter: filter.into(),
            read_ts: during.0,
            watermark: now.watermark.0,
            ..v1::IndexQuery::default()
        });
        let reply = acme
            .connection()
            .index_version_request(definition.version_id(), request);
        assert_denied(reply.await, "also selects rows");
    }

    // The error of a query would name the row, and quote its value.
    root.put("audit/acme", r#"{"fine":{"reason":"fraud"}}"#)
        .await?;
    let doubtful = acme.query("rows").filter(r#"tenant = "acme" and fine > 0"#);
    assert_denied(doubtful.page().await, "also selects rows");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_user_and_administrators_see_who_holds_the_lock_of_a_shared_key() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("acme", "write keys stock/");
    cluster.create_user("globex", "write keys stock/, read cluster");
    cluster.create_user("operator", "admin cluster");
    let finish = CancellationToken::new();
    let holder = hold(
        &cluster.client("acme").await,
        "stock/lamp",
        "order 17",
        &finish,
    );
    let id = wait_for_locks(&cluster.client("root").await, 1)
        .await
        .remove(0)
        .transaction;

    let view_of = async |user| {
        let client = cluster.client(user).await;
        let mut listed = client
            .activity()
            .locks(KeyRange::all())
            .await
            .expect("listed");
        let hasty = client.with_deadline(Duration::from_secs(3));
        let waited = hasty.transact(async |txn| txn.get_for_update("stock/lamp").await);
        let error = waited.await.expect_err("the lock is held");
        (format!("{:?}", listed.locks.remove(0)), error.message)
    };
    let views = futures::future::join_all(["acme", "operator", "globex"].map(view_of)).await;
    for ((lock, error), may_see) in views.into_iter().zip([true, true, false]) {
        for text in [lock, error] {
            assert!(text.contains(&id) && text.contains("stock/lamp"), "{text}");
            for secret in ["acme", "127.", "order 17"] {
                assert_eq!(text.contains(secret), may_see, "{secret} in {text}");
            }
        }
    }

    let globex = cluster.client("globex").await;
    let released = globex.activity().cancel(&id).await.expect("allowed").locks;
    let senders = Vec::from_iter(
        released
            .into_iter()
            .map(|lock| [lock.user, lock.client, lock.label]),
    );
    assert_eq!(senders, [[None, None, None]]);
    finish.cancel();
    assert_denied(holder.await.expect("ends"), "cancelled");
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
