//! Deletions of more keys than a page of the changelog has: subscribers and backups hold only a part at a time.

use kvorum::Client;
use kvorum::client::{Oversized, ScanOptions, Since, SubscribeOptions, Timestamp};
use kvorum::types::limits::MAX_TXN_KEYS;
use kvorum_protocol::v1::{self, session_request::Request};
use serde_json::Value;

use crate::backups::{Backups, on, replace, rows};
use crate::security::success;
use crate::support::{Cluster, TIMEOUT};

const KEYS_PER_WRITE: usize = 5_000;

/// Returns a key. Half of the keys are in each of two shards.
fn key(number: usize) -> String {
    format!("{}/{number:07}", ["1", "x"][number % 2])
}

async fn fill(client: &Client, count: usize) {
    for first in (0..count).step_by(KEYS_PER_WRITE) {
        let numbers = first..first + KEYS_PER_WRITE;
        let written =
            client.transact(async |txn| numbers.clone().try_for_each(|n| txn.put(key(n), "1")));
        written.await.expect("written");
    }
}

/// Overwrites the first key from `fill`, and deletes all others, in one transaction. Returns a timestamp before it.
async fn delete_all(client: &Client) -> Timestamp {
    let before = client.timestamp().await.expect("a timestamp");
    let put = v1::PutStep {
        key: key(0).into(),
        ..Default::default()
    };
    let commit = v1::CommitRequest {
        start_ts: before.0,
        writes: vec![v1::Write {
            write: Some(v1::write::Write::Put(put)),
        }],
        delete_ranges: vec![v1::KeyRange {
            start: format!("{}\0", key(0)).into(),
            end: Some("y".into()),
        }],
        ..Default::default()
    };
    let deleted = client.connection().forward(Request::Commit(commit), None);
    deleted.await.expect("deleted");
    before
}

/// Deletes `count` keys. Returns the changes in the largest part that a subscriber reads, and the size of the largest file of
/// an incremental backup.
async fn largest_part_and_file(count: usize) -> (usize, usize) {
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let backups = Backups::new();
    fill(&client, count).await;
    backups.run(on(&cluster), "create");
    let full_files = backups.files(".data");
    client.put("before", "1").await.expect("written");
    client.put("z/before", "1").await.expect("written");
    let before = delete_all(&client).await;
    client.put(key(0), "again").await.expect("written");

    let options = SubscribeOptions::all().since(Since::Timestamp(before));
    let mut changes = client
        .subscribe_bounded(options, MAX_TXN_KEYS, Oversized::Omit)
        .expect("subscribed");
    let mut parts = loop {
        let event = changes.recv().await.expect("an event").event;
        if let Some(parts) = changes.parts(&event) {
            break parts;
        }
    };
    let mut deleted = 0;
    let mut largest_part = 0;
    while let Some(part) = parts.next().await.expect("a part") {
        assert_eq!(part.first_index, deleted as u64);
        deleted += part.changes.changes.len();
        assert_eq!(part.is_last, deleted == count + 1);
        largest_part = largest_part.max(part.changes.changes.len());
    }
    assert_eq!(deleted, count + 1);

    backups.run(on(&cluster), "create --incremental");
    let mut files = backups.files(".data");
    files.retain(|file| !full_files.contains(file));
    let largest_file = files.iter().map(|file| backups.read(file).len()).max();
    let expected = rows(&client, ScanOptions::all()).await;
    assert_eq!(expected.len(), 2);
    let cluster = replace(cluster, 1, 1).await;
    backups.run(on(&cluster), "restore");
    let client = cluster.client().await.with_deadline(TIMEOUT);
    assert_eq!(rows(&client, ScanOptions::all()).await, expected);
    (largest_part, largest_file.expect("a file"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn ten_times_the_deletions_need_no_larger_parts_or_files() {
    let (_, few_file_bytes) = largest_part_and_file(20_000).await;
    let (part, file_bytes) = largest_part_and_file(200_000).await;
    assert!(part <= MAX_TXN_KEYS + 1, "{part}");
    assert!(
        file_bytes <= 2 * few_file_bytes,
        "{few_file_bytes} {file_bytes}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn watch_prints_the_parts_of_a_deletion_as_one_transaction() {
    const COUNT: usize = 25_000;
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    fill(&client, COUNT).await;
    let before = delete_all(&client).await;
    let mut keys = Vec::from_iter((0..COUNT).map(key));
    keys.sort();
    let watch = |options: &str| {
        let arguments = format!("watch --since {} --limit 1 {options}", before.0);
        success(on(&cluster).args(arguments.split(' ')).output())
    };

    let line: Value = watch("--output json").parse().expect("one object");
    let changes = line["changes"].as_array().expect("a list");
    assert!(changes.iter().map(|change| &change["key"]).eq(&keys));
    assert!(line["cursor"].is_string() && line["commit_ts"].is_u64());

    let text = watch("--consumer reader --ack manual");
    let lines = Vec::from_iter(text.lines().map(|line| Vec::from_iter(line.split('\t'))));
    assert!(lines.iter().map(|columns| columns[3]).eq(&keys));
    let ends_transaction = lines.iter().map(|columns| columns[0] != lines[0][0]);
    assert!(ends_transaction.eq((1..=COUNT).map(|order| order == COUNT)));

    let documents = watch("--envelope debezium");
    assert_eq!(documents.lines().count(), COUNT);
    for (line, order) in documents.lines().zip(1..) {
        let document: Value = line.parse().expect("JSON");
        assert_eq!(document["transaction"]["total_order"], order);
        assert_eq!(document["source"]["last_in_transaction"], order == COUNT);
    }
}
