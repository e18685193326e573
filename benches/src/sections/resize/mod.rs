//! The section `resize`: a cluster with much data grows from three nodes to six, loses one, and shrinks to three.

mod layout;
mod rows;

use std::time::Duration;

use kvorum::Client;
use tokio::time::{Instant, sleep, timeout};

use crate::Result;
use crate::load::{self, BenchOperation, Load};
use crate::metrics::{
    CLIENTS, FAILED_WRITES, GROWN, IMBALANCE_PERCENT, LOST_ROWS, MEMORY_MIB, MOST_LED, NEW,
    RESENT_PERCENT, RESIZE_MEMORY_MIB,
};
use crate::options::BenchOptions;
use crate::options::BenchSection::Resize;
use crate::report::Results;
use crate::sections::compare::ComparedCluster;
use crate::sections::growth::wait_until_idle;
use crate::sections::scale::measure_costs;
use crate::servers::{ServerSetup, Servers};
use layout::ClusterLayout;
use rows::{ExpectedRow, SteadyWriters};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COPY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The placement driver can have no next step for 30 seconds, before it merges new shards or balances leaders.
const QUIET_TIME: Duration = Duration::from_secs(35);
const COMMAND_ATTEMPTS: u32 = 10;

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let puts = options
        .select(Resize, GROWN, [(BenchOperation::Put, CLIENTS)])
        .pop();
    let resizes = options.selects(Resize, "changes of nodes");
    if puts.is_none() && !resizes {
        return Ok(());
    }
    let Some(mib) = options.grown_mib else {
        return Ok(());
    };
    let environment = vec![
        ("KVORUM_MEMORY_MIB", RESIZE_MEMORY_MIB.to_string()),
        // With any amount of data, a copy must last long enough to be interrupted.
        ("KVORUM_SNAPSHOT_MIB_PER_S", (mib / 8).to_string()),
    ];
    let setup = ServerSetup {
        environment,
        ..ServerSetup::new(3, 1)
    };
    let cluster = ComparedCluster::kvorum("kvorum", &options.kvorum, setup.clone()).await?;
    let client = Client::connect(cluster.servers.endpoints.iter().cloned()).await?;
    let mut run = ResizeRun {
        cluster,
        results,
        step_timeout: Duration::from_secs(180 + mib / 4),
    };
    let began = Instant::now();
    let rows = rows::load(&client, mib).await?;
    run.record("data, MiB", mib as f64);
    run.record("time to load the data, s", began.elapsed().as_secs_f64());
    if let Some(puts) = puts {
        run.compare_puts(puts, setup, options).await?;
    }
    if resizes {
        run.resize_under_writes(&client, rows).await?;
    }
    Ok(())
}

struct ResizeRun<'a> {
    cluster: ComparedCluster,
    results: &'a mut Results,
    step_timeout: Duration,
}

