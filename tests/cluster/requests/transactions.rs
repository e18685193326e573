//! Tests transactions over several shards: nodes are killed at each step of a commit, clients are killed,
//! many clients write one key, and snapshots are read during writes.

use std::collections::{BTreeMap, HashMap};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kvorum::client::{CommitResult, Record, ScanOptions, Timestamp};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::{convert, v1};
use kvorum_test_support::seeded;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::support::{Cluster, Process, eventually, kvorum};

const SHARDS: u32 = 8;
const ACCOUNTS: u64 = 64;
const INITIAL_BALANCE: i64 = 1000;
const TRANSFER_WORKERS: usize = 32;
/// Keys in three of the eight shards.
const SPREAD_KEYS: [&str; 3] = ["1", "f", "x"];

/// Returns the key of an account. The first byte distributes the accounts over the shards.
fn account(n: u64) -> String {
    const FIRST: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    format!(
        "{}/account/{n:03}",
        FIRST[(n as usize * 7) % FIRST.len()] as char
    )
}

fn number(record: Option<&Record>) -> i64 {
    record.map_or(0, |record| {
        String::from_utf8_lossy(&record.value)
            .parse()
            .expect("a number")
    })
}

async fn open_accounts(client: &Client) {
    for n in 0..ACCOUNTS {
        client
            .put(account(n), INITIAL_BALANCE.to_string())
            .await
            .expect("written");
    }
}

/// Transfers an amount between two accounts and records the transfer under its own key, in one transaction.
async fn transfer(
    client: &Client,
    id: u64,
    from: u64,
    to: u64,
    amount: i64,
) -> kvorum::Result<Timestamp> {
    let done = client
        .transact(|txn| async move {
            let source = account(from);
            let target = account(to);
            let read = txn.get_many([&source, &target]).await?;
            txn.put(&source, (number(read[0].as_ref()) - amount).to_string())?;
            txn.put(&target, (number(read[1].as_ref()) + amount).to_string())?;
            txn.put(
                format!("{}/transfer/{id}", (b'a' + (id % 26) as u8) as char),
                format!("{from} {to} {amount}"),
            )
        })
        .await?;
    Ok(done.commit_ts)
}

#[derive(Default)]
struct TransferOutcomes {
    acknowledged: Mutex<Vec<u64>>,
    undetermined: Mutex<Vec<u64>>,
    rejected: AtomicU64,
}

async fn transfer_until(
    client: Client,
    worker: u64,
    stop: Arc<AtomicBool>,
    outcomes: Arc<TransferOutcomes>,
) {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        let id = worker * 1_000_000 + count;
        count += 1;
        let from = seeded::random_range(0..ACCOUNTS);
        let to = seeded::random_range(0..ACCOUNTS);
        if from == to {
            continue;
        }
        match transfer(&client, id, from, to, seeded::random_range(1..10)).await {
            Ok(_) => outcomes.acknowledged.lock().push(id),
            Err(error) => match error.kind {
                ErrorKind::Undetermined => outcomes.undetermined.lock().push(id),
                ErrorKind::Conflict | ErrorKind::Unavailable => {
                    outcomes.rejected.fetch_add(1, Ordering::Relaxed);
                }
                kind => panic!("a transfer failed with the unexpected error {kind}: {error}"),
            },
        }
    }
}

async fn total(client: &Client) -> kvorum::Result<i64> {
    let sum = client
        .read_only(|txn| async move {
            let keys: Vec<String> = (0..ACCOUNTS).map(account).collect();
            Ok(txn
                .get_many(&keys)
                .await?
                .iter()
                .map(|record| number(record.as_ref()))
                .sum::<i64>())
        })
        .await?;
    Ok(sum.value)
}

