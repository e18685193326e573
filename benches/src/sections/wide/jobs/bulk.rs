//! Work on many keys at once: imports, backups, deletions and copies.

use std::time::Duration;

use kvorum::client::{Expiry, ScanOptions};
use kvorum_launcher::Postgres;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{History, deleted_keys, indexes};
use crate::KEYS;
use crate::Result;
use crate::data::key;
use crate::loads::import::write_file;
use crate::sections::wide::data::{self, PREFIX, SMALL_BYTES, fill, sum, value};
use crate::sections::wide::interfaces::{Action, Interface};
use crate::sections::wide::postgres;
use crate::sections::wide::trial::{self, Sample, Trial};
use crate::servers::{Servers, wait_for};

/// The keys for the timed writes, from which [`expire`] estimates how long writing all keys takes.
const PROBE_KEYS: u64 = 2000;

pub async fn import(trial: &Trial, index_count: usize) -> Result<Sample> {
    indexes::create(&trial.client, index_count).await?;
    let file = write_file(trial.items, |number, _| value(number, SMALL_BYTES))?;
    let path = file.path().to_string_lossy();
    load(
        trial,
        &["import", "--key", "number", "--prefix", PREFIX, &path],
        index_count,
    )
    .await
}

/// Restores the jobs' prefix from the backup of another cluster.
pub async fn restore(trial: &Trial, index_count: usize) -> Result<Sample> {
    let backup = trial.path("backup");
    let source = Servers::kvorum(&trial.options.kvorum, trial::setup(Interface::Cli, 1, 1)).await?;
    fill(
        &trial::connect(&source.endpoints).await?,
        trial.items,
        SMALL_BYTES,
    )
    .await?;
    source.command(&["backup", "create", &backup]).await?;
    drop(source);
    indexes::create(&trial.client, index_count).await?;
    load(
        trial,
        &["backup", "restore", &backup, "--prefix", PREFIX],
        index_count,
    )
    .await
}

/// Measures a command that creates the keys, until the indexes have them.
async fn load(trial: &Trial, command: &[&str], index_count: usize) -> Result<Sample> {
    let work = async {
        trial.command(command).await?;
        indexes::wait(&trial.client, index_count, true)
            .await
            .map(|()| 0)
    };
    Ok(trial
        .measure(work)
        .await?
        .counted(data::count(&trial.client).await?))
}

pub async fn export(trial: &mut Trial) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    let work = async {
        Ok(trial
            .command(&["export", "--prefix", PREFIX])
            .await?
            .lines()
            .count() as u64)
    };
    trial.measure(work).await
}

pub async fn backup(trial: &mut Trial) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    measure_backup(trial, &[]).await
}

pub async fn incremental_backup(trial: &Trial, history: History) -> Result<Sample> {
    trial
        .command(&["backup", "create", &trial.path("backup")])
        .await?;
    history.write(trial).await?;
    measure_backup(trial, &["--incremental"]).await
}

async fn measure_backup(trial: &Trial, options: &[&str]) -> Result<Sample> {
    let location = trial.path("backup");
    let command = [
        &["--output=json", "backup", "create", location.as_str()],
        options,
    ]
    .concat();
    let work = async {
        let reply: Value = serde_json::from_str(&trial.command(&command).await?)?;
        let rows = reply["rows"].as_u64().ok_or("the backup reports no rows")?;
        // The backup also has the writes of the small client.
        Ok(rows.min(trial.items))
    };
    trial.measure(work).await
}

/// Deletes all keys. With indexes, the Rust client does this, and the measurement ends when they are empty.
pub async fn delete(trial: &Trial, index_count: usize) -> Result<Sample> {
    let client = &trial.client;
    fill(client, trial.items, SMALL_BYTES).await?;
    let sample = if index_count == 0 {
        trial.run(Action::DeleteRange).await?
    } else {
        indexes::create(client, index_count).await?;
        let work = async {
            client.delete_prefix(PREFIX).await?;
            indexes::wait(client, index_count, false).await.map(|()| 0)
        };
        trial.measure(work).await?
    };
    Ok(sample.counted(deleted_keys(trial).await?))
}

