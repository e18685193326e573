//! Tests backups of running clusters, and their restore into other clusters.

mod beside;
mod checks;
mod mock_bucket;
mod offline;
mod providers;
mod repetitions;
mod restores;
mod s3;
mod storage;

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use kvorum::Client;
use kvorum::client::{
    Credentials, IndexKind, IndexSpec, SagaStart, SagaStatus, ScanOptions, Timestamp,
};
use kvorum_test_support::seeded;
use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::security::{PASSWORD, SecureCluster, assert_denied, success};
use crate::support::{Cluster, eventually, kvorum};

pub(crate) use storage::test_each_storage;
pub use storage::{Backups, StalledCommand};

const ACCOUNTS: i64 = 200;
const BALANCE: i64 = 100;

test_each_storage!(
    #[ignore = "slow: run scripts/test --full"]
    a_backup_during_transfers_restores_three_timestamps_into_other_clusters,
    damaged_and_incomplete_backups_are_named_and_not_restored,
    #[ignore = "slow: run scripts/test --all"]
    a_killed_backup_and_a_killed_restore_continue,
    #[ignore = "slow: run scripts/test --all"]
    users_indexes_and_running_sagas_are_restored,
    a_schedule_creates_backups_without_gaps_and_deletes_old_ones,
);

pub fn on(cluster: &Cluster) -> Command {
    let mut command = kvorum();
    command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .env("KVORUM_DEADLINE", "2m");
    command
}

/// Stops a cluster before it starts the next one. Tests that wait for a second cluster could block each other.
pub async fn replace(cluster: Cluster, nodes: usize, shards: u32) -> Cluster {
    drop(cluster);
    Cluster::start(nodes, shards).await
}

pub async fn rows(client: &Client, scan: ScanOptions) -> Vec<(Bytes, Bytes)> {
    let rows = client.scan(scan).collect_rows().await.expect("scanned");
    rows.into_iter()
        .map(|row| (row.key, row.record.value))
        .collect()
}

/// Writes 20 MiB that can't be compressed, to the keys from `000` to `159`.
pub async fn fill(client: &Client) {
    let put = |number| client.put(format!("{number:03}"), seeded::bytes(128 * 1024));
    futures::stream::iter(0..160)
        .map(put)
        .buffer_unordered(8)
        .try_collect::<Vec<_>>()
        .await
        .expect("written");
}

/// Stops a backup of the keys from [`fill`] after it has added some files.
pub async fn stall_backup(backups: &Backups, cluster: &Cluster) -> StalledCommand {
    let command = backups.command(on(cluster), "create --file-mib 1");
    let before = backups.files(".data").len();
    StalledCommand::start(command, async || backups.files(".data").len() >= before + 2).await
}

/// Stops a restore of the keys from [`fill`] after its first files.
pub async fn stall_restore(
    backups: &Backups,
    cluster: &Cluster,
    arguments: &str,
) -> StalledCommand {
    let command = backups.command(on(cluster), arguments);
    let client = cluster.client().await;
    let key = KeyRange::single(keyspace::user_key(b"020"));
    StalledCommand::start(command, async || {
        let page = client.connection().read_for_backup(&key, Timestamp::ZERO);
        !page.await.expect("read").rows.is_empty()
    })
    .await
}

/// Checks that a request has failed because of an unfinished restore, with the way out.
#[track_caller]
pub fn assert_offline<T>(what: &str, result: kvorum::Result<T>) {
    let error = result
        .err()
        .unwrap_or_else(|| panic!("{what} has succeeded"));
    assert!(
        error.kind == kvorum::ErrorKind::Unavailable && error.message.contains("abandon-restore"),
        "{what}: {error:?}"
    );
}

/// The keys are spread over all shards.
fn account(number: i64) -> String {
    format!(
        "{}/account/{number}",
        char::from_digit(number as u32 % 36, 36).expect("a digit")
    )
}

