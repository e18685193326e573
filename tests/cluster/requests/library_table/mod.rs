//! Runs Rust's column of docs/reference/libraries.md. `test_library_table.py` of the Python package runs the other one.

mod features;

use std::fs;
use std::time::Duration;

use kvorum::client::{
    Bytes, ChangeEvent, Expect, ScanOptions, Since, SubscribeOptions, Table, Txn,
};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind, Result};

use crate::support::{Cluster, TIMEOUT};

const TABLE: Table<u64, i64> = Table::new("t");
/// The number of rows in the store before each call.
const STORED: usize = 2;

/// A row of the page.
#[derive(Debug)]
struct TableRow<'a> {
    section: &'a str,
    call: &'a str,
    input: &'a str,
    empty: &'a str,
    limit: &'a str,
}

fn rows(page: &str) -> Vec<TableRow<'_>> {
    let mut rows = Vec::new();
    let mut section = "";
    for line in page.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading;
        }
        if !line.starts_with("| `") {
            continue;
        }
        let cells: Vec<&str> = line
            .split('|')
            .map(|cell| cell.trim_matches([' ', '`']))
            .collect();
        let ["", call, _python, input, empty, limit, ""] = cells[..] else {
            panic!("the row needs five cells: {line}");
        };
        rows.push(TableRow {
            section,
            call,
            input,
            empty,
            limit,
        });
    }
    rows
}

/// An input of each kind, all of the same size.
struct Input {
    key: Bytes,
    keys: Vec<String>,
    numbers: Vec<u64>,
    range: KeyRange,
    prefix: ScanOptions,
}

impl Input {
    fn of_size(size: usize) -> Self {
        let key = Bytes::from(vec![b'k'; size]);
        Self {
            keys: (0..size).map(|number| format!("k{number}")).collect(),
            numbers: (0..size as u64).collect(),
            range: KeyRange::new("", Some(key.clone())),
            prefix: ScanOptions::prefix(&key),
            key,
        }
    }
}

/// Makes a call, and returns the number of keys that it has returned or deleted.
async fn call_client(client: &Client, call: &str, input: &Input) -> Result<usize> {
    let key = &input.key;
    let table = client.table(TABLE);
    Ok(match call {
        "get" => client.get(key).await?.iter().count(),
        "counter" => client.counter(key).await.map(|_| 1)?,
        "get_many" => client.get_many(&input.keys).await?.records.len(),
        "snapshot(at).get" => {
            let snapshot = client.snapshot(client.timestamp().await?);
            snapshot.get(key).await?.iter().count()
        }
        "scan" => client
            .scan(input.prefix.clone())
            .collect_rows()
            .await?
            .len(),
        "count" => client.count(input.prefix.clone()).await? as usize,
        "put" => client.put(key, "1").await.map(|_| 0)?,
        "add" => client.add(key, 1).await.map(|_| 0)?,
        "add_within" => client.add_within(key, 1, 0..=1).await.map(|_| 0)?,
        "compare_and_swap" => client
            .compare_and_swap(key, Expect::Absent, Some("1".into()))
            .await
            .map(|_| 0)?,
        "delete" => client.delete(key).await?.existed.into(),
        "delete_prefix" => client.delete_prefix(key).await?.value as usize,
        "delete_range" => client.delete_range(input.range.clone(), drop).await?.value as usize,
        "subscribe" => {
            let options = input
                .keys
                .iter()
                .fold(SubscribeOptions::all(), SubscribeOptions::and_prefix);
            let mut changes = client.subscribe(options.since(Since::Scan))?;
            let mut rows = 0;
            while let ChangeEvent::Row(_) = changes.recv().await?.event {
                rows += 1;
            }
            rows
        }
        "consumers().open" => {
            let name = "k".repeat(key.len());
            client
                .consumers()
                .open(&name, SubscribeOptions::all())
                .await
                .map(|_| 0)?
        }
        "wait_for_change" => {
            let seen = Some(client.timestamp().await?);
            client
                .wait_for_change(key, seen, TIMEOUT)
                .await
                .map(|_| 1)?
        }
        "table(T).get_many" => table.get_many(&input.numbers).await?.len(),
        "table(T).scan" => table.scan(TABLE.all()).collect_rows().await?.len(),
        "table(T).count" => table.count(TABLE.all()).await? as usize,
        "table(T).delete_rows" => table.delete_rows(TABLE.all()).await?.value as usize,
        _ => panic!("add a test for client.{call}"),
    })
}

