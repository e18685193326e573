//! Tests of the console's endpoints for locks, hot keys, sizes, and the shard of a key.

use std::time::Duration;

use kvorum::client::{CancellationToken, Txn};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind, Result};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::api::{Api, write_keys};
use crate::incidents::require;
use crate::security::{SecureCluster, success};
use crate::support::{Cluster, eventually, kvorum};

/// The label of a [`Contention`]'s holder. The console must show it as text.
const HOLDER: &str = "<b>import</b>";
const WAITER: &str = "checkout";

/// A transaction that holds the lock of a key, and one that waits for it. Each writes its label to the key.
pub struct Contention {
    holder: JoinHandle<Result<()>>,
    waiter: JoinHandle<Result<()>>,
    /// Lets the holder commit.
    resume: CancellationToken,
}

impl Contention {
    /// Returns when both transactions are listed.
    pub async fn start(client: &Client, key: &str) -> Self {
        let resume = CancellationToken::new();
        let holder = tokio::spawn(write(
            client.clone(),
            key.to_owned(),
            HOLDER,
            resume.clone(),
        ));
        wait_for_locks(client, key, 1).await;

        let at_once = CancellationToken::new();
        at_once.cancel();
        let waiter = tokio::spawn(write(client.clone(), key.to_owned(), WAITER, at_once));
        wait_for_locks(client, key, 2).await;
        Self {
            holder,
            waiter,
            resume,
        }
    }

    async fn assert_holder_was_cancelled(self) {
        self.waiter.await.expect("no panic").expect("committed");
        self.resume.cancel();
        let error = self.holder.await.expect("no panic").expect_err("cancelled");
        assert_eq!(error.kind, ErrorKind::Denied, "{error}");
    }
}

async fn write(
    client: Client,
    key: String,
    label: &'static str,
    resume: CancellationToken,
) -> Result<()> {
    let transaction = client
        .transaction()
        .label(label)
        .deadline(Duration::from_secs(290));
    let (key, resume) = (&key, &resume);
    let body = |txn: Txn| async move {
        txn.get_for_update(key).await?;
        resume.cancelled().await;
        txn.put(key, label)
    };
    transaction.run(body).await.map(drop)
}

async fn wait_for_locks(client: &Client, key: &str, count: usize) {
    eventually("the locks are listed", async || {
        let listed = client
            .activity()
            .locks(KeyRange::prefix(key.to_owned()))
            .await;
        let locks = listed.map_err(|error| error.to_string())?.locks;
        require(locks.len() == count, format!("{locks:?}"))
    })
    .await;
}