/// Transfers money until `stop` is cancelled. An account without money is deleted.
async fn transfer(client: Client, transfers: Arc<AtomicU64>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let from = seeded::random_range(0..ACCOUNTS);
        let keys = [from, (from + seeded::random_range(1..ACCOUNTS)) % ACCOUNTS].map(account);
        let wanted = seeded::random_range(1..=BALANCE);
        let committed = client.transact(async |txn| {
            let records = txn.get_many(&keys).await?;
            let balance = |nth: usize| {
                records[nth]
                    .as_ref()
                    .map_or(Ok(0), |record| record.counter())
            };
            let amount = balance(0)?.min(wanted);
            for (key, balance) in keys
                .iter()
                .zip([balance(0)? - amount, balance(1)? + amount])
            {
                if balance == 0 {
                    txn.delete(key)?
                } else {
                    txn.put(key, balance.to_string())?
                }
            }
            Ok(())
        });
        committed.await.expect("committed");
        transfers.fetch_add(1, Ordering::Relaxed);
    }
}

async fn a_backup_during_transfers_restores_three_timestamps_into_other_clusters(backups: Backups) {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let open = client.transact(async |txn| {
        (0..ACCOUNTS).try_for_each(|number| txn.put(account(number), BALANCE.to_string()))
    });
    open.await.expect("committed");
    let transfers = Arc::new(AtomicU64::new(0));
    let stop = CancellationToken::new();
    let clients = (0..32).map(|_| transfer(client.clone(), transfers.clone(), stop.clone()));
    let more_transfers = async || {
        let target = transfers.load(Ordering::Relaxed) + 300;
        let is_reached = async || {
            if transfers.load(Ordering::Relaxed) >= target {
                Ok(())
            } else {
                Err("too few".into())
            }
        };
        eventually("more money was transferred", is_reached).await;
    };
    let create = async |arguments: &str| {
        more_transfers().await;
        let output = tokio::process::Command::from(backups.command(on(&cluster), arguments))
            .output()
            .await;
        Timestamp(
            success(output).parse::<Value>().expect("JSON")["ts"]
                .as_u64()
                .expect("a timestamp"),
        )
    };
    let back_up = async {
        let full = create("create").await;
        create("create --incremental").await;
        success(
            tokio::process::Command::from(on(&cluster))
                .args(["cluster", "split", "2", "--at", "c"])
                .output()
                .await,
        );
        more_transfers().await;
        let between = client.timestamp().await.expect("a timestamp");
        let last = create("create --incremental").await;
        stop.cancel();
        [full, between, last]
    };
    let (timestamps, _) = tokio::join!(back_up, futures::future::join_all(clients));
    let mut states = Vec::new();
    for at in timestamps {
        states.push(rows(&client, ScanOptions::all().at(at)).await);
    }
    assert!(states[0] != states[1] && states[1] != states[2]);

    for ((at, expected), (nodes, shards)) in
        timestamps
            .into_iter()
            .zip(states)
            .zip([(1, 1), (4, 7), (2, 2)])
    {
        cluster = replace(cluster, nodes, shards).await;
        backups.run(on(&cluster), &format!("restore --at {at}"));
        let restored = rows(&cluster.client().await, ScanOptions::all()).await;
        let balance = |(_, value): &(Bytes, Bytes)| {
            String::from_utf8_lossy(value)
                .parse::<i64>()
                .expect("a number")
        };
        assert_eq!(
            restored.iter().map(balance).sum::<i64>(),
            ACCOUNTS * BALANCE,
            "the total at {at}"
        );
        assert_eq!(restored, expected, "the accounts at {at}");
    }
}

