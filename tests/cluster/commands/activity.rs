//! Tests `kvorum locks`, `hot-keys` and `size`.

use std::sync::Arc;

use kvorum::{Client, ErrorKind, Result};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::{json_of, outcome, rows};
use crate::escaping::{TEXT, assert_escaped};
use crate::security::SecureCluster;
use crate::support::eventually;

/// The tuple `("stock", 7)`.
const STOCK: &[u8] = b"\x02stock\0\x15\x07";

/// Starts a transaction that locks [`STOCK`], and writes it when `gate` has a permit.
fn lock_stock(client: Client, label: &str, gate: Arc<Semaphore>) -> JoinHandle<Result<()>> {
    let transaction = client.transaction().label(label);
    tokio::spawn(async move {
        let committed = transaction.run(|txn| {
            let gate = gate.clone();
            async move {
                txn.get_for_update(STOCK).await?;
                drop(gate.acquire().await);
                txn.put(STOCK, "1")
            }
        });
        committed.await.map(drop)
    })
}

async fn wait_for_lock(cluster: &SecureCluster, state: &str) -> Value {
    eventually(&format!("a lock is {state}"), async || {
        let list = json_of(cluster, r#"locks --prefix ("stock")"#);
        let locks = list["locks"].as_array().expect("a list");
        let lock = locks.iter().find(|lock| lock["state"] == state);
        lock.cloned().ok_or_else(|| list.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_holder_of_a_lock_is_found_and_cancelled() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("shop", r#"write keys ("stock")"#);
    assert_eq!(cluster.run("locks"), "no locks");

    let gate = Arc::new(Semaphore::new(0));
    let holding = lock_stock(cluster.client("shop").await, TEXT, gate.clone());
    let holder = wait_for_lock(&cluster, "held").await;
    let open = Arc::new(Semaphore::new(1));
    let waiting = lock_stock(cluster.client("root").await, "checkout", open);
    let waiter = wait_for_lock(&cluster, "waiting").await;

    let id = holder["transaction"].as_str().expect("an id");
    assert_eq!(holder["key_tuple"], r#"("stock", 7)"#);
    assert_eq!(holder["user"], "shop");
    assert!(holder["client"].is_string() && holder["age_ms"].is_u64());
    assert_eq!(waiter["label"], "checkout");
    assert_eq!(waiter["blocked_by"], id);

    let table = cluster.run("locks");
    assert_escaped(&table, "locks");
    let held = &rows(&table)[1];
    assert!(held.starts_with(r#"("stock", 7) held "#), "{table}");
    assert!(
        held.contains(&format!("{id} shop ")) && held.contains("forged"),
        "{table}"
    );
    assert!(
        cluster
            .run("--hex locks --prefix 02")
            .contains("0273746f636b001507")
    );
    assert_eq!(cluster.run("locks --prefix other/"), "no locks");
    assert_eq!(
        outcome(&cluster, &format!("locks --prefix a cancel {id}")).code,
        2
    );

    let released = json_of(&cluster, &format!("locks cancel {id}"));
    assert_eq!(released["cancelled"], true);
    assert_eq!(released["locks"][0]["key_tuple"], holder["key_tuple"]);
    waiting.await.expect("no panic").expect("committed");
    gate.add_permits(1);
    let error = holding.await.expect("no panic").expect_err("cancelled");
    assert_eq!(error.kind, ErrorKind::Denied, "{error}");

    let again = outcome(&cluster, &format!("locks cancel {id}"));
    assert!(
        again.code == 1 && again.stdout.starts_with("nothing was released"),
        "{again:?}"
    );
    assert_eq!(outcome(&cluster, "locks cancel nonsense").code, 2);
    let hot = json_of(&cluster, "hot-keys");
    assert_eq!(
        hot["conflicts"][0]["key_tuple"], holder["key_tuple"],
        "{hot}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_keys_and_sizes_are_shown_for_a_prefix() -> Result<()> {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.run("put other 1");
    let client = cluster.client("root").await;
    for number in 0..20 {
        client.put(format!("a/{number:02}"), vec![b'v'; 96]).await?;
        client.put(STOCK, "1").await?;
        client.get("a/03").await?;
    }
    client.get("a/04").await?;

    let table = cluster.run("hot-keys --limit 1");
    assert_eq!(
        rows(&table).join("|"),
        r#"READS KEY|20 a/03||WRITES KEY|20 ("stock", 7)||no conflicts"#
    );
    let hot = json_of(&cluster, "--hex hot-keys --prefix 612f3034");
    let once = json!([{ "key_hex": "612f3034", "count": 1 }]);
    assert_eq!(
        hot,
        json!({ "reads": once, "writes": once, "conflicts": [], "unreachable_nodes": [] })
    );
    assert_eq!(outcome(&cluster, "hot-keys --limit 0").code, 2);

    let size = json_of(&cluster, "size --prefix a/");
    let bytes = size["estimated_bytes"].as_u64().expect("a number");
    assert!((1_900..3_000).contains(&bytes), "{size}");
    assert!(
        size["estimated_keys"] == 20 && size.get("exact_keys").is_none(),
        "{size}"
    );
    assert_eq!(
        json_of(&cluster, r#"size --prefix ("stock") --exact"#)["exact_keys"],
        1
    );
    let text = cluster.run("size --exact");
    assert!(
        text.starts_with("about 22 keys, ") && text.ends_with("\nexactly 22 keys"),
        "{text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn nodes_that_do_not_reply_are_named() {
    let mut cluster = SecureCluster::start(3, 1).await;
    cluster.run("put key 1");
    cluster.nodes[2].kill();
    cluster.run("put key 2");

    for line in ["locks", "hot-keys"] {
        assert_eq!(json_of(&cluster, line)["unreachable_nodes"], json!([3]));
        let shown = outcome(&cluster, line);
        assert!(
            shown.code == 0 && shown.stderr.contains("node 3 didn't reply"),
            "{shown:?}"
        );
    }
}
