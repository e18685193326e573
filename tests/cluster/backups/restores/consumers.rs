//! No named consumer skips its backlog after a restore.

use kvorum::client::{Since, SubscribeOptions};
use kvorum::{Client, ErrorKind, Result};
use kvorum_backup_tool::UNKNOWN_CONSUMERS;
use serde_json::json;

use crate::backups::{Backups, on, replace};
use crate::support::Cluster;

fn orders() -> SubscribeOptions {
    SubscribeOptions::prefix("order/")
}

/// Does what a consumer's process does at its start.
async fn start(client: &Client, name: &str, since: Since) -> Result<(), ErrorKind> {
    let first_event = async {
        let consumer = client.consumers().open(name, orders().since(since)).await?;
        consumer.subscribe()?.recv().await.map(drop)
    };
    first_event.await.map_err(|error| error.kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_consumer_is_too_old_until_it_is_reset() -> Result<()> {
    let backups = Backups::new();
    let mut cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    client
        .consumers()
        .open("other", SubscribeOptions::prefix("user/"))
        .await?;
    backups.run(on(&cluster), "create");
    client.consumers().open("mail", orders()).await?;
    let at = client.put("order/1", "").await?.commit_ts;
    backups.run(on(&cluster), "create --incremental");

    for (restore, names) in [
        (format!("restore --at {at}"), json!(["mail", "other"])),
        ("restore --prefix order/".to_owned(), json!(["mail"])),
    ] {
        cluster = replace(cluster, 1, 1).await;
        let client = cluster.client().await;
        assert_eq!(backups.run(on(&cluster), &restore)["consumers"], names);
        for since in [Since::Now, Since::Oldest, Since::Scan] {
            assert_eq!(start(&client, "mail", since).await, Err(ErrorKind::TooOld));
        }
        assert_eq!(start(&client, "new", Since::Now).await, Ok(()));
        client
            .consumers()
            .reset("mail", orders().since(Since::Scan))
            .await?;
        assert_eq!(start(&client, "mail", Since::Now).await, Ok(()));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_backup_without_consumers_a_missing_one_needs_a_decision() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    cluster.client().await.put("order/1", "").await?;
    backups.run(on(&cluster), "create");
    backups.pose_as_version_1();

    let cluster = replace(cluster, 1, 1).await;
    let client = cluster.client().await;
    assert_eq!(
        backups.run(on(&cluster), "restore")["has_unknown_consumers"],
        true
    );
    for since in [Since::Now, Since::Oldest] {
        assert_eq!(start(&client, "mail", since).await, Err(ErrorKind::TooOld));
    }
    assert_eq!(start(&client, "scanning", Since::Scan).await, Ok(()));
    client.consumers().reset("mail", orders()).await?;
    assert_eq!(start(&client, "mail", Since::Now).await, Ok(()));

    assert!(client.consumers().delete(UNKNOWN_CONSUMERS).await?);
    assert_eq!(start(&client, "new", Since::Now).await, Ok(()));
    Ok(())
}
