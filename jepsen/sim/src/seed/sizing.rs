//! Counts the work of each node in a cluster without faults, for `scripts/sim sizing`.
//!
//! The cluster has one shard of user keys for each node, and each of these shards receives the same load.

use std::error::Error;
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use kvorum_client::{ChangeEvent, Client, Since, SubscribeOptions, Txn};
use kvorum_protocol::v1::InitRequest;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_sim_hosts::{Machine, WorldOptions, cpu_time, simulate};
use kvorum_tls::Connector;
use kvorum_types::codec::keyspace;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::sleep;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The tick is also the latency of the network.
const TICK_MS: u64 = 5;
const TIME_LIMIT: Duration = Duration::from_secs(120);
const SECOND: Duration = Duration::from_secs(1);
/// The time in which the shards of a new cluster begin to hibernate.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const WARM_UP_S: u32 = 1;
/// A multiple of the intervals of heartbeats, clock comparisons and the placement driver.
const COUNTED_S: u32 = 2;
const VALUE_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum SizingLoad {
    Idle,
    Puts,
    Gets,
    /// Puts, and one subscriber of all keys.
    Subscriber,
    Transactions,
}

impl SizingLoad {
    /// The gets read the keys of the puts. Transactions are last, because their cleanup would count for the next load.
    const ALL: [Self; 5] = [
        Self::Idle,
        Self::Puts,
        Self::Gets,
        Self::Subscriber,
        Self::Transactions,
    ];
}

/// Simulates all loads with `rate` operations per second for each node, and prints the counts as JSON.
pub fn run(nodes: usize, rate: u32) -> Result<()> {
    if !(3..=100).contains(&nodes) || !(1..=10_000).contains(&rate) {
        return Err(format!(
            "expected 3 to 100 nodes and a rate of 1 to 10000, not {nodes} and {rate}"
        )
        .into());
    }
    let tick = Duration::from_millis(TICK_MS);
    let log = std::env::var("KVORUM_LOG").ok();
    let options = WorldOptions {
        seed: 1,
        tick,
        time_limit: TIME_LIMIT,
        log,
    };
    let world = simulate(options, move || async move {
        count_all(nodes, rate)
            .await
            .map_err(|error| error.to_string())
    });
    if !world.panics.is_empty() {
        return Err(world.panics.join("\n").into());
    }
    let rows = world
        .output
        .ok_or_else(|| format!("the loads have not ended after {TIME_LIMIT:?}"))??;
    let counts = json!({ "rate": rate, "seconds": COUNTED_S, "round_trip_ms": 2 * TICK_MS, "results": rows });
    Ok(serde_json::to_writer(std::io::stdout(), &counts)?)
}

/// Returns one row for each load and node.
async fn count_all(nodes: usize, rate: u32) -> Result<Vec<Value>> {
    let cluster = SizingCluster::start(nodes, rate).await?;
    let mut rows = Vec::new();
    for load in SizingLoad::ALL {
        eprintln!(
            "{nodes} nodes, after {:.0?} of CPU time: {load:?}",
            cpu_time()
        );
        rows.extend(try_join(cluster.apply(load), cluster.count(load)).await?.1);
    }
    Ok(rows)
}

fn address(machine: &Machine) -> String {
    machine.addr(7400)
}

fn prefix(shard: usize) -> String {
    format!("{shard:02}/")
}

struct SizingCluster {
    machines: Vec<Machine>,
    client: Client,
    rate: u32,
}