/// Like [`call_client`], in a transaction.
async fn call_txn(txn: &Txn, call: &str, input: &Input) -> Result<usize> {
    let key = &input.key;
    let table = txn.table(TABLE);
    let snapshot = txn.snapshot();
    let deleted = async |result: Result<()>| -> Result<usize> {
        result?;
        Ok(STORED - table.count(TABLE.all()).await? as usize)
    };
    Ok(match call {
        "get" => txn.get(key).await?.iter().count(),
        "counter" => txn.counter(key).await.map(|_| 1)?,
        "get_many" => txn.get_many(&input.keys).await?.len(),
        "get_for_update" => txn.get_for_update(key).await?.iter().count(),
        "get_many_for_update" => txn.get_many_for_update(&input.keys).await?.len(),
        "scan" => txn.scan(input.prefix.clone()).collect_rows().await?.len(),
        "scan_skip_locked" => txn
            .scan_skip_locked(input.prefix.clone().limit_rows(10))
            .await?
            .len(),
        "put" => txn.put(key, "1").map(|()| 0)?,
        "add" => txn.add(key, 1).map(|()| 0)?,
        "add_within" => txn.add_within(key, 1, 0..=1).map(|()| 0)?,
        "delete" => deleted(txn.delete(key)).await?,
        "delete_prefix" => deleted(txn.delete_prefix(key)).await?,
        "delete_range" => deleted(txn.delete_range(input.range.clone())).await?,
        "snapshot().get" => snapshot.get(key).await?.iter().count(),
        "snapshot().counter" => snapshot.counter(key).await.map(|_| 1)?,
        "snapshot().get_many" => snapshot.get_many(&input.keys).await?.len(),
        "snapshot().scan" => snapshot
            .scan(input.prefix.clone())
            .collect_rows()
            .await?
            .len(),
        "snapshot().table(T).get_many" => {
            snapshot.table(TABLE).get_many(&input.numbers).await?.len()
        }
        "table(T).get_many" => table.get_many(&input.numbers).await?.len(),
        "table(T).scan" => table.scan(TABLE.all()).collect_rows().await?.len(),
        "table(T).count" => table.count(TABLE.all()).await? as usize,
        "table(T).delete_rows" => table.delete_rows(TABLE.all()).await? as usize,
        "table(T).delete_range" => deleted(table.delete_range(TABLE.all())).await?,
        _ => panic!("add a test for txn.{call}"),
    })
}

/// Makes a call of the sections for keys and ranges.
async fn call_for_keys(client: &Client, call: &str, size: usize) -> Result<usize> {
    if call == "client.put_with_expiry" {
        let ttl = Duration::from_secs(size as u64);
        return client.put_with_expiry("k", "1", ttl).await.map(|_| 0);
    }
    let input = Input::of_size(size);
    match call.split_once('.').expect("a method") {
        ("client", method) => call_client(client, method, &input).await,
        (_, method) => {
            let committed = client.transact(async |txn| call_txn(&txn, method, &input).await);
            Ok(committed.await?.value)
        }
    }
}

/// Resets the store, and makes a call with an input of this size.
async fn run(client: &Client, row: &TableRow<'_>, size: usize) -> Result<usize, ErrorKind> {
    let reset = client.transact(async |txn| {
        txn.delete_prefix("")?;
        (0..STORED as u64).try_for_each(|number| txn.table(TABLE).put(number, &1))
    });
    reset.await.expect("reset");
    let result = match row.section {
        "Activity and shards" => features::call_for_activity(client, row, size).await,
        "Indexes" => features::call_for_indexes(client, row, size).await,
        "Leases" => features::call_for_leases(client, row, size).await,
        "Sagas" => features::call_for_sagas(client, row, size).await,
        _ => call_for_keys(client, row.call, size).await,
    };
    result.map_err(|error| error.kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_treats_empty_input_and_limits_as_documented() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let page = fs::read_to_string("docs/reference/libraries.md").expect("the page");
    let rows = rows(&page);
    assert!(!rows.is_empty());
    for row in &rows {
        let result = run(&client, row, 0).await;
        match row.empty {
            "invalid" => assert_eq!(result, Err(ErrorKind::Invalid), "{row:?}"),
            "no keys" | "not found" => assert_eq!(result, Ok(0), "{row:?}"),
            "all keys" => assert_eq!(result, Ok(STORED), "{row:?}"),
            "accepted" => assert_eq!(result.err(), None, "{row:?}"),
            _ => panic!("unknown result of empty input: {row:?}"),
        }
        if row.limit != "none" {
            let limit: usize = row.limit.replace(',', "").parse().expect("a number");
            assert_eq!(run(&client, row, limit).await.err(), None, "{row:?}");
            let beyond = run(&client, row, limit + 1).await;
            assert_eq!(beyond, Err(ErrorKind::Invalid), "{row:?}");
        }
    }
}
