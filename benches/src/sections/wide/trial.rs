//! One job at one size on a new cluster, and the measurement of its work.

use std::time::Duration;

use kvorum::Client;
use serde::Serialize;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::cpu_clock::CpuClock;
use super::interfaces::Interface;
use super::row::Row;
use super::small_client::{SmallClient, SmallLoad};
use crate::Result;
use crate::options::BenchOptions;
use crate::procfs::own_cpu_time;
use crate::servers::{ServerSetup, Servers};

pub const MEMORY_MIB: u32 = 512;
/// The default keeps fewer changes than the longest row reads.
const CHANGELOG_MIB: u32 = 8192;
/// The deadline of each request. The time limit of a row usually ends earlier.
pub const DEADLINE_S: u64 = 120;

/// The nodes are idle if they use at most a fifth of a core for this time.
const IDLE_TIME: Duration = Duration::from_millis(50);
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Trial {
    pub options: BenchOptions,
    pub interface: Interface,
    /// The number of items that the job must process.
    pub items: u64,
    /// 1 at N, and 10 at 10 N.
    pub scale: u64,
    pub servers: Servers,
    /// Prepares and checks the data, and is the client of [`Interface::Rust`].
    pub client: Client,
    small_load: SmallLoad,
    dir: TempDir,
}

/// The costs of a trial's work.
#[derive(Clone, Copy, Default, Serialize, Debug)]
pub struct Sample {
    pub items: u64,
    pub seconds: f64,
    pub node_cpu_s: f64,
    /// The CPU time of this process, and of the commands that it has run.
    pub client_cpu_s: f64,
    /// The peak of any node since its start.
    pub memory_mib: f64,
    /// The latency of the small client.
    pub p99_us: u64,
    /// The value of [`Reference::Own`](super::row::Reference::Own).
    pub own_ratio: Option<f64>,
}

impl Sample {
    /// Replaces the number of items with one that was counted after the work.
    pub fn counted(self, items: u64) -> Self {
        Self { items, ..self }
    }
}

pub async fn connect(endpoints: &[String]) -> Result<Client> {
    let builder = Client::builder().endpoints(endpoints.iter().cloned());
    Ok(builder
        .deadline(Duration::from_secs(DEADLINE_S))
        .connect()
        .await?)
}

/// Returns the setup of a cluster that has only the ports that the interface needs.
pub fn setup(interface: Interface, nodes: usize, shards: u32) -> ServerSetup {
    ServerSetup {
        environment: vec![
            ("KVORUM_MEMORY_MIB", MEMORY_MIB.to_string()),
            ("KVORUM_CHANGELOG_MIB", CHANGELOG_MIB.to_string()),
        ],
        serves_etcd: interface == Interface::Etcd,
        serves_temporal: interface == Interface::Temporal,
        ..ServerSetup::new(nodes, shards)
    }
}

impl Trial {
    pub async fn start(
        options: &BenchOptions,
        row: &Row,
        interface: Interface,
        items: u64,
        scale: u64,
    ) -> Result<Self> {
        let servers =
            Servers::kvorum(&options.kvorum, setup(interface, row.nodes, row.shards)).await?;
        servers.pause_placement().await?;
        let client = connect(&servers.endpoints).await?;
        row.small_load.prepare(&client).await?;
        Ok(Self {
            options: options.clone(),
            interface,
            items,
            scale,
            servers,
            client,
            small_load: row.small_load,
            dir: tempfile::Builder::new().prefix("kvorum-bench-").tempdir()?,
        })
    }

    /// Returns the path for a file that is deleted after the trial.
    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Runs a command of kvorum, and returns its standard output.
    pub async fn command(&self, arguments: &[&str]) -> Result<String> {
        let deadline = format!("--deadline={DEADLINE_S}s");
        self.servers
            .output_of(&[&[deadline.as_str()], arguments].concat())
            .await
    }

    /// Waits for the background work of the preparation, and then measures `work`, which returns its number of items.
    pub async fn measure(&self, work: impl Future<Output = Result<u64>>) -> Result<Sample> {
        let began = Instant::now();
        while began.elapsed() < IDLE_TIMEOUT {
            let before = CpuClock::read(&self.servers)?;
            sleep(IDLE_TIME).await;
            if CpuClock::read(&self.servers)?.since(&before) <= IDLE_TIME / 5 {
                break;
            }
        }
        self.measure_at_once(work).await
    }

    /// Measures `work` without waiting for idle nodes.
    pub async fn measure_at_once(&self, work: impl Future<Output = Result<u64>>) -> Result<Sample> {
        let small_client =
            SmallClient::start(self.servers.endpoints.clone(), self.small_load).await;
        let nodes_before = CpuClock::read(&self.servers)?;
        let own_before = own_cpu_time()?;
        let began = Instant::now();
        let items = work.await?;
        Ok(Sample {
            items,
            seconds: began.elapsed().as_secs_f64(),
            node_cpu_s: CpuClock::read(&self.servers)?
                .since(&nodes_before)
                .as_secs_f64(),
            client_cpu_s: own_cpu_time()?.saturating_sub(own_before).as_secs_f64(),
            p99_us: small_client.stop().await?,
            memory_mib: self.servers.peak_memory_kib()? as f64 / 1024.0,
            own_ratio: None,
        })
    }
}