/// Returns a field of each item in a list.
fn column(list: &Value, field: &str) -> Value {
    let items = list.as_array().expect("a list").iter();
    items.map(|item| item[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_sees_and_cancels_only_the_locks_of_its_prefix() {
    let cluster = SecureCluster::start(1, 2).await;
    cluster.create_user("shop", "write keys order/");
    cluster.create_user("reader", "read keys order/, read keys salary/");
    let shop = cluster.token("shop", "1h");
    let reader = cluster.token("reader", "1h");
    let send = async |token: &str, path: &str, body: Option<Value>| {
        let path = format!("/api/v1/{path}");
        let body = body.map(|body| body.to_string());
        let (status, reply) = cluster
            .https(&cluster.nodes[0].http, &path, Some(token), body)
            .await;
        (status, reply.parse::<Value>().expect("JSON"))
    };
    let cancel = async |token: &str, id: &Value| {
        send(token, "cancel", Some(json!({ "transaction": id }))).await
    };
    let root = cluster.client("root").await;
    let own = Contention::start(&root, "order/1").await;
    let _foreign = Contention::start(&root, "salary/1").await;

    let locks = eventually("the holder and the waiter are listed", async || {
        let (_, mut reply) = send(&shop, "locks", None).await;
        require(
            column(&reply["locks"], "key") == json!(["order/1", "order/1"]),
            reply.to_string(),
        )?;
        Ok(reply["locks"].take())
    })
    .await;
    let id = &locks[0]["transaction"];
    for (field, expected) in [
        ("state", json!(["held", "waiting"])),
        ("label", json!([null, null])),
        ("user", json!([null, null])),
        ("client", json!([null, null])),
        ("blocked_by", json!([null, id])),
        ("can_cancel", json!([true, false])),
    ] {
        assert_eq!(column(&locks, field), expected, "{locks}");
    }
    assert!(locks[0]["age_ms"].as_u64() > Some(0), "{locks}");

    // Only administrators see who has sent the transactions of other users.
    cluster.create_user("operator", "admin cluster");
    let operator = cluster.token("operator", "1h");
    let (_, all) = send(&operator, "locks?prefix=order/", None).await;
    assert_eq!(column(&all["locks"], "label"), json!([HOLDER, WAITER]));
    assert_eq!(column(&all["locks"], "user"), json!(["root", "root"]));
    assert!(all["locks"][0]["client"].is_string(), "{all}");
    eventually("the wait counts as a conflict", async || {
        let (_, hot) = send(&shop, "hot_keys", None).await;
        let keys = column(&hot["conflicts"], "key");
        require(keys == json!(["order/1"]), hot.to_string())
    })
    .await;

    let (_, foreign) = send(&reader, "locks?prefix=salary/", None).await;
    let foreign = &foreign["locks"][0];
    assert!(
        foreign["key"] == "salary/1" && foreign["can_cancel"] == false,
        "{foreign}"
    );
    assert_eq!(cancel(&shop, &foreign["transaction"]).await.0, 403);
    assert_eq!(cancel(&reader, id).await.0, 403);
    assert_eq!(cancel(&shop, &json!("not an ID")).await.0, 400);

    let released = |count: u64| {
        (
            200,
            json!({ "released_locks": count, "unreachable_nodes": [] }),
        )
    };
    assert_eq!(cancel(&shop, id).await, released(1));
    own.assert_holder_was_cancelled().await;
    assert_eq!(cancel(&shop, id).await, released(0));
    cluster
        .audit_entry(|entry: &Value| {
            entry["action"] == "console.cancel"
                && entry["target"] == *id
                && entry["user"] == "shop"
                && entry["outcome"] == "ok"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_keys_and_sizes_cover_only_the_prefix() {
    let cluster = Cluster::start(1, 4).await;
    let api = Api::of(&cluster);
    let client = cluster.client().await;
    write_keys(&client, "a/", 40).await;
    let long_key = format!("b/{}", "x".repeat(300));
    client.put(&long_key, "").await.expect("written");
    for key in ["a/1", "a/7", "a/7", "a/7", "b/1", "b/1", "b/1", "b/1"] {
        client.get(key).await.expect("read");
    }

    assert_eq!(
        api.get("hot_keys?prefix=a/&limit=1").await["reads"],
        json!([{ "key": "a/7", "is_prefix": false, "count": 3 }])
    );
    assert_eq!(
        api.get("hot_keys?prefix=b/").await["writes"],
        json!([{ "key": long_key[..256], "is_prefix": true, "count": 1 }])
    );
    assert_eq!(api.try_get("hot_keys?limit=0").await.0, 400);

    for name in ["t", "t\0"] {
        client
            .put(kvorum::tuple::pack((name, 1)), "")
            .await
            .expect("written");
    }
    for (prefix, keys) in [("a/", 40), ("(%22t%22)", 1), ("none/", 0), ("", 43)] {
        let size = api.get(&format!("size?prefix={prefix}")).await;
        assert_eq!(size["keys"], keys, "{prefix}");
        assert!(
            size["size_bytes"].as_u64() >= Some(3 * keys),
            "{prefix}: {size}"
        );
        assert_eq!(
            api.get(&format!("count?prefix={prefix}")).await["keys"],
            keys,
            "{prefix}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_have_both_ends_and_can_be_found_by_key() {
    let cluster = Cluster::start(1, 2).await;
    let api = Api::of(&cluster);
    let boundary = r#"("users", 42)"#;
    let before = api.get(&format!("shard?key={boundary}")).await["id"].clone();
    let split = kvorum()
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .args(["cluster", "split", &before.to_string(), "--at", boundary])
        .output();
    success(split);

    let shards = eventually("the console lists the new shard", async || {
        let mut reply = api.get("shards").await;
        let starts = column(&reply["shards"], "start");
        require(
            starts
                .as_array()
                .is_some_and(|all| all.contains(&json!(boundary))),
            reply.to_string(),
        )?;
        Ok(reply["shards"].take())
    })
    .await;
    let shards = shards.as_array().expect("a list");
    let shard_of = async |key: &str| {
        let found = api.get(&format!("shard?key={key}")).await;
        shards
            .iter()
            .find(|shard| shard["id"] == found["id"])
            .expect("listed")
    };
    let left = shard_of(r#"("users", 41)"#).await;
    assert_eq!(left["end"], json!({ "keyspace": "keys", "key": boundary }));
    assert_eq!(left["keyspaces"], "user-keys");
    assert_eq!(shard_of(boundary).await["start"], boundary);
    assert_eq!(shard_of("%5Cxff").await["end"], Value::Null);

    let indexes = shards.iter().find(|shard| shard["keyspaces"] == "indexes");
    let indexes = indexes.expect("a shard for indexes");
    assert!(
        indexes["start"] == "" && indexes["end"].is_null(),
        "{indexes}"
    );
    assert_eq!(api.try_get("shard").await.0, 400);
}
