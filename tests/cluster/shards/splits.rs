//! Tests shards that are split while clients use them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum::client::{ChangeEvent, ChangeStream, ScanOptions, Since, SubscribeOptions, Timestamp};
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{PlacementSettings, SplitShard};
use kvorum_test_support::seeded;
use tokio::task::JoinHandle;

use crate::support::{Cluster, Process, eventually};
use crate::writers::Writers;

const ACCOUNTS: usize = 40;
const BALANCE: i64 = 100;

fn account(n: usize) -> String {
    format!("account/{n:02}")
}

fn split(shard: u64, at: Option<&str>) -> What {
    What::SplitShard(SplitShard {
        shard,
        at: at.map(|at| at.to_owned().into()),
    })
}

impl Cluster {
    /// Returns the IDs of all shards in key order. Checks that their ranges cover every key once. A node's map can
    /// lag behind, so this also waits until the map agrees with the reports of the leaders.
    pub async fn shards(&self, client: &Client) -> Vec<u64> {
        eventually("a map without gaps", async || {
            let map = client
                .connection()
                .map()
                .await
                .map_err(|error| error.to_string())?;
            let shards: Vec<_> = map
                .shards
                .into_iter()
                .filter_map(|placement| placement.shard)
                .collect();
            let is_complete = shards
                .windows(2)
                .all(|pair| pair[0].end.as_ref() == Some(&pair[1].start));
            let reported = self.placement().await?.shards;
            let is_current = shards
                .iter()
                .map(|shard| shard.id)
                .eq(reported.iter().map(|shard| shard.id));
            if is_complete && is_current && shards.last().is_some_and(|last| last.end.is_none()) {
                Ok(shards.iter().map(|shard| shard.id).collect())
            } else {
                Err(format!("{shards:?}"))
            }
        })
        .await
    }

    /// Splits a shard, and waits until the new shard is in the shard map.
    pub async fn split(&self, client: &Client, shard: u64, at: Option<&str>) {
        let before = self.shards(client).await.len();
        eventually("the split is accepted", async || {
            self.change(split(shard, at), false)
                .await
                .map_err(|error| error.to_string())
        })
        .await;
        eventually("the new shard", async || {
            if self.shards(client).await.len() > before {
                Ok(())
            } else {
                Err(format!("{before} shards"))
            }
        })
        .await;
    }
}

/// Clients that transfer amounts between accounts, scan all accounts, subscribe to their changes, and write other
/// keys.
pub struct AccountLoad {
    stop: Arc<AtomicBool>,
    transfers: Vec<JoinHandle<u64>>,
    scans: JoinHandle<u64>,
    changes: ChangeStream,
    writers: Writers,
}

impl AccountLoad {
    pub async fn start(client: &Client) -> Self {
        let since = client.timestamp().await.expect("a timestamp");
        let options = SubscribeOptions::prefix("account/").since(Since::Timestamp(since));
        let changes = client.subscribe(options).expect("subscribed");
        for n in 0..ACCOUNTS {
            client
                .put(account(n), BALANCE.to_string())
                .await
                .expect("written");
        }
        let stop = Arc::new(AtomicBool::new(false));
        let transfers: Vec<_> = (0..8)
            .map(|_| tokio::spawn(transfer(client.clone(), stop.clone())))
            .collect();
        let scans = tokio::spawn(scan(client.clone(), stop.clone()));
        let writers = Writers::start(client);
        Self {
            stop,
            transfers,
            scans,
            changes,
            writers,
        }
    }

    /// Stops the clients, and checks that none of them has failed or missed anything.
    pub async fn stop_and_check(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        let mut count = 0;
        for transfer in self.transfers {
            count += transfer.await.expect("no transaction has failed");
        }
        let scans = self.scans.await.expect("no scan has failed");
        let slowest = self.writers.stop_and_check(client).await;
        println!("{count} transfers, {scans} scans; the slowest write took {slowest:?}");
        assert!(count > 0 && scans > 0);
        let until = client.timestamp().await.expect("a timestamp");
        check_changes(self.changes, until, client).await;
    }
}

/// Transfers random amounts between accounts until `stop` is set.
async fn transfer(client: Client, stop: Arc<AtomicBool>) -> u64 {
    let mut transfers = 0;
    while !stop.load(Ordering::Relaxed) {
        let from = seeded::random_range(0..ACCOUNTS);
        let to = seeded::random_range(0..ACCOUNTS);
        let amount = seeded::random_range(1..10);
        let moved = client.transact(async |txn| {
            txn.add(account(from), -amount)?;
            txn.add(account(to), amount)
        });
        moved.await.expect("no transaction fails");
        transfers += 1;
    }
    transfers
}

/// Scans all accounts until `stop` is set. Each scan must return every account once, and the same total.
async fn scan(client: Client, stop: Arc<AtomicBool>) -> u64 {
    let mut scans = 0;
    while !stop.load(Ordering::Relaxed) {
        let rows = client
            .scan(ScanOptions::prefix("account/"))
            .collect_rows()
            .await
            .expect("no scan fails");
        let keys: Vec<_> = rows.iter().map(|row| row.key.clone()).collect();
        assert_eq!(
            keys,
            (0..ACCOUNTS)
                .map(|n| account(n).into())
                .collect::<Vec<bytes::Bytes>>()
        );
        let balance = |value: &[u8]| {
            std::str::from_utf8(value)
                .expect("text")
                .parse::<i64>()
                .expect("a number")
        };
        assert_eq!(
            rows.iter()
                .map(|row| balance(&row.record.value))
                .sum::<i64>(),
            ACCOUNTS as i64 * BALANCE
        );
        scans += 1;
    }
    scans
}

