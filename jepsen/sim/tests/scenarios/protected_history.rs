//! Long work keeps the history that it needs, whatever the retention is, and only while there is space for it.

use std::sync::Arc;
use std::time::Duration;

use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, Manifest, ReportProgress,
    ScheduleOptions,
};
use kvorum_client::sink::{SinkBatch, SinkInfo, Target, TargetState};
use kvorum_client::{Client, HaltedRow, IndexKind, IndexSpec, RowErrorPolicy};
use kvorum_context::config::NodeConfig;
use kvorum_types::{ErrorKind, KeyRange, Result, Timestamp};
use tokio::sync::{Notify, Semaphore};
use tokio::time::sleep;

use crate::backups::{NO_PROGRESS, restore, rows};
use crate::support::{SECOND, Scenario, run};

const HOUR: Duration = Duration::from_hours(1);
const SCHEDULE: ScheduleOptions = ScheduleOptions {
    full_every: Duration::from_hours(3),
    protect_for: Duration::from_hours(10),
    parallelism: 1,
    allow_unfinished: false,
};

async fn restart_with_short_retention(
    cluster: &Scenario,
    node: usize,
    configure: fn(&mut NodeConfig),
) {
    cluster.kill(node);
    sleep(3 * SECOND).await;
    cluster.start_configured_node(node, |config| {
        config.changelog.time = SECOND;
        config.changelog.size_bytes = 1024;
        configure(config);
    });
    cluster.wait_until_ready().await;
}

/// Starts a cluster with two shards, which keep their changes for one second, and up to one KiB.
async fn start(nodes: usize) -> Scenario {
    let cluster = Scenario::start_with_split_keys(nodes, vec!["k/2".into()]).await;
    cluster.pause_placement().await;
    for node in 0..nodes {
        restart_with_short_retention(&cluster, node, |_| {}).await;
    }
    cluster
}

/// Overwrites a key in each shard. Returns a timestamp after these writes.
async fn write(client: &Client) -> Timestamp {
    for key in ["k/1", "k/2"] {
        let value = format!(
            r#"{{"team": "{}", "more": "{}"}}"#,
            rand::random::<u64>(),
            "x".repeat(2000)
        );
        client.put(key, value).await.expect("written");
    }
    client.timestamp().await.expect("a timestamp")
}

/// Lets time pass between two writes, and waits for the garbage collection. Returns a timestamp after the writes.
async fn pass(client: &Client, time: Duration) -> Timestamp {
    let later = Timestamp::from_ms(write(client).await.ms() + time.as_millis() as u64);
    client
        .connection()
        .advance_time_past(later)
        .await
        .expect("advanced");
    let written = write(client).await;
    sleep(3 * SECOND).await;
    written
}

async fn has_changes_after(client: &Client, ts: Timestamp) -> bool {
    match client
        .connection()
        .count_changes_after(&[KeyRange::all()], ts)
        .await
    {
        Err(error) if error.kind == ErrorKind::TooOld => false,
        counted => counted.map(|_| true).expect("counted"),
    }
}

/// Checks that nothing is protected, and that [`pass`] really deletes unprotected changes and versions.
async fn assert_released(client: &Client) {
    assert_eq!(client.connection().protections().await, Ok(Vec::new()));
    let before = write(client).await;
    pass(client, HOUR).await;
    assert!(!has_changes_after(client, before).await);
    assert_eq!(
        client
            .get_at("k/2", before)
            .await
            .expect_err("deleted")
            .kind,
        ErrorKind::TooOld
    );
}

async fn run_schedule(client: &Client, location: &BackupLocation, progress: ReportProgress<'_>) {
    kvorum_backup_tool::create_scheduled(client, location, SCHEDULE, progress)
        .await
        .expect("backed up");
}