impl SizingCluster {
    async fn start(nodes: usize, rate: u32) -> Result<Self> {
        let machines: Vec<Machine> = (0..nodes).map(|_| Machine::add()).collect();
        let addresses: Vec<String> = machines.iter().map(address).collect();
        for machine in &machines {
            let mut config = machine.node_config();
            config.join = addresses.clone();
            machine.start_node(config);
        }
        sleep(SECOND).await;
        // A new cluster assigns its leaders to the nodes in turn. Without moves, they stay there.
        let request = InitRequest {
            nodes: addresses.clone(),
            split_keys: (1..nodes).map(|shard| prefix(shard).into()).collect(),
            max_moves: Some(0),
            ..Default::default()
        };
        let endpoint = Connector::endpoint(&addresses[0])?;
        ClusterClient::new(Connector::default().connect(&endpoint).await?)
            .init(request)
            .await?;
        sleep(SETTLE_TIME).await;
        Ok(Self {
            machines,
            client: Client::connect(addresses).await?,
            rate,
        })
    }

    async fn count(&self, load: SizingLoad) -> Result<Vec<Value>> {
        let take_work = || {
            self.machines
                .iter()
                .map(|machine| machine.take_work())
                .collect::<Vec<_>>()
        };
        sleep(SECOND * WARM_UP_S).await;
        take_work();
        sleep(SECOND * COUNTED_S).await;
        let rows = self
            .machines
            .iter()
            .zip(take_work())
            .map(|(machine, work)| self.row(load, machine, json!(work)));
        try_join_all(rows).await
    }

    async fn row(&self, load: SizingLoad, machine: &Machine, work: Value) -> Result<Value> {
        let status = self.client.connection().status(&address(machine)).await?;
        let leaders = status
            .replicas
            .into_iter()
            .filter(|replica| replica.role == "leader");
        let led: Vec<_> = leaders.filter_map(|replica| replica.shard).collect();
        let is_oracle = led.iter().any(|shard| shard.id == 0);
        let user_shards = led
            .iter()
            .filter(|shard| shard.start.starts_with(&[keyspace::USER]))
            .count();
        Ok(json!({
            "nodes": self.machines.len(), "load": load, "node": machine.0,
            "oracle": is_oracle, "leads": user_shards, "work": work,
        }))
    }

    async fn apply(&self, load: SizingLoad) -> Result<()> {
        let mut operations = Vec::new();
        for shard in 0..self.machines.len() {
            for number in 0..self.rate * (WARM_UP_S + COUNTED_S) {
                operations.push(self.execute(load, shard, number));
            }
        }
        if load != SizingLoad::Subscriber {
            return try_join_all(operations).await.map(drop);
        }
        let received = self.receive(
            Since::Timestamp(self.client.timestamp().await?),
            operations.len(),
        );
        try_join(received, try_join_all(operations)).await.map(drop)
    }

    /// Executes an operation at a random moment of the second to which its number belongs.
    async fn execute(&self, load: SizingLoad, shard: usize, number: u32) -> Result<()> {
        sleep(SECOND * (number / self.rate) + SECOND.mul_f64(rand::random())).await;
        let key_in = |target: usize| format!("{}{shard:02}/{number:06}", prefix(target));
        let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rand::random::<u8>()).collect();
        match load {
            SizingLoad::Idle => {}
            SizingLoad::Puts | SizingLoad::Subscriber => {
                self.client.put(key_in(shard), value).await?;
            }
            SizingLoad::Gets => {
                self.client
                    .get(key_in(shard))
                    .await?
                    .ok_or("a key is missing, although it was written")?;
            }
            SizingLoad::Transactions => {
                let shards = self.machines.len();
                let distance: usize = rand::random_range(1..shards);
                let keys = [key_in(shard), key_in((shard + distance) % shards)];
                let write = |txn: Txn| {
                    std::future::ready(keys.iter().try_for_each(|key| txn.put(key, value.clone())))
                };
                self.client.transact(write).await?;
            }
        }
        Ok(())
    }

    async fn receive(&self, since: Since, mut transactions: usize) -> Result<()> {
        let mut changes = self
            .client
            .subscribe(SubscribeOptions::all().since(since))?;
        while transactions > 0 {
            if matches!(changes.recv().await?.event, ChangeEvent::Changes(_)) {
                transactions -= 1;
            }
        }
        Ok(())
    }
}