/// Checks that each acknowledged transfer is recorded in the store, and that the balances match all recorded
/// transfers.
async fn check_balances(client: &Client, outcomes: &TransferOutcomes) {
    let (accounts, entries) = client
        .read_only(|txn| async move {
            let keys: Vec<String> = (0..ACCOUNTS).map(account).collect();
            let accounts: Vec<i64> = txn
                .get_many(&keys)
                .await?
                .iter()
                .map(|one| number(one.as_ref()))
                .collect();
            let mut entries = HashMap::new();
            let mut rows = txn.scan(ScanOptions::all());
            while let Some(row) = rows.next().await {
                let row = row?;
                let key = String::from_utf8_lossy(&row.key).into_owned();
                if let Some((_, id)) = key.split_once("/transfer/") {
                    let value = String::from_utf8_lossy(&row.record.value).into_owned();
                    entries.insert(id.parse::<u64>().expect("an id"), value);
                }
            }
            Ok((accounts, entries))
        })
        .await
        .expect("read")
        .value;
    for id in outcomes.acknowledged.lock().iter() {
        assert!(
            entries.contains_key(id),
            "transfer {id} was acknowledged but is missing"
        );
    }
    let known: Vec<u64> = outcomes
        .acknowledged
        .lock()
        .iter()
        .chain(outcomes.undetermined.lock().iter())
        .copied()
        .collect();
    assert!(
        entries.keys().all(|id| known.contains(id)),
        "a rejected transfer was recorded"
    );
    let mut expected = vec![INITIAL_BALANCE; ACCOUNTS as usize];
    for entry in entries.values() {
        let parts: Vec<i64> = entry
            .split(' ')
            .map(|part| part.parse().expect("a number"))
            .collect();
        expected[parts[0] as usize] -= parts[2];
        expected[parts[1] as usize] += parts[2];
    }
    assert_eq!(
        accounts, expected,
        "the balances differ from the recorded transfers"
    );
}

async fn wait_for_no_locks(cluster: &Cluster) -> Duration {
    let since = Instant::now();
    eventually("no lock is left", async || {
        for node in &cluster.nodes {
            let locks = locks_on(node).await?;
            if locks > 0 {
                return Err(format!("{} locks on {}", locks, node.grpc));
            }
        }
        Ok(())
    })
    .await;
    since.elapsed()
}

