//! A prefix is restored under another one, beside the live data, and a dry run writes nothing.

use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{IndexKind, IndexSpec, ScanOptions, Timestamp};
use kvorum::{Client, Result};
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, ReportProgress, RestoreOptions,
    RestoreReport, abandon_restore,
};
use kvorum_types::codec::keyspace;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{Expiry, KeyPrefix, KeyRange, tuple};
use serde_json::json;
use tokio::sync::Notify;

use super::{Backups, assert_offline, on, rows};
use crate::support::Cluster;

const NO_PROGRESS: ReportProgress<'static> = &|_, _, _| {};

async fn keys(client: &Client, prefix: &str) -> Vec<Bytes> {
    let rows = rows(client, ScanOptions::prefix(prefix)).await;
    rows.into_iter().map(|(key, _)| key).collect()
}

fn packed(text: &str) -> Bytes {
    tuple::parse(text).expect("valid").expect("a tuple")
}

async fn has_restore_record(client: &Client) -> Result<bool> {
    let records = KeyRange::prefix(keyspace::RESTORE_PROGRESS);
    let page = client
        .connection()
        .read_for_backup(&records, Timestamp::ZERO);
    Ok(!page.await?.rows.is_empty())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_is_restored_beside_itself_as_its_dry_run_has_reported() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    let long_key = format!("old/{}", "x".repeat(MAX_KEY_BYTES - 4));
    for key in ["old/changed", "old/deleted", "other", &long_key] {
        client.put(key, "1").await?;
    }
    for key in [r#"("t","a",1)"#, r#"("t","a\x00b",2)"#] {
        client.put(packed(key), "1").await?;
    }
    client.put_with_lease("old/leased", "1", lease).await?;
    let hour = Expiry::After { ttl_ms: 3_600_000 };
    client.put_with_expiry("old/timed", "1", hour).await?;
    let first = backups.run(on(&cluster), "create")["ts"].take();
    client.put("old/changed", "22").await?;
    client.delete("old/deleted").await?;
    client.delete(&long_key).await?;
    let last = backups.run(on(&cluster), "create --incremental")["ts"].take();
    client.put("old/changed", "live").await?;
    let before = rows(&client, ScanOptions::all()).await;

    for (arguments, reason) in [
        ("old/ --as-prefix old/", "overlap"),
        ("old/ --as-prefix old/copy/", "overlap"),
        ("old/ --as-prefix o", "overlap"),
        (r#"old/ --as-prefix ("copy",)"#, "is a tuple"),
        (
            "old/ --as-prefix oth",
            "already has keys with the new prefix",
        ),
        ("none/ --as-prefix copy/", "no keys with this prefix"),
        (
            &format!("old/ --as-prefix copy-1/ --at {first}"),
            "by 3 bytes",
        ),
    ] {
        for mode in ["", " --dry-run"] {
            let command = format!("restore --prefix {arguments}{mode}");
            let refusal = backups.fail(on(&cluster), &command, 2);
            assert!(
                refusal.contains(reason) && !refusal.contains("delete"),
                "{refusal}"
            );
        }
    }
    backups.fail(on(&cluster), "restore --as-prefix copy/", 2);

    let restore = "restore --prefix old/ --as-prefix copy/";
    let dry_run = format!("{restore} --dry-run");
    let mut needed_files = 0;
    for file in backups.files(".data") {
        let content = backups.read(&file);
        backups.write(&file, Some(&content[1..]));
        let output = backups.command(on(&cluster), &dry_run).output();
        backups.write(&file, Some(&content));
        needed_files += usize::from(output.expect("started").status.code() == Some(8));
    }
    assert_eq!(
        needed_files, 3,
        "the keys, their changes and the last leases"
    );

    let planned = backups.run(on(&cluster), &dry_run);
    assert_eq!(rows(&client, ScanOptions::all()).await, before);
    assert!(!has_restore_record(&client).await?);
    let done = backups.run(on(&cluster), restore);
    let copies = rows(&client, ScanOptions::prefix("copy/")).await;
    let expected = [
        ("copy/changed", "22"),
        ("copy/leased", "1"),
        ("copy/timed", "1"),
    ];
    assert_eq!(
        copies,
        expected.map(|(key, value)| (key.into(), value.into()))
    );
    let size_bytes: usize = copies
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    for (field, value) in [
        ("keys", json!(3)),
        ("size_bytes", json!(size_bytes)),
        ("leased_keys", json!(1)),
        ("ts", last),
        ("destination", json!("copy/")),
    ] {
        assert_eq!([&planned[field], &done[field]], [&value; 2], "{field}");
    }
    let timed = client.get("old/timed").await?;
    assert_eq!(client.get("copy/timed").await?, timed);
    let attached = client.leases().get(lease).await?.expect("a lease").keys;
    assert_eq!(attached, ["old/leased"]);
    client.delete_prefix("copy/").await?;
    assert_eq!(rows(&client, ScanOptions::all()).await, before);

    let tuples = r#"restore --prefix ("t","a") --as-prefix ("t","a2")"#;
    assert_eq!(backups.run(on(&cluster), tuples)["keys"], 1);
    assert!(client.get(packed(r#"("t","a2",1)"#)).await?.is_some());

    client.delete_prefix("").await?;
    assert_eq!(backups.run(on(&cluster), "restore --dry-run")["keys"], 6);
    assert_eq!(rows(&client, ScanOptions::all()).await, []);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unique_indexes_are_checked_before_anything_is_written_or_advised() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    for (name, prefix) in [("shared", "t/"), ("separate", "s/")] {
        let spec = IndexSpec::new(name, IndexKind::Unique).prefix(prefix);
        client.indexes().ensure(spec.on("value=$")).await?;
    }
    for (key, value) in [
        ("t/1/a", "1"),
        ("t/1/z", "2"),
        ("same/a", "7"),
        ("same/b", "7"),
        ("broken/a", "{"),
    ] {
        client.put(key, value).await?;
    }
    backups.run(on(&cluster), "create");

    // The restore needs several transactions for these changes, in which two keys swap their values.
    let swap = client.transact(async |txn| {
        txn.put("t/1/a", "2")?;
        txn.put("t/1/z", "1")?;
        (0..1000).try_for_each(|number| txn.put(format!("t/1/m{number}"), "null"))
    });
    swap.await?;
    backups.run(on(&cluster), "create --incremental");
    client.put("t/1/a", "3").await?;
    client.put("t/1/z", "4").await?;
    client.put("t/2/a", "1").await?;
    let before = rows(&client, ScanOptions::all()).await;

    for (arguments, reason) in [
        ("t/1/", "the live key"),
        ("t/1/ --as-prefix t/3/", "the live key"),
        ("t/1/ --as-prefix t/3/ --dry-run", "the live key"),
        ("same/ --as-prefix s/", "another restored key"),
        ("broken/ --as-prefix s/", "can't check a value"),
    ] {
        let refusal = backups.fail(on(&cluster), &format!("restore --prefix {arguments}"), 2);
        assert!(
            refusal.contains(reason) && !refusal.contains("delete"),
            "{refusal}"
        );
    }
    assert_eq!(rows(&client, ScanOptions::all()).await, before);
    assert!(!has_restore_record(&client).await?);

    let restore = "restore --prefix t/1/ --as-prefix s/";
    let planned = backups.run(on(&cluster), &format!("{restore} --dry-run"));
    assert_eq!(planned["offline_indexes"], json!(["separate"]));
    assert_eq!(backups.run(on(&cluster), restore)["keys"], 1002);
    assert_eq!(
        client.lookup("separate", 1).await?.expect("a row").key,
        "s/z"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_new_prefix_is_offline_and_its_restore_can_be_continued_or_abandoned() -> Result<()>
{
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let location = BackupLocation::in_memory();
    for (key, kind) in [
        ("t/old/a", BackupKind::Full),
        ("t/old/z", BackupKind::Incremental),
    ] {
        client.put(key, "null").await?;
        client.put("t/other/a", "null").await?;
        let (source, options) = (BackupSource::Cluster(&client), BackupOptions::new(kind));
        kvorum_backup_tool::create(source, &location, options, NO_PROGRESS).await?;
    }
    let shared = IndexSpec::new("shared", IndexKind::Unique).prefix("t/");
    client.indexes().ensure(shared.on("value=$")).await?;

    let new = KeyPrefix::plain("t/new/");
    let options = |source: &'static str| RestoreOptions {
        prefix: Some(KeyPrefix::plain(source)),
        as_prefix: Some(new.clone()),
        ..RestoreOptions::default()
    };
    let restore = async |options, progress: ReportProgress<'_>| -> Result<RestoreReport> {
        Box::pin(kvorum_backup_tool::restore(
            &client, &location, options, 1, progress,
        ))
        .await
    };
    let interrupt = async || {
        let has_file = Notify::new();
        let progress = |phase: &'static str, _, _| {
            if phase == "restoring" {
                has_file.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = has_file.notified() => {}
            ended = restore(options("t/old/"), &progress) => panic!("not interrupted: {ended:?}"),
        }
    };

    interrupt().await;
    assert_offline("get", client.get("t/new/a").await);
    assert_offline("query", client.query("shared").page().await);
    client.put("t/old/live", "1").await?;
    let live = ["t/old/a", "t/old/live", "t/old/z"];
    assert_eq!(keys(&client, "t/old/").await, live);

    let other_source = restore(options("t/other/"), NO_PROGRESS).await;
    let message = other_source.expect_err("another restore").message;
    assert!(
        message.contains(r#"prefix "t/old/" as "t/new/""#),
        "{message}"
    );
    let old = KeyPrefix::plain("t/old/");
    let wrong_prefix = abandon_restore(&client, Some(&old), NO_PROGRESS).await;
    let message = wrong_prefix.expect_err("not its target").message;
    assert!(message.contains("t/new/"), "{message}");
    assert!(abandon_restore(&client, Some(&new), NO_PROGRESS).await?);
    assert!(keys(&client, "t/new/").await.is_empty());

    interrupt().await;
    let dry_run = RestoreOptions {
        dry_run: true,
        ..options("t/old/")
    };
    assert!(restore(dry_run, NO_PROGRESS).await?.was_resumed);
    assert_offline("get", client.get("t/new/a").await);
    assert!(restore(options("t/old/"), NO_PROGRESS).await?.was_resumed);
    assert_eq!(keys(&client, "t/new/").await, ["t/new/a", "t/new/z"]);
    assert_eq!(keys(&client, "t/old/").await, live);
    Ok(())
}
