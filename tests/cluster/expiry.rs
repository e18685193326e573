//! Keys with a time to live, and the rule that every way of reading reports a key's lease and expiry.

use std::time::Duration;

use kvorum::client::{
    Batch, CasResult, Expect, Expiry, Freshness, IndexKind, IndexSpec, Record, ScanOptions, Table,
};
use kvorum::{Client, ErrorKind, Result};
use kvorum_protocol::v1;

use crate::backups::{Backups, on, replace};
use crate::leases::{next_transaction, wait_for_keys};
use crate::raw;
use crate::shards::placement::command;
use crate::support::{Cluster, TIMEOUT, eventually};

const LONG: Duration = Duration::from_secs(3600);
const NUMBERS: Table<u64, i64> = Table::new("numbers");

/// Waits until the cluster's timestamps have reached a fixed expiry.
async fn wait_until(client: &Client, expiry: Expiry) -> Result<()> {
    while !expiry.has_passed(client.timestamp().await?) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Reads a key in each way that returns a complete record.
async fn read_in_all_ways(client: &Client, key: &[u8]) -> Result<Vec<Option<Record>>> {
    let only = || ScanOptions::prefix(key).limit_rows(1);
    let CasResult::Mismatch { current, .. } =
        client.compare_and_swap(key, Expect::Absent, None).await?
    else {
        panic!("the key is missing");
    };
    let mut records = vec![
        current,
        client
            .scan(only())
            .collect_rows()
            .await?
            .pop()
            .map(|row| row.record),
    ];
    records.extend(client.get_many([key]).await?.records);
    let get = || Batch::new().then_get(key);
    for batch in [
        get(),
        get().then_delete([key, b"near"].concat()),
        get().then_delete("z"),
    ] {
        records.push(client.batch(batch).await?.record(0)?.cloned());
    }
    let in_txn = client.transact(async |txn| {
        let locked = txn
            .scan_skip_locked(only())
            .await?
            .pop()
            .map(|row| row.record);
        Ok([
            locked,
            txn.get(key).await?,
            txn.scan(only())
                .collect_rows()
                .await?
                .pop()
                .map(|row| row.record),
        ])
    });
    records.extend(in_txn.await?.value);
    Ok(records)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_read_reports_the_lease_and_the_expiry_and_updates_keep_them() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let table = client.table(NUMBERS);
    let lease = client.leases().grant(LONG).await?.id;
    table.put_with_lease(1_u64, &0, lease).await?;
    let expiry = Expiry::from(LONG).fixed(table.put_with_expiry(2_u64, &0, LONG).await?.commit_ts);
    for (id, expected) in [(1_u64, (Some(lease), Expiry::Never)), (2, (None, expiry))] {
        let key = NUMBERS.key(id);
        let record = client.get(&key).await?.expect("written");
        assert_eq!(
            Box::pin(read_in_all_ways(&client, &key)).await?,
            vec![Some(record.clone()); 9]
        );
        let change = &next_transaction(&client, record.commit_ts.prev())
            .await
            .changes[0];
        assert_eq!((change.lease_id(), change.expiry), expected);
        // Concurrent transactions must not hand on a value without its lease or expiry.
        let increment = async |_: u8| {
            let attempt = client.transact(async |txn| {
                let old = txn.get_for_update(&key).await?.expect("written");
                let new = (old.counter()? + 1).to_string();
                match old.lease_id() {
                    Some(lease) => txn.put_with_lease(&key, new, lease),
                    None => txn.put_with_expiry(&key, new, old.expiry),
                }
            });
            attempt.await
        };
        futures::future::try_join_all((0..8).map(&increment)).await?;
        table.update(id, |old| old.unwrap_or(0) + 1).await?;
        client
            .transact(async |txn| {
                txn.table(NUMBERS)
                    .update(id, |old| old.unwrap_or(0) + 1)
                    .await
            })
            .await?;
        let last = table.get_record(id).await?.expect("written");
        assert_eq!((last.value, (last.lease, last.expiry)), (10, expected));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_from_each_way_of_writing_expire_and_leave_the_indexes() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client
        .indexes()
        .ensure(IndexSpec::new("numbers", IndexKind::Unique).on("number=$"))
        .await?;
    client.put_with_expiry("kept", "0", LONG).await?;
    assert!(
        client
            .put_with_expiry("other", "0", LONG)
            .await
            .expect_err("a duplicate")
            .is_duplicate()
    );
    let ttl = Duration::from_millis(300);
    let written_at = client.put_with_expiry("a", "1", ttl).await?.commit_ts;
    let deletion = next_transaction(&client, written_at).await;
    assert!(deletion.changes[0].is_expiry() && deletion.commit_ts.ms() >= written_at.ms() + 300);
    assert!(client.snapshot(written_at).get("a").await?.is_some());

    let one_shard = Batch::new()
        .then_put_with_expiry("b", "0", ttl)
        .then_add("b", 1)
        .then_get("b");
    let two_shards = Batch::new()
        .then_put_with_expiry("0", "2", ttl)
        .then_put_with_expiry("z", "3", ttl)
        .then_get("z");
    for batch in [one_shard, two_shards] {
        let done = client.batch(batch).await?;
        assert_eq!(
            done.record(2)?.expect("written").expiry,
            Expiry::from(ttl).fixed(done.commit_ts)
        );
    }
    let past = Expiry::At {
        unix_ms: written_at.unix_ms() - 60_000,
    };
    client
        .transact(async |txn| txn.put_with_expiry("c", "4", past))
        .await?;
    wait_for_keys(&client, &["kept"]).await;
    assert_eq!(
        client
            .query("numbers")
            .with_rows()
            .at_least(client.timestamp().await?)
            .page()
            .await?
            .items
            .len(),
        1
    );
    eventually("the index has only one entry", async || {
        let entries = client
            .query("numbers")
            .page()
            .await
            .map_err(|error| error.to_string())?
            .items;
        if entries.len() == 1 {
            Ok(())
        } else {
            Err(format!("{entries:?}"))
        }
    })
    .await;

    for invalid in [
        Duration::ZERO.into(),
        Duration::MAX.into(),
        Expiry::At {
            unix_ms: 1_800_000_000,
        },
    ] {
        let refused = client
            .batch(Batch::new().then_put_with_expiry("d", "5", invalid))
            .await;
        assert_eq!(
            refused.expect_err("outside the limits").kind,
            ErrorKind::Invalid
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn keys_expire_after_a_split_a_crash_and_a_restore() -> Result<()> {
    let mut cluster = Cluster::start(3, 1).await;
    let backups = Backups::new();
    let client = cluster.client().await.with_deadline(TIMEOUT);
    for (prefix, backup) in [("a", "create"), ("x", "create --incremental")] {
        let put = |batch: Batch, number| {
            batch.then_put_with_expiry(format!("{prefix}{number}"), "", Duration::from_secs(10))
        };
        client
            .batch((0..1500).fold(Batch::new().then_put_with_expiry(prefix, "", LONG), put))
            .await?;
        backups.run(on(&cluster), backup);
    }
    let kept = client.get_many(["a", "x"]).await?.records;
    let split = command(&cluster.nodes[0], &["cluster", "split", "0", "--at", "m"]);
    assert!(split.status.success(), "{split:?}");
    for node in 0..3 {
        cluster.kill(node);
        cluster.restart(node);
    }
    wait_for_keys(&client, &["a", "x"]).await;
    cluster.assert_equal_replicas().await;

    let cluster = replace(cluster, 1, 2).await;
    backups.run(on(&cluster), "restore");
    let client = cluster.client().await;
    wait_for_keys(&client, &["a", "x"]).await;
    assert_eq!(client.get_many(["a", "x"]).await?.records, kept);
    Ok(())
}

/// The sweep runs once a second, so nearly all of these calls meet the expired key before it is deleted.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_key_is_absent_before_it_is_deleted() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client
        .indexes()
        .ensure(
            IndexSpec::new("numbers", IndexKind::Unique)
                .prefix("k")
                .on("number=$"),
        )
        .await?;
    let past = Expiry::At {
        unix_ms: client.timestamp().await?.unix_ms() - 60_000,
    };
    let expire = async || {
        client
            .put_with_expiry("key", "7", past)
            .await
            .map(|put| put.commit_ts)
    };
    let all = || ScanOptions::prefix("k");

    let written_at = expire().await?;
    assert_eq!(client.get("key").await?, None);
    assert_eq!(client.get_at("key", written_at).await?, None);
    assert_eq!(client.get_many(["key", "0"]).await?.records, [None, None]);
    assert_eq!(client.scan(all().at(written_at)).collect_rows().await?, []);
    assert_eq!(client.count(all().at(written_at)).await?, 0);
    assert_eq!(client.lookup("numbers", 7).await?, None);

    expire().await?;
    let in_txn = client.transact(async |txn| {
        let rows = txn.scan(all()).collect_rows().await?.len()
            + txn.scan_skip_locked(all().limit_rows(1)).await?.len();
        txn.put("z", "")?;
        Ok((
            txn.get("key").await?,
            txn.get_for_update("key").await?,
            rows,
        ))
    });
    assert_eq!(in_txn.await?.value, (None, None, 0));

    expire().await?;
    assert_eq!(
        client
            .batch(Batch::new().then_get("key").then_delete("z"))
            .await?
            .record(0)?,
        None
    );
    expire().await?;
    assert!(!client.delete("key").await?.existed);
    expire().await?;
    client
        .put("kept", "7")
        .await
        .expect("the unique value is free");
    client.delete("kept").await?;

    // A lock and a rate limiter each need one call.
    expire().await?;
    assert!(
        client
            .compare_and_swap_with_expiry("key", Expect::Absent, "8", LONG)
            .await?
            .swapped()
    );
    expire().await?;
    let first = client.add_with_expiry("key", 1, LONG).await?;
    let second = client.add_with_expiry("key", 1, 2 * LONG).await?;
    assert_eq!([first.value, second.value], [1, 2]);
    assert_eq!(
        client.get("key").await?.expect("written").expiry,
        Expiry::from(LONG).fixed(first.commit_ts)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_runs_again_if_a_key_that_it_has_read_expires() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    // The first copy is in the shard of the session, and the second in another one.
    for copy in ["session-copy", "0"] {
        client
            .put_with_expiry("session", "ada", Duration::from_millis(200))
            .await?;
        let copied = client.transact(async |txn| {
            let session = txn.get("session").await?;
            while client.get("session").await?.is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            txn.put(copy, "")?;
            Ok(session)
        });
        assert_eq!(copied.await?.value, None);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_can_use_a_lease_that_was_granted_after_its_first_read() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let granted = client.transact(async |txn| {
        txn.get("owner").await?;
        let lease = client.leases().grant(LONG).await?.id;
        txn.put_with_lease("owner", "me", lease).map(|()| lease)
    });
    let lease = granted.await?.value;
    assert_eq!(
        client
            .get("owner")
            .await?
            .and_then(|record| record.lease_id()),
        Some(lease)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_commit_with_a_newer_lease_is_told_to_set_its_timestamp() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let start_ts = client.timestamp().await?.0;
    let lease = client.connection().grant_lease(LONG).await?.id;
    let commit = |lease_ts| {
        let put = v1::LeasedPut {
            key: "owner".into(),
            value: "me".into(),
            lease,
            lease_ts,
        };
        let writes = vec![v1::Write {
            write: Some(v1::write::Write::LeasedPut(put)),
        }];
        v1::CommitRequest {
            start_ts,
            read_keys: vec!["owner".into()],
            writes,
            ..Default::default()
        }
    };
    let mut kv = raw::kv(&cluster.nodes[0].grpc).await;
    raw::assert_rejected(
        "commit",
        kv.commit(commit(0)).await,
        ErrorKind::Invalid,
        &["lease_ts"],
    );
    kv.commit(commit(client.timestamp().await?.0))
        .await
        .expect("committed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn after_an_outage_a_session_is_absent_and_a_counter_starts_again() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let ttl = Duration::from_millis(200);
    let both = Batch::new()
        .then_put_with_expiry("session", "ada", ttl)
        .then_add_with_expiry("requests", 100, ttl);
    let expiry = Expiry::from(ttl).fixed(client.batch(both).await?.commit_ts);
    cluster.kill(0);
    cluster.restart(0);
    wait_until(&client, expiry).await?;

    assert_eq!(client.get("session").await?, None);
    futures::future::try_join_all((0..8).map(|_| client.add_with_expiry("requests", 1, LONG)))
        .await?;
    eventually("the sweep has deleted the session", async || {
        let stored = client
            .scan(ScanOptions::prefix("session").with_expired())
            .collect_rows()
            .await;
        if stored.as_ref().is_ok_and(Vec::is_empty) {
            Ok(())
        } else {
            Err(format!("{stored:?}"))
        }
    })
    .await;
    let requests = client
        .get("requests")
        .await?
        .expect("the sweep keeps the new counter");
    assert_eq!(requests.counter()?, 8);
    assert_eq!(
        requests.expiry,
        Expiry::from(LONG).fixed(requests.create_ts)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_row_is_neither_a_result_of_a_query_nor_a_duplicate() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client
        .indexes()
        .ensure(IndexSpec::new("numbers", IndexKind::Unique).on("number=$"))
        .await?;
    let ttl = Duration::from_millis(300);
    let expiry = Expiry::from(ttl).fixed(client.put_with_expiry("old", "7", ttl).await?.commit_ts);
    // After this query, the client knows that the index has its write.
    client.query("numbers").page().await?;
    wait_until(&client, expiry).await?;
    assert!(
        client
            .query("numbers")
            .with_rows()
            .page()
            .await?
            .items
            .is_empty()
    );
    assert_eq!(client.lookup("numbers", 7).await?, None);

    client.put("new", "7").await.expect("the value is free");
    // A sink or a restore copies rows with their expiries.
    client
        .put_with_expiry("old", "7", expiry)
        .await
        .expect("an expired row takes no value");
    assert!(
        client
            .put("third", "7")
            .await
            .expect_err("the new row has the value")
            .is_duplicate()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_kind_of_current_query_finds_an_expired_row() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    client.put_with_expiry("n/x kept", "1", LONG).await?;
    for kind in [
        IndexKind::Value,
        IndexKind::Count,
        IndexKind::Text,
        IndexKind::Unique,
    ] {
        client
            .indexes()
            .ensure(IndexSpec::new(kind.name(), kind).prefix("n/").on("key"))
            .await?;
    }
    // The indexes must receive the row before it expires, so that even a stale query knows it.
    let mut ttl = Duration::from_millis(300);
    let expiry = loop {
        let written = client.put_with_expiry("n/x old", "1", ttl).await?;
        let expiry = Expiry::from(ttl).fixed(written.commit_ts);
        client.query("unique").page().await?;
        client.query("value").page().await?;
        if !expiry.has_passed(client.timestamp().await?) {
            break expiry;
        }
        ttl *= 2;
    };
    wait_until(&client, expiry).await?;

    // The deletion has a later timestamp than the expiry, so the index has the row at this one.
    let at_expiry = v1::IndexQuery {
        read_ts: expiry.timestamp().expect("a fixed expiry").0,
        ..Default::default()
    };
    let query_at_expiry = |freshness| {
        client
            .connection()
            .query_index("value", at_expiry.clone(), freshness, Default::default())
    };
    let refused = query_at_expiry(Freshness::Latest)
        .await
        .expect_err("an expired row");
    assert!(refused.message.contains("had expired"), "{refused}");
    assert_eq!(query_at_expiry(Freshness::Stale).await?.items.len(), 2);

    let queries = [
        client.query("value"),
        client.query("value").freshness(Freshness::Latest),
        client
            .query("value")
            .freshness(Freshness::Stale)
            .at_least(client.timestamp().await?),
        client.query("count"),
        client.query("text").search("x"),
        client.query("unique").freshness(Freshness::Stale),
    ];
    for page in futures::future::try_join_all(queries.iter().map(|query| query.page())).await? {
        assert_eq!(page.items.len(), 1, "{page:?}");
        assert!(
            page.items[0].count().is_none_or(|count| count == 1),
            "{page:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_index_knows_its_first_expiry_after_each_kind_of_write() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let now = client.timestamp().await?;
    let [early, middle, late] = [1, 2, 3].map(|hours| Expiry::from(LONG * hours).fixed(now));
    let check = async |expected: Expiry| {
        let query = v1::IndexQuery::default();
        let page = client
            .connection()
            .query_index("keys", query, Freshness::Latest, now)
            .await;
        assert_eq!(
            page.expect("a page").first_expiry_ts,
            expected.timestamp().map(|ts| ts.0)
        );
    };
    client.put_with_expiry("scanned", "1", middle).await?;
    client
        .indexes()
        .ensure(IndexSpec::new("keys", IndexKind::Value).on("key"))
        .await?;
    check(middle).await;
    client.put_with_expiry("deleted", "1", early).await?;
    client.put_with_expiry("extended", "1", early).await?;
    check(early).await;
    client.delete("deleted").await?;
    check(early).await;
    client.put_with_expiry("extended", "1", late).await?;
    check(middle).await;
    client.put("scanned", "1").await?;
    check(late).await;
    client.delete("extended").await?;
    check(Expiry::Never).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn additions_and_conditional_puts_of_a_table_take_an_expiry() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let table = client.table(NUMBERS);
    let expiry = Expiry::from(LONG).fixed(client.timestamp().await?);
    table.add_with_expiry(1_u64, 1, expiry).await?;
    table
        .compare_and_swap_with_expiry(2_u64, Expect::Absent, &1, expiry)
        .await?;
    client
        .transact(async |txn| txn.table(NUMBERS).add_with_expiry(3_u64, 1, expiry))
        .await?;
    for id in 1..=3_u64 {
        assert_eq!(table.get_record(id).await?.expect("written").expiry, expiry);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_keys_that_existed_have_deletions_in_the_changelog() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let written_at = client.put("existing", "").await?.commit_ts;
    client.transact(async |txn| txn.delete("missing")).await?;
    client
        .transact(async |txn| {
            ["0", "existing", "z"]
                .into_iter()
                .try_for_each(|key| txn.delete(key))
        })
        .await?;
    let changes = next_transaction(&client, written_at).await.changes;
    assert_eq!(
        changes
            .iter()
            .map(|change| &change.key[..])
            .collect::<Vec<_>>(),
        [b"existing"]
    );
    assert!(!changes[0].is_expiry());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_addition_keeps_the_lease_of_a_counter() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    // Commands on these keys become transactions on the node.
    let unique = IndexSpec::new("unique", IndexKind::Unique)
        .prefix("u/")
        .on("key");
    client.indexes().ensure(unique).await?;
    let lease = client.leases().grant(LONG).await?.id;
    for key in ["\u{1}", "u/1"] {
        let add = || Batch::new().then_add(key, 1);
        client
            .transact(async |txn| {
                txn.put_with_lease(key, "0", lease)?;
                txn.add(key, 1)
            })
            .await?;
        client.add(key, 1).await?;
        client.add_with_expiry(key, 1, LONG).await?;
        client.batch(add()).await?;
        client.batch(add().then_delete("\u{10ffff}")).await?;
        client.transact(async |txn| txn.add(key, 1)).await?;
        let seen = client.transact(async |txn| {
            txn.add_with_expiry(key, 1, LONG)?;
            txn.get(key).await
        });
        for record in [seen.await?.value, client.get(key).await?] {
            let record = record.expect("written");
            assert_eq!(record.counter()?, 7);
            assert_eq!(record.lease_id(), Some(lease));
            assert_eq!(record.expiry, Expiry::Never);
        }
    }
    client.leases().revoke(lease).await?;
    assert_eq!(client.count(ScanOptions::all()).await?, 0);
    Ok(())
}
