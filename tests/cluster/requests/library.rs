//! Tests counters, streams, query builders and the description of the cluster through the public API.

use futures::{StreamExt, TryStreamExt};
use kvorum::client::{
    Aggregate, ChangeEvent, IndexKind, IndexSpec, Since, SortOrder, SubscribeOptions, field,
};
use kvorum::testing::TestStore;
use kvorum::{ErrorKind, Result};
use serde_json::json;

use crate::support::TIMEOUT;

#[tokio::test(flavor = "multi_thread")]
async fn counters_changes_and_shards_are_read() -> Result<()> {
    let store = TestStore::open().await?;
    let client = store.client().with_deadline(TIMEOUT);
    let before = client.put("text", "x").await?.commit_ts;
    client.add("count", 2).await?;
    assert_eq!(
        (
            client.snapshot(before).counter("count").await?,
            client.counter("count").await?
        ),
        (0, 2)
    );
    assert_eq!(
        client
            .counter("text")
            .await
            .expect_err("not a counter")
            .kind,
        ErrorKind::Corrupt
    );
    let added = client.transact(|txn| async move {
        txn.add("count", 3)?;
        txn.counter("count").await
    });
    assert_eq!(added.await?.value, 5);

    let changes = client.subscribe(SubscribeOptions::all().since(Since::Timestamp(before)))?;
    let counts = changes.try_filter_map(|delivery| async move {
        match delivery.event {
            ChangeEvent::Changes(changes) => changes.changes[0].counter(),
            _ => Ok(None),
        }
    });
    assert_eq!(counts.take(2).try_collect::<Vec<_>>().await?, [2, 5]);

    let nodes = client.cluster().nodes().all().await?;
    let mut shards = client.cluster().shards().all().await?;
    shards.retain(|shard| {
        shard
            .keys
            .as_ref()
            .is_some_and(|keys| keys.contains(b"count"))
    });
    assert_eq!((shards.len(), &shards[0].replicas), (1, &vec![nodes[0].id]));
    store.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn values_and_names_cannot_change_a_query() -> Result<()> {
    let store = TestStore::open().await?;
    let client = store.client().with_deadline(TIMEOUT);
    let teams = ["a", r#"a" and team != "b"#, "?\\\n\0é"];
    for team in teams {
        client
            .put(team, json!({ "team": team }).to_string())
            .await?;
    }
    let spec = IndexSpec::new("teams", IndexKind::Count).on("$.team");
    client.indexes().ensure(spec).await?;
    let query = client
        .query("teams")
        .aggregates([Aggregate::Count])
        .limit(1);
    for team in teams {
        let groups = query
            .clone()
            .filter(field("team").eq(team))
            .stream()
            .all()
            .await?;
        assert_eq!(
            (groups.len(), groups[0].field("team")),
            (1, Some(&team.into()))
        );
    }
    let others = query
        .clone()
        .filter(field("team").starts_with("a"))
        .filter(field("team").ne("a"));
    assert_eq!(others.group_by([]).page().await?.items[0].count(), Some(1));
    let error = query
        .order_by("team desc, team", SortOrder::Asc)
        .page()
        .await
        .expect_err("not a name");
    assert!(error.message.contains("not the name of a field"), "{error}");
    store.close().await
}