async fn damaged_and_incomplete_backups_are_named_and_not_restored(backups: Backups) {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    for (key, arguments) in [
        ("a", "create"),
        ("b", "create --incremental"),
        ("c", "create --incremental"),
    ] {
        client.put(key, "confidential").await.expect("written");
        backups.run(on(&cluster), arguments);
    }
    backups.run(kvorum(), "verify");
    assert!(
        backups
            .fail(on(&cluster), "restore", 2)
            .contains("already has keys")
    );
    let cluster = replace(cluster, 1, 1).await;
    assert!(
        backups
            .fail(on(&cluster), "create", 2)
            .contains("backups of cluster")
    );

    let data = backups.files(".data");
    let manifests = backups.files("manifest");
    let incomplete = |manifest: &str| manifest.replace("/manifest", " is incomplete");
    let flipped: fn(Vec<u8>) -> Option<Vec<u8>> =
        |bytes| Some(bytes.iter().map(|byte| byte ^ 1).collect());
    for (file, damage, expected) in [
        (
            &data[0],
            flipped,
            format!("{} is damaged: its checksum", data[0]),
        ),
        (
            &data[1],
            |bytes| Some(bytes[..20].to_vec()),
            format!("{} is damaged: it has 20 bytes", data[1]),
        ),
        (&data[2], |_| None, format!("{} is missing", data[2])),
        (
            &manifests[0],
            flipped,
            format!("{} is damaged", manifests[0]),
        ),
        (&manifests[1], |_| None, incomplete(&manifests[1])),
        (&manifests[2], |_| None, incomplete(&manifests[2])),
    ] {
        let original = backups.read(file);
        assert!(
            !String::from_utf8_lossy(&original).contains("confidential"),
            "{file:?} is not encrypted"
        );
        backups.write(file, damage(original.clone()).as_deref());
        for output in [
            backups.fail(kvorum(), "verify", 1),
            backups.fail(on(&cluster), "restore", 8),
        ] {
            assert!(
                output.contains(&expected),
                "{expected:?} is not in: {output}"
            );
        }
        backups.write(file, Some(&original));
    }
    let other_key = Backups::new();
    let wrong_key = format!("restore --key-file {}", other_key.key_file().display());
    assert!(
        backups
            .fail(on(&cluster), &wrong_key, 7)
            .contains("the key is wrong")
    );
    let client = cluster.client().await;
    assert_eq!(rows(&client, ScanOptions::all()).await, []);

    client.put("a", "newer").await.expect("written");
    backups.run(on(&cluster), "restore --prefix b");
    assert_eq!(
        rows(&client, ScanOptions::all()).await,
        [
            ("a".into(), "newer".into()),
            ("b".into(), "confidential".into())
        ]
    );
}

async fn a_killed_backup_and_a_killed_restore_continue(backups: Backups) {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    fill(&client).await;
    drop(stall_backup(&backups, &cluster).await);
    assert_eq!(
        backups.run(kvorum(), "list")["backups"][0]["state"],
        "incomplete"
    );
    client
        .delete("159")
        .await
        .expect("deleted after the timestamp of the backup");
    let expected = rows(&client, ScanOptions::all()).await;
    assert_eq!(
        backups.run(on(&cluster), "create --file-mib 1")["resumed"],
        true
    );

    let cluster = replace(cluster, 1, 3).await;
    let client = cluster.client().await;
    drop(stall_restore(&backups, &cluster, "restore").await);
    assert!(
        backups
            .fail(on(&cluster), "restore --without-sagas", 2)
            .contains("is unfinished")
    );
    assert_eq!(
        backups.run(on(&cluster), "restore --parallel 2")["resumed"],
        true
    );
    assert!(rows(&client, ScanOptions::all()).await == expected);
}

