//! A backup or a restore that is interrupted halfway, by a kill of any participant, repeats at most a tenth.

use bytes::Bytes;
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, ReportProgress, RestoreOptions,
};
use kvorum_client::{ChangeEvent, Client, ScanOptions, Since, SubscribeOptions};
use kvorum_sim_hosts::Machine;
use kvorum_types::{KeyPrefix, KeyRange, Result, Timestamp};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::support::{SECOND, Scenario, run};

const ROWS: u64 = 512;
const VALUE_BYTES: u64 = 8000;
const DATA_BYTES: u64 = ROWS * VALUE_BYTES;
pub const NO_PROGRESS: ReportProgress<'static> = &|_, _, _| {};

#[derive(Clone, Copy, Debug)]
enum Victim {
    /// The command is killed this long after it has reported half of its work.
    Command {
        delay_ms: u32,
    },
    Node(usize),
    AllNodes,
}

const VICTIMS: [Victim; 6] = [
    Victim::Command { delay_ms: 0 },
    Victim::Command { delay_ms: 60 },
    Victim::Node(0),
    Victim::Node(1),
    Victim::Node(2),
    Victim::AllNodes,
];

/// Starts three nodes with four shards of user keys.
async fn start() -> Scenario {
    Scenario::start_with_split_keys(3, vec!["k/1".into(), "k/2".into(), "k/3".into()]).await
}

async fn fill(client: &Client) {
    for first in (0..ROWS).step_by(16) {
        let puts = (first..first + 16).map(|number| {
            let mut value = vec![0_u8; VALUE_BYTES as usize];
            rand::fill(&mut value[..]);
            client.put(format!("k/{}/{number}", number % 4), value)
        });
        futures::future::try_join_all(puts).await.expect("written");
    }
}

pub async fn rows(client: &Client) -> Vec<(Bytes, Bytes)> {
    let rows = client
        .scan(ScanOptions::prefix("k/"))
        .collect_rows()
        .await
        .expect("scanned");
    rows.into_iter()
        .map(|row| (row.key, row.record.value))
        .collect()
}

async fn create(
    client: &Client,
    location: &BackupLocation,
    kind: BackupKind,
    progress: ReportProgress<'_>,
) -> Result<()> {
    // From 16 MiB on, a backup chooses this share by itself.
    let options = BackupOptions {
        file_bytes: DATA_BYTES as usize / 64,
        ..BackupOptions::new(kind)
    };
    kvorum_backup_tool::create(BackupSource::Cluster(client), location, options, progress)
        .await
        .map(drop)
}

pub async fn restore(
    client: &Client,
    location: &BackupLocation,
    at: Option<Timestamp>,
    progress: ReportProgress<'_>,
) -> Result<()> {
    let options = RestoreOptions {
        at,
        prefix: Some(KeyPrefix::plain("k/")),
        ..RestoreOptions::default()
    };
    kvorum_backup_tool::restore(
        client,
        location,
        options,
        kvorum_backup_tool::DEFAULT_PARALLELISM,
        progress,
    )
    .await
    .map(drop)
}

/// Runs a command, kills the victim halfway through a phase, and repeats the command unless it has succeeded.
async fn interrupt(
    cluster: &Scenario,
    victim: Victim,
    phase: &str,
    command: impl AsyncFn(ReportProgress<'_>) -> Result<()>,
) {
    let halfway = Notify::new();
    let progress = |current: &'static str, done_bytes, _| {
        if current == phase && done_bytes >= DATA_BYTES / 2 {
            halfway.notify_one();
        }
    };
    let mut running = Box::pin(command(&progress));
    let moment = async {
        halfway.notified().await;
        if let Victim::Command { delay_ms } = victim {
            sleep(SECOND * delay_ms / 1000).await;
        }
    };
    tokio::select! {
        biased;
        () = moment => {}
        ended = &mut running => panic!("the command has ended before {victim:?} was killed: {ended:?}"),
    }
    let killed = match victim {
        Victim::Command { .. } => 0..0,
        Victim::Node(node) => node..node + 1,
        Victim::AllNodes => 0..3,
    };
    killed.clone().for_each(|node| cluster.kill(node));
    let has_succeeded = !killed.is_empty() && (&mut running).await.is_ok();
    drop(running);
    killed.for_each(|node| cluster.start_node(node));
    cluster.wait_until_ready().await;
    if !has_succeeded {
        command(NO_PROGRESS).await.expect("the command continues");
    }
}

