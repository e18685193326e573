//! A cluster with much data survives a crash and the loss of a node within its memory limit.
//!
//! `KVORUM_TEST_DATA_MIB` sets the amount of data. The temporary directory needs three times as much space, plus 4 GiB:
//!
//! ```text
//! KVORUM_TEST_DATA_MIB=10240 cargo test --release --test cluster -- --ignored --nocapture large_data
//! ```

use std::time::Instant;

use bytes::Bytes;
use futures::StreamExt;
use kvorum::client::Batch;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChecksumRequest, NodeState, SetNodeState, Shard};
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace;

use crate::incidents::require;
use crate::raw::Memory;
use crate::support::{Cluster, Process, eventually};

const MEMORY_MIB: u64 = 512;
const ENVIRONMENT: [(&str, &str); 2] = [
    ("KVORUM_MEMORY_MIB", "512"),
    ("KVORUM_SNAPSHOT_MIB_PER_S", "4096"),
];
const DEFAULT_DATA_MIB: usize = 192;
const SHARD_MIB: usize = 256;
/// The documented size of a node's Raft log.
const MAX_LOG_MIB: u64 = 384;
const VALUE_BYTES: usize = 32 * 1024;
/// A batch has one mebibyte.
const BATCH_ROWS: usize = (1 << 20) / VALUE_BYTES;
const CONCURRENT_CALLS: usize = 8;

/// Rows in ascending order that fill all shards evenly, and can't be compressed.
struct DataSet {
    batches: usize,
    prefixes: Vec<Vec<u8>>,
    random: Bytes,
}

impl DataSet {
    fn new(batches: usize, shards: &[Shard]) -> Self {
        let starts = shards
            .iter()
            .filter_map(|shard| shard.start.strip_prefix(&[keyspace::USER]));
        let mut prefixes: Vec<Vec<u8>> = starts.map(<[u8]>::to_vec).chain([Vec::new()]).collect();
        prefixes.sort();
        prefixes.dedup();
        let mut random = vec![0_u8; (1 << 20) + batches];
        seeded::fill(random.as_mut_slice());
        Self {
            batches,
            prefixes,
            random: random.into(),
        }
    }

    fn row(&self, batch: usize, row: usize) -> (Vec<u8>, Bytes) {
        let mut key = self.prefixes[batch * self.prefixes.len() / self.batches].clone();
        key.extend_from_slice(format!("\0{batch:08}/{row:02}").as_bytes());
        let start = batch + row * VALUE_BYTES;
        (key, self.random.slice(start..start + VALUE_BYTES))
    }

    async fn write(&self, cluster: &Cluster) {
        let client = &cluster.client().await;
        let write = |batch| async move {
            let rows = (0..BATCH_ROWS).map(|row| self.row(batch, row));
            let puts = rows.fold(Batch::new(), |puts, (key, value)| puts.then_put(key, value));
            client.batch(puts).await.expect("written");
        };
        futures::stream::iter(0..self.batches)
            .for_each_concurrent(CONCURRENT_CALLS, write)
            .await;
    }

    /// Reads one row of each batch.
    async fn check(&self, cluster: &Cluster) {
        let client = &cluster.client().await;
        let check = |batch: usize| async move {
            let (key, value) = self.row(batch, batch % BATCH_ROWS);
            let found = client.get(key).await.expect("read");
            assert!(
                found.is_some_and(|found| found.value == value),
                "batch {batch} is missing or wrong"
            );
        };
        futures::stream::iter(0..self.batches)
            .for_each_concurrent(CONCURRENT_CALLS, check)
            .await;
    }
}

struct StepReport {
    began: Instant,
    peak_mib: u64,
}

impl StepReport {
    /// Prints the duration of a step, and the peak memory of each node since its start.
    fn finish(&mut self, step: &str, cluster: &Cluster) {
        let peaks_mib: Vec<_> = cluster
            .nodes
            .iter()
            .map(|node| Memory::of(node).peak_mib)
            .collect();
        let logs_mib: Vec<_> = cluster.nodes.iter().map(log_mib).collect();
        println!(
            "{step}: {:.1?}, peak memory {peaks_mib:?} MiB, logs {logs_mib:?} MiB",
            self.began.elapsed()
        );
        *self = Self {
            began: Instant::now(),
            peak_mib: peaks_mib.into_iter().fold(self.peak_mib, u64::max),
        };
    }
}

