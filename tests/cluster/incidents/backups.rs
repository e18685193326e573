//! Backups that stall or overlap, and storage that is unavailable or set up wrongly.

use std::process::Stdio;

use futures::future::join_all;
use kvorum::ErrorKind;
use kvorum_health::ProblemKind;
use kvorum_types::Timestamp;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use super::{command, metric, overview, require, wait_for_problem, wait_until_healthy};
use crate::backups::{Backups, StalledCommand, fill, on, stall_backup, test_each_storage};
use crate::support::{Cluster, TIMEOUT, eventually, kvorum};

test_each_storage!(
    #[ignore = "slow: run scripts/test --all"]
    stalled_backups_never_damage_the_one_that_another_command_has_finished,
    #[ignore = "slow: run scripts/test --all"]
    a_stalled_backup_is_not_completed_after_its_files_were_deleted,
);

async fn stalled_backups_never_damage_the_one_that_another_command_has_finished(backups: Backups) {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    fill(&client).await;
    let failing = stall_backup(&backups, &cluster).await;
    let late = stall_backup(&backups, &cluster).await;
    let racing = [
        stall_backup(&backups, &cluster).await,
        stall_backup(&backups, &cluster).await,
    ];
    wait_until_healthy(&cluster.nodes).await;
    for (code, output) in join_all(racing.map(StalledCommand::resume)).await {
        assert_eq!(code, 0, "{output}");
    }
    client.put("later", "").await.expect("written");
    backups.run(on(&cluster), "create --incremental");
    let manifests = || {
        Vec::from_iter(
            backups
                .files("manifest")
                .iter()
                .map(|file| backups.read(file)),
        )
    };
    // A command may have been stopped during a write. Its temporary file, whose name has a `#`, disappears later.
    let files = || {
        Vec::from_iter(
            backups
                .files("")
                .into_iter()
                .filter(|name| !name.contains('#')),
        )
    };
    let finished = (files(), manifests());

    assert_eq!(late.resume().await.0, 0);
    // The remaining command can no longer read at the timestamp of its backup.
    client
        .connection()
        .discard_history()
        .await
        .expect("discarded");
    assert_eq!(failing.resume().await.0, 0);
    // Each of the three commands that have continued the first backup has added an incremental one.
    assert!(backups.files("").starts_with(&finished.0) && manifests().starts_with(&finished.1));
    assert_eq!(backups.run(kvorum(), "verify")["backups"], 2 + 3);
}

