//! The loads that the benchmark puts on a store. Each client starts an operation only after its previous one
//! has ended.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hdrhistogram::Histogram;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;

use crate::data::{key, value};
use crate::loads::ycsb::YcsbWorkload;
use crate::schedule::Arrivals;
use crate::system::{Locking, System};
use crate::{KEYS, Result};

/// The largest latency that a histogram can store. Longer latencies are recorded as this value. Histograms
/// keep three significant digits of each latency.
const MAX_LATENCY_US: u64 = 60 * 1_000_000;
/// The number of clients that together write all keys before the first measurement.
const LOADING_CLIENTS: usize = 256;

/// An operation, and how many clients execute it.
#[derive(Clone, Debug)]
pub struct Load {
    pub operation: BenchOperation,
    pub clients: usize,
    /// The range of key numbers from which clients choose a random one for each operation.
    pub keys: Range<u64>,
    /// The fixed rate of all clients together. If `None`, clients don't wait between operations.
    pub ops_per_s: Option<f64>,
    /// How the operations of a fixed rate are distributed over time.
    pub arrivals: Arrivals,
    /// The name of the clusters' configuration. Empty if the section has only one.
    pub setup: &'static str,
}

impl Load {
    /// Returns a load on all keys, without pauses.
    pub fn new(operation: BenchOperation, clients: usize) -> Self {
        Self {
            operation,
            clients,
            keys: 0..KEYS,
            ops_per_s: None,
            arrivals: Arrivals::Even,
            setup: "",
        }
    }

    /// Returns a name such as `20 ms: put, 64 clients`.
    pub fn name(&self) -> String {
        format!(
            "{}, {}",
            self.operation.name_in(self.setup),
            self.clients_text()
        )
    }

    pub fn clients_text(&self) -> String {
        format!(
            "{} client{}",
            self.clients,
            if self.clients == 1 { "" } else { "s" }
        )
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BenchOperation {
    /// Writes to random keys.
    Put,
    /// Linearizable reads of random keys.
    Get,
    /// Scans of 100 rows from a random key.
    Scan,
    /// Transactions that write two adjacent keys in the same shard.
    TxnOneShard,
    /// Transactions that write one key in each half of the key range. The two keys are in different shards,
    /// unless the cluster has only one shard, which is the default.
    TxnTwoShards,
    /// Transactions that read a key and write it, and are retried after conflicts.
    ReadModifyWrite(Contention),
    /// Transactions that all read the same counter, and write its next value.
    Increment(Locking),
    /// Linearizable reads of random keys in one shard.
    GetOneShard,
    /// Bounded-staleness reads of random keys in one shard.
    BoundedGetOneShard,
    /// The same as `GetOneShard`, for comparison with `GetWithSlowNode`.
    GetAllHealthy,
    /// Linearizable reads of random keys in one shard while one of its followers is slow.
    GetWithSlowNode,
    /// Writes to random keys, while this number of consumers receive them.
    Consume(usize),
    /// Transactions that write a key of their own in one shard, and add to a counter in another shard. All
    /// clients use the same counter.
    SharedCounter,
    /// An import of a file with the command `kvorum import`.
    Import,
    /// Calls `Defragment` of etcd's API. kvorum does nothing, so this shows the highest rate of gRPC calls.
    EmptyCall,
    Ycsb(YcsbWorkload),
    /// TPC-C's New-Order and Payment, equally often.
    Tpcc,
}

/// How many keys the read-modify-write transactions use. Each transaction chooses one of them at random.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Contention {
    /// All keys, so that conflicts are rare.
    Low,
    /// 64 keys, as many as there are clients, so that some transactions conflict.
    Medium,
    /// A single key for all clients, so that conflicts are frequent.
    High,
}

impl Contention {
    pub fn keys(self) -> u64 {
        match self {
            Self::Low => KEYS,
            Self::Medium => 64,
            Self::High => 1,
        }
    }
}

impl BenchOperation {
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Scan => "scan of 100 rows",
            Self::TxnOneShard => "txn of 2 puts, 1 shard",
            Self::TxnTwoShards => "txn of 2 puts, 2 shards",
            Self::ReadModifyWrite(Contention::Low) => "rmw, 10000 keys",
            Self::ReadModifyWrite(Contention::Medium) => "rmw, 64 keys",
            Self::ReadModifyWrite(Contention::High) => "rmw, 1 key",
            Self::GetOneShard => "get, one shard",
            Self::BoundedGetOneShard => "bounded get, one shard",
            Self::GetAllHealthy => "get, one shard, all nodes healthy",
            Self::GetWithSlowNode => "get, one shard, one slow node",
            Self::Consume(1) => "consume puts, 1 consumer",
            Self::Consume(_) => "consume puts, 10 consumers",
            Self::Increment(Locking::Never) => "increment of 1 key, optimistic",
            Self::Increment(Locking::Automatic) => "increment of 1 key, automatic locks",
            Self::Increment(Locking::Explicit) => "increment of 1 key, locking read",
            Self::SharedCounter => "txn with a shared counter, 2 shards",
            Self::Import => "import",
            Self::EmptyCall => "empty call",
            Self::Ycsb(workload) => workload.name(),
            Self::Tpcc => "New-Order and Payment",
        }
    }

    /// Returns the name, preceded by [`Load::setup`].
    pub fn name_in(self, setup: &str) -> String {
        if setup.is_empty() {
            self.name().to_owned()
        } else {
            format!("{setup}: {}", self.name())
        }
    }

    /// Returns whether the benchmark also measures empty calls, for comparison (see [`System::EmptyCalls`]).
    pub fn compares_with_empty_calls(self) -> bool {
        self == Self::Get
    }

    pub fn reads_one_shard(self) -> bool {
        matches!(
            self,
            Self::GetOneShard
                | Self::BoundedGetOneShard
                | Self::GetAllHealthy
                | Self::GetWithSlowNode
        )
    }

    /// Returns whether the results depend on which replicas serve the reads.
    pub fn routes_reads(self) -> bool {
        matches!(self, Self::Get | Self::ReadModifyWrite(_)) || self.reads_one_shard()
    }
}