impl ResizeRun<'_> {
    fn record(&mut self, name: &'static str, value: f64) {
        eprintln!("{name}: {value:.1}");
        self.results.add_metric(name, value);
    }

    /// Measures puts in this cluster and in a new one, in turns.
    async fn compare_puts(
        &mut self,
        puts: Load,
        setup: ServerSetup,
        options: &BenchOptions,
    ) -> Result<()> {
        let shards = self.settle("settling").await?.shards.len();
        self.record("shards after loading", shards as f64);
        let new = ComparedCluster::kvorum("kvorum", &options.kvorum, setup).await?;
        let turns = [
            (
                &new,
                Load {
                    setup: NEW,
                    ..puts.clone()
                },
            ),
            (&self.cluster, puts),
        ];
        for (cluster, _) in &turns {
            cluster.servers.pause_placement().await?;
            load::write_all_keys(&cluster.system).await?;
            wait_until_idle(&cluster.servers).await?;
        }
        for round in 1..=options.rounds() {
            for (cluster, load) in &turns {
                eprintln!("round {round} of {}: {}", options.rounds(), load.name());
                self.results.add(
                    cluster.row(load),
                    measure_costs(cluster, load, options).await?,
                )?;
            }
        }
        Ok(())
    }

    async fn resize_under_writes(
        &mut self,
        client: &Client,
        mut rows: Vec<ExpectedRow>,
    ) -> Result<()> {
        let writers = SteadyWriters::start(client);
        let layout = self.grow().await?;
        // Nothing repeats a move that has failed, but the later steps don't depend on it.
        let limit = self.step_timeout / 4;
        let copied: Result<()> = timeout(limit, self.interrupt_copy(&layout))
            .await
            .unwrap_or_else(|_| {
                Err(format!("a replica has not moved twice within {limit:?}").into())
            });
        if let Err(error) = &copied {
            eprintln!("continuing after an error: {error}");
            self.resume_placement().await?;
        }
        self.lose_node().await?;
        self.shrink().await?;
        let (written, failures) = writers.stop().await;
        self.record("rows written during the changes", written.len() as f64);
        self.record(FAILED_WRITES, failures as f64);
        rows.extend(written);
        let lost = rows::count_lost(client, &rows).await?;
        self.record(LOST_ROWS, lost as f64);
        let peak_kib = self.cluster.servers.peak_memory_kib()?;
        self.record(MEMORY_MIB, peak_kib as f64 / 1024.0);
        if lost > 0 {
            return Err(format!(
                "{lost} of {} acknowledged rows are missing or wrong",
                rows.len()
            )
            .into());
        }
        copied
    }

    async fn grow(&mut self) -> Result<ClusterLayout> {
        let began = Instant::now();
        // Otherwise, the placement driver would begin to balance the data for four nodes.
        self.command("settings --max-moves 0").await?;
        for _ in 0..3 {
            self.cluster.servers.add_node().await?;
        }
        self.resume_placement().await?;
        let layout = self.settle("growing").await?;
        self.record(
            "time to grow to six nodes, s",
            began.elapsed().as_secs_f64(),
        );
        self.record_balance(&layout, IMBALANCE_PERCENT[0], MOST_LED[0]);
        Ok(layout)
    }

    /// Moves a replica twice, and kills the second receiver halfway. The first move shows how many bytes a copy needs.
    async fn interrupt_copy(&mut self, layout: &ClusterLayout) -> Result<()> {
        self.command("settings --max-moves 0").await?;
        let average_bytes = layout
            .shards
            .iter()
            .map(|shard| shard.size_bytes)
            .sum::<u64>()
            / layout.shards.len().max(1) as u64;
        let large = layout
            .shards
            .iter()
            .filter(|shard| shard.size_bytes >= average_bytes);
        let shard = large
            .min_by_key(|shard| shard.size_bytes)
            .ok_or("the cluster has no shard")?;
        let follower = shard
            .replicas
            .iter()
            .copied()
            .find(|node| Some(*node) != shard.leader);
        let mut others = layout
            .nodes
            .iter()
            .map(|node| node.id)
            .filter(|node| !shard.replicas.contains(node));
        let (Some(follower), Some(first), Some(second)) = (follower, others.next(), others.next())
        else {
            return Err(format!(
                "shard {} has unexpected replicas: {:?}",
                shard.id, shard.replicas
            )
            .into());
        };
        let needed = self.move_replica(shard.id, follower, first, None).await?;
        self.record("size of a copy, MiB", (needed >> 20) as f64);
        let sent = self
            .move_replica(shard.id, first, second, Some(needed))
            .await?;
        self.record(
            RESENT_PERCENT,
            100.0 * sent.saturating_sub(needed) as f64 / needed as f64,
        );
        Ok(())
    }

    /// Returns the bytes that were sent. With the size of the copy, restarts the receiver after half of it.
    async fn move_replica(
        &mut self,
        id: u64,
        from: u64,
        to: u64,
        size_bytes: Option<u64>,
    ) -> Result<u64> {
        let before = sent_bytes(&self.cluster.servers, to).await?;
        self.command(&format!("move {id} --from {from} --to {to} --no-wait"))
            .await?;
        if let Some(size_bytes) = size_bytes {
            let began = Instant::now();
            let mut sent = 0;
            while sent < size_bytes / 2 {
                self.check_step("copying", began)?;
                sleep(COPY_POLL_INTERVAL).await;
                sent = sent_bytes(&self.cluster.servers, to).await? - before;
            }
            self.cluster.servers.restart_node(to).await?;
            self.record(
                "share of the copy that was sent before the interruption, %",
                100.0 * sent as f64 / size_bytes as f64,
            );
        }
        self.wait_until("copying", |layout| {
            layout
                .shards
                .iter()
                .any(|shard| shard.id == id && shard.replicas.contains(&to) && !shard.changing)
        })
        .await?;
        Ok(sent_bytes(&self.cluster.servers, to).await? - before)
    }

    /// Destroys the leader of the largest shard, and waits until its replicas have been replaced.
    async fn lose_node(&mut self) -> Result<()> {
        let layout = self.wait_until("settling", ClusterLayout::is_quiet).await?;
        let largest = layout.shards.iter().max_by_key(|shard| shard.size_bytes);
        let lost = largest
            .and_then(|shard| shard.leader)
            .ok_or("the largest shard has no leader")?;
        let began = Instant::now();
        self.cluster.servers.destroy_node(lost)?;
        self.wait_until("losing a node", |layout| {
            layout
                .nodes
                .iter()
                .any(|node| node.id == lost && node.down_ms.is_some())
        })
        .await?;
        self.command(&format!("mark-lost {lost}")).await?;
        self.resume_placement().await?;
        self.wait_until("repairing", |layout| layout.nodes.len() == 5)
            .await?;
        self.record(
            "time to replace the replicas of a lost node, s",
            began.elapsed().as_secs_f64(),
        );
        Ok(())
    }

    async fn shrink(&mut self) -> Result<()> {
        let began = Instant::now();
        let leaving = self.cluster.servers.ids[3..].to_vec();
        for node in &leaving {
            self.command(&format!("decommission {node} --no-wait"))
                .await?;
        }
        self.wait_until("shrinking", |layout| layout.nodes.len() == 3)
            .await?;
        for node in leaving {
            self.cluster.servers.destroy_node(node)?;
        }
        let layout = self.settle("settling").await?;
        self.record(
            "time to shrink to three nodes, s",
            began.elapsed().as_secs_f64(),
        );
        self.record_balance(&layout, IMBALANCE_PERCENT[1], MOST_LED[1]);
        Ok(())
    }

    fn record_balance(
        &mut self,
        layout: &ClusterLayout,
        imbalance: &'static str,
        most_led: &'static str,
    ) {
        self.record(imbalance, layout.imbalance_percent());
        self.record(
            most_led,
            f64::from(
                layout
                    .nodes
                    .iter()
                    .map(|node| node.leaders)
                    .max()
                    .unwrap_or(0),
            ),
        );
    }

    async fn resume_placement(&self) -> Result<()> {
        self.command("settings --max-moves 4").await
    }

    /// Runs a subcommand of `kvorum cluster`. Repeats it after an error, because a leader may be changing.
    async fn command(&self, line: &str) -> Result<()> {
        eprintln!("kvorum cluster {line}");
        let line = format!("cluster {line} --deadline 60s");
        let arguments: Vec<&str> = line.split(' ').collect();
        for _ in 1..COMMAND_ATTEMPTS {
            match self.cluster.servers.command(&arguments).await {
                Ok(()) => return Ok(()),
                Err(error) => eprintln!("retrying: {error}"),
            }
            sleep(POLL_INTERVAL).await;
        }
        self.cluster.servers.command(&arguments).await
    }

    /// Waits until the placement driver has nothing left to do.
    async fn settle(&mut self, activity: &str) -> Result<ClusterLayout> {
        let mut changed = Instant::now();
        let mut previous = Vec::<(u64, Option<u64>)>::new();
        self.wait_until(activity, |layout| {
            let leaders: Vec<(u64, Option<u64>)> = layout
                .shards
                .iter()
                .map(|shard| (shard.id, shard.leader))
                .collect();
            if !layout.is_quiet() || leaders != previous {
                (changed, previous) = (Instant::now(), leaders);
            }
            changed.elapsed() >= QUIET_TIME
        })
        .await
    }

    async fn wait_until(
        &mut self,
        activity: &str,
        mut is_done: impl FnMut(&ClusterLayout) -> bool,
    ) -> Result<ClusterLayout> {
        let began = Instant::now();
        let mut next_line = Instant::now();
        loop {
            self.check_step(activity, began)?;
            let layout = ClusterLayout::read(&self.cluster.servers).await?;
            if next_line <= Instant::now() {
                next_line = Instant::now() + PROGRESS_INTERVAL;
                eprintln!("{activity}, {} s: {layout}", began.elapsed().as_secs());
            }
            if is_done(&layout) {
                return Ok(layout);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if a step takes too long, or if a node has exited.
    fn check_step(&mut self, activity: &str, began: Instant) -> Result<()> {
        if began.elapsed() > self.step_timeout {
            return Err(format!(
                "the cluster is still {activity} after {:?}",
                self.step_timeout
            )
            .into());
        }
        self.cluster.servers.check_running()
    }
}

/// Returns the bytes that all nodes have sent in snapshots. It omits the receiver, whose counter a restart resets.
async fn sent_bytes(servers: &Servers, receiver: u64) -> Result<u64> {
    const METRIC: &str = "kvorum_snapshot_sent_bytes_total";
    let mut total = 0;
    for at in (0..servers.ids.len()).filter(|at| servers.ids[*at] != receiver) {
        let [sent] = servers.metrics(at, [METRIC]).await?;
        total += sent.ok_or_else(|| format!("a node has no metric {METRIC}"))?;
    }
    Ok(total)
}
