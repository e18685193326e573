//! A restore gives the state of one moment, and neither its advice nor pruning destroys the only copy of a key.

use std::time::Duration;

use kvorum::Result;
use kvorum::client::{IndexKind, IndexSpec, ScanOptions};
use kvorum_backup_tool::ImportTarget;
use kvorum_protocol::v1::BackupRow;

use super::{Backups, on, rows};
use crate::security::SecureCluster;
use crate::support::{Cluster, kvorum};

const ADVICE: &str = "kvorum delete";

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_is_advised_only_if_the_restore_would_then_succeed() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    client.put_with_lease("leased/a", "saved", lease).await?;
    for key in ["gone/a", "old/a"] {
        client.put(key, "saved").await?;
    }
    backups.run(on(&cluster), "create");
    client.delete("gone/a").await?;
    client.put("old/b", "saved").await?;
    backups.run(on(&cluster), "create --incremental");
    client.leases().revoke(lease).await?;
    for key in ["gone/a", "leased/a", "new/a", "old/a"] {
        client.put(key, "the only copy").await?;
    }
    let own = rows(&client, ScanOptions::all()).await;

    let assert_refused = |arguments: &str, code, reason: &str| {
        let output = backups.fail(on(&cluster), &format!("restore --prefix {arguments}"), code);
        assert!(
            output.contains(reason) && !output.contains(ADVICE),
            "{arguments}: {output}"
        );
    };
    let wrong_key = Backups::new();
    assert_refused("new/", 2, "no keys with this prefix");
    assert_refused("gone/", 2, "no keys with this prefix");
    assert_refused("empty/", 2, "no keys with this prefix");
    assert_refused("leased/", 2, "doesn't have their leases");
    assert_refused(
        "old/ --at 2026-01-01T00:00:00Z",
        2,
        "no backup covers 2026-01-01",
    );
    let early = backups.fail(on(&cluster), "restore --at 2020-01-01T00:00:00Z", 2);
    assert!(early.contains("no backup covers this time"), "{early}");
    assert_refused(
        &format!("old/ --key-file {}", wrong_key.key_file().display()),
        7,
        "the key is wrong",
    );
    let mut damaged_files = 0;
    for file in backups.files(".data") {
        let content = backups.read(&file);
        backups.write(&file, Some(&content[1..]));
        let output = backups
            .command(on(&cluster), "restore --prefix old/")
            .output()
            .expect("started");
        backups.write(&file, Some(&content));
        damaged_files += usize::from(output.status.code() == Some(8));
    }
    assert_eq!(
        damaged_files, 3,
        "the keys, their changes and the last leases are needed"
    );

    let advice = backups.fail(on(&cluster), "restore --prefix old/", 2);
    assert!(
        advice.contains("--as-prefix")
            && advice.contains("kvorum backup create")
            && advice.contains(ADVICE),
        "{advice}"
    );
    assert_eq!(rows(&client, ScanOptions::all()).await, own);
    client.delete_prefix("old/").await?;
    assert_eq!(
        backups.run(on(&cluster), "restore --prefix old/")["writes"],
        2
    );

    client.delete_prefix("").await?;
    let empty = Backups::new();
    empty.run(on(&cluster), "create");
    assert!(
        empty
            .fail(on(&cluster), "restore", 2)
            .contains("has no data")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_deletes_nothing_unless_the_remaining_backups_can_be_restored() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    for arguments in ["create", "create", "create --incremental"] {
        client.add("key", 1).await?;
        backups.run(on(&cluster), arguments);
    }
    let all = backups.files("");
    let data = backups.files(".data");
    let manifests = backups.files("manifest");
    for (file, is_missing) in [
        (&data[1], true),
        (&data[1], false),
        (&data[2], true),
        (&manifests[2], false),
    ] {
        let content = backups.read(file);
        backups.write(file, (!is_missing).then(|| &content[1..]));
        for arguments in ["prune --keep 0s", "prune --keep 0s --dry-run"] {
            let output = backups.fail(kvorum(), arguments, 8);
            assert!(
                output.contains(file) && output.contains("Nothing was deleted"),
                "{output}"
            );
        }
        backups.write(file, Some(&content));
        assert_eq!(backups.files(""), all);
    }

    let content = backups.read(&data[1]);
    backups.write(&data[1], None);
    backups.fail(on(&cluster), "schedule --once --keep 0s", 8);
    backups.write(&data[1], Some(&content));
    assert!(backups.files("").starts_with(&all));

    // An unreadable backup is reported, even if nothing relies on it, or nothing is deleted.
    for file in &manifests[..2] {
        let content = backups.read(file);
        backups.write(file, Some(&content[1..]));
        let output = backups.fail(kvorum(), "prune --keep 1h", 1);
        assert!(output.contains(file), "{output}");
        backups.write(file, Some(&content));
    }

    // Damage to an obsolete backup doesn't matter. The schedule's full backup has made the first three obsolete.
    backups.write(&data[0], None);
    let deleted = backups.run(kvorum(), "prune --keep 0s")["deleted"].take();
    assert_eq!(deleted.as_array().map(Vec::len), Some(3));
    backups.run(kvorum(), "verify");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_users_and_leases_are_restored_as_of_the_timestamp() -> Result<()> {
    let backups = Backups::new();
    let cluster = SecureCluster::start(1, 1).await;
    let root = cluster.client("root").await;
    let index = |name: &str| {
        IndexSpec::new(name, IndexKind::Unique)
            .prefix(format!("{name}/"))
            .on("value=$")
    };
    let define = |name: &str| {
        format!(r#"{{"name":"{name}","version":1,"steps":[{{"name":"a","signal":"go"}}]}}"#)
    };
    let grant = async || {
        root.leases()
            .grant(Duration::from_secs(600))
            .await
            .map(|lease| lease.id)
    };
    root.indexes().ensure(index("old")).await?;
    let ended = grant().await?;
    backups.run(cluster.command("root"), "create");

    // These exist only between the two backups.
    root.indexes().ensure(index("brief")).await?;
    cluster.create_user("brief", "read keys brief/");
    root.sagas().define_json(&define("early")).await?;
    let brief = grant().await?;
    root.put_with_lease("brief/1", "1", brief).await?;
    root.leases().revoke(ended).await?;
    let at = root.timestamp().await?;

    root.leases().revoke(brief).await?;
    let late = grant().await?;
    for name in ["old", "brief"] {
        root.connection().drop_index(name).await?;
    }
    root.indexes().create(index("late")).await?;
    root.sagas().define_json(&define("late")).await?;
    cluster.run("role grant brief write keys late/");
    cluster.create_user("late", "write keys late/");
    backups.run(cluster.command("root"), "create --incremental");
    drop(cluster);

    let cluster = SecureCluster::start(1, 1).await;
    let root = cluster.client("root").await;
    let restore = format!("restore --at {at}");

    // Version 1 has no changes of definitions, so it must refuse this timestamp.
    let manifests = backups.files("manifest");
    let originals = Vec::from_iter(manifests.iter().map(|file| backups.read(file)));
    backups.pose_as_version_1();
    let refusal = backups.fail(cluster.command("root"), &restore, 2);
    assert!(refusal.contains("don't record when"), "{refusal}");
    for (file, content) in manifests.iter().zip(originals) {
        backups.write(file, Some(&content));
    }

    backups.run(cluster.command("root"), &restore);
    let indexes = root.connection().indexes().await?;
    assert_eq!(
        Vec::from_iter(indexes.iter().map(|index| &*index.name)),
        ["brief", "old"]
    );
    assert!(
        root.put("brief/2", "1")
            .await
            .is_err_and(|error| error.is_duplicate())
    );
    for (arguments, expected) in [
        ("user list", "brief"),
        ("role list", "brief"),
        ("saga definitions", "early"),
    ] {
        let list = cluster.run(arguments);
        assert!(list.contains(expected) && !list.contains("late"), "{list}");
    }
    assert_eq!(
        root.leases().get(brief).await?.expect("a lease").keys,
        ["brief/1"]
    );
    for lease in [ended, late] {
        assert!(root.leases().get(lease).await?.is_none());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_an_import_that_was_unfinished_are_never_restored() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let row = |key: &'static str| BackupRow {
        key: key.into(),
        value: Some("".into()),
        create_ts: 1,
        original_ts: 1,
        version: 1,
        ..BackupRow::default()
    };
    client.put("own", "").await?;
    backups.run(on(&cluster), "create");
    let mut import = ImportTarget::begin(&client, "k/".into(), "etcd".into(), 1, false).await?;
    import.apply(vec![row("a")]).await?;
    let between = client.timestamp().await?;
    backups.fail(on(&cluster), "create --incremental", 3);
    let at_backup =
        backups.run(on(&cluster), "create --incremental --allow-unfinished")["ts"].take();
    import.apply(vec![row("b")]).await?;
    import.finish().await?;
    let after = client.timestamp().await?;
    backups.run(on(&cluster), "create --incremental");

    let restore = async |arguments: String| {
        client.delete_prefix("").await.expect("deleted");
        let report = backups.run(on(&cluster), &format!("restore {arguments}"));
        let keys = rows(&client, ScanOptions::all())
            .await
            .into_iter()
            .map(|(key, _)| key);
        (Vec::from_iter(keys), report["may_lack_keys"] == true)
    };
    let whole = (vec!["k/a".into(), "k/b".into(), "own".into()], false);
    assert_eq!(restore(format!("--at {after}")).await, whole);
    for at in [between.to_string(), at_backup.to_string()] {
        let refusal = backups.fail(on(&cluster), &format!("restore --prefix k --at {at}"), 2);
        assert!(refusal.contains(r#"\"k/\" was unfinished"#), "{refusal}");
        assert_eq!(
            restore(format!("--prefix own --at {at}")).await,
            (vec!["own".into()], false)
        );
        assert_eq!(
            restore(format!("--allow-unfinished --at {at}")).await,
            (vec!["own".into()], true)
        );
    }

    // Version 1 shows only that some import may have been unfinished.
    backups.pose_as_version_1();
    let refusal = backups.fail(on(&cluster), &format!("restore --prefix k --at {after}"), 2);
    assert!(refusal.contains("may have been unfinished"), "{refusal}");
    Ok(())
}