/// Reads the only row of a range, after `deleted` keys for each item were deleted before it.
pub async fn first_row(trial: &Trial, deleted: u64) -> Result<Sample> {
    let client = &trial.client;
    fill(client, deleted * trial.items, SMALL_BYTES).await?;
    client.delete_prefix(PREFIX).await?;
    client.put(key(deleted * trial.items), "first").await?;
    let first = ScanOptions::prefix(PREFIX).limit_rows(1);
    let read = async |_| Ok(client.scan(first.clone()).collect_rows().await?.len() as u64);
    trial.measure(sum(trial.items, 1, read)).await
}

/// Lets all keys expire at the same time, and measures until they are deleted.
pub async fn expire(trial: &mut Trial) -> Result<Sample> {
    let client = &trial.client;
    let began = Instant::now();
    fill(client, PROBE_KEYS.min(trial.items), SMALL_BYTES).await?;
    let writing_ms = began.elapsed().as_millis() as u64 * trial.items.div_ceil(PROBE_KEYS);
    let unix_ms = client.timestamp().await?.unix_ms() + 3 * writing_ms + 500;
    data::write(
        client,
        trial.items,
        SMALL_BYTES,
        Expiry::At { unix_ms },
        |number| number,
    )
    .await?;
    let left_ms = unix_ms.checked_sub(client.timestamp().await?.unix_ms());
    sleep(Duration::from_millis(
        left_ms.ok_or("the keys have expired before all were written")?,
    ))
    .await;
    let remaining = ScanOptions::prefix(PREFIX).with_expired();
    let work = wait_for("the expired keys to be deleted", async || {
        let last = client.scan(remaining.clone().reverse().limit_rows(1));
        Ok(last.collect_rows().await?.is_empty().then_some(0))
    });
    let sample = trial.measure_at_once(work).await?;
    Ok(sample.counted(trial.items.saturating_sub(client.count(remaining).await?)))
}

/// Measures the first snapshot of a sink, and compares it with `psql`'s `\copy` of the same rows into an equal table.
pub async fn sink(trial: &mut Trial) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    let postgres = Postgres::start().await?;
    let command = [
        "sink",
        "run",
        "sunk",
        "--once",
        "--prefix",
        PREFIX,
        "--to",
        &postgres.url(),
    ];
    let sample = trial
        .measure(async { trial.command(&command).await.map(|_| 0) })
        .await?;
    let rows = postgres.sql("SELECT count(*) FROM sunk").await?.parse()?;

    let path = trial.path("rows");
    postgres
        .sql(&format!(
            "\\copy (SELECT * FROM sunk ORDER BY key) TO '{path}'"
        ))
        .await?;
    postgres
        .sql("CREATE TABLE copied (LIKE sunk INCLUDING ALL); DROP TABLE sunk")
        .await?;
    postgres.sql("CHECKPOINT").await?;
    let copy_time = postgres::timed(
        &postgres,
        &format!("\\copy copied FROM '{path}'"),
        "copied",
        rows,
    )
    .await?;
    let own_ratio = Some(copy_time.as_secs_f64() / sample.seconds);
    Ok(Sample {
        own_ratio,
        ..sample.counted(rows)
    })
}

/// Gives each shard a second replica on a new node. The items are the versions of the keys.
pub async fn copy_shards(trial: &mut Trial) -> Result<Sample> {
    // The factor spreads even a few writes over all shards.
    data::write(
        &trial.client,
        trial.items,
        SMALL_BYTES,
        Expiry::Never,
        |number| number * 61 % KEYS,
    )
    .await?;
    trial.servers.add_node().await?;
    let work = async {
        trial
            .command(&[
                "cluster",
                "settings",
                "--replicas",
                "2",
                "--max-moves",
                "16",
            ])
            .await?;
        wait_for("the copies of all shards", async || {
            let shards = trial.client.cluster().shards().all().await?;
            Ok(shards
                .iter()
                .all(|shard| shard.replicas.len() == 2)
                .then_some(trial.items))
        })
        .await
    };
    let sample = trial.measure(work).await?;
    let names = [
        "kvorum_snapshot_read_bytes_total",
        "kvorum_snapshot_sent_bytes_total",
    ];
    let [read, sent] = trial.servers.metrics(0, names).await?;
    let own_ratio = read.zip(sent).map(|(read, sent)| read as f64 / sent as f64);
    Ok(Sample {
        own_ratio,
        ..sample
    })
}
