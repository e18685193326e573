//! Tests of read models that are built from the changelog, while transactions change all shards and leaders
//! are killed. Projections are stopped repeatedly and run by several programs, and the SQLite example is
//! killed repeatedly.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{
    BeforeImage, ChangeEvent, Projection, ProjectionHandle, Row, ScanOptions, Since,
    SubscribeOptions, Timestamp, Txn, clear_prefix,
};
use kvorum::{Client, ErrorKind, Result};
use kvorum_test_support::seeded;
use rusqlite::Connection;
use tokio::task::JoinSet;

use super::writers::Writers;
use crate::examples::rust_example;
use crate::support::{Cluster, TIMEOUT, eventually};

/// The number of times that each program stops its projection.
const STOPS: usize = 40;
const NODE_KILLS: usize = 4;
const EXAMPLE_KILLS: usize = 8;
/// The key that separates the writers' keys from those of the read model. The writers' keys are smaller,
/// because they begin with a digit or a lower-case letter. The keys of the read model begin with this
/// character.
const KEYS_END: &str = "{";

/// A read model that groups the writers' keys by their first character. Each row contains the number of keys
/// in a group, and the sum of the numbers in their values. If a change is applied twice or not at all, the
/// row is wrong.
struct Letters {
    since: Since,
}

impl Projection for Letters {
    fn subscription(&self) -> SubscribeOptions {
        let keys = kvorum::types::KeyRange::new("", Some(KEYS_END.into()));
        SubscribeOptions::all()
            .and_range(keys)
            .since(self.since.clone())
            .before_images()
    }

    async fn apply(&self, event: &ChangeEvent, txn: &Txn) -> Result<()> {
        match event {
            ChangeEvent::Row(row) => count(txn, &row.key, None, Some(&row.record.value)).await,
            ChangeEvent::Changes(changes) => {
                for change in &changes.changes {
                    let before = match &change.before {
                        BeforeImage::Value(value) => Some(value),
                        _ => None,
                    };
                    count(txn, &change.key, before, change.value.as_ref()).await?;
                }
                Ok(())
            }
            ChangeEvent::Progress(_) => Ok(()),
        }
    }

    async fn clear(&self, txn: &Txn) -> Result<bool> {
        clear_prefix(txn, "{view/").await
    }
}

/// A row of the read model: the number of keys in a group, and the sum of the numbers in their values.
type GroupCounts = (i64, i64);

/// Updates a row of the read model. Reads the row and writes it back, instead of using `add`, so that the
/// test also fails if a program reads an outdated row.
async fn count(txn: &Txn, key: &[u8], before: Option<&Bytes>, after: Option<&Bytes>) -> Result<()> {
    let row = [b"{view/", &key[..1]].concat();
    let (mut keys, mut sum) = txn
        .get(&row)
        .await?
        .map_or((0, 0), |record| counts(&record.value));
    keys += i64::from(after.is_some()) - i64::from(before.is_some());
    sum += after.map_or(0, number) - before.map_or(0, number);
    txn.add("{view/received", 1)?;
    txn.put(&row, format!("{keys} {sum}"))
}

fn counts(value: &[u8]) -> GroupCounts {
    let text = std::str::from_utf8(value).expect("text");
    let (keys, sum) = text.split_once(' ').expect("two numbers");
    (
        keys.parse().expect("a number"),
        sum.parse().expect("a number"),
    )
}

fn number(value: &Bytes) -> i64 {
    let text = std::str::from_utf8(value).expect("text");
    text.split(' ')
        .next()
        .expect("a number")
        .parse()
        .expect("a number")
}

async fn view(client: &Client) -> BTreeMap<Bytes, GroupCounts> {
    let rows = client
        .scan(ScanOptions::prefix("{view/").at(client.timestamp().await.expect("a timestamp")));
    let rows = rows.collect_rows().await.expect("reads");
    let rows = rows.into_iter().filter(|row| row.key != "{view/received");
    rows.map(|row| (row.key.slice(6..), counts(&row.record.value)))
        .filter(|row| row.1 != (0, 0))
        .collect()
}