pub struct Measurement {
    /// The latencies of successful operations, in microseconds.
    pub latencies: Histogram<u64>,
    /// The total number of attempts of all successful operations. It includes the retries after conflicts.
    pub attempts: u64,
    /// The number of reads that each node served. Empty for etcd, which doesn't report this.
    pub served: BTreeMap<u64, u64>,
    /// The successful operations of the slowest client, if the load counts them.
    pub fewest_client_ops: Option<u64>,
    pub errors: u64,
    pub took: Duration,
}

impl Measurement {
    pub fn ops_per_s(&self) -> f64 {
        self.latencies.len() as f64 / self.took.as_secs_f64()
    }
}

/// Returns an empty histogram of latencies in microseconds.
pub fn histogram() -> Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, MAX_LATENCY_US, 3)?)
}

/// Writes a random value to each key.
pub async fn write_all_keys(system: &System) -> Result<()> {
    let next = Arc::new(AtomicU64::new(0));
    let mut writing: JoinSet<Result<()>> = JoinSet::new();
    for client in 0..LOADING_CLIENTS {
        let system = system.clone();
        let next = next.clone();
        writing.spawn(async move {
            let mut random = SmallRng::seed_from_u64(client as u64);
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= KEYS {
                    return Ok(());
                }
                system.put(client, key(number), value(&mut random)).await?;
            }
        });
    }
    while let Some(written) = writing.join_next().await {
        written??;
    }
    Ok(())
}

pub fn new_measurement() -> Result<Measurement> {
    let served = BTreeMap::new();
    let took = Duration::ZERO;
    Ok(Measurement {
        latencies: histogram()?,
        attempts: 0,
        served,
        fewest_client_ops: None,
        errors: 0,
        took,
    })
}
