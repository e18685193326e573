//! Tests that work in batches changes nothing if the user may write only some of its keys.

use kvorum::client::sink::ClusterTarget;
use kvorum::client::{ScanOptions, clear_prefix};
use kvorum::types::KeyRange;
use kvorum::{Client, Result};

use super::{SecureCluster, assert_denied, success};
use crate::support::{Process, TIMEOUT, connect_client};

/// More than one batch of each call.
const OWN_KEYS: u64 = 1100;

async fn count(client: &Client) -> Result<u64> {
    client.count(ScanOptions::prefix("tenant/")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_import_or_deletion_of_a_prefix_changes_nothing() -> Result<()> {
    let cluster = SecureCluster::start(1, 2).await;
    cluster.create_user("ada", "read keys tenant/, write keys tenant/1/");
    let (root, ada) = (cluster.client("root").await, cluster.client("ada").await);
    let file = cluster.dir.path().join("keys.txt");
    let import = |lines: String| {
        std::fs::write(&file, lines).expect("written");
        let mut command = cluster.command("ada");
        command.args(["import", "--format", "lines", "--prefix", "tenant/"]);
        command.arg(&file).output()
    };

    // Only the keys of the file matter, and not the other keys with its prefix.
    let own = String::from_iter((0..OWN_KEYS).map(|number| format!("1/{number}\n")));
    let denied = import(format!("{own}10/1\n")).expect("it runs");
    assert_eq!((denied.status.code(), count(&root).await?), (Some(7), 0));
    success(import(own));
    root.put("tenant/10/1", "foreign").await?;

    let reason = "no write permission for all keys";
    assert_denied(ada.delete_prefix("tenant/").await, reason);
    assert_denied(ada.delete_prefix("").await, reason);
    let range = KeyRange::new("tenant/1/", Some("tenant/2".into()));
    assert_denied(ada.delete_range(range, |_| ()).await, reason);
    let cleared = ada.transact(async |txn| clear_prefix(&txn, "tenant/").await);
    assert_denied(cleared.await, reason);
    let mut command = cluster.command("ada");
    let denied = command
        .args(["delete", "--prefix", "tenant/", "--yes"])
        .output();
    assert_eq!(denied.expect("it runs").status.code(), Some(7));
    assert_eq!(count(&root).await?, OWN_KEYS + 1);

    assert_eq!(ada.delete_prefix("tenant/1/").await?.value, OWN_KEYS);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denied_rebuild_of_a_sink_deletes_nothing_in_the_copy() -> Result<()> {
    let copy = SecureCluster::start(1, 1).await;
    copy.create_user(
        "ada",
        "read keys tenant/, write keys tenant/1/, write keys kvorum-sink/",
    );
    let mut node = Process::new(copy.dir.path(), "source");
    node.start();
    node.wait_state("serving").await;
    let source = connect_client([&node.grpc]).await;
    source.put("tenant/1/a", "own").await?;
    let written = source.put("tenant/2/a", "foreign").await?;

    let sink = |user| {
        let target = ClusterTarget::new(copy.builder().tls(copy.certificates.files(user)));
        source
            .sink("standby", Box::new(target))
            .prefix("tenant/1/")
            .prefix("tenant/2/")
    };
    let first = sink("root").start()?;
    first.wait_for(written.commit_ts, TIMEOUT).await?;
    first.stop().await;

    let second = sink("ada").rebuild().start()?;
    let error = tokio::time::timeout(TIMEOUT, second.ended()).await;
    assert_denied::<()>(Err(error.expect("the sink stops")), "no write permission");
    assert_eq!(count(&copy.client("root").await).await?, 2);
    Ok(())
}