/// Reads all changes up to `until`, and checks that none is missing or repeated.
async fn check_changes(mut changes: ChangeStream, until: Timestamp, client: &Client) {
    changes.request_progress(until);
    let mut seen: BTreeMap<bytes::Bytes, Vec<Timestamp>> = BTreeMap::new();
    loop {
        match changes.recv().await.expect("an event").event {
            ChangeEvent::Changes(committed) => {
                for change in committed.changes {
                    seen.entry(change.key)
                        .or_default()
                        .push(committed.commit_ts);
                }
            }
            ChangeEvent::Progress(ts) if ts >= until => break,
            _ => {}
        }
    }
    for n in 0..ACCOUNTS {
        let record = client.get(account(n)).await.expect("read").expect("exists");
        let times = &seen[account(n).as_bytes()];
        assert_eq!(times.len() as u64, record.version, "changes of account {n}");
        assert!(times.is_sorted_by(|a, b| a < b) && times.last() == Some(&record.commit_ts));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_are_split_while_clients_write_scan_and_consume() {
    let cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let load = AccountLoad::start(&client).await;

    cluster.split(&client, 0, Some("account/20")).await;
    let shards = cluster.shards(&client).await;
    cluster.split(&client, shards[1], Some("account/30")).await;
    cluster.split(&client, shards[0], Some("account/10")).await;
    cluster.split(&client, shards[1], None).await;
    assert_eq!(cluster.shards(&client).await.len(), 5);

    load.stop_and_check(&client).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn impossible_splits_are_rejected() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let before = cluster.shards(&client).await;
    for (shard, at, expected) in [
        (99, None, "shard 99 does not exist"),
        (1, Some("zzz"), "can't be split at"),
        (2, Some("a"), "can't be split at"),
    ] {
        let error = cluster
            .change(split(shard, at), false)
            .await
            .expect_err("impossible");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        assert!(error.message.contains(expected), "{error}");
    }
    assert_eq!(cluster.shards(&client).await, before);
}

/// The leader crashes at each step of a split. The shard is then either split completely or unchanged.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_crash_at_each_step_of_a_split_loses_nothing() {
    for step in ["split_key_found", "shard_id_allocated", "shard_split"] {
        let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_FAILPOINT", step)]).await;
        let client = cluster.client().await;
        for key in 0..100 {
            client
                .put(format!("key{key:02}"), "value")
                .await
                .expect("written");
        }
        // The node that crashes may be the one that answers this call.
        let accepted = cluster.change(split(0, Some("key50")), false).await;
        assert!(
            accepted.as_ref().err().is_none_or(|error| {
                matches!(error.kind, ErrorKind::Undetermined | ErrorKind::Unavailable)
            }),
            "{accepted:?}"
        );
        eventually(&format!("a crash at {step}"), async || {
            match cluster.nodes.iter_mut().position(Process::has_exited) {
                Some(crashed) => {
                    cluster.restart(crashed);
                    Ok(())
                }
                None => Err("no node has crashed".to_owned()),
            }
        })
        .await;
        cluster.wait_serving().await;
        for key in 0..100 {
            client
                .put(format!("key{key:02}"), "new")
                .await
                .expect("written");
        }
        let shards = cluster.shards(&client).await;
        assert_eq!(
            shards.len(),
            if step == "shard_split" { 2 } else { 1 },
            "after a crash at {step}"
        );
        let rows = client
            .scan(ScanOptions::prefix("key"))
            .collect_rows()
            .await
            .expect("scanned");
        assert_eq!(
            rows.iter()
                .map(|row| &row.key)
                .collect::<BTreeSet<_>>()
                .len(),
            100
        );
        assert!(rows.len() == 100 && rows.iter().all(|row| row.record.value == "new"));
        cluster.assert_equal_replicas().await;
    }
}

/// A large shard is split until all shards are small. No key is lost, and all replicas remain equal.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn large_shards_are_split_automatically() {
    let mut cluster = Cluster::start(3, 1).await;
    let client = cluster.client().await;
    let small = PlacementSettings {
        max_shard_bytes: Some(1 << 20),
        max_moves: Some(2),
        ..Default::default()
    };
    // Random values can't be compressed.
    let value = || seeded::bytes(2_000);
    let keys: Vec<String> = (0..5_000).map(|n| format!("key{n:05}")).collect();
    for keys in keys.chunks(100) {
        let puts = keys.iter().map(|key| client.put(key, value()));
        futures::future::try_join_all(puts).await.expect("written");
    }
    // The size of a shard includes only data in RocksDB's table files. A restart writes all data to these
    // files.
    for node in 0..3 {
        cluster.terminate(node).await;
        cluster.restart(node);
        cluster.wait_serving().await;
    }
    cluster
        .change(What::Settings(small), false)
        .await
        .expect("changed");
    eventually("at least eight shards", async || {
        match cluster.shards(&client).await.len() {
            8.. => Ok(()),
            few => Err(format!("{few} shards")),
        }
    })
    .await;
    cluster
        .wait_placement("all shards are small", |nodes| nodes.len() == 3)
        .await;
    let rows = client
        .scan(ScanOptions::prefix("key").keys_only())
        .collect_rows()
        .await
        .expect("scanned");
    assert!(
        rows.iter()
            .map(|row| &row.key[..])
            .eq(keys.iter().map(String::as_bytes))
    );
    cluster.assert_equal_replicas().await;
}
