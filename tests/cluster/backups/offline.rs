//! The data of an unfinished restore or import is offline.

use std::time::Duration;

use etcd_client::{Client as EtcdClient, GetOptions};
use kvorum::client::{
    Batch, ChangeEvent, Expect, IndexKind, IndexSpec, ScanOptions, Since, SubscribeOptions,
};
use kvorum::{Client, ErrorKind, Result};
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, ImportTarget, ReportProgress,
    RestoreOptions, RestoreReport, abandon_restore,
};
use kvorum_protocol::v1::BackupRow;
use kvorum_types::KeyPrefix;
use tokio::sync::Notify;

use super::{assert_offline, on, rows};
use crate::etcd::{self, connect, next_response};
use crate::support::{Cluster, WITH_ETCD, eventually};

const NO_PROGRESS: ReportProgress<'static> = &|_, _, _| {};
const FIRST: &str = "k/a";
const LAST: &str = "k/z";

/// Writes two counters, and backs the cluster up. The second counter is in a later file.
async fn back_up_counters(client: &Client) -> Result<BackupLocation> {
    let location = BackupLocation::in_memory();
    for (key, value, kind) in [
        (FIRST, "1", BackupKind::Full),
        (LAST, "100", BackupKind::Incremental),
    ] {
        client.put(key, value).await?;
        let (source, options) = (BackupSource::Cluster(client), BackupOptions::new(kind));
        kvorum_backup_tool::create(source, &location, options, NO_PROGRESS).await?;
    }
    Ok(location)
}

async fn restore(
    client: &Client,
    location: &BackupLocation,
    prefix: Option<&'static str>,
    progress: ReportProgress<'_>,
) -> Result<RestoreReport> {
    let options = RestoreOptions {
        prefix: prefix.map(KeyPrefix::plain),
        ..RestoreOptions::default()
    };
    Box::pin(kvorum_backup_tool::restore(
        client, location, options, 1, progress,
    ))
    .await
}

/// Kills a restore after the first file of a phase.
async fn interrupt(
    client: &Client,
    location: &BackupLocation,
    prefix: Option<&'static str>,
    phase: &str,
) {
    let has_file = Notify::new();
    let progress = |current: &'static str, _, _| {
        if current == phase {
            has_file.notify_one();
        }
    };
    tokio::select! {
        biased;
        () = has_file.notified() => {}
        ended = restore(client, location, prefix, &progress) => panic!("not interrupted: {ended:?}"),
    }
}

