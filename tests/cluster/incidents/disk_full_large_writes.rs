//! No accepted request may fill a disk completely, whatever its size, and however many arrive together. These tests need
//! root.

use std::time::Duration;

use futures::future::join_all;
use kvorum::Client;
use kvorum::client::{Batch, Bytes, ScanOptions, Txn};
use kvorum::types::KeyRange;
use kvorum_health::ProblemKind;

use super::disk_full::{SmallDisk, random_mib, write_mib};
use super::{command, require, wait_for_problem};
use crate::support::{Cluster, eventually};

/// The deletion of such a value copies it to the log and to the history.
const VALUE_BYTES: usize = 2048;
const KEYS_PER_MIB: usize = (1 << 20) / VALUE_BYTES;
const DATA_MIB: usize = 40;

/// Starts a single node with small values under `old/`, whose disk is full.
async fn start_full_node(disk: &SmallDisk) -> Cluster {
    let cluster = disk.cluster(1).await;
    let client = cluster.client().await;
    for number in 0..DATA_MIB as u64 {
        write_mib(&client, number, VALUE_BYTES)
            .await
            .expect("written");
    }

    // Let the node shrink its log first, because that frees space.
    disk.fill_beside_reserve(52);
    eventually("the node shrinks its log", async || disk.check_short_log()).await;
    disk.fill_beside_reserve(32);
    wait_for_problem(&cluster.nodes[0], ProblemKind::DiskFull).await;
    cluster
}

/// Returns the keys of the first `mib` mebibytes of values.
fn old_keys(mib: usize) -> Vec<String> {
    let key = |position| {
        format!(
            "old/{:03}/{}",
            position / KEYS_PER_MIB,
            position % KEYS_PER_MIB
        )
    };
    (0..mib * KEYS_PER_MIB).map(key).collect()
}

async fn delete_in_transaction(client: &Client, keys: &[String]) -> kvorum::Result<()> {
    let delete_all = |txn: Txn| {
        let deleted = keys.iter().try_for_each(|key| txn.delete(key));
        async move { deleted }
    };
    client.transact(delete_all).await.map(drop)
}

async fn count_keys(client: &Client, prefix: &str) -> usize {
    let scan = client.scan(ScanOptions::prefix(prefix).keys_only());
    scan.collect_rows().await.expect("scanned").len()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test --all"]
async fn as_root_a_deletion_that_is_larger_than_the_free_space_is_refused() {
    let disk = SmallDisk::mount();
    let mut cluster = start_full_node(&disk).await;
    let client = cluster.client().await;
    let keys = old_keys(19);

    let batch = keys.iter().fold(Batch::new(), Batch::then_delete);
    let error = client.batch(batch).await.expect_err("it doesn't fit");
    assert!(error.disk_full, "{error}");
    assert!(error.message.contains("fewer keys"), "{error}");

    let error = delete_in_transaction(&client, &keys)
        .await
        .expect_err("it doesn't fit");
    assert!(error.disk_full, "{error}");

    // The refused rows are gone from the leader's memory too, and are not applied at a restart.
    assert!(client.delete(&keys[0]).await.expect("deleted").existed);
    cluster.kill(0);
    cluster.restart(0);
    wait_for_problem(&cluster.nodes[0], ProblemKind::DiskFull).await;
    assert_eq!(
        count_keys(&client, "old/").await,
        DATA_MIB * KEYS_PER_MIB - 1
    );
}

/// The locks of a deletion are small. The old values are copied only when the transaction is already committed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test --all"]
async fn as_root_a_committed_deletion_over_two_shards_frees_its_own_space() {
    let disk = SmallDisk::mount();
    let cluster = start_full_node(&disk).await;
    let client = cluster.client().await;
    let (code, output) = command(
        &cluster.nodes[0],
        &["cluster", "split", "0", "--at", "old/"],
    )
    .await;
    assert_eq!(code, 0, "{output}");

    let mut keys = old_keys(19);
    keys.push("another-shard".to_owned());
    delete_in_transaction(&client, &keys)
        .await
        .expect("committed");

    // Locks are released in the order of their keys, and a write waits for its lock.
    let last = keys.iter().max().expect("a key");
    eventually("all locks are released", async || {
        let written = client.put(last, "new").await;
        require(written.is_ok(), format!("{written:?}"))
    })
    .await;
    assert_eq!(
        count_keys(&client, "old/").await,
        (DATA_MIB - 19) * KEYS_PER_MIB + 1
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow, and needs root: run scripts/test --full"]
async fn slow_as_root_concurrent_deletions_free_a_full_disk() {
    let disk = SmallDisk::mount();
    let cluster = start_full_node(&disk).await;
    let client = cluster
        .client()
        .await
        .with_deadline(Duration::from_secs(300));

    // Each of the 20 prefixes has a batch of 1,000 keys, and a smaller one.
    let deletions = (0..DATA_MIB).step_by(2).map(|first| {
        let start = format!("old/{first:03}");
        let end = format!("old/{:03}", first + 2);
        client.delete_range(KeyRange::new(start, Some(end.into())), |_| ())
    });
    let mut deleted = 0;
    for result in join_all(deletions).await {
        deleted += result.expect("deleted").value as usize;
    }
    assert_eq!(deleted, DATA_MIB * KEYS_PER_MIB);

    eventually("the disk accepts writes again", async || {
        let written = client.put("new", "1").await;
        require(written.is_ok(), format!("{written:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test --all"]
async fn as_root_concurrent_large_writes_never_exceed_a_disk_that_was_not_full_before() {
    const VALUES_PER_BATCH: usize = 15;
    let disk = SmallDisk::mount();
    let cluster = disk.cluster(1).await;
    let client = cluster.client().await;
    disk.fill_beside_reserve(42);

    // Each batch needs 30 MiB in the log and in the store.
    let value = Bytes::from(random_mib());
    let writes = (0..3).map(|writer| {
        let put = |batch: Batch, at| batch.then_put(format!("new/{writer}/{at}"), value.clone());
        client.batch((0..VALUES_PER_BATCH).fold(Batch::new(), put))
    });
    for result in join_all(writes).await {
        let error = result.expect_err("it doesn't fit");
        assert!(error.disk_full, "{error}");
    }

    // The refusals don't affect smaller writes.
    write_mib(&client, 0, VALUE_BYTES).await.expect("written");
    assert_eq!(count_keys(&client, "new/").await, 0);
}