fn log_mib(node: &Process) -> u64 {
    let files = std::fs::read_dir(node.data.join("log")).expect("a directory");
    files
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()))
        .sum::<u64>()
        >> 20
}

async fn shards_of(node: &Process) -> Vec<Shard> {
    let status = eventually("the node replies", async || {
        node.status().await.map_err(|error| error.message)
    })
    .await;
    status
        .replicas
        .into_iter()
        .filter_map(|replica| replica.shard)
        .collect()
}

/// Destroys the third node, and waits until a new one has all replicas.
async fn replace_node(cluster: &mut Cluster) {
    cluster.kill(2);
    std::fs::remove_dir_all(&cluster.nodes.remove(2).data).expect("deleted");
    // The new node becomes ready only when it has replaced the missing replicas.
    cluster.start_new_node(&ENVIRONMENT);
    eventually("the node is declared lost", async || {
        let lost = SetNodeState {
            node: 3,
            state: NodeState::Lost.into(),
        };
        cluster
            .change(What::NodeState(lost), false)
            .await
            .map_err(|error| error.message)
    })
    .await;
    cluster.set_max_moves(4).await;
    // Each replica has its own time limit.
    for count in 1..=shards_of(&cluster.nodes[0]).await.len() {
        eventually("the new node receives another replica", async || {
            let received = shards_of(&cluster.nodes[2]).await.len();
            require(received >= count, format!("it has {received}"))
        })
        .await;
    }
    cluster
        .wait_placement("the lost node is removed", |nodes| nodes.len() == 3)
        .await;
    cluster.wait_serving().await;
}

/// Returns the number and the checksum of the rows of a replica.
async fn stored_rows(node: &Process, shard: u64) -> Result<(u64, u64), String> {
    let mut service = node.service().await.map_err(|error| error.message)?;
    let reply = service
        .checksum(ChecksumRequest {
            shard: Some(shard),
            compare: false,
        })
        .await
        .map_err(|status| status.to_string())?;
    let replica = reply
        .into_inner()
        .replicas
        .pop()
        .ok_or("the node has no replica")?;
    Ok((replica.rows, replica.rows_checksum))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_large_cluster_restarts_and_rebuilds_a_node_within_its_memory() {
    let data_mib = std::env::var("KVORUM_TEST_DATA_MIB")
        .map_or(DEFAULT_DATA_MIB, |mib| mib.parse().expect("a number"));
    let shards = u32::try_from(data_mib.div_ceil(SHARD_MIB).max(3)).expect("a number of shards");
    let mut cluster = Cluster::start_exclusive(3, shards, &ENVIRONMENT).await;
    let data = DataSet::new(data_mib, &shards_of(&cluster.nodes[0]).await);
    let mut report = StepReport {
        began: Instant::now(),
        peak_mib: 0,
    };

    data.write(&cluster).await;
    eventually("the logs are purged", async || {
        let largest_mib = cluster.nodes.iter().map(log_mib).fold(0, u64::max);
        require(
            largest_mib <= MAX_LOG_MIB,
            format!("one has {largest_mib} MiB"),
        )
    })
    .await;
    report.finish(&format!("write {data_mib} MiB"), &cluster);

    cluster.nodes.iter_mut().for_each(Process::kill);
    cluster
        .nodes
        .iter_mut()
        .for_each(|node| node.start_with(&ENVIRONMENT));
    cluster.wait_serving().await;
    report.finish("kill and restart all nodes", &cluster);

    replace_node(&mut cluster).await;
    report.finish("lose and rebuild a node", &cluster);

    data.check(&cluster).await;
    for shard in shards_of(&cluster.nodes[0]).await {
        eventually("the new node has the same rows", async || {
            let (old, new) = tokio::join!(
                stored_rows(&cluster.nodes[0], shard.id),
                stored_rows(&cluster.nodes[2], shard.id)
            );
            require(old? == new?, format!("shard {} differs", shard.id))
        })
        .await;
    }
    report.finish("verify the data", &cluster);
    // A failing test would keep the data.
    drop(cluster);
    assert!(
        report.peak_mib <= MEMORY_MIB,
        "a node has used {} MiB",
        report.peak_mib
    );
}
