//! Tests deletions of ranges in the transactions of the client library.

use std::collections::BTreeMap;

use kvorum::client::{Bytes, IndexKind, IndexSpec, Row, SagaStart, ScanOptions, Table, Txn};
use kvorum::types::KeyRange;
use kvorum::types::limits::{MAX_KEY_BYTES, MAX_TXN_KEYS, MAX_TXN_RANGES};
use kvorum::{Client, ErrorKind, Result};
use kvorum_test_support::seeded;

use crate::support::{Cluster, TIMEOUT};

/// Sorted keys in several shards. Some directly follow each other.
const KEYS: [&str; 10] = ["\0", "1", "1\0", "9", "f", "f\0", "fa", "m", "x", "z"];

type Counters = BTreeMap<Bytes, i64>;

#[derive(Debug)]
enum Step {
    Put(&'static str, i64),
    Add(&'static str, i64),
    Delete(&'static str),
    DeleteRange(KeyRange),
    Get(&'static str),
    GetForUpdate(&'static str),
    Scan {
        range: KeyRange,
        reverse: bool,
        limit: usize,
    },
}

fn random_range() -> KeyRange {
    let first = seeded::random_range(0..KEYS.len());
    let end = KEYS.get(seeded::random_range(first..=KEYS.len()));
    let start = if first == 0 { "" } else { KEYS[first] };
    KeyRange::new(start, end.map(|&end| end.into()))
}

fn random_step() -> Step {
    let key = KEYS[seeded::random_range(0..KEYS.len())];
    match seeded::random_range(0..10) {
        0 | 1 => Step::Put(key, seeded::random_range(0..100)),
        2 | 3 => Step::Add(key, seeded::random_range(0..100)),
        4 => Step::Delete(key),
        5 | 6 => Step::DeleteRange(random_range()),
        7 => Step::Get(key),
        8 => Step::GetForUpdate(key),
        _ => Step::Scan {
            range: random_range(),
            reverse: seeded::random_range(0..2) == 0,
            limit: seeded::random_range(1..=KEYS.len()),
        },
    }
}

fn counters(rows: Vec<Row>) -> Result<Vec<(Bytes, i64)>> {
    let counter = |row: Row| Ok((row.key, row.record.counter()?));
    rows.into_iter().map(counter).collect()
}

/// Applies a step to the transaction and to the model, and compares the results of reads.
async fn apply(step: &Step, txn: &Txn, model: &mut Counters) -> Result<()> {
    match step {
        Step::Put(key, value) => {
            txn.put(key, value.to_string())?;
            model.insert((*key).into(), *value);
        }
        Step::Add(key, delta) => {
            txn.add(key, *delta)?;
            *model.entry((*key).into()).or_default() += delta;
        }
        Step::Delete(key) => {
            txn.delete(key)?;
            model.remove(key.as_bytes());
        }
        Step::DeleteRange(range) => {
            txn.delete_range(range.clone())?;
            model.retain(|key, _| !range.contains(key));
        }
        Step::Get(key) | Step::GetForUpdate(key) => {
            let record = match step {
                Step::Get(_) => txn.get(key).await?,
                _ => txn.get_for_update(key).await?,
            };
            let found = record.map(|record| record.counter()).transpose()?;
            assert_eq!(found.as_ref(), model.get(key.as_bytes()), "{step:?}");
        }
        Step::Scan {
            range,
            reverse,
            limit,
        } => {
            let mut options = ScanOptions::within(range.clone()).limit_rows(*limit as u64);
            options.reverse = *reverse;
            let mut expected = Vec::from_iter(model.clone());
            expected.retain(|(key, _)| range.contains(key));
            if *reverse {
                expected.reverse();
            }
            expected.truncate(*limit);
            let found = counters(txn.scan(options).collect_rows().await?)?;
            assert_eq!(found, expected, "{step:?}");
        }
    }
    Ok(())
}

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    (cluster, client)
}

async fn stored_keys(client: &Client) -> Result<Vec<Bytes>> {
    let rows = client.scan(ScanOptions::all()).collect_rows().await?;
    Ok(rows.into_iter().map(|row| row.key).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn random_transactions_agree_with_a_map() -> Result<()> {
    let (_cluster, client) = start(3).await;
    let mut model = Counters::new();
    for round in 0..200 {
        let steps: Vec<Step> = if round % 4 == 0 {
            KEYS.map(|key| Step::Put(key, round)).into()
        } else {
            let count = seeded::random_range(1..=8);
            (0..count).map(|_| random_step()).collect()
        };
        let committed = client.transact(async |txn| {
            let mut changed = model.clone();
            for step in &steps {
                apply(step, &txn, &mut changed).await?;
            }
            Ok(changed)
        });
        model = committed.await?.value;
        let stored = counters(client.scan(ScanOptions::all()).collect_rows().await?)?;
        assert_eq!(Counters::from_iter(stored), model, "{steps:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_reads_before_the_deletion_conflict() -> Result<()> {
    let (_cluster, client) = start(1).await;
    let once = || client.transaction().max_attempts(1);
    let scans_afterwards = once().run(async |txn| {
        txn.delete_prefix("job/")?;
        txn.scan(ScanOptions::all()).collect_rows().await?;
        client.put("job/1", "").await
    });
    scans_afterwards.await?;
    assert_eq!(client.get("job/1").await?, None);

    let scans_first = once().run(async |txn| {
        txn.scan(ScanOptions::all()).collect_rows().await?;
        txn.delete_prefix("job/")?;
        client.put("job/2", "").await
    });
    let error = scans_first.await.expect_err("the range has changed");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    assert_eq!(stored_keys(&client).await?, ["job/2"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn locking_scans_skip_deleted_ranges() -> Result<()> {
    let (_cluster, client) = start(1).await;
    let first_two = ScanOptions::all().limit_rows(2);
    for (options, expected) in [
        (first_two.clone(), ["a", "d"]),
        (first_two.reverse(), ["d", "a"]),
    ] {
        for key in ["a", "b", "c", "d"] {
            client.put(key, "").await?;
        }
        let taken = client.transact(async |txn| {
            txn.delete_range(KeyRange::new("b", Some("d".into())))?;
            txn.scan_skip_locked(options.clone()).await
        });
        let keys: Vec<Bytes> = taken.await?.value.into_iter().map(|row| row.key).collect();
        assert_eq!(keys, expected);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_frees_the_unique_values_of_a_table() -> Result<()> {
    const SEATS: Table<(String, u64), u32> = Table::new("seats");
    let (_cluster, client) = start(1).await;
    let spec = IndexSpec::new("numbers", IndexKind::Unique).tuple_prefix(SEATS.key_prefix());
    client.indexes().ensure(spec.on("number=$")).await?;
    client.table(SEATS).put(("ada", 1), &7).await?;
    client.table(SEATS).put(("alan", 1), &8).await?;

    let moved = client.transact(async |txn| {
        let seats = txn.table(SEATS);
        seats.delete_range(SEATS.prefix(("ada",)))?;
        assert_eq!(seats.lookup("numbers", 7).await?, None);
        assert!(seats.insert(("ada", 2), &7).await?);
        seats.lookup("numbers", 7).await
    });
    let new_row = Some((("ada".to_owned(), 2), 7));
    assert_eq!(moved.await?.value, new_row);
    assert_eq!(client.table(SEATS).lookup("numbers", 7).await?, new_row);

    let duplicate = client.transact(async |txn| {
        txn.table(SEATS).delete_range(SEATS.prefix(("ada",)))?;
        txn.table(SEATS).put(("ada", 3), &8)
    });
    assert!(duplicate.await.expect_err("taken").is_duplicate());
    let limited =
        client.transact(async |txn| txn.table(SEATS).delete_range(SEATS.all().limit_rows(1)));
    assert_eq!(limited.await.expect_err("a limit").kind, ErrorKind::Invalid);
    assert_eq!(client.table(SEATS).count(SEATS.all()).await?, 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_is_committed_together_with_a_saga() -> Result<()> {
    let (_cluster, client) = start(1).await;
    client.put("cart/1", "").await?;
    let check_out = || {
        client.transact(async |txn| {
            txn.delete_prefix("cart/")?;
            txn.start_saga(SagaStart::new("order", "order-1"))
        })
    };
    let error = check_out().await.expect_err("the saga is not defined");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert_eq!(stored_keys(&client).await?, ["cart/1"]);

    let definition = r#"{"name": "order", "version": 1, "steps": [{"name": "pay", "txn": "pay"}]}"#;
    client.sagas().define_json(definition).await?;
    check_out().await?;
    assert_eq!(client.get("cart/1").await?, None);
    client.sagas().get("order-1").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ranges_are_limited_but_not_their_keys() -> Result<()> {
    let (_cluster, client) = start(1).await;
    let fill = |txn: &Txn, prefix: &str, count: usize| {
        (0..count).try_for_each(|number| txn.put(format!("{prefix}{number:05}"), ""))
    };
    for prefix in ["row/a", "row/b"] {
        client
            .transact(async |txn| fill(&txn, prefix, MAX_TXN_KEYS / 2 + 1))
            .await?;
    }
    let replace_rows = async |count| {
        let replaced = client.transact(async |txn| {
            txn.delete_prefix("row/")?;
            fill(&txn, "row/c", count)
        });
        replaced.await
    };
    let error = replace_rows(MAX_TXN_RANGES)
        .await
        .expect_err("too many ranges");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(error.message.contains("deletes 1001 ranges"), "{error}");
    assert_eq!(stored_keys(&client).await?.len(), MAX_TXN_KEYS + 2);

    replace_rows(MAX_TXN_RANGES - 1).await?;
    assert_eq!(stored_keys(&client).await?.len(), MAX_TXN_RANGES - 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn bounds_may_be_empty_or_longer_than_keys() -> Result<()> {
    let (_cluster, client) = start(1).await;
    let longest = Bytes::from(vec![b'k'; MAX_KEY_BYTES]);
    for key in [b"\0", &longest[..], b"l"] {
        client.put(key, "").await?;
    }
    let after_longest = KeyRange::new(kvorum::types::key_after(&longest), None);
    client
        .transact(async |txn| txn.delete_range(after_longest.clone()))
        .await?;
    assert_eq!(stored_keys(&client).await?, [&b"\0"[..], &longest[..]]);
    client
        .transact(async |txn| txn.delete_prefix(&longest))
        .await?;
    assert_eq!(stored_keys(&client).await?, ["\0"]);
    client.transact(async |txn| txn.delete_prefix("")).await?;
    assert_eq!(client.count(ScanOptions::all()).await?, 0);
    Ok(())
}