/// Computes the expected read model from the rows at a timestamp.
async fn expected(client: &Client, at: Timestamp) -> BTreeMap<Bytes, GroupCounts> {
    let rows = client
        .scan(ScanOptions::range("", KEYS_END).at(at))
        .collect_rows()
        .await
        .expect("reads");
    let mut expected = BTreeMap::new();
    for row in rows {
        let counts: &mut GroupCounts = expected.entry(row.key.slice(..1)).or_default();
        *counts = (counts.0 + 1, counts.1 + number(&row.record.value));
    }
    expected
}

async fn start(client: &Client, since: Since) -> ProjectionHandle {
    loop {
        let project = client.projection(
            "letters",
            Letters {
                since: since.clone(),
            },
        );
        // Use few events in each transaction. There are then many transactions, and a stop often interrupts
        // one.
        match project
            .checkpoint("{checkpoint")
            .batch_events(20)
            .start()
            .await
        {
            Ok(running) => return running,
            Err(error) => assert!(
                matches!(
                    error.kind,
                    ErrorKind::Unavailable | ErrorKind::Undetermined | ErrorKind::Conflict
                ),
                "{error}"
            ),
        }
    }
}

/// Repeatedly starts the projection, even if another program is running it, and stops it after a random time.
/// Returns how many times another program took over the projection.
async fn program(client: Client, since: Since, stops: Arc<AtomicUsize>) -> usize {
    let mut superseded = 0;
    for _ in 0..STOPS {
        let running = start(&client, since.clone()).await;
        let time = Duration::from_millis(seeded::random_range(20..600));
        if let Ok(error) = tokio::time::timeout(time, running.ended()).await {
            assert_eq!(error.kind, ErrorKind::Denied, "{error}");
            superseded += 1;
            // This pause lets the other program make progress, but is short enough to cause conflicts.
            tokio::time::sleep(Duration::from_millis(seeded::random_range(0..400))).await;
        }
        stops.fetch_add(1, Ordering::Relaxed);
    }
    superseded
}

