//! Checks that queries include the writes that their freshness requires.

use std::time::Duration;

use hdrhistogram::Histogram;
use kvorum::Client;
use kvorum::client::{Batch, Expect, Filter, Freshness, IndexKind, IndexSpec, field};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{create, wait_ready};
use crate::support::{Cluster, TIMEOUT};

/// The number of commits, each of which is followed by a query. KVORUM_TEST_INDEX_QUERIES overrides it.
const QUERIES: u64 = 1_000;
const CLIENTS: u64 = 8;

/// Repeatedly commits a row, and then queries it. Each client writes rows for its own team. Returns the
/// duration of each query.
async fn write_and_query(client: Client, number: u64, rounds: u64) -> Vec<Duration> {
    let mut times = Vec::new();
    for round in 1..=rounds {
        let row = json!({ "team": format!("team {number}"), "round": round }).to_string();
        let key = format!("{}/{number}/{round}", (b'a' + (round % 26) as u8) as char);
        let written = client.put(&key, row).await.expect("written").commit_ts;
        let began = Instant::now();
        let filter = field("team")
            .eq(format!("team {number}"))
            .and(field("round").eq(round));
        let page = client
            .query("by_team")
            .filter(filter)
            .freshness(Freshness::OwnWrites)
            .page()
            .await
            .expect("queried");
        times.push(began.elapsed());
        let keys: Vec<&[u8]> = page
            .items
            .iter()
            .filter_map(|item| item.key.as_deref())
            .collect();
        assert_eq!(
            keys,
            [key.as_bytes()],
            "client {number}, round {round}, committed at {written}"
        );
        assert!(page.watermark >= written);
        if round.is_multiple_of(16) {
            let filter = Filter::bind("team = ?", [format!("team {number}").into()]);
            let page = client
                .query("per_team")
                .filter(filter)
                .page()
                .await
                .expect("queried");
            assert_eq!(page.items[0].count(), Some(round));
        }
    }
    times
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_query_at_a_commits_timestamp_includes_the_commit() {
    let queries = std::env::var("KVORUM_TEST_INDEX_QUERIES")
        .map_or(QUERIES, |text| text.parse().expect("a number"));
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let by_team = IndexSpec::new("by_team", IndexKind::Value)
        .on("$.team")
        .on("$.round");
    create(
        &client,
        vec![
            by_team,
            IndexSpec::new("per_team", IndexKind::Count).on("$.team"),
        ],
    )
    .await;
    wait_ready(&client, "by_team").await;
    wait_ready(&client, "per_team").await;
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        clients.spawn(write_and_query(
            cluster.client().await,
            number,
            queries / CLIENTS,
        ));
    }
    let times = clients.join_all().await.concat();
    let mut histogram = Histogram::<u64>::new(3).expect("a histogram");
    for time in &times {
        histogram.record(time.as_micros() as u64).expect("recorded");
    }
    let ms = |quantile| histogram.value_at_quantile(quantile) as f64 / 1000.0;
    println!(
        "{} commits queried at their own timestamps, none missed; query latency: p50 {:.1} ms, p90 {:.1} \
         ms, p99 {:.1} ms, p99.9 {:.1} ms, maximum {:.1} ms",
        times.len(),
        ms(0.5),
        ms(0.9),
        ms(0.99),
        ms(0.999),
        ms(1.0)
    );
    // Nothing is written at this timestamp or later. The query must still return soon, and not wait for a
    // write.
    let now = client.timestamp().await.expect("a timestamp");
    let page = client
        .query("by_team")
        .limit(1)
        .at_least(now)
        .page()
        .await
        .expect("queried");
    assert!(page.watermark >= now);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn all_pages_reflect_one_timestamp() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let row = |other: &str| format!(r#"{{"team": "red", "other": "{other}"}}"#);
    for n in 0..30 {
        client
            .put(format!("{}/{n:02}", (b'a' + n % 26) as char), row("old"))
            .await
            .expect("written");
    }
    create(
        &client,
        vec![IndexSpec::new("by_team", IndexKind::Value).on("$.team")],
    )
    .await;
    wait_ready(&client, "by_team").await;
    for round in 0..10 {
        // These writes change only a field that isn't indexed, so the index stays the same.
        let other = format!("round {round}");
        let written = client.transact(|txn| {
            let row = row(&other);
            async move {
                txn.put("a/00", row.clone())?;
                txn.put("z/25", row)
            }
        });
        let written = written.await.expect("committed").commit_ts;
        let query = client
            .query("by_team")
            .filter("team = \"red\"")
            .limit(7)
            .with_rows();
        let mut page = query
            .clone()
            .at_least(written)
            .page()
            .await
            .expect("queried");
        let watermark = page.watermark;
        let read_ts = page.read_ts;
        let mut items = page.items;
        while let Some(next) = page.next.take() {
            page = query
                .clone()
                .page_token(next)
                .page()
                .await
                .expect("queried");
            assert_eq!((page.watermark, page.read_ts), (watermark, read_ts));
            items.append(&mut page.items);
        }
        assert!(watermark >= written && items.len() == 30);
        for key in ["a/00", "z/25"] {
            let found = items
                .iter()
                .find(|item| item.key.as_deref() == Some(key.as_bytes()))
                .expect("the key exists");
            assert_eq!(
                found.value.as_deref(),
                Some(row(&other).as_bytes()),
                "{key} in round {round}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_query_includes_the_writes_of_other_clients() -> kvorum::Result<()> {
    let cluster = Cluster::start(1, 2).await;
    let writer = cluster.client().await.with_deadline(TIMEOUT);
    let reader = cluster.client().await.with_deadline(TIMEOUT);
    let spec = IndexSpec::new("by_team", IndexKind::Value).on("$.team");
    writer.indexes().ensure(spec).await?;

    // Other writes make the index collect changes before it stores them.
    let other_writes = async {
        loop {
            writer.put("busy", r#"{"team": -1}"#).await?;
        }
    };
    let queries = async {
        for team in 0..30 {
            writer
                .put(format!("user/{team}"), json!({ "team": team }).to_string())
                .await?;
            let query = reader.query("by_team").filter(field("team").eq(team));
            assert_eq!(query.stream().all().await?.len(), 1, "team {team}");
        }
        Ok(())
    };
    tokio::select! {
        result = other_writes => result,
        result = queries => result,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_query_includes_each_kind_of_write() -> kvorum::Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let other = cluster.client().await;
    let kinds = [IndexKind::Value, IndexKind::Count, IndexKind::Text];
    // No entry depends on the value, so most writes don't change the indexes.
    create(
        &client,
        kinds
            .map(|kind| IndexSpec::new(kind.name(), kind).prefix("n/").on("key"))
            .into(),
    )
    .await;
    for kind in kinds {
        wait_ready(&client, kind.name()).await;
    }
    let queries = [
        other.query("value").with_rows(),
        other.query("count"),
        other.query("text").search("x").with_rows(),
        client
            .query("value")
            .with_rows()
            .freshness(Freshness::OwnWrites),
        client.query("count").freshness(Freshness::OwnWrites),
    ];
    let check = async |ts: kvorum::client::Timestamp, expected: Option<&str>| {
        for page in futures::future::try_join_all(queries.iter().map(|query| query.page())).await? {
            assert!(
                page.watermark >= ts && page.items.len() == usize::from(expected.is_some()),
                "{page:?}"
            );
            assert!(
                page.items
                    .iter()
                    .all(|item| item.key.is_none() || item.value_text() == Ok(expected)),
                "{page:?}"
            );
        }
        kvorum::Result::<()>::Ok(())
    };
    check(client.put("n/x", "1").await?.commit_ts, Some("1")).await?;
    check(client.add("n/x", 1).await?.commit_ts, Some("2")).await?;
    check(
        client
            .compare_and_swap("n/x", Expect::Present, Some("3".into()))
            .await?
            .commit_ts(),
        Some("3"),
    )
    .await?;
    check(client.delete("n/x").await?.commit_ts, None).await?;
    check(
        client
            .batch(Batch::new().then_put("n/x", "4"))
            .await?
            .commit_ts,
        Some("4"),
    )
    .await?;
    let across_shards = client
        .transact(async |txn| txn.put("a", "").and(txn.put("n/x", "5")))
        .await?;
    check(across_shards.commit_ts, Some("5")).await?;
    check(client.delete_prefix("n/").await?.commit_ts, None).await?;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    check(client.put_with_lease("n/x", "6", lease).await?, Some("6")).await?;
    check(client.leases().revoke(lease).await?.expect("revoked"), None).await
}
