//! Compares full-text searches with scans at their watermarks, while the index writes transactions in parts.

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{IndexKind, IndexSpec, ScanOptions, Timestamp};
use kvorum_definitions::index::keys::{INDEX_GROUP, index_prefix, index_version_range};
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::NodeId;
use serde_json::{Value, json};

use super::command::run;
use super::splits::index_shards;
use super::{check_equal, wait_ready};
use crate::support::{Cluster, eventually};

const ROWS: u64 = 400;

/// Rewrites all rows in one transaction, which is too large for one step of the projector.
async fn write(client: &Client, round: u64) -> Timestamp {
    let written = client.transact(|txn| async move {
        (0..ROWS).try_for_each(|n| {
            let words: Vec<String> = (0..60)
                .map(|at| format!("w{}", (n + 7 * round + at) % 150))
                .collect();
            txn.put(
                format!("item/{n:03}"),
                json!({ "text": words.join(" "), "n": n, "pad": "x".repeat(6_000) }).to_string(),
            )
        })
    });
    written.await.expect("committed").commit_ts
}

/// Compares all pages of a search with the rows whose words meet a condition. Returns the watermark.
async fn compare(
    client: &Client,
    search: &str,
    is_match: fn(&[&str]) -> bool,
) -> kvorum::Result<Timestamp> {
    let query = client.query("items").search(search).limit(200);
    let mut page = query.page().await?;
    while let Some(token) = page.next.take() {
        let more = query.clone().page_token(token).page().await?;
        page.items.extend(more.items);
        page.next = more.next;
    }
    let mut found: Vec<Bytes> = page.items.into_iter().filter_map(|item| item.key).collect();
    found.sort();
    let mut rows = client
        .scan(ScanOptions::prefix("item/").at(page.watermark))
        .collect_rows()
        .await?;
    rows.retain(|row| {
        let value: Value = serde_json::from_slice(&row.record.value).expect("JSON");
        is_match(
            &value["text"]
                .as_str()
                .expect("a text")
                .split(' ')
                .collect::<Vec<_>>(),
        )
    });
    assert!(!rows.is_empty());
    assert_eq!(page.total_hits, Some(rows.len() as u64));
    assert_eq!(
        found,
        rows.into_iter().map(|row| row.key).collect::<Vec<_>>(),
        "{search}"
    );
    Ok(page.watermark)
}

async fn compare_searches(client: &Client) -> kvorum::Result<Timestamp> {
    let watermark = compare(client, "w30 W5", |words| {
        words.contains(&"w5") && words.contains(&"w30")
    })
    .await?;
    compare(client, "w4*", |words| {
        words.iter().any(|word| word.starts_with("w4"))
    })
    .await?;
    compare(client, "\"w149 w0\"", |words| {
        words.windows(2).any(|pair| pair == ["w149", "w0"])
    })
    .await?;
    Ok(watermark)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn searches_equal_a_scan_during_large_transactions_and_after_a_kill() {
    let mut cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    write(&client, 0).await;
    let create =
        "index create items --prefix item/ --kind text --on $.text --covering $.n --covering $.pad";
    assert_eq!(run(&cluster, &create.split(' ').collect::<Vec<_>>()).0, 0);
    let id = wait_ready(&client, "items").await.record.id;
    let leader = cluster
        .leader_of_internal(&index_version_range(id, 1).start)
        .await;
    for round in 1..=2 {
        let written = write(&client, round).await;
        if round == 2 {
            eventually("the first part is written", async || {
                let changed = wait_ready(&client, "items").await.progress[0].changed_rows;
                if changed > ROWS {
                    Ok(())
                } else {
                    Err(format!("{changed} changed rows"))
                }
            })
            .await;
            cluster.kill(leader);
        }
        eventually("the searches include the transaction", async || {
            let watermark = compare_searches(&client)
                .await
                .map_err(|error| error.to_string())?;
            if watermark >= written {
                Ok(())
            } else {
                Err(format!("the watermark is {watermark}"))
            }
        })
        .await;
    }
    assert_eq!(check_equal(&client, "items").await.1 as u64, ROWS);
    assert_eq!(
        wait_ready(&client, "items").await.progress[0].changed_rows,
        2 * ROWS
    );
    let (code, output) = run(
        &cluster,
        &["query", "items", "--search", "w14", "--where", "n < 50"],
    );
    assert_eq!(
        (code, output.len(), &output[0]["covering"]["n"]),
        (0, 2, &json!(0)),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn all_replicas_give_the_same_answer_across_splits() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    write(&client, 0).await;
    client
        .indexes()
        .ensure(
            IndexSpec::new("items", IndexKind::Text)
                .prefix("item/")
                .on("$.text"),
        )
        .await
        .expect("built");
    for round in 1..=3 {
        let last = index_shards(&cluster, round).await[round - 1].id;
        cluster.split(&client, last, None).await;
        write(&client, round as u64).await;
        client
            .put("item/001", r#"{"text": "w4 w40"}"#)
            .await
            .expect("written");
        client.delete("item/002").await.expect("deleted");
        let query = |client: &Client| {
            client
                .query("items")
                .search("w4* -w90")
                .highlight(5)
                .limit(50)
        };
        let expected = query(&client).all(usize::MAX).await.expect("found");
        assert!(expected.items.len() > 50);
        for node in 1..=3 {
            let builder = Client::builder()
                .endpoints(cluster.endpoints())
                .prefer_node(NodeId(node));
            let query = query(&builder.connect().await.expect("connected"));
            assert_eq!(
                query.all(usize::MAX).await.expect("found").items,
                expected.items,
                "node {node}"
            );
        }
        compare_searches(&client).await.expect("compared");
        check_equal(&client, "items").await;
    }
}

/// Changes the manifest in the store of a stopped node, as if a program with other rules for words had written it.
fn change_text_format(store: &std::path::Path, index_id: u64) {
    let engine =
        RocksEngine::open(store, &RocksOptions::default()).expect("no other process uses it");
    let key = index_prefix(index_id, 1, INDEX_GROUP).freeze();
    let mut row = engine
        .get(Family::Current, &key)
        .expect("read")
        .expect("a manifest")
        .to_vec();
    let label = b"Unicode ";
    let at = row
        .windows(label.len())
        .position(|bytes| bytes == label)
        .expect("a version of Unicode");
    row[at + label.len()] = b'0';
    let mut batch = WriteBatch::new();
    batch.put(Family::Current, key, Bytes::from(row));
    engine.write(batch, Durability::Synced).expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_with_other_rules_for_words_is_rebuilt() {
    let mut cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    client
        .put("item/1", r#"{"text": "lamp"}"#)
        .await
        .expect("written");
    let spec = IndexSpec::new("items", IndexKind::Text)
        .prefix("item/")
        .on("$.text");
    client.indexes().ensure(spec).await.expect("built");
    let id = wait_ready(&client, "items").await.record.id;
    assert!(cluster.terminate(0).await.success());
    change_text_format(&cluster.nodes[0].data.join("store"), id);
    cluster.restart(0);
    eventually("searches work again", async || {
        compare(&client, "lamp", |_| true)
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(
        wait_ready(&client, "items")
            .await
            .record
            .active
            .map(|version| version.number),
        Some(2)
    );
}
