//! Clients of a lost cluster meet the restored one, and restores stall or are abandoned.

use std::time::Duration;

use etcd_client::{
    Compare, CompareOp, DeleteOptions, GetOptions, LockOptions, PutOptions, Txn, TxnOp,
    WatchOptions,
};
use kvorum::ErrorKind;
use kvorum::client::{
    ChangeEvent, IndexKind, IndexSpec, ScanOptions, Since, SubscribeOptions, Timestamp,
};
use kvorum_health::ProblemKind;
use kvorum_protocol::v1;

use super::backups::wait_for_backup_age;
use super::{require, wait_for_problem, wait_until_healthy};
use crate::backups::{
    Backups, assert_offline, fill, on, replace, rows, stall_restore, test_each_storage,
};
use crate::etcd::{self, assert_compacted, connect, contents, next_response};
use crate::raw;
use crate::support::{Cluster, Process, WITH_ETCD, connect_client, eventually, kvorum};

test_each_storage!(
    #[ignore = "slow: run scripts/test --all"]
    the_timestamps_of_the_lost_cluster_are_too_old,
    #[ignore = "needs libfaketime: run scripts/test --all"]
    a_restore_moves_the_time_past_that_of_the_backup,
    #[ignore = "slow: run scripts/test --all"]
    keys_keep_their_revisions_and_a_lock_keeps_its_holder,
    a_restored_prefix_cancels_only_its_own_watchers,
    #[ignore = "slow: run scripts/test --all"]
    an_unfinished_restore_is_reported_and_lets_no_lease_expire,
    #[ignore = "slow: run scripts/test --all"]
    an_abandoned_restore_leaves_nothing_behind,
);

/// Starts a cluster with one node beside `cluster`.
async fn start_beside(cluster: &Cluster, start: impl FnOnce(&mut Process)) -> Process {
    let mut node = Process::new(cluster.dir.path(), "other");
    start(&mut node);
    node.wait_state("serving").await;
    node
}

fn on_node(node: &Process) -> std::process::Command {
    let mut command = kvorum();
    command
        .env("KVORUM_ENDPOINTS", &node.grpc)
        .env("KVORUM_DEADLINE", "2m");
    command
}