/// Kills and restarts up to `kills` leaders, one after the other, while `condition` returns `true`. Returns
/// the number of killed leaders.
async fn kill_leaders(cluster: &mut Cluster, kills: usize, condition: impl Fn() -> bool) -> usize {
    let mut killed = 0;
    while killed < kills && condition() {
        tokio::time::sleep(Duration::from_secs(2)).await;
        let leader = cluster
            .leader_of(&super::key(seeded::random_range(0..60)))
            .await;
        cluster.kill(leader);
        killed += 1;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.restart(leader);
        cluster.wait_serving().await;
    }
    killed
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_repeatedly_stopped_projection_applies_each_change_once() {
    let mut cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let writers = Writers::start(&client, 6);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let stops = Arc::new(AtomicUsize::new(0));
    let mut programs = JoinSet::new();
    for _ in 0..2 {
        // Each program has its own client.
        programs.spawn(program(
            cluster.client().await,
            Since::Scan,
            Arc::clone(&stops),
        ));
    }
    let killed = kill_leaders(&mut cluster, NODE_KILLS, || {
        stops.load(Ordering::Relaxed) < 2 * STOPS
    })
    .await;
    let superseded: usize = programs.join_all().await.into_iter().sum();
    // When `wait_for` returns for the timestamp of a write, the read model must contain this write.
    let running = start(&client, Since::Scan).await;
    let written = client
        .put("0/own", "1000000007 own")
        .await
        .expect("writes")
        .commit_ts;
    assert!(running.wait_for(written, TIMEOUT).await.expect("reached") >= written);
    assert!(view(&client).await[&b"0"[..]].1 >= 1_000_000_007);
    let log = writers.stop().await;
    let end = client.timestamp().await.expect("a timestamp");
    assert!(running.wait_for(end, TIMEOUT).await.expect("reached") >= end);
    let status = running.status();
    assert!(
        status.watermark >= end && status.ended.is_none(),
        "{status:?}"
    );
    assert!(running.lag().await.expect("read").expect("a known lag") < TIMEOUT);
    assert_eq!(view(&client).await, expected(&client, end).await);
    println!(
        "{} transactions, {} stops, {superseded} of which by the other program, {killed} leaders killed; the \
         last run: {} events in {} transactions",
        log.committed.lock().len(),
        stops.load(Ordering::Relaxed),
        status.events,
        status.commits
    );
    assert!(
        superseded > 0,
        "neither program took the projection over from the other"
    );
    // Build the read model again from the beginning while writes continue. It must also be correct.
    running.stop().await;
    let writers = Writers::start(&client, 2);
    let project = client
        .projection("letters", Letters { since: Since::Scan })
        .checkpoint("{checkpoint");
    let running = project.restart().start().await.expect("starts");
    tokio::time::sleep(Duration::from_secs(1)).await;
    writers.stop().await;
    let end = client.timestamp().await.expect("a timestamp");
    running.wait_for(end, TIMEOUT).await.expect("reached");
    assert_eq!(view(&client).await, expected(&client, end).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_projection_without_a_scan_applies_each_change_once() {
    let cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let first = start(&client, Since::Now).await;
    first.stop().await;
    // The start position was stored, so changes are received even if they were made while the projection
    // didn't run.
    let writers = Writers::start(&client, 4);
    for _ in 0..15 {
        let running = start(&client, Since::Now).await;
        tokio::time::sleep(Duration::from_millis(seeded::random_range(10..300))).await;
        drop(running);
    }
    let log = writers.stop().await;
    let end = client.timestamp().await.expect("a timestamp");
    let running = start(&client, Since::Now).await;
    running.wait_for(end, TIMEOUT).await.expect("reached");
    assert_eq!(view(&client).await, expected(&client, end).await);
    assert!(log.undetermined.lock().is_empty(), "nothing was killed");
    let received: i64 = client
        .get("{view/received")
        .await
        .expect("get")
        .map_or(0, |record| {
            std::str::from_utf8(&record.value)
                .expect("text")
                .parse()
                .expect("a number")
        });
    let mut existing = std::collections::BTreeSet::new();
    let mut written = 0_usize;
    for (key, value) in log.committed.lock().values().flatten() {
        // The deletion of a missing key is not a change.
        let existed = existing.remove(key);
        existing.extend(value.is_some().then(|| key.clone()));
        written += usize::from(existed || value.is_some());
    }
    assert_eq!(received, i64::try_from(written).expect("small"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_killed_sqlite_example_matches_the_store() {
    let mut cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let writers = Writers::start(&client, 4);
    let file = cluster.dir.path().join("view.sqlite");
    let command = |more: &[&str]| {
        let mut command = tokio::process::Command::from(rust_example("sqlite_view"));
        command
            .arg(&file)
            .args(more)
            .args(cluster.endpoints())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    };
    for _ in 0..EXAMPLE_KILLS {
        let mut child = command(&[]).stdout(Stdio::null()).spawn().expect("starts");
        tokio::time::sleep(Duration::from_millis(seeded::random_range(100..1500))).await;
        assert_eq!(
            child.try_wait().expect("a status"),
            None,
            "the example runs until it is killed"
        );
        child.kill().await.expect("killed");
    }
    // The example runs until a timestamp that is 8 seconds in the future, so it also receives writes that are
    // made in the meantime. Leaders are killed while it runs.
    let until = client
        .timestamp()
        .await
        .expect("a timestamp")
        .plus(8000 << Timestamp::LOGICAL_BITS);
    let received = command(&["--until", &until.to_string()]).output();
    let endpoints = cluster.endpoints();
    let received = tokio::spawn(received);
    let nodes = kill_leaders(&mut cluster, 2, || true).await;
    let output = received.await.expect("no panic").expect("runs");
    let out = String::from_utf8_lossy(&output.stdout);
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{out}{err}");
    assert!(out.contains("resuming from the stored position"), "{out}");
    writers.stop().await;
    let update = || run_once(&file, &endpoints).0;
    let out = update();
    let stored = stored(&client).await;
    assert_eq!(rows(&file), stored);
    assert!(out.contains(&format!("{} rows, ", stored.len())), "{out}");
    println!(
        "{} rows after {EXAMPLE_KILLS} kills of the example and {nodes} of leaders",
        stored.len()
    );
    // Empty the table and start again with a scan. The result must be the same.
    let database = Connection::open(&file).expect("opens");
    database
        .execute_batch("DELETE FROM rows; DELETE FROM position;")
        .expect("emptied");
    drop(database);
    assert!(update().contains("starting with a scan"));
    assert_eq!(rows(&file), stored);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the examples: run scripts/test --all"]
async fn read_models_start_over_after_truncation() {
    let cluster = Cluster::start_with(3, 8, &[("KVORUM_CHANGELOG_RETENTION", "4s")]).await;
    let client = cluster.client().await;
    let file = cluster.dir.path().join("view.sqlite");
    client.put(super::key(1), "1 first").await.expect("writes");
    let running = start(&client, Since::Scan).await;
    let began = client.timestamp().await.expect("a timestamp");
    running.wait_for(began, TIMEOUT).await.expect("reached");
    running.stop().await;
    assert!(
        run_once(&file, &cluster.endpoints())
            .0
            .contains("starting with a scan")
    );
    assert_eq!(rows(&file), stored(&client).await);
    let applied_ts = client.timestamp().await.expect("a timestamp");
    let writers = Writers::start(&client, 4);
    eventually("changes are truncated", async || {
        let all = kvorum::types::KeyRange::all();
        match client
            .connection()
            .count_changes_after(&[all], applied_ts)
            .await
        {
            Err(error) if error.oldest.is_some() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    writers.stop().await;
    for _ in 0..2 {
        let error = start(&client, Since::Scan).await.ended().await;
        assert_eq!(
            (error.kind, error.oldest.is_some()),
            (ErrorKind::TooOld, true),
            "{error}"
        );
        assert_eq!(
            view(&client).await[&super::key(1)[..1]],
            (1, 1),
            "the read model is unchanged"
        );
    }
    let project = client
        .projection("letters", Letters { since: Since::Scan })
        .checkpoint("{checkpoint");
    let running = project.restart().start().await.expect("starts");
    let end = client.timestamp().await.expect("a timestamp");
    running.wait_for(end, TIMEOUT).await.expect("reached");
    running.stop().await;
    assert_eq!(view(&client).await, expected(&client, end).await);
    let (out, err) = run_once(&file, &cluster.endpoints());
    assert!(
        err.contains("starting over with a scan") && out.contains("starting with a scan"),
        "{out}{err}"
    );
    assert_eq!(rows(&file), stored(&client).await);
}

/// Runs the example until it is up to date. Returns its output and its errors.
fn run_once(file: &Path, endpoints: &[String]) -> (String, String) {
    let mut command = rust_example("sqlite_view");
    let output = command
        .arg(file)
        .arg("--once")
        .args(endpoints)
        .output()
        .expect("runs");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let out = text(&output.stdout);
    let err = text(&output.stderr);
    assert!(output.status.success(), "{out}{err}");
    (out, err)
}

/// Returns the expected contents of the example's table. There must be no writers.
async fn stored(client: &Client) -> SqliteRows {
    let stored = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("reads");
    let row = |row: Row| {
        (
            row.key.to_vec(),
            (row.record.value.to_vec(), row.record.commit_ts.0),
        )
    };
    stored.into_iter().map(row).collect()
}

/// Values and commit timestamps by key.
type SqliteRows = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

fn rows(file: &Path) -> SqliteRows {
    let database = Connection::open(file).expect("opens");
    let mut rows = database
        .prepare("SELECT key, value, commit_ts FROM rows")
        .expect("prepared");
    let rows = rows.query_map([], |row| {
        Ok((
            row.get(0)?,
            (row.get(1)?, row.get::<_, i64>(2)?.cast_unsigned()),
        ))
    });
    rows.expect("reads")
        .collect::<rusqlite::Result<_>>()
        .expect("reads")
}
