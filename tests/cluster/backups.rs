//! Tests backups of running clusters, and their restore into other clusters.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use kvorum::Client;
use kvorum::client::{Credentials, IndexSpec, SagaStart, ScanOptions, Timestamp};
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::security::{PASSWORD, SecureCluster, assert_denied, success};
use crate::support::{Cluster, eventually, kvorum};

const ACCOUNTS: i64 = 200;
const BALANCE: i64 = 100;

/// A directory with backups, and a key for them.
struct Backups(tempfile::TempDir);

impl Backups {
    fn new() -> Self {
        let backups = Self(tempfile::tempdir().expect("a directory"));
        success(kvorum().args(["backup", "create-key"]).arg(backups.0.path().join("key")).output());
        backups
    }

    /// Turns `command` into `kvorum backup` with these arguments, which are separated by spaces.
    fn command(&self, mut command: Command, arguments: &str) -> Command {
        command.env("KVORUM_BACKUP_LOCATION", self.0.path().join("backups"));
        command.env("KVORUM_BACKUP_KEY_FILE", self.0.path().join("key"));
        command.args(["--output", "json", "backup"]).args(arguments.split(' '));
        command
    }

    fn run(&self, command: Command, arguments: &str) -> Value {
        let output = tokio::task::block_in_place(|| self.command(command, arguments).output());
        success(output).parse().expect("JSON")
    }

    /// Runs a command that must fail with this exit code, and returns its output.
    fn fail(&self, command: Command, arguments: &str, code: i32) -> String {
        let output = self.command(command, arguments).output().expect("the program starts");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    /// Returns all files whose names end with `suffix`, sorted by backup.
    fn files(&self, suffix: &str) -> Vec<PathBuf> {
        let list = |path: &Path| {
            Vec::from_iter(std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()))
        };
        let mut files: Vec<_> =
            list(&self.0.path().join("backups")).iter().flat_map(|backup| list(backup)).collect();
        files.retain(|file| file.to_string_lossy().ends_with(suffix));
        files.sort();
        files
    }
}

fn on(cluster: &Cluster) -> Command {
    let mut command = kvorum();
    command.env("KVORUM_ENDPOINTS", cluster.endpoints().join(",")).env("KVORUM_DEADLINE", "2m");
    command
}

/// Stops a cluster before it starts the next one. Tests that wait for a second cluster could block each other.
async fn replace(cluster: Cluster, nodes: usize, shards: u32) -> Cluster {
    drop(cluster);
    Cluster::start(nodes, shards).await
}

async fn rows(client: &Client, scan: ScanOptions) -> Vec<(Bytes, Bytes)> {
    let rows = client.scan(scan).collect_rows().await.expect("scanned");
    rows.into_iter().map(|row| (row.key, row.record.value)).collect()
}

/// The keys are spread over all shards.
fn account(number: i64) -> String {
    format!("{}/account/{number}", char::from_digit(number as u32 % 36, 36).expect("a digit"))
}