async fn locks_on(node: &Process) -> Result<u64, String> {
    let status = node.status().await.map_err(|error| error.to_string())?;
    Ok(status.replicas.iter().map(|replica| replica.locks).sum())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn totals_are_correct_while_coordinators_are_killed() {
    let seconds = std::env::var("KVORUM_TEST_BANK_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(20);
    run_transfers(3, seconds).await;
}

/// Like `totals_are_correct_while_coordinators_are_killed`, but with five nodes. Each shard has only three
/// replicas, so a node that finds a lock often has no replica of the shard with the transaction's status.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn totals_are_correct_with_more_nodes_than_replicas() {
    run_transfers(5, 15).await;
}

/// Makes transfers and reads snapshots while nodes that coordinate transactions are killed, and then checks
/// the accounts.
async fn run_transfers(nodes: usize, seconds: u64) {
    let mut cluster = Cluster::start(nodes, SHARDS).await;
    let client = cluster.client().await;
    open_accounts(&client).await;
    let stop = Arc::new(AtomicBool::new(false));
    let outcomes = Arc::new(TransferOutcomes::default());
    let mut workers = JoinSet::new();
    let long_deadline = client.with_deadline(Duration::from_secs(10));
    for worker in 0..TRANSFER_WORKERS {
        workers.spawn(transfer_until(
            long_deadline.clone(),
            worker as u64,
            stop.clone(),
            outcomes.clone(),
        ));
    }
    let reads = Arc::new(AtomicU64::new(0));
    let watched = client.clone();
    let watch_stop = stop.clone();
    let watch_reads = reads.clone();
    let watcher = tokio::spawn(async move {
        while !watch_stop.load(Ordering::Relaxed) {
            let sum = total(&watched)
                .await
                .expect("a read-only transaction has no conflicts");
            assert_eq!(
                sum,
                INITIAL_BALANCE * ACCOUNTS as i64,
                "the total of a snapshot is wrong"
            );
            watch_reads.fetch_add(1, Ordering::Relaxed);
        }
    });
    let until = Instant::now() + Duration::from_secs(seconds);
    let mut kills = 0;
    while Instant::now() < until {
        // Kill the leader of a shard with accounts. This leader coordinates the transactions whose primary
        // key is in the shard.
        let victim = cluster
            .leader_of(account(kills % ACCOUNTS).as_bytes())
            .await;
        cluster.kill(victim);
        kills += 1;
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.restart(victim);
        cluster.wait_serving().await;
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    // On a busy machine, the clients need more time. The watcher ends early only if it has failed.
    eventually(
        "there are enough transfers and snapshots for this test",
        async || {
            let transfers = outcomes.acknowledged.lock().len();
            let snapshots = reads.load(Ordering::Relaxed);
            let is_done = (transfers > 100 && snapshots > 10) || watcher.is_finished();
            is_done
                .then_some(())
                .ok_or_else(|| format!("{transfers} transfers, {snapshots} snapshots"))
        },
    )
    .await;
    stop.store(true, Ordering::Relaxed);
    while let Some(worker) = workers.join_next().await {
        worker.expect("no panic");
    }
    watcher.await.expect("no panic");
    let reads = reads.load(Ordering::Relaxed);
    let release_time = wait_for_no_locks(&cluster).await;
    check_balances(&client, &outcomes).await;
    cluster.assert_equal_replicas().await;
    let acknowledged = outcomes.acknowledged.lock().len();
    println!(
        "{kills} kills: {acknowledged} transfers acknowledged, {} undetermined, {} rejected, {reads} \
         snapshots; all locks were released within {release_time:?}",
        outcomes.undetermined.lock().len(),
        outcomes.rejected.load(Ordering::Relaxed)
    );
}

/// The failpoints at which the coordinator's node crashes, in the order of a commit. For example, `prepare:2`
/// is reached before the coordinator sends its second `Prepare` command.
const STEPS: [&str; 9] = [
    "prepare:1",
    "prepare:2",
    "prepare:3",
    "acknowledge:1",
    "decide:1",
    "resolve-locks:1",
    "resolve-locks:2",
    "forget:1",
    "ended:1",
];

/// The failpoints of a transaction that adds to a counter. A single command in the counter's shard commits
/// this transaction, after the other shards have been prepared.
const STEPS_WITH_COUNTER: [&str; 5] = [
    "prepare:2",
    "commit-primary:1",
    "acknowledge:1",
    "resolve-locks:1",
    "forget:1",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_coordinator_crash_at_any_step_leaves_one_outcome() {
    let mut cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    let steps = STEPS
        .map(|step| (step, false))
        .into_iter()
        .chain(STEPS_WITH_COUNTER.map(|step| (step, true)));
    for (round, (step, adds)) in steps.enumerate() {
        let before = format!("before {round}");
        let after = format!("after {round}");
        for key in SPREAD_KEYS {
            client.put(key, before.clone()).await.expect("written");
        }
        let victim = cluster.leader_of(SPREAD_KEYS[0].as_bytes()).await;
        // Restart the node with the failpoint. The node must then lead the shard of the smallest written key,
        // because this leader coordinates the transaction.
        cluster.kill(victim);
        cluster.nodes[victim].start_with(&[("KVORUM_FAILPOINT", step)]);
        cluster.wait_serving().await;
        let outcome = loop {
            make_leader(&mut cluster, SPREAD_KEYS[0], victim).await;
            let outcome = write_spread_keys(&client, &after, adds).await;
            if has_crashed(&mut cluster, victim).await {
                break outcome;
            }
            // Another node became the leader before the transaction began. Try again.
            for key in SPREAD_KEYS {
                client.put(key, before.clone()).await.expect("written");
            }
        };
        // Other transactions can complete the interrupted one while the node is still down.
        let since = Instant::now();
        let read = client.get_many(SPREAD_KEYS).await.expect("read").records;
        let values: Vec<_> = read
            .into_iter()
            .map(|record| record.expect("the key exists").value)
            .collect();
        assert!(
            values.iter().all(|value| *value == values[0]),
            "{step}: the shards differ: {values:?}"
        );
        match &outcome {
            Ok(_) => assert_eq!(values[0], after, "{step}: it was acknowledged"),
            Err(error) if error.kind == ErrorKind::Undetermined => {}
            Err(error) => {
                assert!(
                    matches!(error.kind, ErrorKind::Conflict | ErrorKind::Unavailable),
                    "{step}: {error}"
                );
                assert_eq!(values[0], before, "{step}: it was rejected ({error})");
            }
        }
        for key in SPREAD_KEYS {
            client
                .put(key, "next")
                .await
                .expect("written despite the crashed coordinator's locks");
        }
        println!(
            "{step}: {}, its keys could be written after {:?}",
            outcome.map_or_else(|e| e.kind.to_string(), |_| "committed".into()),
            since.elapsed()
        );
        cluster.restart(victim);
        cluster.wait_serving().await;
        wait_for_no_locks(&cluster).await;
    }
    cluster.assert_equal_replicas().await;
}

/// Writes the same value to all [`SPREAD_KEYS`]. If `adds` is true, also adds to a counter.
async fn write_spread_keys(
    client: &Client,
    value: &str,
    adds: bool,
) -> kvorum::Result<CommitResult<()>> {
    let short = client.with_deadline(Duration::from_secs(8));
    short
        .transact(|txn| async move {
            txn.get(SPREAD_KEYS[1]).await?;
            if adds {
                txn.add("f/counter", 1)?;
            }
            SPREAD_KEYS
                .iter()
                .try_for_each(|key| txn.put(key, value.to_owned()))
        })
        .await
}

/// Waits until the node exits by itself, and returns whether it did. Stops waiting if the node no longer
/// leads the shard of the smallest written key, because it then doesn't coordinate the transaction.
async fn has_crashed(cluster: &mut Cluster, victim: usize) -> bool {
    // The node may have lost the leadership before the transaction, and regained it later. It then never
    // reaches the failpoint, and only the timeout ends this loop.
    let give_up_at = Instant::now() + Duration::from_secs(20);
    while !cluster.nodes[victim].has_exited() {
        let is_leader = cluster.leader_of(SPREAD_KEYS[0].as_bytes()).await == victim;
        if !is_leader || Instant::now() > give_up_at {
            return cluster.nodes[victim].has_exited();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    true
}

/// Kills the leaders of a shard until the node `wanted` leads it.
async fn make_leader(cluster: &mut Cluster, key: &str, wanted: usize) {
    loop {
        let leader = cluster.leader_of(key.as_bytes()).await;
        if leader == wanted {
            return;
        }
        cluster.kill(leader);
        let next = cluster.leader_of(key.as_bytes()).await;
        cluster.restart(leader);
        cluster.wait_serving().await;
        if next == wanted {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_a_client_after_its_commit_has_no_effect() {
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    for round in 0..10_u64 {
        let script: String = SPREAD_KEYS
            .iter()
            .map(|key| format!("put {key} v{round}\n"))
            .collect();
        let file = cluster.dir.path().join("script");
        std::fs::write(&file, script).expect("written");
        let mut child = kvorum()
            .args(["--endpoints", &cluster.endpoints().join(","), "txn"])
            .arg(&file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the program starts");
        tokio::time::sleep(Duration::from_millis(5 * round)).await;
        child.kill().expect("killed");
        child.wait().expect("ended");
        let read = client.get_many(SPREAD_KEYS).await.expect("read").records;
        let values: Vec<_> = read
            .into_iter()
            .map(|record| record.map(|record| record.value))
            .collect();
        assert!(
            values.iter().all(|value| *value == values[0]),
            "round {round}: the shards differ: {values:?}"
        );
        for key in SPREAD_KEYS {
            client
                .put(key, "next")
                .await
                .expect("written despite the killed client's locks");
        }
    }
    wait_for_no_locks(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn all_writers_of_a_contended_key_succeed() {
    const CLIENTS: usize = 64;
    const EACH: usize = 5;
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    let mut workers = JoinSet::new();
    for _ in 0..CLIENTS {
        let client = client.clone();
        workers.spawn(async move {
            let mut max_attempts = 0;
            for _ in 0..EACH {
                let done = client
                    .transact(|txn| async move {
                        let count = number(txn.get("hot").await?.as_ref());
                        txn.put("hot", (count + 1).to_string())
                    })
                    .await
                    .expect("committed");
                max_attempts = max_attempts.max(done.attempts);
            }
            max_attempts
        });
    }
    let mut max_attempts = 0;
    while let Some(worker) = workers.join_next().await {
        max_attempts = max_attempts.max(worker.expect("no panic"));
    }
    let count = number(client.get("hot").await.expect("read").as_ref());
    assert_eq!(
        count,
        (CLIENTS * EACH) as i64,
        "an increment was lost or applied twice"
    );
    println!(
        "{CLIENTS} writers incremented one key {EACH} times each, with at most {max_attempts} attempts"
    );
    assert!(
        max_attempts <= 200,
        "a writer needed {max_attempts} attempts"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn repeated_snapshot_reads_are_equal() {
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    open_accounts(&client).await;
    let stop = Arc::new(AtomicBool::new(false));
    let outcomes = Arc::new(TransferOutcomes::default());
    let mut workers = JoinSet::new();
    for worker in 0..8 {
        workers.spawn(transfer_until(
            client.clone(),
            worker,
            stop.clone(),
            outcomes.clone(),
        ));
    }
    for _ in 0..20 {
        let snapshot = client.snapshot(client.timestamp().await.expect("a timestamp"));
        let mut first: Option<BTreeMap<String, bytes::Bytes>> = None;
        for _ in 0..3 {
            let rows = snapshot
                .scan(ScanOptions::all())
                .collect_rows()
                .await
                .expect("scanned");
            let rows: BTreeMap<String, bytes::Bytes> = rows
                .into_iter()
                .map(|row| {
                    (
                        String::from_utf8_lossy(&row.key).into_owned(),
                        row.record.value,
                    )
                })
                .filter(|(key, _)| key.contains("/account/"))
                .collect();
            let sum: i64 = rows
                .values()
                .map(|value| {
                    String::from_utf8_lossy(value)
                        .parse::<i64>()
                        .expect("a number")
                })
                .sum();
            assert_eq!(sum, INITIAL_BALANCE * ACCOUNTS as i64);
            assert!(
                first.as_ref().is_none_or(|first| *first == rows),
                "the snapshot has changed"
            );
            first = Some(rows);
        }
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(worker) = workers.join_next().await {
        worker.expect("no panic");
    }
    wait_for_no_locks(&cluster).await;
    check_balances(&client, &outcomes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_invalid_commit_locks_nothing() {
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    client.put("1", "kept").await.expect("written");
    let now = client.timestamp().await.expect("a timestamp").0;
    let put = |key: &'static str| v1::Write {
        write: Some(v1::write::Write::Put(v1::PutStep {
            key: key.into(),
            value: "lost".into(),
            expiry: None,
        })),
    };
    let good = v1::CommitRequest {
        start_ts: now,
        writes: vec![put("1"), put("x")],
        ..Default::default()
    };
    let cases = [
        (
            "a start timestamp in the future",
            v1::CommitRequest {
                start_ts: now + (1 << 40),
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "no start timestamp",
            v1::CommitRequest {
                start_ts: 0,
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "no writes",
            v1::CommitRequest {
                writes: Vec::new(),
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "a duplicate key",
            v1::CommitRequest {
                writes: vec![put("1"), put("1")],
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "an empty key",
            v1::CommitRequest {
                writes: vec![put("")],
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "too many keys",
            v1::CommitRequest {
                read_keys: (0..20_000).map(|n| n.to_string().into()).collect(),
                ..good.clone()
            },
            ErrorKind::Invalid,
        ),
        (
            "an expired transaction",
            v1::CommitRequest {
                start_ts: now - ((3600 * 1000) << 12),
                ..good.clone()
            },
            ErrorKind::Undetermined,
        ),
    ];
    let mut kv = KvClient::connect(format!("http://{}", cluster.nodes[0].grpc))
        .await
        .expect("connected");
    for (what, request, kind) in cases {
        let error = kv
            .commit(request)
            .await
            .map_err(|status| convert::error_from_status(&status))
            .expect_err(what);
        assert_eq!(error.kind, kind, "{what}: {error}");
    }
    assert_eq!(
        client
            .get("1")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "kept"
    );
    for node in &cluster.nodes {
        assert_eq!(locks_on(node).await, Ok(0));
    }
    for (what, at, kind) in [
        ("in the future", now + (1 << 40), ErrorKind::Invalid),
        ("before the start of the cluster", 1, ErrorKind::TooOld),
    ] {
        assert_eq!(
            client
                .snapshot(Timestamp(at))
                .get("1")
                .await
                .expect_err(what)
                .kind,
            kind
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_of_exactly_the_documented_size_are_committed() {
    use kvorum::types::limits::{MAX_TXN_BYTES, MAX_TXN_KEYS};

    let cluster = Cluster::start(1, SHARDS).await;
    let client = cluster
        .client()
        .await
        .with_deadline(Duration::from_secs(120));
    for prefixes in [["a", "a"], ["1", "x"]] {
        let key = |number: usize| format!("{}/{number:06}", prefixes[number % 2]);
        let update = async |count: usize| {
            let keys = Vec::from_iter((0..count).map(key));
            let attempt = async |txn: kvorum::client::Txn| {
                txn.get_many(&keys[..MAX_TXN_KEYS]).await?;
                keys.iter().try_for_each(|key| txn.put(key, "1"))
            };
            client.transact(attempt).await
        };
        update(MAX_TXN_KEYS).await.expect("each key counts once");
        let error = update(MAX_TXN_KEYS + 1).await.expect_err("too many keys");
        assert_eq!(error.kind, ErrorKind::Invalid);

        let value = bytes::Bytes::from(vec![0; MAX_TXN_BYTES / 16 - key(0).len()]);
        let write = async |txn: kvorum::client::Txn| {
            (0..16).try_for_each(|number| txn.put(key(number), value.clone()))
        };
        client.transact(write).await.expect("exactly the limit");
    }
}