/// Checks every way to use a timestamp, in the first and in the last shard.
async fn assert_too_old(node: &Process, at: Timestamp) {
    let client = connect_client([&node.grpc]).await;
    for key in ["0", "z"] {
        let since = SubscribeOptions::prefix(key).since(Since::Timestamp(at));
        for (what, error) in [
            ("get", client.get_at(key, at).await.err()),
            ("get many", client.get_many_at([key], at).await.err()),
            (
                "scan",
                client
                    .scan(ScanOptions::prefix(key).at(at))
                    .collect_rows()
                    .await
                    .err(),
            ),
            (
                "subscribe",
                client
                    .subscribe(since.clone())
                    .expect("valid")
                    .recv()
                    .await
                    .err(),
            ),
        ] {
            assert_eq!(
                error.map(|error| error.kind),
                Some(ErrorKind::TooOld),
                "{what} {key}"
            );
        }
        client
            .consumers()
            .reset("old", since)
            .await
            .expect("opened");
        assert!(client.consumers().list().all().await.expect("listed")[0].truncated);
        let writes = vec![v1::Write {
            write: Some(v1::write::Write::Delete(key.into())),
        }];
        let commit = v1::CommitRequest {
            start_ts: at.0,
            read_keys: vec![key.into()],
            writes,
            ..Default::default()
        };
        raw::assert_rejected(
            "commit",
            raw::kv(&node.grpc).await.commit(commit).await,
            ErrorKind::TooOld,
            &[],
        );
        assert_compacted(&mut connect(&node.etcd).await, key, at.0.cast_signed()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_timestamps_before_the_start_of_a_cluster_are_too_old() {
    let old = Cluster::start_single().await;
    let before = old.client().await.timestamp().await.expect("a timestamp");
    drop(old);
    // The fourth node has no replica of the system shard.
    let new = Cluster::start_with(4, 2, &[WITH_ETCD]).await;
    for node in &new.nodes {
        assert_too_old(node, before).await;
    }
}

async fn the_timestamps_of_the_lost_cluster_are_too_old(backups: Backups) {
    // The new cluster is the older one, so its start doesn't reveal the timestamps of the lost one.
    let mut new = Cluster::start_with(1, 2, &[WITH_ETCD]).await;
    let old = start_beside(&new, Process::start).await;
    let client = connect_client([&old.grpc]).await;
    client.put("0", "saved").await.expect("written");
    backups.run(on_node(&old), "create");
    let lost = client.put("z", "lost").await.expect("written").commit_ts;
    let cursor = client
        .subscribe(SubscribeOptions::all())
        .expect("valid")
        .recv()
        .await
        .expect("an event")
        .cursor();
    drop(old);
    let resumed = WatchOptions::new().with_start_revision(lost.0.cast_signed() + 1);
    let mut early = connect(&new.nodes[0].etcd)
        .await
        .watch("z", Some(resumed))
        .await
        .expect("opened");
    assert!(next_response(&mut early).await.created());

    backups.runbook(&new.endpoints(), "restore").await;
    assert!(next_response(&mut early).await.compact_revision() > lost.0.cast_signed());
    assert_too_old(&new.nodes[0], lost).await;
    let client = new.client().await;
    let resumed = client.subscribe(SubscribeOptions::all().since(Since::Cursor(cursor)));
    assert_eq!(
        resumed.err().map(|error| error.kind),
        Some(ErrorKind::TooOld)
    );
    new.split(&client, 2, Some("y")).await;
    new.kill(0);
    new.restart(0);
    wait_until_healthy(&new.nodes).await;
    assert_too_old(&new.nodes[0], lost).await;
    assert_eq!(
        rows(&client, ScanOptions::all()).await,
        [("0".into(), "saved".into())]
    );
}

async fn a_restore_moves_the_time_past_that_of_the_backup(backups: Backups) {
    let mut new = Cluster::start_with(3, 1, &[WITH_ETCD]).await;
    let old = start_beside(&new, |node| node.start_with_clock(2 * 86_400)).await;
    let token = connect_client([&old.grpc])
        .await
        .put("0", "")
        .await
        .expect("written")
        .commit_ts;
    backups.run(on_node(&old), "create");
    drop(old);

    let client = new.client().await;
    client.put("in use", "").await.expect("written");
    assert!(
        backups
            .fail(on(&new), "restore --prefix 0", 2)
            .contains("ahead of the cluster's time")
    );
    client.delete("in use").await.expect("deleted");
    assert!(backups.run(on(&new), "restore")["advanced_ms"].as_u64() > Some(86_400_000));
    assert_too_old(&new.nodes[0], token).await;
    let leader = new.system_leader().await;
    new.kill(leader);
    let client = new.client().await;
    let next = client.put("0", "").await.expect("written").commit_ts;
    assert!(next > token);
    new.restart(leader);
    eventually("the time keeps running", async || {
        require(
            client.timestamp().await.expect("a timestamp").ms() > next.ms() + 100,
            "it stands still",
        )
    })
    .await;
    wait_for_problem(
        &new.nodes[new.system_leader().await],
        ProblemKind::ClusterTime,
    )
    .await;
}

async fn keys_keep_their_revisions_and_a_lock_keeps_its_holder(backups: Backups) {
    let cluster = etcd::start(1, &[]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let holder = client.lease_grant(600, None).await.expect("granted").id();
    let waiter = client.lease_grant(600, None).await.expect("granted").id();
    let lock = |lease| Some(LockOptions::new().with_lease(lease));
    let held = client.lock("lock", lock(holder)).await.expect("locked");
    client
        .put(
            format!("lock/{waiter:x}"),
            "",
            Some(PutOptions::new().with_lease(waiter)),
        )
        .await
        .expect("written");
    // The orders of the names, of the creations and of the last changes all differ.
    for (keys, arguments) in [("z b a y b", "create"), ("c a 0 c", "create --incremental")] {
        for key in keys.split(' ') {
            client
                .put(key, key.repeat(10_000), None)
                .await
                .expect("written");
        }
        backups.run(on(&cluster), arguments);
    }
    let expected = contents(&mut client).await;
    drop(cluster);

    let cluster = Cluster::start_with(1, 3, &[WITH_ETCD]).await;
    backups.run(on(&cluster), "restore");
    let mut client = connect(&cluster.nodes[0].etcd).await;
    assert!(contents(&mut client).await == expected);
    let (key, _, [_, created, changed, version]) = expected[1].clone();
    let unchanged = Compare::mod_revision(&*key, CompareOp::Equal, changed);
    let update = Txn::new()
        .when([unchanged])
        .and_then([TxnOp::put(key, "", None)]);
    for succeeds in [true, false] {
        assert_eq!(
            client
                .txn(update.clone())
                .await
                .expect("executed")
                .succeeded(),
            succeeds
        );
    }
    let after = contents(&mut client).await[1].2;
    assert!(
        after[1] == created && after[2] > changed && after[3] == version + 1,
        "{after:?}"
    );

    let mut other = client.clone();
    let mut waiting = Box::pin(other.lock("lock", lock(waiter)));
    assert!(
        tokio::time::timeout(Duration::from_secs(1), &mut waiting)
            .await
            .is_err(),
        "both hold the lock"
    );
    client.unlock(held.key()).await.expect("unlocked");
    waiting.await.expect("locked");
    wait_until_healthy(&cluster.nodes).await;
}

async fn a_restored_prefix_cancels_only_its_own_watchers(backups: Backups) {
    let cluster = etcd::start(1, &[]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    for key in ["a/2", "a/1", "a/2"] {
        client.put(key, "", None).await.expect("written");
    }
    let saved = contents(&mut client).await;
    backups.run(on(&cluster), "create");
    let deleted = client
        .delete("a/", Some(DeleteOptions::new().with_prefix()))
        .await
        .expect("deleted");
    let mut inside = client.watch("a/1", None).await.expect("opened");
    let mut outside = client.watch("b", None).await.expect("opened");
    assert!(
        next_response(&mut inside).await.created() && next_response(&mut outside).await.created()
    );

    backups.run(on(&cluster), "restore --prefix a/");
    assert_eq!(contents(&mut client).await, saved);
    client.put("b", "", None).await.expect("written");
    assert!(next_response(&mut inside).await.compact_revision() > 0);
    assert_eq!(next_response(&mut outside).await.events().len(), 1);
    let earlier = GetOptions::new().with_revision(etcd::revision(deleted.header()));
    assert_eq!(
        client
            .get("a/1", Some(earlier))
            .await
            .expect("read")
            .count(),
        0
    );

    backups.run(on(&cluster), "create --incremental");
    let expected = contents(&mut client).await;
    let new = start_beside(&cluster, |node| node.start_with(&[WITH_ETCD])).await;
    backups.run(on_node(&new), "restore");
    assert_eq!(contents(&mut connect(&new.etcd).await).await, expected);
}

/// Creates a backup with many files. Returns a new cluster.
async fn prepare_long_restore(backups: &Backups) -> Cluster {
    let cluster = Cluster::start_single().await;
    fill(&cluster.client().await).await;
    backups.run(on(&cluster), "create --file-mib 1");
    replace(cluster, 1, 2).await
}

async fn an_unfinished_restore_is_reported_and_lets_no_lease_expire(backups: Backups) {
    let cluster = prepare_long_restore(&backups).await;
    let client = cluster.client().await;
    let ttl = Duration::from_secs(3);
    let lease = client.leases().grant(ttl).await.expect("granted").id;
    // The renewals fail as soon as the lease is offline.
    let holder = client.clone();
    let renewals = tokio::spawn(async move { holder.connection().hold_lease(lease.0).await });
    let stalled = stall_restore(&backups, &cluster, "restore").await;
    assert_eq!(
        renewals.await.expect("no panic").kind,
        ErrorKind::Unavailable
    );
    let during = client.timestamp().await.expect("a timestamp");
    tokio::join!(
        wait_for_problem(&cluster.nodes[0], ProblemKind::RestoreUnfinished),
        tokio::time::sleep(ttl * 3 / 2)
    );
    assert_offline("get", client.get("020").await);

    backups
        .runbook(
            &cluster.endpoints(),
            "restore-unfinished#Finish the restore",
        )
        .await;
    client
        .put_with_lease("leased", "", lease)
        .await
        .expect("the lease still exists");
    let newer = client.put("159", "newer").await.expect("written").commit_ts;
    client
        .connection()
        .discard_history_through(during)
        .await
        .expect("a delayed request is ignored");
    client
        .get_at("159", newer)
        .await
        .expect("the history still exists");
    let (code, output) = stalled.resume().await;
    assert!(
        code != 0 && output.contains("another command has continued"),
        "{output}"
    );
    assert_eq!(
        client
            .get("159")
            .await
            .expect("read")
            .expect("a value")
            .value,
        "newer"
    );
    wait_until_healthy(&cluster.nodes).await;
    eventually("the lease has expired", async || {
        require(
            client.get("leased").await.expect("read").is_none(),
            "it exists",
        )
    })
    .await;
    let mut changes = client
        .subscribe(SubscribeOptions::prefix("leased").since(Since::Oldest))
        .expect("valid");
    let expired = loop {
        if let ChangeEvent::Changes(deletion) = changes.recv().await.expect("an event").event
            && deletion.changes[0].value.is_none()
        {
            break deletion.commit_ts;
        }
    };
    let too_old = client
        .get_at("leased", during)
        .await
        .expect_err("discarded");
    let restored = too_old.oldest.expect("the start of the history");
    assert!(
        u128::from(expired.ms() - restored.ms()) >= ttl.as_millis(),
        "the time to live has not restarted"
    );
}

async fn an_abandoned_restore_leaves_nothing_behind(backups: Backups) {
    let cluster = prepare_long_restore(&backups).await;
    let client = cluster.client().await;
    let stalled = stall_restore(&backups, &cluster, "restore").await;
    client
        .indexes()
        .create(
            IndexSpec::new("i", IndexKind::Value)
                .prefix("json/")
                .on("$.a"),
        )
        .await
        .expect("created");
    wait_for_problem(&cluster.nodes[0], ProblemKind::RestoreUnfinished).await;
    let later = Backups::new();
    let unavailable = ErrorKind::Unavailable.exit_code().into();
    assert!(
        later
            .fail(on(&cluster), "create --allow-unfinished", unavailable)
            .contains("a restore is unfinished")
    );
    assert!(
        backups
            .fail(on(&cluster), "abandon-restore", 2)
            .contains("add --yes")
    );
    backups
        .runbook(
            &cluster.endpoints(),
            "restore-unfinished#Abandon the restore",
        )
        .await;
    assert!(stalled.resume().await.1.contains("abandoned this restore"));
    assert!(rows(&client, ScanOptions::all()).await.is_empty());
    wait_until_healthy(&cluster.nodes).await;

    client.put("other", "").await.expect("written");
    drop(stall_restore(&backups, &cluster, "restore --prefix 0").await);
    wait_for_problem(&cluster.nodes[0], ProblemKind::RestoreUnfinished).await;
    assert!(
        backups
            .fail(on(&cluster), "restore --prefix 099", 2)
            .contains("is unfinished")
    );
    assert!(
        backups
            .fail(on(&cluster), "abandon-restore --yes", 2)
            .contains("has the prefix")
    );
    assert!(
        later
            .fail(on(&cluster), "create", unavailable)
            .contains("--allow-unfinished")
    );
    later.run(on(&cluster), "create --allow-unfinished");
    let partial = Backups::new();
    partial.run(on(&cluster), "create --allow-unfinished");
    // This older timestamp would be ignored if that backup had counted.
    let old =
        Timestamp::from_ms(client.timestamp().await.expect("a timestamp").ms() - 60 * 3_600_000);
    client
        .connection()
        .record_backup(old)
        .await
        .expect("recorded");
    wait_for_backup_age(&cluster, Some(2)).await;
    later.fail(on(&cluster), "create --incremental", unavailable);
    backups.run(on(&cluster), "abandon-restore --prefix 0 --yes");
    later.run(on(&cluster), "create --incremental");
    assert!(rows(&client, ScanOptions::all()).await == [("other".into(), "".into())]);

    wait_for_backup_age(&cluster, Some(0)).await;
    client.delete("other").await.expect("deleted");
    assert_eq!(backups.run(on(&cluster), "restore")["writes"], 160);
    wait_for_backup_age(&cluster, None).await;
    assert!(
        backups
            .fail(on(&cluster), "abandon-restore --yes", 2)
            .contains("no restore is unfinished")
    );
    let refusal = partial.fail(on(&cluster), "restore --prefix 0", 2);
    assert!(refusal.contains("was unfinished"), "{refusal}");
    assert_eq!(
        later.run(on(&cluster), "restore --prefix other")["may_lack_keys"],
        false
    );
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn version_1_refuses_a_time_that_may_be_within_an_import() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let imported = Backups::new();
    client.put("a", "1").await.expect("written");
    imported.run(on(&cluster), "create");
    client.delete("a").await.expect("deleted");

    // The restore of a prefix begins and ends between two backups.
    let backups = Backups::new();
    backups.run(on(&cluster), "create");
    let before = client.put("a", "2").await.expect("written").commit_ts;
    client.delete("a").await.expect("deleted");
    imported.run(on(&cluster), "restore --prefix a");
    let after = client.timestamp().await.expect("a timestamp");
    backups.run(on(&cluster), "create --incremental");
    backups.pose_as_version_1();

    for (at, is_refused) in [
        (format!(" --at {before}"), false),
        (format!(" --at {after}"), true),
        (String::new(), false),
    ] {
        client.delete("a").await.expect("deleted");
        let mut restore = format!("restore --prefix a{at}");
        if is_refused {
            let refusal = backups.fail(on(&cluster), &restore, 2);
            assert!(refusal.contains("may have been unfinished"), "{refusal}");
            restore += " --allow-unfinished";
        }
        assert_eq!(
            backups.run(on(&cluster), &restore)["may_lack_keys"],
            is_refused,
            "{at}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_restore_that_continues_after_the_imported_rows_still_warns() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let imported = Backups::new();
    client.put("a", "1").await.expect("written");
    imported.run(on(&cluster), "create");
    client.delete("a").await.expect("deleted");

    // Only the first file of the incremental backup has an imported row.
    let backups = Backups::new();
    backups.run(on(&cluster), "create");
    imported.run(on(&cluster), "restore --prefix a");
    fill(&client).await;
    let at = client.timestamp().await.expect("a timestamp");
    backups.run(on(&cluster), "create --incremental --file-mib 1");
    backups.pose_as_version_1();

    let cluster = replace(cluster, 1, 1).await;
    let restore = format!("restore --allow-unfinished --at {at}");
    drop(stall_restore(&backups, &cluster, &restore).await);
    let report = backups.run(on(&cluster), &restore);
    assert_eq!(report["resumed"], true);
    assert_eq!(report["may_lack_keys"], true);
}