fn assert_at_most_a_tenth_more(what: &str, victim: Victim, total_bytes: u64) {
    let summary = format!("{what}, {victim:?}: {total_bytes} bytes for {DATA_BYTES}");
    eprintln!("{summary}");
    assert!(
        (DATA_BYTES..=DATA_BYTES * 11 / 10).contains(&total_bytes),
        "{summary}"
    );
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn an_interrupted_full_backup_reads_at_most_a_tenth_again() {
    run(|| async {
        let cluster = start().await;
        let client = cluster.client().await;
        fill(&client).await;
        let expected = rows(&client).await;
        for victim in VICTIMS {
            let location = BackupLocation::in_memory();
            Machine::CONTROLLER.take_work();
            let command = async |progress: ReportProgress<'_>| {
                create(&client, &location, BackupKind::Full, progress).await
            };
            interrupt(&cluster, victim, "writing", command).await;
            assert_at_most_a_tenth_more(
                "backup",
                victim,
                Machine::CONTROLLER.take_work()["received_bytes"],
            );
            let entries = kvorum_backup_tool::list(&location).await.expect("listed");
            assert_eq!(entries[0].manifest().expect("complete").rows(), ROWS);
            assert_eq!(client.connection().protections().await, Ok(Vec::new()));
            client.delete_prefix("k/").await.expect("deleted");
            restore(&client, &location, None, NO_PROGRESS)
                .await
                .expect("restored");
            assert!(rows(&client).await == expected);
        }
    });
}

/// Restores data that is in a backup of this kind, whose creation was interrupted, too.
async fn interrupt_restores(kind: BackupKind) {
    let cluster = start().await;
    let client = cluster.client().await;
    let location = BackupLocation::in_memory();
    create(&client, &location, BackupKind::Full, NO_PROGRESS)
        .await
        .expect("created");
    fill(&client).await;
    let expected = rows(&client).await;
    let files = Mutex::new(Vec::new());
    let take_file_bytes = |phase| {
        let count = std::mem::take(&mut *files.lock())
            .into_iter()
            .filter(|reported| *reported == phase)
            .count();
        count as u64 * DATA_BYTES / 64
    };
    let run_counted = async |is_restore: bool, progress: ReportProgress<'_>| {
        let count = |phase, done_bytes, total_bytes| {
            files.lock().push(phase);
            progress(phase, done_bytes, total_bytes);
        };
        if is_restore {
            restore(&client, &location, None, &count).await
        } else {
            create(&client, &location, kind, &count).await
        }
    };
    interrupt(&cluster, VICTIMS[0], "writing", async |progress| {
        run_counted(false, progress).await
    })
    .await;
    assert_at_most_a_tenth_more("written files", VICTIMS[0], take_file_bytes("writing"));

    let cases = VICTIMS
        .map(|victim| ("restoring", victim))
        .into_iter()
        .chain([("verifying", VICTIMS[0])]);
    for (phase, victim) in cases {
        client.delete_prefix("k/").await.expect("deleted");
        let before = client.timestamp().await.expect("a timestamp");
        interrupt(&cluster, victim, phase, async |progress| {
            run_counted(true, progress).await
        })
        .await;
        assert!(rows(&client).await == expected);
        let mut changes = client
            .subscribe(SubscribeOptions::all().since(Since::Timestamp(before)))
            .expect("valid");
        let end = client.timestamp().await.expect("a timestamp");
        let mut written_bytes = 0;
        loop {
            match changes.recv().await.expect("an event").event {
                ChangeEvent::Changes(transaction) => {
                    written_bytes += transaction.changes.len() as u64 * VALUE_BYTES
                }
                ChangeEvent::Progress(ts) if ts >= end => break,
                _ => {}
            }
        }
        assert_at_most_a_tenth_more("restore", victim, written_bytes);
        assert_at_most_a_tenth_more("verified files", victim, take_file_bytes("verifying"));
    }
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn an_interrupted_restore_of_a_snapshot_writes_at_most_a_tenth_again() {
    run(|| interrupt_restores(BackupKind::Full));
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn an_interrupted_restore_of_changes_writes_at_most_a_tenth_again() {
    run(|| interrupt_restores(BackupKind::Incremental));
}

#[test]
fn a_restore_that_has_only_verified_files_never_touches_the_keys_of_clients() {
    run(|| async {
        let client = Scenario::start(1).await.client().await;
        let location = BackupLocation::in_memory();
        client.put("k/1", "old").await.expect("written");
        create(&client, &location, BackupKind::Full, NO_PROGRESS)
            .await
            .expect("created");
        for is_killed in [false, true] {
            client.delete("k/1").await.expect("deleted");
            let mut running = Box::pin(restore(&client, &location, None, NO_PROGRESS));
            // The command stalls as soon as it has stored its record.
            let record = KeyRange::prefix(kvorum_types::codec::keyspace::RESTORE_PROGRESS);
            let has_record = async || {
                !client
                    .connection()
                    .read_for_backup(&record, Timestamp::ZERO)
                    .await
                    .expect("read")
                    .rows
                    .is_empty()
            };
            while !has_record().await {
                assert!(futures::poll!(&mut running).is_pending());
            }
            client.put("k/1", "new").await.expect("written");
            if is_killed {
                running = Box::pin(restore(&client, &location, None, NO_PROGRESS));
            }
            assert!(
                running
                    .await
                    .expect_err("the target has keys")
                    .message
                    .contains("already has keys")
            );
            assert!(!has_record().await);
            assert_eq!(rows(&client).await, [("k/1".into(), "new".into())]);
        }
    });
}
