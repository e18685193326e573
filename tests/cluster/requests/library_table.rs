//! Runs Rust's column of docs/reference/libraries.md. `test_library_table.py` of the Python package runs the other one.

use std::fs;

use kvorum::client::{
    Bytes, ChangeEvent, Expect, ScanOptions, Since, SubscribeOptions, Table, Txn,
};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind, Result};

use crate::support::{Cluster, TIMEOUT};

const TABLE: Table<u64, i64> = Table::new("t");
/// The number of rows in the store before each call.
const STORED: usize = 2;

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

/// Resets the store, and makes a call with an input of this size.
async fn run(client: &Client, call: &str, size: usize) -> Result<usize, ErrorKind> {
    let reset = client.transact(async |txn| {
        txn.delete_prefix("")?;
        (0..STORED as u64).try_for_each(|number| txn.table(TABLE).put(number, &1))
    });
    reset.await.expect("reset");
    let input = Input::of_size(size);
    let result = match call.split_once('.').expect("a method") {
        ("client", method) => call_client(client, method, &input).await,
        (_, method) => {
            let committed = client.transact(async |txn| call_txn(&txn, method, &input).await);
            committed.await.map(|committed| committed.value)
        }
    };
    result.map_err(|error| error.kind)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_treats_empty_input_and_limits_as_documented() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let page = fs::read_to_string("docs/reference/libraries.md").expect("the page");
    let rows: Vec<&str> = page
        .lines()
        .filter(|line| line.starts_with("| `"))
        .collect();
    assert!(!rows.is_empty());
    for row in rows {
        let cells: Vec<&str> = row
            .split('|')
            .map(|cell| cell.trim_matches([' ', '`']))
            .collect();
        let ["", call, _python, _input, empty, limit, ""] = cells[..] else {
            panic!("the row needs five cells: {row}");
        };
        let expected = match empty {
            "invalid" => Err(ErrorKind::Invalid),
            "no keys" => Ok(0),
            "all keys" => Ok(STORED),
            _ => panic!("unknown result of empty input: {row}"),
        };
        assert_eq!(run(&client, call, 0).await, expected, "{row}");
        if limit != "none" {
            let limit: usize = limit.replace(',', "").parse().expect("a number");
            assert_eq!(run(&client, call, limit).await.err(), None, "{row}");
            assert_eq!(
                run(&client, call, limit + 1).await,
                Err(ErrorKind::Invalid),
                "{row}"
            );
        }
    }
}
