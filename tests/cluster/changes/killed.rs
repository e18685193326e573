//! Tests a consumer process that is killed repeatedly. Meanwhile, transactions write to all shards, and
//! leaders are killed, too.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{
    BeforeImage, Change, ChangeEvent, Changes, Cursor, ScanOptions, Since, SubscribeOptions,
    Timestamp,
};
use kvorum_test_support::seeded;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::read_until;
use super::writers::{Writers, replay};
use crate::support::{Cluster, eventually, kvorum};

const KILLS: usize = 100;
/// How many times the consumer is killed before a node is killed.
const CONSUMER_KILLS_PER_NODE_KILL: usize = 12;
/// The minimum number of transactions that the consumer must receive.
const MIN_COMMITS: usize = 500;

/// The output of a consumer process: its changes, and the cursor of the last complete line.
#[derive(Default)]
struct ConsumerOutput {
    received: Vec<Changes>,
    cursor: Option<String>,
    progress: Timestamp,
}

impl ConsumerOutput {
    fn parse_line(&mut self, line: &str) {
        // The last line of a killed process may be incomplete. The next run receives this event again.
        let Ok(event) = serde_json::from_str::<Value>(line) else {
            return;
        };
        match event["event"].as_str() {
            Some("changes") => self.received.push(changes(&event)),
            Some("progress") => {
                self.progress = Timestamp(event["ts"].as_u64().expect("a timestamp"))
            }
            other => panic!("unexpected event {other:?}"),
        }
        self.cursor = Some(event["cursor"].as_str().expect("a cursor").to_owned());
    }
}

fn changes(event: &Value) -> Changes {
    let text = |value: &Value| value.as_str().map(|text| Bytes::from(text.to_owned()));
    let change = |change: &Value| Change {
        key: text(&change["key"]).expect("a key"),
        value: text(&change["value"]),
        create_ts: Timestamp(change["create_ts"].as_u64().unwrap_or_default()),
        version: change["version"].as_u64().unwrap_or_default(),
        before: text(&change["before"]).map_or(BeforeImage::Absent, BeforeImage::Value),
        lease: 0,
        replaced: None,
        original_ts: None,
        expiry: Default::default(),
    };
    Changes {
        commit_ts: Timestamp(event["commit_ts"].as_u64().expect("a timestamp")),
        changes: event["changes"]
            .as_array()
            .expect("changes")
            .iter()
            .map(change)
            .collect(),
    }
}