/// Transfers money until `stop` is cancelled. An account without money is deleted.
async fn transfer(client: Client, transfers: Arc<AtomicU64>, stop: CancellationToken) {
    while !stop.is_cancelled() {
        let from = rand::random_range(0..ACCOUNTS);
        let keys = [from, (from + rand::random_range(1..ACCOUNTS)) % ACCOUNTS].map(account);
        let wanted = rand::random_range(1..=BALANCE);
        let committed = client.transact(async |txn| {
            let records = txn.get_many(&keys).await?;
            let balance = |nth: usize| records[nth].as_ref().map_or(Ok(0), |record| record.counter());
            let amount = balance(0)?.min(wanted);
            for (key, balance) in keys.iter().zip([balance(0)? - amount, balance(1)? + amount]) {
                if balance == 0 { txn.delete(key)? } else { txn.put(key, balance.to_string())? }
            }
            Ok(())
        });
        committed.await.expect("committed");
        transfers.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_backup_during_transfers_restores_three_timestamps_into_other_clusters() {
    let (mut cluster, backups) = (Cluster::start(3, 4).await, Backups::new());
    let client = cluster.client().await;
    let open = client.transact(async |txn| {
        (0..ACCOUNTS).try_for_each(|number| txn.put(account(number), BALANCE.to_string()))
    });
    open.await.expect("committed");
    let (transfers, stop) = (Arc::new(AtomicU64::new(0)), CancellationToken::new());
    let clients = (0..32).map(|_| transfer(client.clone(), transfers.clone(), stop.clone()));
    let more_transfers = async || {
        let target = transfers.load(Ordering::Relaxed) + 300;
        let is_reached =
            async || if transfers.load(Ordering::Relaxed) >= target { Ok(()) } else { Err("too few".into()) };
        eventually("more money was transferred", is_reached).await;
    };
    let create = async |arguments: &str| {
        more_transfers().await;
        let output = tokio::process::Command::from(backups.command(on(&cluster), arguments)).output().await;
        Timestamp(success(output).parse::<Value>().expect("JSON")["ts"].as_u64().expect("a timestamp"))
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

    for ((at, expected), (nodes, shards)) in timestamps.into_iter().zip(states).zip([(1, 1), (4, 7), (2, 2)])
    {
        cluster = replace(cluster, nodes, shards).await;
        backups.run(on(&cluster), &format!("restore --at {at}"));
        let restored = rows(&cluster.client().await, ScanOptions::all()).await;
        let balance =
            |(_, value): &(Bytes, Bytes)| String::from_utf8_lossy(value).parse::<i64>().expect("a number");
        assert_eq!(restored.iter().map(balance).sum::<i64>(), ACCOUNTS * BALANCE, "the total at {at}");
        assert_eq!(restored, expected, "the accounts at {at}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_and_incomplete_backups_are_named_and_not_restored() {
    let (cluster, backups) = (Cluster::start_single().await, Backups::new());
    let client = cluster.client().await;
    for (key, arguments) in [("a", "create"), ("b", "create --incremental"), ("c", "create --incremental")] {
        client.put(key, "confidential").await.expect("written");
        backups.run(on(&cluster), arguments);
    }
    backups.run(kvorum(), "verify");
    assert!(backups.fail(on(&cluster), "restore", 2).contains("already has keys"));
    let cluster = replace(cluster, 1, 1).await;
    assert!(backups.fail(on(&cluster), "create", 2).contains("backups of cluster"));

    let (data, manifests) = (backups.files(".data"), backups.files("manifest"));
    let name = |file: &Path| {
        file.strip_prefix(backups.0.path().join("backups")).expect("inside").display().to_string()
    };
    let incomplete = |manifest: &Path| name(manifest).replace("/manifest", " is incomplete");
    let flipped: fn(Vec<u8>) -> Option<Vec<u8>> = |bytes| Some(bytes.iter().map(|byte| byte ^ 1).collect());
    for (file, damage, expected) in [
        (&data[0], flipped, format!("{} is damaged: its checksum", name(&data[0]))),
        (
            &data[1],
            |bytes| Some(bytes[..20].to_vec()),
            format!("{} is damaged: it has 20 bytes", name(&data[1])),
        ),
        (&data[2], |_| None, format!("{} is missing", name(&data[2]))),
        (&manifests[0], flipped, format!("{} is damaged", name(&manifests[0]))),
        (&manifests[1], |_| None, incomplete(&manifests[1])),
        (&manifests[2], |_| None, incomplete(&manifests[2])),
    ] {
        let original = std::fs::read(file).expect("readable");
        assert!(!String::from_utf8_lossy(&original).contains("confidential"), "{file:?} is not encrypted");
        damage(original.clone())
            .map_or_else(|| std::fs::remove_file(file), |bytes| std::fs::write(file, bytes))
            .expect("damaged");
        for output in [backups.fail(kvorum(), "verify", 1), backups.fail(on(&cluster), "restore", 8)] {
            assert!(output.contains(&expected), "{expected:?} is not in: {output}");
        }
        std::fs::write(file, original).expect("repaired");
    }
    let other_key = Backups::new();
    let wrong_key = format!("restore --key-file {}", other_key.0.path().join("key").display());
    assert!(backups.fail(on(&cluster), &wrong_key, 7).contains("the key is wrong"));
    let client = cluster.client().await;
    assert_eq!(rows(&client, ScanOptions::all()).await, []);

    client.put("a", "newer").await.expect("written");
    backups.run(on(&cluster), "restore --prefix b");
    assert_eq!(
        rows(&client, ScanOptions::all()).await,
        [("a".into(), "newer".into()), ("b".into(), "confidential".into())]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_backup_and_a_killed_restore_continue() {
    let (cluster, backups) = (Cluster::start_single().await, Backups::new());
    let client = cluster.client().await;
    let put = |number| {
        client.put(
            format!("{number:03}"),
            Vec::from_iter(rand::random_iter::<u64>().take(16 * 1024).flat_map(u64::to_le_bytes)),
        )
    };
    futures::stream::iter(0..320)
        .map(put)
        .buffer_unordered(8)
        .try_collect::<Vec<_>>()
        .await
        .expect("written");
    let expected = rows(&client, ScanOptions::all()).await;
    let kill_when =
        async |mut command: Command,
               has_begun: &dyn Fn() -> futures::future::LocalBoxFuture<'static, bool>| {
            let mut child = command.stdout(Stdio::null()).spawn().expect("the program starts");
            while !has_begun().await {
                assert!(
                    child.try_wait().expect("a status").is_none(),
                    "the command has ended before it could be killed"
                );
                tokio::time::sleep(std::time::Duration::from_millis(1)).await;
            }
            child.kill().expect("killed");
            child.wait().expect("ended");
        };

    let has_files = || Box::pin(std::future::ready(backups.files(".data").len() >= 2)) as _;
    kill_when(backups.command(on(&cluster), "create --file-mib 1"), &has_files).await;
    assert_eq!(backups.run(kvorum(), "list")["backups"][0]["state"], "incomplete");
    client.delete("319").await.expect("deleted after the timestamp of the backup");
    assert_eq!(backups.run(on(&cluster), "create --file-mib 1")["resumed"], true);

    let cluster = replace(cluster, 1, 3).await;
    let client = cluster.client().await;
    let has_rows = || {
        let client = client.clone();
        Box::pin(async move { client.get("020").await.expect("read").is_some() }) as _
    };
    kill_when(backups.command(on(&cluster), "restore"), &has_rows).await;
    assert!(backups.fail(on(&cluster), "restore --without-sagas", 2).contains("is unfinished"));
    assert_eq!(backups.run(on(&cluster), "restore")["resumed"], true);
    assert!(rows(&client, ScanOptions::all()).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_indexes_and_running_sagas_are_restored() {
    let (cluster, backups) = (SecureCluster::start(1, 1).await, Backups::new());
    cluster.create_user("backup", "read backup");
    cluster.create_user("ada", "read keys order/");
    let (root, old_token) = (cluster.client("root").await, cluster.token("ada", "1h"));
    root.put("order/1", r#"{"item":"tea"}"#).await.expect("written");
    root.ensure_index(IndexSpec::new("by_item", "value").prefix("order/").on("$.item")).await.expect("built");
    let steps =
        r#"[{"name":"pay","txn":"pay"},{"name":"approval","signal":"go"},{"name":"ship","txn":"pay"}]"#;
    root.define_saga_json(&format!(r#"{{"name":"trip","version":1,"steps":{steps}}}"#))
        .await
        .expect("defined");
    let ids: Vec<String> = (0..20).map(|number| format!("trip-{number}")).collect();
    let work_until = async |client: &Client, steps: i64| {
        let worker = client
            .saga_worker("trip")
            .txn("pay", |_, txn| async move { Ok(txn.add("steps", 1).map(|()| "".into())?) });
        let stop = CancellationToken::new();
        let running = tokio::spawn(worker.run(stop.clone()));
        eventually("the steps are done", async || match client.add("steps", 0).await.expect("read").value {
            done if done == steps => Ok(()),
            done => Err(format!("{done} of {steps}")),
        })
        .await;
        stop.cancel();
        running.await.expect("no panic").expect("stopped");
    };
    backups.run(cluster.command("backup"), "create");
    for id in &ids {
        root.start_saga(SagaStart::new("trip", id)).await.expect("started");
    }
    let between = root.timestamp().await.expect("a timestamp");
    work_until(&root, 20).await;
    backups.run(cluster.command("backup"), "create --incremental");
    assert!(backups.fail(cluster.command("ada"), "create", 7).contains("permission"));

    drop(cluster);
    let cluster = SecureCluster::start(2, 4).await;
    assert!(
        backups
            .fail(cluster.command("root"), &format!("restore --at {between}"), 2)
            .contains("--without-sagas")
    );
    assert_eq!(backups.run(cluster.command("root"), "restore")["indexes"][0], "by_item");
    let root = cluster.client("root").await;
    for id in &ids {
        root.signal_saga(id, "go", "").await.expect("signalled");
    }
    work_until(&root, 40).await;
    for id in &ids {
        assert_eq!(root.wait_for_saga(id).await.expect("waited").status, "completed");
    }
    assert_eq!(root.add("steps", 0).await.expect("read").value, 40, "no step was repeated");
    eventually("the index is built", async || match root.query("by_item").page().await {
        Ok(page) if page.items.len() == 1 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let ada = cluster
        .builder()
        .credentials(Credentials::Password { user: "ada".into(), password: PASSWORD.into() });
    assert!(ada.connect().await.expect("logged in").get("order/1").await.expect("allowed").is_some());
    assert_denied(
        cluster.builder().credentials(Credentials::Token(old_token)).connect().await,
        "token is invalid",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_creates_backups_without_gaps_and_deletes_old_ones() {
    let (cluster, backups) = (Cluster::start_single().await, Backups::new());
    cluster.client().await.put("key", "value").await.expect("written");
    let first = backups.run(on(&cluster), "create")["id"].take();
    let mut schedule = tokio::process::Command::from(
        backups.command(on(&cluster), "schedule --every 1s --full-every 2s --keep 3s"),
    );
    let mut schedule = schedule.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("the program starts");
    let complete = || {
        let all = backups.run(kvorum(), "list")["backups"].take();
        Vec::from_iter(
            all.as_array().expect("a list").iter().filter(|backup| backup["state"] == "complete").cloned(),
        )
    };
    eventually("the first backup is deleted", async || {
        if complete()[0]["id"] != first { Ok(()) } else { Err("it exists".into()) }
    })
    .await;
    schedule.kill().await.expect("killed");
    let kept = complete();
    assert!(kept[0]["kind"] == "full" && kept.len() > 1, "{kept:#?}");
    for pair in kept.windows(2) {
        let start = if pair[1]["kind"] == "full" { "ts" } else { "after_ts" };
        assert_eq!(pair[1][start], pair[0]["ts"], "{kept:#?}");
    }
}
