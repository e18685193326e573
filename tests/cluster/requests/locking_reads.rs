//! Tests locking reads: queues, deadlocks, expiry, and the switch from optimistic transactions.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use kvorum::client::{ChangeEvent, Priority, ScanOptions, Since, SubscribeOptions, Txn};
use kvorum::{Client, Error};
use kvorum_routing::calls::locks::{HeldLocks, LockedReadOptions};
use kvorum_types::{ErrorKind, limits};
use tokio::sync::Barrier;

use crate::support::Cluster;

/// Keys in different shards.
const KEYS: [&str; 3] = ["0/key", "f/key", "x/key"];

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, 8).await;
    let client = cluster
        .client()
        .await
        .with_deadline(Duration::from_secs(120));
    (cluster, client)
}

async fn increment(txn: &Txn, key: &str) -> kvorum::Result<i64> {
    let count = txn
        .get_for_update(key)
        .await?
        .map_or(Ok(0), |record| record.counter())?;
    txn.put(key, (count + 1).to_string())?;
    Ok(count)
}

/// Runs `work`. Also returns whether the node or this process has stalled for so long that a lock may have expired.
async fn detect_stall<T>(client: &Client, work: impl Future<Output = T>) -> (T, bool) {
    let mut work = Box::pin(work);
    let mut answered = Instant::now();
    let mut longest = Duration::ZERO;
    let probe = async {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            client.put("probe", "").await.expect("written");
            longest = longest.max(answered.elapsed());
            answered = Instant::now();
        }
    };
    let result = tokio::select! {
        result = &mut work => result,
        () = probe => unreachable!("the probe never ends"),
    };
    (
        result,
        longest.max(answered.elapsed()) > Duration::from_millis(limits::LOCK_TTL_MS / 2),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stock_is_sold_exactly_although_commits_fail_after_handing_on_their_values() {
    const STOCK: i64 = 100;
    let (_cluster, client) = start(3).await;
    client.put("text", "not a counter").await.expect("written");
    let buy = async |buyer: i64| {
        let sale = client.transact(async |txn| match increment(&txn, "taken").await? {
            STOCK.. => Err(Error::invalid("sold out")),
            number if buyer % 10 == 0 => txn.add("text", 1).map(|()| number),
            number => Ok(number),
        });
        match sale.await {
            Ok(sale) => return Some(sale.value),
            Err(error) if error.message == "sold out" => {
                assert_eq!(client.counter("taken").await, Ok(STOCK))
            }
            Err(error) => assert!(
                buyer % 10 == 0 && error.kind == ErrorKind::Invalid,
                "{error}"
            ),
        }
        None
    };
    let mut sold: Vec<_> = join_all((0..STOCK + 30).map(&buy))
        .await
        .into_iter()
        .flatten()
        .collect();
    sold.sort_unstable();
    assert_eq!(sold, (0..STOCK).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadlock_across_shards_aborts_exactly_one_transaction() {
    let (_cluster, client) = start(1).await;
    let all_locked = Barrier::new(KEYS.len());
    let run = async |first: usize| {
        let is_retry = AtomicBool::new(false);
        let done = client.transact(async |txn| {
            increment(&txn, KEYS[first]).await?;
            if !is_retry.swap(true, Ordering::Relaxed) {
                all_locked.wait().await;
            }
            // Even a closure that ignores the deadlock must run again.
            Ok(increment(&txn, KEYS[(first + 1) % KEYS.len()])
                .await
                .is_ok())
        });
        let done = done.await.expect("committed");
        assert!(done.value);
        done.attempts
    };
    let (attempts, has_stalled) = detect_stall(&client, join_all((0..KEYS.len()).map(&run))).await;
    let aborted = attempts.iter().filter(|attempts| **attempts > 1).count();
    assert!(aborted == 1 || (has_stalled && aborted > 1), "{attempts:?}");
    for key in KEYS {
        assert_eq!(client.counter(key).await, Ok(2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_switch_to_locks_after_repeated_conflicts() {
    let (_cluster, client) = start(1).await;
    let run = async |_: i64| {
        // With the short backoff of this priority, optimistic transactions would need more attempts.
        let options = client.transaction().priority(Priority::High);
        let done = options.run(async |txn| {
            let count = txn.counter("hot").await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
            txn.put("hot", (count + 1).to_string())
        });
        done.await.expect("committed").attempts
    };
    let (attempts, has_stalled) = detect_stall(&client, join_all((0..64).map(&run))).await;
    assert!(
        has_stalled || attempts.iter().all(|attempts| *attempts <= 6),
        "{attempts:?}"
    );
    assert_eq!(client.counter("hot").await, Ok(64));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_changed_before_it_was_locked_restarts_the_closure() {
    let (_cluster, client) = start(1).await;
    let done = client.transact(async |txn| {
        let before = txn.counter("a").await?;
        if before == 0 {
            client
                .transact(async |other| other.add("a", 1).and_then(|()| other.add("b", 1)))
                .await?;
        }
        assert_eq!(
            increment(&txn, "b").await?,
            before,
            "the reads are consistent"
        );
        Ok(())
    });
    assert_eq!(done.await.expect("committed").attempts, 2);
    let error = client
        .read_only(async |txn| txn.get_for_update("a").await)
        .await
        .expect_err("read-only");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_lock_all_keys_with_one_call_never_conflict() {
    let (_cluster, client) = start(1).await;
    let attempts = join_all((0..12).map(async |number| {
        let mut keys = [&KEYS[..], &["f/other"]].concat();
        keys.rotate_left(number % 4);
        let done = client.transact(async |txn| {
            for (key, record) in keys.iter().zip(txn.get_many_for_update(&keys).await?) {
                txn.put(
                    key,
                    (record.map_or(Ok(0), |record| record.counter())? + 1).to_string(),
                )?;
            }
            Ok(())
        });
        done.await.expect("committed").attempts
    }));
    let (attempts, has_stalled) = detect_stall(&client, attempts).await;
    assert!(attempts == [1; 12] || has_stalled, "{attempts:?}");
    for key in KEYS {
        assert_eq!(client.counter(key).await.expect("read"), 12);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_call_locks_more_values_than_fit_into_a_reply_and_no_more_keys_than_the_limit() {
    let (_cluster, client) = start(1).await;
    let keys: Vec<String> = (0..=limits::MAX_TXN_LOCKS)
        .map(|number| format!("f/{number:03}"))
        .collect();
    for (key, byte) in keys[..4].iter().zip(0..) {
        client.put(key, vec![byte; 700_000]).await.expect("written");
    }
    let done = client.transact(async |txn| {
        txn.put(&keys[1], "own")?;
        txn.get_many_for_update(keys[..limits::MAX_TXN_LOCKS].iter().rev())
            .await
    });
    let records = done.await.expect("committed").value;
    let firsts: Vec<_> = records
        .iter()
        .rev()
        .take(5)
        .map(|it| it.as_ref().map(|it| it.value[0]))
        .collect();
    assert_eq!(firsts, [Some(0), Some(b'o'), Some(2), Some(3), None]);

    for keys in [&keys[..], &[]] {
        let error = client
            .transact(async |txn| txn.get_many_for_update(keys).await)
            .await
            .expect_err("refused");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_delays_neither_readers_nor_the_changelog_and_expires_without_renewals() {
    let (_cluster, client) = start(1).await;
    let since = Since::Timestamp(client.timestamp().await.expect("a timestamp"));
    let dead = HeldLocks::new(client.connection().clone());
    dead.acquire(&["key".into()], LockedReadOptions::default())
        .await
        .expect("locked");
    let done = client.transact(async |txn| {
        increment(&txn, "key").await?;
        assert_eq!(client.counter("key").await?, 0);
        client.put("key/other", "").await?;
        let mut changes = client.subscribe(SubscribeOptions::all().since(since.clone()))?;
        while !matches!(changes.recv().await?.event, ChangeEvent::Changes(_)) {}
        Ok(())
    });
    assert_eq!(done.await.expect("committed").attempts, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_ends_although_its_key_is_locked() {
    for shards in [1, 8] {
        let cluster = Cluster::start(1, shards).await;
        let client = cluster
            .client()
            .await
            .with_deadline(Duration::from_secs(120));
        let lease = client
            .leases()
            .grant(Duration::from_secs(600))
            .await
            .expect("granted")
            .id;
        client
            .put_with_lease("leader", "a", lease)
            .await
            .expect("written");
        let done = client.transact(async |txn| {
            let leads = txn.get_for_update("leader").await?.is_some();
            if leads {
                client.leases().revoke(lease).await?;
            }
            txn.put("work", "").map(|()| leads)
        });
        assert!(!done.await.expect("committed").value);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "holds a lock for longer than its time to live: run scripts/test --full"]
async fn a_living_client_keeps_its_lock() {
    let (_cluster, client) = start(1).await;
    let done = client.transact(async |txn| {
        increment(&txn, "key").await?;
        let competing = client.transaction().deadline(Duration::from_secs(5));
        Ok(competing
            .run(async |other| increment(&other, "key").await)
            .await
            .is_err())
    });
    let (done, has_stalled) = detect_stall(&client, done).await;
    let done = done.expect("committed");
    assert!(
        done.value && (done.attempts == 1 || has_stalled),
        "{done:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn only_commits_that_cannot_lock_overtake_a_lock() {
    let (_cluster, client) = start(1).await;
    let holder = HeldLocks::new(client.connection().clone());
    holder.keep_alive();
    let once = client.transaction().max_attempts(1);
    for (options, more_keys, overtakes) in [
        (once.clone(), 0, false),
        (once.clone(), 300, true),
        (once.optimistic(), 0, true),
    ] {
        let commit = async {
            holder
                .acquire(&[KEYS[1].into()], LockedReadOptions::default())
                .await
                .expect("locked");
            options
                .run(async |txn| {
                    (0..more_keys).try_for_each(|n: u32| txn.put(format!("more/{n}"), ""))?;
                    KEYS.iter().try_for_each(|key| txn.put(key, ""))
                })
                .await
        };
        let (result, has_stalled) = detect_stall(&client, commit).await;
        assert!(result.is_ok() == overtakes || has_stalled, "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_workers_hold_jobs_at_the_same_time_and_take_each_job_once() -> kvorum::Result<()> {
    const WORKERS: usize = 8;
    let (_cluster, client) = start(1).await;
    let jobs: Vec<_> = KEYS
        .iter()
        .flat_map(|key| (10..42).map(move |number| format!("{key}/{number}")))
        .collect();
    client
        .transact(async |txn| jobs.iter().try_for_each(|job| txn.put(job, "")))
        .await?;
    let all_have_a_job = Barrier::new(WORKERS);
    let work = async |_: usize| {
        let has_met = AtomicBool::new(false);
        let mut taken = Vec::new();
        let mut retries = 0;
        // The key of the probe is between these ranges.
        for range in [ScanOptions::range("0", "g"), ScanOptions::prefix("x")] {
            loop {
                let take = client.transact(async |txn| {
                    let job = txn
                        .scan_skip_locked(range.clone().limit_rows(1))
                        .await?
                        .pop();
                    if !has_met.swap(true, Ordering::Relaxed) {
                        all_have_a_job.wait().await;
                    }
                    job.map(|job| txn.delete(&job.key).map(|()| job.key))
                        .transpose()
                });
                let done = take.await.expect("committed");
                retries += done.attempts - 1;
                let Some(job) = done.value else { break };
                taken.push(job);
            }
        }
        (taken, retries)
    };
    let (results, has_stalled) = detect_stall(&client, join_all((0..WORKERS).map(&work))).await;
    assert!(
        has_stalled || results.iter().all(|(_, retries)| *retries == 0),
        "{results:?}"
    );
    let mut taken: Vec<_> = results.into_iter().flat_map(|(taken, _)| taken).collect();
    taken.sort_unstable();
    assert_eq!(taken, jobs);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_whose_lock_was_lost_is_committed_once() -> kvorum::Result<()> {
    let (cluster, client) = start(1).await;
    client.put("job", "").await?;
    let take = async |txn: Txn| {
        let jobs = txn
            .scan_skip_locked(ScanOptions::prefix("job").limit_rows(1))
            .await?;
        jobs.iter()
            .try_for_each(|job| txn.delete(&job.key))
            .map(|()| jobs.len())
    };
    let cluster = tokio::sync::Mutex::new(cluster);
    let slow = client.transact(async |txn| {
        let taken = take(txn).await?;
        if taken > 0 {
            let mut cluster = cluster.lock().await;
            cluster.kill(0);
            cluster.restart(0);
            assert_eq!(client.transact(&take).await?.value, 1);
        }
        Ok(taken)
    });
    assert_eq!(Box::pin(slow).await?.value, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_locking_scan_sees_own_writes_in_both_directions_and_checks_its_limit()
-> kvorum::Result<()> {
    let (_cluster, client) = start(1).await;
    client
        .transact(async |txn| KEYS.iter().try_for_each(|key| txn.put(key, "old")))
        .await?;
    let scan = client.transact(async |txn| {
        txn.get("fixes the start timestamp").await?;
        txn.put(KEYS[0], "new")?;
        txn.delete(KEYS[1])?;
        for (options, expected) in [
            (ScanOptions::all(), ["new", "old"]),
            (ScanOptions::all().reverse(), ["old", "new"]),
        ] {
            let rows = txn.scan_skip_locked(options.limit_rows(2)).await?;
            assert_eq!(
                rows.into_iter()
                    .map(|row| row.record.value)
                    .collect::<Vec<_>>(),
                expected
            );
        }
        for options in [ScanOptions::all(), ScanOptions::all().limit_rows(254)] {
            assert!(
                txn.scan_skip_locked(options)
                    .await
                    .expect_err("too many locks")
                    .message
                    .contains("256")
            );
        }
        Ok(())
    });
    scan.await.map(drop)
}