async fn a_stalled_backup_is_not_completed_after_its_files_were_deleted(backups: Backups) {
    let cluster = Cluster::start_single().await;
    fill(&cluster.client().await).await;
    backups.run(on(&cluster), "create");
    let first = backups.files(".data").len();
    let stalled = stall_backup(&backups, &cluster).await;
    backups.files(".data")[first..]
        .iter()
        .for_each(|file| backups.write(file, None));
    assert!(
        backups
            .fail(kvorum(), "verify", 1)
            .contains("is incomplete")
    );

    let output = backups.runbook(&cluster.endpoints(), "backup-failed").await;
    assert!(
        output.contains("complete and intact (2 checked)"),
        "{output}"
    );
    assert_eq!(
        backups.run(kvorum(), "prune --keep 0s")["deleted"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    assert_eq!(
        (
            backups.run(kvorum(), "verify")["backups"].as_u64(),
            backups.files("manifest").len()
        ),
        (Some(1), 1)
    );
    let (code, output) = stalled.resume().await;
    assert!(code != 0, "{output}");
    assert_eq!(backups.run(kvorum(), "verify")["backups"], 1);
    wait_until_healthy(&cluster.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs MinIO: run scripts/test --full"]
async fn a_schedule_in_s3_exits_with_wrong_settings_but_survives_an_outage() {
    let cluster = Cluster::start_single().await;
    let mut backups = Backups::in_s3(true).await;
    let schedule =
        || tokio::process::Command::from(backups.command(on(&cluster), "schedule --every 1s"));
    for (name, value, kind) in [
        ("AWS_SECRET_ACCESS_KEY", "wrong", ErrorKind::Denied),
        ("AWS_ACCESS_KEY_ID", "unknown", ErrorKind::Denied),
        ("AWS_SESSION_TOKEN", "wrong", ErrorKind::Denied),
        ("AWS_ALLOW_HTTP", "false", ErrorKind::Invalid),
        (
            "AWS_ENDPOINT",
            &format!("http://{}/wrong", cluster.nodes[0].http),
            ErrorKind::Invalid,
        ),
        (
            "KVORUM_BACKUP_LOCATION",
            "s3://missing/backups",
            ErrorKind::Invalid,
        ),
        (
            "KVORUM_BACKUP_LOCATION",
            "s3://x/backups",
            ErrorKind::Invalid,
        ),
    ] {
        let output = timeout(
            TIMEOUT,
            schedule().env(name, value).kill_on_drop(true).output(),
        )
        .await;
        let output = output.expect(name).expect("the program starts");
        assert_eq!(
            output.status.code(),
            Some(kind.exit_code().into()),
            "{name}: {output:?}"
        );
    }

    let mut schedule = schedule();
    let server = backups.s3.as_mut().expect("a server");
    server.kill();
    let mut running = schedule
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("started");
    let mut errors = BufReader::new(running.stderr.take().expect("a pipe")).lines();
    let mut created = BufReader::new(running.stdout.take().expect("a pipe")).lines();
    let recover = async {
        while !errors
            .next_line()
            .await
            .expect("read")
            .expect("it runs")
            .contains("the backup has failed; retrying")
        {}
        server.restart().await;
        assert!(
            created
                .next_line()
                .await
                .expect("read")
                .expect("it runs")
                .contains("-full")
        );
    };
    timeout(TIMEOUT, recover)
        .await
        .expect("a backup is created");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_backup_builds_on_writes_that_a_rolled_back_disk_has_lost() {
    let mut cluster = Cluster::start_single().await;
    let backups = Backups::new();
    for (at, lost) in ["create", "create --incremental"].into_iter().enumerate() {
        let client = cluster.client().await;
        let copy = cluster.dir.path().join(format!("copy-{at}"));
        client.put("key", "").await.expect("written");
        cluster.nodes[0].snapshot_data(&copy);
        // A full backup has no trace of a deletion.
        client.delete("key").await.expect("deleted");
        backups.run(on(&cluster), lost);
        cluster.kill(0);
        cluster.nodes[0].roll_back(&copy);
        cluster.restart(0);
        cluster.wait_serving().await;
        let error = backups.fail(
            on(&cluster),
            "create --incremental",
            ErrorKind::TooOld.exit_code().into(),
        );
        assert!(
            error.contains("put back") && error.contains("create a full backup"),
            "{error}"
        );
        backups.run(on(&cluster), "create");
        backups.run(on(&cluster), "create --incremental");
    }
    assert_eq!(backups.run(kvorum(), "verify")["backups"], 6);
}

/// Waits until the metrics, the console and `kvorum status` all show this age of the last backup.
pub(crate) async fn wait_for_backup_age(cluster: &Cluster, days: Option<u64>) {
    let node = &cluster.nodes[0];
    eventually("the age of the last backup is shown", async || {
        let (_, status) = command(node, &["status", "--output", "json"]).await;
        let status: serde_json::Value =
            serde_json::from_str(&status).map_err(|_| status.clone())?;
        let overview = overview(node).await?;
        let gauge = metric(node, "kvorum_backup_age_seconds")
            .await
            .ok()
            .map(|age_s| age_s as u64 * 1000);
        let ages_ms = [
            gauge,
            overview["backup_age_ms"].as_u64(),
            status["backup_age_ms"].as_u64(),
        ];
        require(
            ages_ms.map(|ms| Some(ms? / 86_400_000)) == [days; 3],
            format!("{ages_ms:?}"),
        )?;
        let problems = overview["problems"].to_string();
        require(
            problems.contains("The last backup") == (days > Some(1)),
            problems,
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_complete_and_newer_backup_lowers_the_age_of_the_last_backup() {
    let mut cluster = Cluster::start_single().await;
    let backups = Backups::new();
    let client = cluster.client().await;
    wait_for_backup_age(&cluster, None).await;
    let now = client.timestamp().await.expect("a timestamp");
    for hours in [60, 200] {
        let ts = Timestamp::from_ms(now.ms() - hours * 3_600_000);
        client
            .connection()
            .record_backup(ts)
            .await
            .expect("recorded");
    }
    let refused = client
        .connection()
        .record_backup(Timestamp::MAX)
        .await
        .expect_err("it is in the future");
    assert_eq!(refused.kind, ErrorKind::Invalid);
    // An interrupted backup has stored its mark, too.
    client.connection().mark_backup(None).await.expect("marked");
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_serving().await;
    wait_for_backup_age(&cluster, Some(2)).await;
    backups.runbook(&cluster.endpoints(), "backup-failed").await;
    wait_for_backup_age(&cluster, Some(0)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_has_lost_its_history_is_reported_with_its_gap() {
    let settings = [
        ("KVORUM_CHANGELOG_RETENTION", "1s"),
        ("KVORUM_PROTECTED_MIB", "1"),
    ];
    let cluster = Cluster::start_with(1, 1, &settings).await;
    let client = cluster.client().await;
    let backups = Backups::new();
    let first = backups.run(on(&cluster), "schedule --once");
    eventually("doctor reports the gap", async || {
        client.put("key", vec![0; 600_000]).await.expect("written");
        let (_, text) = command(&cluster.nodes[0], &["doctor"]).await;
        require(text.contains("until its next full backup"), text)
    })
    .await;
    let output = backups
        .runbook(&cluster.endpoints(), "backup-gap#Find the cause")
        .await;
    assert!(output.contains("revoked"), "{output}");

    let second = backups.run(on(&cluster), "schedule --once");
    let gap = serde_json::json!([{ "after_ts": first["ts"], "before_ts": second["ts"] }]);
    assert_eq!(backups.run(kvorum(), "verify")["gaps"], gap);
    wait_for_problem(&cluster.nodes[0], ProblemKind::BackupGap).await;

    let owner = client
        .connection()
        .protections()
        .await
        .expect("listed")
        .remove(0)
        .owner;
    let variables = [
        ("KVORUM_ENDPOINTS", &*cluster.nodes[0].grpc),
        ("OWNER", &owner),
    ];
    super::runbook::run_in(
        cluster.dir.path(),
        "backup-gap#Remove a schedule",
        &variables,
    )
    .await;
    wait_until_healthy(&cluster.nodes).await;
}