async fn users_indexes_and_running_sagas_are_restored(backups: Backups) {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("backup", "read backup");
    cluster.create_user("ada", "read keys order/");
    let root = cluster.client("root").await;
    let old_token = cluster.token("ada", "1h");
    root.put("order/1", r#"{"item":"tea"}"#)
        .await
        .expect("written");
    root.indexes()
        .ensure(
            IndexSpec::new("by_item", IndexKind::Value)
                .prefix("order/")
                .on("$.item"),
        )
        .await
        .expect("built");
    let steps = r#"[{"name":"pay","txn":"pay"},{"name":"approval","signal":"go"},{"name":"ship","txn":"pay"}]"#;
    root.sagas()
        .define_json(&format!(r#"{{"name":"trip","version":1,"steps":{steps}}}"#))
        .await
        .expect("defined");
    let ids: Vec<String> = (0..20).map(|number| format!("trip-{number}")).collect();
    let work_until = async |client: &Client, steps: i64| {
        let worker = client
            .sagas()
            .worker("trip")
            .txn("pay", |_, txn| async move {
                Ok(txn.add("steps", 1).map(|()| "".into())?)
            });
        let stop = CancellationToken::new();
        let running = tokio::spawn(worker.run(stop.clone()));
        eventually("the steps are done", async || {
            match client.add("steps", 0).await.expect("read").value {
                done if done == steps => Ok(()),
                done => Err(format!("{done} of {steps}")),
            }
        })
        .await;
        stop.cancel();
        running.await.expect("no panic").expect("stopped");
    };
    backups.run(cluster.command("backup"), "create");
    for id in &ids {
        root.sagas()
            .start(SagaStart::new("trip", id))
            .await
            .expect("started");
    }
    let between = root.timestamp().await.expect("a timestamp");
    work_until(&root, 20).await;
    backups.run(cluster.command("backup"), "create --incremental");
    assert!(
        backups
            .fail(cluster.command("ada"), "create", 7)
            .contains("permission")
    );

    drop(cluster);
    let cluster = SecureCluster::start(2, 4).await;
    assert!(
        backups
            .fail(
                cluster.command("root"),
                &format!("restore --at {between}"),
                2
            )
            .contains("--without-sagas")
    );
    // The new cluster has its own user `backup`, and a role `ada` with more permissions.
    cluster.create_user("backup", "read backup");
    cluster.run("role create ada");
    cluster.run("role grant ada write keys order/");
    let own_token = cluster.token("backup", "1h");
    let report = backups.run(cluster.command("root"), "restore");
    assert!(
        report["indexes"][0] == "by_item" && report["kept_users"][0] == "backup",
        "{report}"
    );
    assert_eq!(
        report["renamed_roles"],
        serde_json::json!({ "ada": "ada-2" })
    );
    let root = cluster.client("root").await;
    for id in &ids {
        root.sagas().signal(id, "go", "").await.expect("signalled");
    }
    work_until(&root, 40).await;
    for id in &ids {
        assert_eq!(
            root.sagas().wait(id).await.expect("waited").status,
            SagaStatus::Completed
        );
    }
    assert_eq!(
        root.add("steps", 0).await.expect("read").value,
        40,
        "no step was repeated"
    );
    eventually("the index is built", async || {
        match root.query("by_item").page().await {
            Ok(page) if page.items.len() == 1 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let ada = cluster.builder().credentials(Credentials::Password {
        user: "ada".into(),
        password: PASSWORD.into(),
    });
    let ada = ada.connect().await.expect("logged in");
    assert!(ada.get("order/1").await.expect("allowed").is_some());
    assert_denied(ada.put("order/2", "{}").await, "permission");
    cluster
        .builder()
        .credentials(Credentials::Token(own_token))
        .connect()
        .await
        .expect("still valid");
    assert_denied(
        cluster
            .builder()
            .credentials(Credentials::Token(old_token))
            .connect()
            .await,
        "token is invalid",
    );
}

async fn a_schedule_creates_backups_without_gaps_and_deletes_old_ones(backups: Backups) {
    let cluster = Cluster::start_single().await;
    cluster
        .client()
        .await
        .put("key", "value")
        .await
        .expect("written");
    let first = backups.run(on(&cluster), "create")["id"].take();
    let mut schedule = tokio::process::Command::from(backups.command(
        on(&cluster),
        "schedule --every 1s --full-every 2s --keep 3s",
    ));
    let mut schedule = schedule
        .stdout(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    let complete = || {
        let all = backups.run(kvorum(), "list")["backups"].take();
        Vec::from_iter(
            all.as_array()
                .expect("a list")
                .iter()
                .filter(|backup| backup["state"] == "complete")
                .cloned(),
        )
    };
    eventually("the first backup is deleted", async || {
        if complete()[0]["id"] != first {
            Ok(())
        } else {
            Err("it exists".into())
        }
    })
    .await;
    schedule.kill().await.expect("killed");
    let kept = complete();
    assert!(kept[0]["kind"] == "full" && kept.len() > 1, "{kept:#?}");
    for pair in kept.windows(2) {
        let start = if pair[1]["kind"] == "full" {
            "ts"
        } else {
            "after_ts"
        };
        assert_eq!(pair[1][start], pair[0]["ts"], "{kept:#?}");
    }
}