/// Uses a key in every way. `outside` is a key that the same requests use too.
async fn assert_key_is_offline(cluster: &Cluster, key: &str, outside: &str) -> Result<()> {
    let client = cluster.client().await;
    let now = client.timestamp().await?;
    let scan = ScanOptions::prefix(key);
    assert_offline("get", client.get(key).await);
    assert_offline("get at", client.get_at(key, now).await);
    assert_offline("get many", client.get_many([outside, key]).await);
    assert_offline(
        "bounded get",
        client.bounded(Duration::from_millis(1)).get(key).await,
    );
    assert_offline("scan", client.scan(scan.clone()).collect_rows().await);
    assert_offline(
        "scan of all",
        client.scan(ScanOptions::all()).collect_rows().await,
    );
    assert_offline("count", client.count(scan).await);
    assert_offline("put", client.put(key, "").await);
    assert_offline("add", client.add(key, 5).await);
    assert_offline("delete", client.delete(key).await);
    assert_offline("delete prefix", client.delete_prefix(key).await);
    assert_offline(
        "swap",
        client.compare_and_swap(key, Expect::Absent, None).await,
    );
    let batch = Batch::new()
        .when(key, Expect::Absent)
        .then_put(outside, "batch");
    assert_offline("batch", client.batch(batch).await);
    let blind = client.transact(async |txn| txn.put(outside, "txn").and(txn.add(key, 5)));
    assert_offline("transaction", blind.await);

    let node = cluster.nodes.iter().find(|node| node.is_running());
    let mut etcd = EtcdClient::connect([&node.expect("a node").etcd], None)
        .await
        .expect("connected");
    for result in [
        etcd.get(key, None).await.map(drop),
        etcd.get(key, Some(GetOptions::new().with_prefix()))
            .await
            .map(drop),
        etcd.put(key, "", None).await.map(drop),
        etcd.delete(key, None).await.map(drop),
    ] {
        let error = result.expect_err("refused").to_string();
        assert!(error.contains("abandon-restore"), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_offline_until_its_restore_is_complete() -> Result<()> {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let unique = IndexSpec::new("unique", IndexKind::Unique)
        .prefix("k/")
        .on("value=$");
    client.indexes().ensure(unique).await?;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    let location = back_up_counters(&client).await?;
    drop(cluster);

    let mut cluster = Cluster::start_with(1, 2, &[WITH_ETCD]).await;
    let client = cluster.client().await;
    interrupt(&client, &location, None, "verifying").await;
    assert_offline("add", client.add(LAST, 5).await);
    interrupt(&client, &location, None, "restoring").await;
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_serving().await;
    for key in [FIRST, LAST] {
        assert_key_is_offline(&cluster, key, "k/m").await?;
    }
    assert_offline("lease", client.leases().get(lease).await);
    let saga = r#"{"name":"s","version":1,"steps":[{"name":"a","signal":"go"}]}"#;
    assert_offline("saga", client.sagas().define_json(saga).await);
    assert_offline("query", client.query("unique").page().await);
    assert_offline("lookup", client.lookup("unique", 1).await);
    for line in [
        "index list",
        "index status unique",
        "index drop unique",
        "saga list",
        "saga show s",
        "saga definitions",
        "saga schedule list",
        "lease list",
    ] {
        let output = on(&cluster)
            .args(line.split(' '))
            .output()
            .expect("started");
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(3), "{line}: {output:?}");
        assert!(errors.contains("abandon-restore"), "{line}: {errors}");
    }
    let export = on(&cluster).arg("export").output().expect("started");
    let lines = String::from_utf8_lossy(&export.stdout);
    assert_eq!(export.status.code(), Some(3), "{export:?}");
    assert!(lines.starts_with(r#"{"export_failed":"#), "{lines}");
    assert_eq!(lines.lines().count(), 1, "{lines}");
    let doctor = on(&cluster).arg("doctor").output().expect("started");
    let problems = String::from_utf8_lossy(&doctor.stdout);
    assert!(!problems.contains("a test write and read"), "{problems}");

    assert!(
        restore(&client, &location, None, NO_PROGRESS)
            .await?
            .was_resumed
    );
    assert_eq!(client.add(LAST, 5).await?.value, 105);
    assert!(
        client
            .put("k/m", "1")
            .await
            .is_err_and(|error| error.is_duplicate())
    );
    assert!(client.leases().get(lease).await?.is_some());
    client.sagas().define_json(saga).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_prefix_of_a_restore_is_offline() -> Result<()> {
    let cluster = etcd::start(1, &[]).await;
    let client = cluster.client().await;
    for (name, prefix) in [("inside", "k/"), ("outside", "l/")] {
        let spec = IndexSpec::new(name, IndexKind::Unique)
            .prefix(prefix)
            .on("value=$");
        client.indexes().ensure(spec).await?;
    }
    let location = back_up_counters(&client).await?;
    client.delete_prefix("k/").await?;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    let before = client.timestamp().await?;
    let mut watcher = connect(&cluster.nodes[0].etcd)
        .await
        .watch("l/1", None)
        .await
        .expect("opened");
    assert!(next_response(&mut watcher).await.created());

    interrupt(&client, &location, Some("k/"), "restoring").await;
    let during = client.timestamp().await?;
    assert_key_is_offline(&cluster, LAST, "l/1").await?;
    assert_offline("lookup", client.lookup("inside", 100).await);
    assert_offline("query", client.query("inside").page().await);
    let mut changes =
        client.subscribe(SubscribeOptions::prefix("k/").since(Since::Timestamp(before)))?;
    let first_change = async {
        loop {
            if let ChangeEvent::Changes(changes) = changes.recv().await.expect("an event").event {
                break changes;
            }
        }
    };
    let mut first_change = Box::pin(first_change);
    let early = tokio::time::timeout(Duration::from_millis(300), &mut first_change).await;
    assert!(early.is_err(), "{early:?}");

    assert_eq!(client.get_at(FIRST, before).await?, None);
    assert_eq!(client.get("l/1").await?, None);
    client.put_with_lease("l/1", "7", lease).await?;
    assert_eq!(next_response(&mut watcher).await.events().len(), 1);
    assert!(client.lookup("outside", 7).await?.is_some());
    assert_eq!(client.query("outside").page().await?.items.len(), 1);
    client.leases().revoke(lease).await?;

    restore(&client, &location, Some("k/"), NO_PROGRESS).await?;
    assert_eq!(first_change.await.changes[0].key, FIRST);
    assert!(client.lookup("inside", 100).await?.is_some());
    let now = client.timestamp().await?;
    assert_eq!(
        client
            .query("inside")
            .at_least(now)
            .page()
            .await?
            .items
            .len(),
        2
    );
    let partial = client
        .get_at(LAST, during)
        .await
        .expect_err("incomplete at that time");
    assert_eq!(partial.kind, ErrorKind::TooOld);
    assert_eq!(client.add(LAST, 5).await?.value, 105);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_is_offline_and_abandoning_it_keeps_all_other_keys() -> Result<()> {
    let cluster = etcd::start(1, &[]).await;
    let client = cluster.client().await;
    client.put("own", "kept").await?;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    let row = |key: &'static str, lease| BackupRow {
        key: key.into(),
        value: Some("1".into()),
        lease,
        ..BackupRow::default()
    };
    let begin =
        |prefix: &'static str| ImportTarget::begin(&client, prefix.into(), "etcd".into(), 1, false);

    let import = begin("k/").await?;
    import
        .apply(vec![row("a", 0), row("leased", lease.0)])
        .await?;
    assert_key_is_offline(&cluster, FIRST, "l/1").await?;
    let prefix = KeyPrefix::plain("k/");
    assert!(abandon_restore(&client, Some(&prefix), NO_PROGRESS).await?);
    assert!(import.apply(vec![row("late", 0)]).await.is_err());
    assert_eq!(
        rows(&client, ScanOptions::all()).await,
        [("own".into(), "kept".into())]
    );

    // The import itself revokes the leases that have ended in etcd.
    let mut import = begin("k/").await?;
    import
        .apply(vec![row("a", 0), row("leased", lease.0)])
        .await?;
    client.leases().revoke(lease).await?;
    import.finish().await?;
    assert_eq!(
        rows(&client, ScanOptions::prefix("k/")).await,
        [(FIRST.into(), "1".into())]
    );

    // Nothing deletes the keys of a finished import, or takes them offline.
    assert!(
        abandon_restore(&client, Some(&prefix), NO_PROGRESS)
            .await
            .is_err()
    );
    assert!(begin("k/").await.is_err());
    assert_eq!(client.counter(FIRST).await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn keys_stay_offline_across_splits_merges_and_leader_changes() -> Result<()> {
    let cluster = Cluster::start_single().await;
    let location = back_up_counters(&cluster.client().await).await?;
    drop(cluster);
    let mut cluster = Cluster::start_with(3, 1, &[WITH_ETCD]).await;
    let client = cluster.client().await;
    interrupt(&client, &location, Some("k/"), "restoring").await;

    let shard = client
        .connection()
        .cached_shard(FIRST.as_bytes())
        .expect("a shard")
        .0;
    cluster.split(&client, shard, Some("k/m")).await;
    for key in [FIRST, LAST] {
        assert_offline("get", client.get(key).await);
        assert_offline("put", client.put(key, "").await);
    }
    cluster.merge(&client, shard).await;
    let leader = cluster.leader_of(LAST.as_bytes()).await;
    cluster.kill(leader);
    eventually("a new leader", async || {
        client.put("l/2", "").await.map_err(|error| error.message)
    })
    .await;
    for key in [FIRST, LAST] {
        assert_key_is_offline(&cluster, key, "l/1").await?;
    }

    restore(&client, &location, Some("k/"), NO_PROGRESS).await?;
    assert_eq!(client.add(FIRST, 5).await?.value, 6);
    assert_eq!(client.add(LAST, 5).await?.value, 105);
    Ok(())
}
