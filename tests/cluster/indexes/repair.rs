//! Tests that the indexes of earlier cluster versions are rebuilt once, and that observers miss no range deletion.

use std::time::Duration;

use futures::future::join_all;
use kvorum::Client;
use kvorum::client::{HaltedRow, IndexKind, IndexPhase, IndexSpec, KeyWait, RowErrorPolicy};

use super::{check_equal, create, one_of_each_kind, wait_ready};
use crate::support::{Cluster, eventually};

const ROW: &str = r#"{"team": "red", "name": "Ada", "score": 1}"#;

async fn active_versions(client: &Client, names: &[String]) -> Vec<u32> {
    let mut numbers = Vec::new();
    for name in names {
        let status = wait_ready(client, name).await;
        numbers.push(status.record.active.expect("an active version").number);
    }
    numbers
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_indexes_of_version_4_are_rebuilt_once_while_queries_go_on() {
    let mut cluster = Cluster::start_with(1, 1, &[("KVORUM_MAX_CLUSTER_VERSION", "4")]).await;
    let client = cluster.client().await;
    client.put("row/1", ROW).await.expect("written");
    let on_team = |name: &str, kind| IndexSpec::new(name, kind).on("$.team");
    let mut specs = one_of_each_kind();
    specs.push(on_team("text", IndexKind::Text));
    specs.push(on_team("halts", IndexKind::Value).on_error(RowErrorPolicy::Halt));
    create(&client, specs).await;
    let listed = client.indexes().list().all().await.expect("listed");
    let names: Vec<String> = listed.into_iter().map(|index| index.name).collect();
    assert_eq!(active_versions(&client, &names).await, [1; 8]);

    // The rebuild must not halt at a row that the operator has skipped.
    client.put("row/2", "not JSON").await.expect("written");
    eventually("the index halts", async || {
        let status = client
            .indexes()
            .status("halts")
            .await
            .map_err(|error| error.to_string())?;
        match status.map(|status| status.progress[0].phase) {
            Some(IndexPhase::Halted) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    client
        .indexes()
        .resume("halts", HaltedRow::Skip)
        .await
        .expect("resumed");

    cluster.terminate(0).await;
    cluster.restart(0);
    cluster.wait_serving().await;
    eventually("all indexes are replaced", async || {
        let page = client.query("value_index").allow_incomplete().page().await;
        assert_eq!(page.expect("queries go on").items.len(), 1);
        let listed = client
            .indexes()
            .list()
            .all()
            .await
            .map_err(|error| error.to_string())?;
        match listed.iter().find(|index| {
            index
                .active
                .as_ref()
                .is_none_or(|active| active.number == 1)
        }) {
            Some(index) => Err(format!("{index:?}")),
            None => Ok(()),
        }
    })
    .await;
    for name in &names {
        check_equal(&client, name).await;
    }

    // New projectors find the markers. Building another index gives them the time.
    cluster.terminate(0).await;
    cluster.restart(0);
    cluster.wait_serving().await;
    client
        .indexes()
        .ensure(on_team("new", IndexKind::Count))
        .await
        .expect("built");
    assert_eq!(active_versions(&client, &names).await, [2; 8]);
    assert_eq!(active_versions(&client, &["new".into()]).await, [1]);
}

/// Fills and deletes the keys of a tenant repeatedly, while an index and a wait observe a part of them.
async fn delete_repeatedly(client: &Client, tenant: usize) {
    let everything = format!("tenant/{tenant}/");
    let orders = format!("{everything}orders/");
    let name = format!("orders{tenant}");
    let spec = IndexSpec::new(&name, IndexKind::Count)
        .prefix(orders.clone())
        .on("$.team");
    client.indexes().ensure(spec).await.expect("built");

    for order in 0..60 {
        let key = format!("{orders}{order}");
        let written = client.put(key.clone(), ROW).await.expect("written");
        // After this query, the index has the row, and waits for the next change.
        client.query(&name).page().await.expect("queried");
        let wait = client.wait_for_change(&key, Some(written.commit_ts), Duration::from_secs(60));
        let delete = client.transact(async |txn| txn.delete_prefix(everything.clone()));
        let (waited, deleted) = tokio::join!(wait, delete);
        deleted.expect("deleted");
        assert!(
            matches!(waited, Ok(KeyWait::Changed(None))),
            "{key}: {waited:?}"
        );
    }
    let page = client.query(&name).page().await.expect("queried");
    assert!(page.items.is_empty(), "{page:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn indexes_and_waits_notice_the_deletion_of_a_wider_range() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    join_all((0..4).map(|tenant| delete_repeatedly(&client, tenant))).await;
}