fn reported_gaps(cluster: &Scenario) -> Vec<String> {
    let problems = cluster
        .probes()
        .into_iter()
        .flat_map(|probe| probe.status.problems);
    problems
        .filter(|problem| problem.kind == "backup_gap")
        .map(|problem| problem.message)
        .collect()
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn every_moment_since_the_first_backup_can_be_restored() {
    run(|| async {
        // One node has no replica of the system shard.
        let cluster = start(4).await;
        let client = cluster.client().await;
        let location = BackupLocation::in_memory();
        assert_released(&client).await;
        let mut moments = Vec::new();
        for node in 0..4 {
            // Each round is killed after its first file, and continues an hour later.
            let has_file = Notify::new();
            let progress = |_, _, _| has_file.notify_one();
            tokio::select! {
                () = has_file.notified() => {}
                () = run_schedule(&client, &location, &progress) => panic!("the round has written no file"),
            }
            moments.push((write(&client).await, rows(&client).await));
            moments.push((pass(&client, HOUR).await, rows(&client).await));
            restart_with_short_retention(&cluster, node, |_| {}).await;
            run_schedule(&client, &location, NO_PROGRESS).await;
            moments.push((pass(&client, HOUR).await, rows(&client).await));
        }
        let by_hand = BackupOptions::new(BackupKind::Full);
        kvorum_backup_tool::create(
            BackupSource::Cluster(&client),
            &location,
            by_hand,
            NO_PROGRESS,
        )
        .await
        .expect("created");
        let last = pass(&client, HOUR).await;
        run_schedule(&client, &location, NO_PROGRESS).await;
        sleep(3 * SECOND).await;
        assert!(
            !has_changes_after(&client, moments[11].0).await,
            "the changes in the backups are released"
        );
        moments.push((last, rows(&client).await));
        assert_eq!(
            kvorum_backup_tool::gaps(&kvorum_backup_tool::list(&location).await.expect("listed")),
            []
        );
        assert!(reported_gaps(&cluster).is_empty());
        for (at, expected) in moments {
            client.delete_prefix("k/").await.expect("deleted");
            restore(&client, &location, Some(at), NO_PROGRESS)
                .await
                .expect("restored");
            assert!(rows(&client).await == expected, "{at}");
        }
    });
}

/// Returns the complete backups, oldest first, and checks that they leave no gap.
async fn complete_backups(location: &BackupLocation) -> Vec<Manifest> {
    let entries = kvorum_backup_tool::list(location).await.expect("listed");
    assert_eq!(kvorum_backup_tool::gaps(&entries), []);
    entries
        .iter()
        .filter_map(|entry| entry.manifest().ok().cloned())
        .collect()
}

#[test]
fn an_interrupted_full_backup_begins_a_new_chain() {
    run(|| async {
        let cluster = start(1).await;
        let client = cluster.client().await;
        let location = BackupLocation::in_memory();
        write(&client).await;
        run_schedule(&client, &location, NO_PROGRESS).await;
        pass(&client, SCHEDULE.full_every).await;

        // Kill the round as soon as it has begun its second full backup.
        let mut round = Box::pin(run_schedule(&client, &location, NO_PROGRESS));
        while kvorum_backup_tool::list(&location)
            .await
            .expect("listed")
            .len()
            < 3
        {
            assert!(futures::poll!(&mut round).is_pending());
            sleep(Duration::from_millis(1)).await;
        }
        drop(round);
        assert_eq!(complete_backups(&location).await.len(), 2);

        pass(&client, HOUR).await;
        run_schedule(&client, &location, NO_PROGRESS).await;
        let [_, _, full, incremental] = &complete_backups(&location).await[..] else {
            panic!("expected four backups");
        };
        assert_eq!(full.kind(), BackupKind::Full);
        assert_eq!(incremental.previous, Some(full.id()));
    });
}

#[test]
fn a_full_backup_of_another_command_during_a_round_leaves_no_gap() {
    run(|| async {
        let cluster = start(1).await;
        let client = cluster.client().await;
        let location = BackupLocation::in_memory();
        run_schedule(&client, &location, NO_PROGRESS).await;
        write(&client).await;

        // The round has listed the backups, and waits for its first call to the cluster.
        let mut round = Box::pin(run_schedule(&client, &location, NO_PROGRESS));
        assert!(futures::poll!(&mut round).is_pending());
        let by_hand = BackupOptions::new(BackupKind::Full);
        kvorum_backup_tool::create(
            BackupSource::Cluster(&client),
            &location,
            by_hand,
            NO_PROGRESS,
        )
        .await
        .expect("created");
        round.await;

        pass(&client, HOUR).await;
        run_schedule(&client, &location, NO_PROGRESS).await;
        complete_backups(&location).await;
        assert!(reported_gaps(&cluster).is_empty());
    });
}

/// Lets a schedule die, and then changes the configuration of a node that leads no shard.
async fn outlive_a_schedule(configure: fn(&mut NodeConfig), time: Duration, state: &str) {
    let cluster = start(3).await;
    let client = cluster.client().await;
    let location = BackupLocation::in_memory();
    run_schedule(&client, &location, NO_PROGRESS).await;
    let first = write(&client).await;
    pass(&client, HOUR).await;
    assert!(has_changes_after(&client, first).await && reported_gaps(&cluster).is_empty());

    restart_with_short_retention(&cluster, 2, configure).await;
    pass(&client, time).await;
    assert_eq!(
        client.connection().protections().await.expect("listed")[0].state,
        state
    );
    assert!(!has_changes_after(&client, first).await);
    assert_eq!(
        client.get_at("k/2", first).await.expect_err("deleted").kind,
        ErrorKind::TooOld
    );
    assert!(reported_gaps(&cluster)[0].contains("until its next full backup"));

    restart_with_short_retention(&cluster, 2, |_| {}).await;
    for _ in 0..3 {
        run_schedule(&client, &location, NO_PROGRESS).await;
        sleep(3 * SECOND).await;
        assert!(reported_gaps(&cluster)[0].contains("can't restore the time from"));
        pass(&client, 9 * HOUR).await;
    }
    assert!(reported_gaps(&cluster).is_empty());
    assert_eq!(
        kvorum_backup_tool::gaps(&kvorum_backup_tool::list(&location).await.expect("listed")).len(),
        1
    );
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn the_protection_of_a_dead_schedule_expires() {
    run(|| outlive_a_schedule(|_| {}, SCHEDULE.protect_for, "expired"));
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn the_protection_of_a_dead_schedule_is_revoked_at_the_limit_of_any_node() {
    run(|| {
        outlive_a_schedule(
            |config| config.changelog.protected_bytes = Some(12_000),
            HOUR,
            "revoked",
        )
    });
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn the_protection_of_a_dead_schedule_is_revoked_before_any_disk_is_full() {
    // The disk has 16 GiB, so it is low on space, but not full.
    run(|| {
        outlive_a_schedule(
            |config| config.min_free_disk_bytes = Some(12 << 30),
            HOUR,
            "revoked",
        )
    });
}

#[test]
fn renewals_of_protections_start_no_garbage_collection() {
    run(|| async {
        let cluster = Scenario::start(1).await;
        let client = cluster.client().await;
        let mut protection = client.connection().protection("backup/a".into());
        protection.begin().await.expect("protected");

        cluster.machines[0].take_work();
        for _ in 0..30 {
            let now = client.timestamp().await.expect("a timestamp");
            protection.advance(now, None).await.expect("renewed");
            sleep(2 * SECOND).await;
        }
        let passes = cluster.machines[0].take_work()["gc_passes"];
        assert!(passes <= 3, "{passes} passes in a minute");
    });
}

#[test]
fn an_index_build_outlasts_the_retention_and_a_restart() {
    run(|| async {
        let cluster = start(1).await;
        let client = cluster.client().await;
        // The scan halts at this row.
        client.put("k/0", r#"{"team": 7}"#).await.expect("written");
        for name in ["built", "dropped"] {
            let index = IndexSpec::new(name, IndexKind::Value)
                .on("$.team:string")
                .on_error(RowErrorPolicy::Halt);
            client.indexes().create(index).await.expect("created");
        }
        sleep(2 * SECOND).await;
        pass(&client, HOUR).await;
        assert_eq!(
            client
                .connection()
                .protections()
                .await
                .expect("listed")
                .len(),
            2
        );
        client
            .connection()
            .drop_index("dropped")
            .await
            .expect("dropped");
        restart_with_short_retention(&cluster, 0, |_| {}).await;
        client
            .indexes()
            .resume("built", HaltedRow::Skip)
            .await
            .expect("resumed");
        sleep(15 * SECOND).await;
        let page = client
            .query("built")
            .allow_incomplete()
            .page()
            .await
            .expect("queried");
        assert_eq!((page.version, page.items.len()), (1, 2));
        assert_released(&client).await;
    });
}

/// A target that needs a permit for each event.
struct SlowTarget(Arc<Semaphore>);

#[async_trait::async_trait]
impl Target for SlowTarget {
    fn describe(&self) -> String {
        "a slow target".into()
    }

    async fn open(&mut self, _: &SinkInfo) -> Result<TargetState> {
        Ok(TargetState::Untracked)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        while let Some(events) = batch.next_events().await? {
            self.0
                .acquire_many(events.len() as u32)
                .await
                .expect("it is open")
                .forget();
        }
        Ok(())
    }

    async fn clear(&mut self, _: &SinkBatch<'_>) -> Result<()> {
        Ok(())
    }
}

#[test]
fn the_snapshot_of_a_sink_outlasts_the_retention_and_a_restart() {
    run(|| async {
        let client = start(1).await.client().await;
        write(&client).await;
        let permits = Arc::new(Semaphore::new(0));
        let start_sink = |name| {
            client
                .sink(name, Box::new(SlowTarget(permits.clone())))
                .start()
                .expect("valid")
        };
        for name in ["copied", "dropped"] {
            let sink = start_sink(name);
            sleep(SECOND).await;
            sink.stop().await;
        }
        client.consumers().delete("dropped").await.expect("dropped");
        let written = pass(&client, HOUR).await;
        permits.add_permits(100);
        let sink = start_sink("copied");
        sink.wait_for(written, 10 * SECOND)
            .await
            .expect("the sink catches up");
        assert_eq!(
            permits.available_permits(),
            100 - 6,
            "two rows, and four changes"
        );
        sleep(3 * SECOND).await;
        assert_released(&client).await;
    });
}