/// Runs the consumer from its last cursor. `end` is either the time after which the consumer is killed, or
/// the timestamp at which it stops by itself.
async fn consume(
    cluster: &Cluster,
    output: &mut ConsumerOutput,
    start_ts: Timestamp,
    end: Result<Duration, Timestamp>,
) {
    let since = output
        .cursor
        .clone()
        .unwrap_or_else(|| start_ts.to_string());
    let mut command = tokio::process::Command::from(kvorum());
    command
        .arg("--endpoints")
        .arg(cluster.endpoints().join(","));
    command.args([
        "--output",
        "json",
        "watch",
        "--before-images",
        "--progress",
        "--since",
        &since,
    ]);
    if let Err(until) = end {
        command.args(["--until", &until.to_string()]);
    }
    let mut child = command
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    let reading = async {
        while let Some(line) = lines.next_line().await.expect("reads") {
            output.parse_line(&line);
        }
    };
    match end {
        Ok(time) => {
            let _ = tokio::time::timeout(time, reading).await;
            child.kill().await.expect("killed");
            // Include the lines that the process printed before it was killed.
            while let Some(line) = lines.next_line().await.expect("reads") {
                output.parse_line(&line);
            }
        }
        Err(_) => {
            reading.await;
            assert!(child.wait().await.expect("ends").success());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_repeatedly_killed_consumer_receives_everything_once_and_in_order() {
    let mut cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let start_ts = client.timestamp().await.expect("a timestamp");
    let writers = Writers::start(&client, 8);
    let mut output = ConsumerOutput::default();
    let mut node_kills = 0;
    for kill in 1..=KILLS {
        let time = Duration::from_millis(seeded::random_range(60..500));
        consume(&cluster, &mut output, start_ts, Ok(time)).await;
        if kill % CONSUMER_KILLS_PER_NODE_KILL == 0 {
            let leader = cluster
                .leader_of(&super::key(seeded::random_range(0..60)))
                .await;
            cluster.kill(leader);
            node_kills += 1;
            tokio::time::sleep(Duration::from_millis(300)).await;
            cluster.restart(leader);
        }
    }
    // On a busy machine, the writers need more time.
    eventually(
        &format!("{MIN_COMMITS} transactions are committed"),
        async || {
            let committed = writers.log.committed.lock().len();
            (committed >= MIN_COMMITS)
                .then_some(())
                .ok_or_else(|| format!("only {committed} are"))
        },
    )
    .await;
    let log = writers.stop().await;
    cluster.wait_serving().await;
    let end = client.timestamp().await.expect("a timestamp");
    consume(&cluster, &mut output, start_ts, Err(end)).await;
    assert!(output.progress >= end);
    println!(
        "{} transactions received over {KILLS} kills of the consumer and {node_kills} of leaders; {} \
         acknowledged, {} with an unknown outcome",
        output.received.len(),
        log.committed.lock().len(),
        log.undetermined.lock().len()
    );
    log.check(&output.received);
    let replayed = replay(BTreeMap::new(), &output.received);
    let rows = client
        .scan(ScanOptions::all().at(end))
        .collect_rows()
        .await
        .expect("reads");
    let rows: BTreeMap<Bytes, Bytes> = rows
        .into_iter()
        .map(|row| (row.key, row.record.value))
        .collect();
    assert_eq!(
        replayed, rows,
        "replaying the changes must result in the stored data"
    );
    Cursor::from_str(&output.cursor.expect("a cursor")).expect("a valid cursor");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_scan_continues_with_changes_without_gaps_or_duplicates() {
    let cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let writers = Writers::start(&client, 8);
    tokio::time::sleep(Duration::from_secs(1)).await;
    // Subscribe to all keys, and then to some keys. The second subscription receives only parts of the
    // transactions.
    let part = SubscribeOptions::prefix("0")
        .and_prefix("m")
        .and_prefix("7/2")
        .before_images();
    let whole = SubscribeOptions::all().before_images();
    for options in [whole, part] {
        let mut rows = BTreeMap::new();
        let mut received = Vec::new();
        let mut stream = client
            .subscribe(options.clone().since(Since::Scan))
            .expect("subscribed");
        // Three times, receive 20 events, and then subscribe again from the last cursor. This also interrupts
        // the scan of all keys.
        for resume in 0..3 {
            let mut left = 20;
            let cursor = loop {
                let delivery = stream.recv().await.expect("an event");
                match &delivery.event {
                    ChangeEvent::Row(row) => {
                        let previous = rows.insert(row.key.clone(), row.record.value.clone());
                        assert_eq!(previous, None, "received {:?} twice", row.key);
                    }
                    ChangeEvent::Changes(changes) => received.push(changes.clone()),
                    ChangeEvent::Progress(_) => {}
                }
                left -= 1;
                if left == 0 {
                    break delivery.cursor();
                }
            };
            let options = options.clone().since(Since::Cursor(cursor));
            stream = client
                .subscribe(options)
                .unwrap_or_else(|error| panic!("resuming failed (attempt {resume}): {error}"));
        }
        let until = client.timestamp().await.expect("a timestamp");
        for delivery in read_until(&mut stream, until).await {
            match delivery.event {
                ChangeEvent::Row(row) => assert_eq!(rows.insert(row.key, row.record.value), None),
                ChangeEvent::Changes(changes) => received.push(changes),
                ChangeEvent::Progress(_) => {}
            }
        }
        assert!(received.is_sorted_by(|a, b| a.commit_ts < b.commit_ts));
        received.retain(|changes| changes.commit_ts <= until);
        let replayed = replay(rows, &received);
        let mut expected = BTreeMap::new();
        let ranges = if options.ranges.is_empty() {
            vec![kvorum::types::KeyRange::all()]
        } else {
            options.ranges
        };
        for range in ranges {
            let scan = ScanOptions::within(range).at(until);
            let rows = client.scan(scan).collect_rows().await.expect("reads");
            expected.extend(rows.into_iter().map(|row| (row.key, row.record.value)));
        }
        assert_eq!(replayed, expected);
    }
    writers.stop().await;
}
