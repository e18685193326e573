//! Three nodes whose disks are all full become writable again by themselves, however the data is deleted. The values
//! are small enough to be copied by their deletion, so it needs several times the space that is left. These tests need
//! root.

use std::time::Duration;

use futures::future::join_all;
use kvorum::Client;
use kvorum::client::{ScanOptions, Txn};
use kvorum::types::Expiry;
use kvorum_test_support::seeded;
use tokio::time::{Instant, sleep};

use super::disk_full::{SmallDisk, cluster_on, write_mib};
use super::{command, require};
use crate::support::{Cluster, Process, TIMEOUT, WITH_ETCD, eventually, eventually_within};

const DISK_MIB: u64 = 200;
const DEFAULT_MAX_MOVES: u32 = 2;
const KEYS_PER_TXN: usize = 500;
/// The first refusals end when the nodes have shrunk their logs.
const REFUSED_FOR: Duration = Duration::from_secs(3);

struct FullCluster {
    // The nodes must stop before their disks are unmounted.
    cluster: Cluster,
    disks: [SmallDisk; 3],
    client: Client,
}

/// Returns a JSON object of about `size_bytes`, which hardly compresses.
fn value(size_bytes: usize) -> String {
    let letters = seeded::bytes(size_bytes).into_iter();
    let text: String = letters.map(|byte| char::from(b'a' + byte % 26)).collect();
    format!(r#"{{"kind":1,"text":"{text}"}}"#)
}

impl FullCluster {
    async fn start() -> Self {
        let disks = [(); 3].map(|()| SmallDisk::mount_with(DISK_MIB, ""));
        let cluster = cluster_on(&disks, 3, &[WITH_ETCD]).await;
        // As by default. A follower that misses deletions may have room for a snapshot only in place of its replica.
        cluster.set_max_moves(DEFAULT_MAX_MOVES).await;
        let client = cluster.client().await;
        client.put("kept", "1").await.expect("written");
        Self {
            cluster,
            disks,
            client,
        }
    }

    /// Writes keys with the prefix `old/` until the cluster keeps refusing them.
    async fn fill(&self, put: impl Fn(&Txn, String) -> kvorum::Result<()> + Sync) {
        let mut written = 0;
        let mut written_at = Instant::now();
        eventually_within(3 * TIMEOUT, "the disks stay full", async || {
            loop {
                let put_all = |txn: Txn| {
                    let result = (written..written + KEYS_PER_TXN)
                        .try_for_each(|number| put(&txn, format!("old/{number:07}")));
                    async move { result }
                };
                if let Err(error) = self.client.transact(put_all).await {
                    let stays_full = error.disk_full && written_at.elapsed() > REFUSED_FOR;
                    return require(stays_full, format!("after {written} keys: {error}"));
                }
                written += KEYS_PER_TXN;
                written_at = Instant::now();
            }
        })
        .await;
        println!("{written} keys have filled the disks");
    }

    async fn fill_plainly(&self) {
        self.fill(|txn, key| txn.put(key, value(1980))).await;
    }

    async fn run(&self, arguments: &[&str]) {
        let (code, output) = command(&self.cluster.nodes[0], arguments).await;
        assert_eq!(code, 0, "{arguments:?}: {output}");
    }

    async fn wait_until_deleted(&self) {
        eventually("the keys are deleted", async || {
            let scan = ScanOptions::prefix("old/").keys_only().limit_rows(1);
            let rows = self.client.scan(scan).collect_rows().await;
            require(rows.as_ref().is_ok_and(Vec::is_empty), format!("{rows:?}"))
        })
        .await;
    }

    async fn wait_until_writable(&self, key: &str) {
        let client = self.client.with_deadline(Duration::from_secs(1));
        eventually(&format!("{key} can be written"), async || {
            client.put(key, "1").await.map_err(|error| error.message)
        })
        .await;
    }

    /// Runs a deletion to its end, and checks that all nodes survive it, and that its space can be used again.
    async fn assert_is_freed_by(&self, delete: impl Future<Output = ()>) {
        let began = Instant::now();
        let first_write = async {
            self.wait_until_writable("new").await;
            println!("writable after {:.1?}", began.elapsed());
        };
        let deletion = async {
            delete.await;
            println!("deleted after {:.1?}", began.elapsed());
            for number in 0..20 {
                eventually("the space can be used again", async || {
                    let written = write_mib(&self.client, number, 64 * 1024).await;
                    written.map_err(|error| error.message)
                })
                .await;
            }
        };

        let recovery = async {
            tokio::join!(first_write, deletion);
            self.cluster.assert_equal_replicas().await;
            println!("the replicas are equal after {:.1?}", began.elapsed());
        };

        let mut least_bytes = u64::MAX;
        let measure = async {
            loop {
                let free_bytes = self.disks.iter().map(SmallDisk::free_bytes);
                least_bytes = free_bytes.fold(least_bytes, u64::min);
                sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::select! {
            () = recovery => {}
            () = measure => {}
        }
        println!("at least {} KiB were free", least_bytes >> 10);
        assert!(least_bytes > 1 << 20, "a disk was almost exhausted");

        assert!(self.client.get("kept").await.expect("read").is_some());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_one_range_deletion_frees_three_full_disks() {
    let full = FullCluster::start().await;
    let mut etcd = crate::etcd::connect(&full.cluster.nodes[0].etcd).await;
    full.fill_plainly().await;
    full.assert_is_freed_by(async {
        let options = etcd_client::DeleteOptions::new().with_prefix();
        let response = etcd.delete("old/", Some(options)).await;
        assert!(response.expect("deleted").deleted() > 60_000);
        full.wait_until_deleted().await;
        // The end of the range is locked until all tombstones are written.
        full.wait_until_writable("old/z").await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_the_command_to_delete_a_prefix_frees_three_full_disks() {
    let full = FullCluster::start().await;
    full.fill_plainly().await;
    full.assert_is_freed_by(async {
        full.run(&["delete", "--prefix", "old/", "--yes"]).await;
        full.wait_until_deleted().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_concurrent_deleters_free_three_full_disks() {
    let full = FullCluster::start().await;
    full.fill_plainly().await;
    let client = full.client.with_deadline(Duration::from_secs(120));
    full.assert_is_freed_by(async {
        let deleters = (0..100).map(|part| client.delete_prefix(format!("old/{part:04}")));
        for result in join_all(deleters).await {
            result.expect("deleted");
        }
        full.wait_until_deleted().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_a_node_that_has_missed_deletions_recovers_on_its_full_disk() {
    let mut full = FullCluster::start().await;
    full.fill_plainly().await;
    let client = full.client.with_deadline(Duration::from_secs(120));
    full.cluster.nodes[2].kill();
    // This is more than a disk has room for, so the others purge their logs.
    for prefix in ["old/000", "old/001", "old/002"] {
        client.delete_prefix(prefix).await.expect("deleted");
    }

    full.cluster.nodes[2].start();
    full.assert_is_freed_by(async {
        client.delete_prefix("old/").await.expect("deleted");
    })
    .await;
    let mut logs = full.cluster.nodes.iter().map(Process::log);
    assert!(logs.any(|log| log.contains("sending a snapshot")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_revoking_a_lease_frees_three_full_disks() {
    let full = FullCluster::start().await;
    let lease = full.client.leases().grant(Duration::from_secs(3600)).await;
    let lease = lease.expect("granted").id;
    full.fill(|txn, key| txn.put_with_lease(key, value(1980), lease))
        .await;
    full.assert_is_freed_by(async {
        let client = full.client.with_deadline(Duration::from_secs(120));
        client.leases().revoke(lease).await.expect("revoked");
        full.wait_until_deleted().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_expiry_frees_three_full_disks() {
    let full = FullCluster::start().await;
    let now = full.client.timestamp().await.expect("a timestamp");
    let unix_ms = now.unix_ms() + 75_000;
    let expiry = sleep(Duration::from_secs(75));
    full.fill(|txn, key| txn.put_with_expiry(key, value(1980), Expiry::At { unix_ms }))
        .await;
    expiry.await;
    full.assert_is_freed_by(full.wait_until_deleted()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_dropping_an_index_frees_three_full_disks() {
    let full = FullCluster::start().await;
    let create =
        "index create texts --prefix old/ --kind value --on $.kind --covering $.text --wait";
    full.run(&create.split(' ').collect::<Vec<_>>()).await;
    full.fill(|txn, key| txn.put(key, value(1900))).await;
    full.assert_is_freed_by(full.run(&["index", "drop", "texts", "--wait"]))
        .await;
}
