//! Counts the work of each kind of operation, and compares it with the table in docs/reference/costs.md.

use std::alloc::System;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kvorum_client::{Client, Txn};
use kvorum_sim_hosts::{DiskBehavior, LinkBehavior, Machine};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::limits::LOCK_TTL_MS;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run_with_tick};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const DOCUMENT: &str = "../../docs/reference/costs.md";
const TABLE_BEGIN: &str = "| Shards | Operation |";
/// How far a count may be from the table. Any change of the code also changes the schedule of the simulation.
const TOLERANCE: f64 = 0.1;
const TOLERANCE_OF_SMALL_COUNTS: f64 = 0.05;

/// The load is that of `kvorum bench txn`.
const CLIENTS: u64 = 256;
const LONE_OPERATIONS: u64 = 100;
const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;
/// The round trip of each link while round trips are counted. It is much longer than everything else in a request.
const ROUND_TRIP: Duration = Duration::from_millis(80);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Load {
    Put,
    Get,
    TwoPuts,
    Transfer,
    TransferWithTwoGets,
    ReadTen,
    LockTen,
}

impl Load {
    fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::TwoPuts => "write two keys",
            Self::Transfer => "transfer with `get_many`",
            Self::TransferWithTwoGets => "transfer with two `get`s",
            Self::ReadTen => "read ten keys",
            Self::LockTen => "lock and write ten keys of one shard",
        }
    }

    /// The counts include the background work until the last lock is released. A longer load dilutes it, but makes the
    /// test slower.
    fn operations_per_client(self) -> u64 {
        if self == Self::TwoPuts { 24 } else { 4 }
    }

    fn round_trip_samples(self) -> usize {
        let is_transfer = matches!(self, Self::Transfer | Self::TransferWithTwoGets);
        if is_transfer { 9 } else { 3 }
    }

    /// Returns the numbers of the keys of one operation. With three shards, two keys are in different ones.
    fn choose_keys(self, random: &mut SmallRng) -> Vec<u64> {
        match self {
            Self::Put | Self::Get => vec![random.random_range(0..KEYS)],
            Self::TwoPuts | Self::Transfer | Self::TransferWithTwoGets => {
                let first = random.random_range(0..KEYS / 2);
                vec![first, first + KEYS / 2]
            }
            Self::ReadTen => (random.random_range(0..KEYS / 10)..KEYS)
                .step_by(KEYS as usize / 10)
                .collect(),
            Self::LockTen => (random.random_range(0..KEYS / 10) * 10..)
                .take(10)
                .collect(),
        }
    }

    async fn execute(self, client: &Client, keys: &[String], random: &mut SmallRng) {
        // Compression must not make the values smaller.
        let values: Vec<Bytes> = keys.iter().map(|_| random_value(random)).collect();
        let result = match self {
            Self::Put => client.put(&keys[0], values[0].clone()).await.map(drop),
            Self::Get => client.get(&keys[0]).await.map(drop),
            Self::ReadTen => client
                .read_only(async |txn| txn.get_many(keys).await)
                .await
                .map(drop),
            _ => client
                .transact(async |txn| self.attempt(&txn, keys, &values).await)
                .await
                .map(drop),
        };
        result.expect("the operation succeeds");
    }

    async fn attempt(
        self,
        txn: &Txn,
        keys: &[String],
        values: &[Bytes],
    ) -> kvorum_client::Result<()> {
        match self {
            Self::Transfer => drop(txn.get_many(keys).await?),
            Self::LockTen => drop(txn.get_many_for_update(keys).await?),
            Self::TransferWithTwoGets => {
                txn.get(&keys[0]).await?;
                txn.get(&keys[1]).await?;
            }
            _ => {}
        }
        keys.iter()
            .zip(values)
            .try_for_each(|(key, value)| txn.put(key, value.clone()))
    }
}

fn random_value(random: &mut SmallRng) -> Bytes {
    let mut value = vec![0; VALUE_BYTES];
    random.fill_bytes(&mut value);
    value.into()
}

/// The work of one operation.
#[derive(Clone, Copy, Default, Debug)]
struct Costs {
    round_trips: f64,
    calls: f64,
    vote_queries: f64,
    commands: f64,
    timestamps: f64,
    tasks: f64,
    rows_read: f64,
    rows_written: f64,
    allocations: f64,
    sent_bytes: f64,
    lone: LoneCosts,
}

/// The work of one operation whose client is alone, so that nothing is batched.
#[derive(Clone, Copy, Default, Debug)]
struct LoneCosts {
    messages: f64,
    wake_ups: f64,
    syncs: f64,
    allocations: f64,
}

impl Costs {
    /// Returns each count with its number of decimals.
    fn columns(self) -> [(f64, usize); 14] {
        [
            (self.round_trips, 0),
            (self.calls, 2),
            (self.vote_queries, 2),
            (self.commands, 2),
            (self.timestamps, 2),
            (self.tasks, 2),
            (self.rows_read, 1),
            (self.rows_written, 1),
            (self.allocations, 0),
            (self.sent_bytes, 0),
            (self.lone.messages, 1),
            (self.lone.wake_ups, 0),
            (self.lone.syncs, 1),
            (self.lone.allocations, 0),
        ]
    }
}

/// Returns the number of tasks that this process has spawned, including those of libraries.
async fn spawned_tasks() -> u64 {
    let task = tokio::spawn(async {});
    let number = task
        .id()
        .to_string()
        .parse()
        .expect("Tokio numbers its tasks");
    task.await.expect("ends");
    number
}

struct CostCluster {
    scenario: Scenario,
    client: Client,
    shards: u64,
    /// The first character of each third of the keys.
    prefixes: Vec<char>,
}

impl CostCluster {
    /// Starts three nodes with all keys. With three shards, each node leads one of them.
    async fn start(shards: u64) -> Self {
        // The driver balances the leaders of all shards, including internal ones. So create enough shards to choose from.
        let names = if shards == 1 {
            Vec::new()
        } else {
            Vec::from_iter('b'..='m')
        };
        let split_keys = names.iter().map(|name| name.to_string().into()).collect();
        let scenario = Scenario::start_with_limit(3, split_keys, 4096).await;
        let mut by_leader = BTreeMap::new();
        while shards > 1 && by_leader.len() < 3 {
            sleep(5 * SECOND).await;
            by_leader.clear();
            for name in &names {
                let leaders =
                    scenario.nodes_with_role(&user_key(name.to_string().as_bytes()), "leader");
                by_leader.extend(leaders.into_iter().map(|leader| (leader, *name)));
            }
        }
        let mut prefixes = if shards == 1 {
            vec!['a'; 3]
        } else {
            by_leader.into_values().collect()
        };
        prefixes.sort_unstable();
        scenario.pause_placement().await;

        let client = scenario.client().await.with_deadline(60 * SECOND);
        let cluster = Self {
            scenario,
            client,
            shards,
            prefixes,
        };
        let mut random = SmallRng::seed_from_u64(0);
        for first in (0..KEYS).step_by(1000) {
            let keys = cluster.keys((first..first + 1000).collect());
            Load::TwoPuts
                .execute(&cluster.client, &keys, &mut random)
                .await;
        }
        // The nodes have suspected each other at their start, and recover locks early for a while after that.
        sleep(Duration::from_millis(LOCK_TTL_MS)).await;
        // The first scan of a leader that finds records treats them as inherited. This happens only once in a term.
        let began = Instant::now();
        while began.elapsed() < SECOND {
            let keys = cluster.keys(Load::TwoPuts.choose_keys(&mut random));
            Load::TwoPuts
                .execute(&cluster.client, &keys, &mut random)
                .await;
        }
        cluster
    }

    fn keys(&self, numbers: Vec<u64>) -> Vec<String> {
        // The boundaries are multiples of ten, so that the keys of `LockTen` are in one shard.
        let prefix = |number: u64| self.prefixes[(number / 3330).min(2) as usize];
        numbers
            .into_iter()
            .map(|number| format!("{}/{number:016}", prefix(number)))
            .collect()
    }

    fn machines(&self) -> impl Iterator<Item = Machine> + Clone {
        self.scenario
            .machines
            .iter()
            .copied()
            .chain([Machine::CONTROLLER])
    }

    fn set_latency(&self, latency: Duration) {
        for from in self.machines() {
            for to in self.machines().filter(|to| *to != from) {
                from.set_link(
                    to,
                    LinkBehavior {
                        latency,
                        ..LinkBehavior::default()
                    },
                );
            }
        }
    }

    fn take_work(&self) -> BTreeMap<&'static str, u64> {
        let mut total = BTreeMap::new();
        for (kind, amount) in self.machines().flat_map(Machine::take_work) {
            *total.entry(kind).or_default() += amount;
        }
        total
    }

    /// Returns the counts under load, including all background work and the cleanup of the last transactions.
    async fn count_work(&self, load: Load) -> Costs {
        sleep(SECOND).await;
        self.take_work();
        let operations = load.operations_per_client();
        let tasks_before = spawned_tasks().await;
        let allocations_before = ALLOCATOR.stats().allocations;
        join_all((0..CLIENTS).map(async |seed| {
            let mut random = SmallRng::seed_from_u64(seed);
            for _ in 0..operations {
                load.execute(
                    &self.client,
                    &self.keys(load.choose_keys(&mut random)),
                    &mut random,
                )
                .await;
            }
        }))
        .await;
        while self
            .scenario
            .probes()
            .iter()
            .flat_map(|probe| &probe.status.replicas)
            .any(|it| it.locks > 0)
        {
            sleep(SECOND / 100).await;
        }

        let allocations = (ALLOCATOR.stats().allocations - allocations_before) as u64;
        let tasks = spawned_tasks().await - tasks_before;
        let work = self.take_work();
        let each = |total: u64| total as f64 / (CLIENTS * operations) as f64;
        let counted = |kind| each(work.get(kind).copied().unwrap_or(0));
        Costs {
            round_trips: 0.0,
            calls: counted("calls"),
            vote_queries: counted("vote_queries"),
            commands: counted("commands"),
            timestamps: counted("timestamps"),
            tasks: each(tasks) - counted("tasks_of_the_simulator"),
            rows_read: counted("rows_read"),
            rows_written: counted("rows_written"),
            allocations: each(allocations),
            sent_bytes: counted("bytes"),
            lone: LoneCosts::default(),
        }
    }

    async fn count_lone_work(&self, load: Load) -> LoneCosts {
        sleep(SECOND).await;
        self.take_work();
        let allocations_before = ALLOCATOR.stats().allocations;
        let mut random = SmallRng::seed_from_u64(2);
        for _ in 0..LONE_OPERATIONS {
            let keys = self.keys(load.choose_keys(&mut random));
            load.execute(&self.client, &keys, &mut random).await;
        }

        let allocations = ALLOCATOR.stats().allocations - allocations_before;
        let work = self.take_work();
        let each = |total: u64| total as f64 / LONE_OPERATIONS as f64;
        let counted = |kind| each(work.get(kind).copied().unwrap_or(0));
        LoneCosts {
            messages: counted("messages"),
            wake_ups: counted("wake_ups"),
            syncs: counted("syncs"),
            allocations: each(allocations as u64),
        }
    }

    /// Returns the sequential round trips of a single client, for the worst choice of shards.
    async fn count_round_trips(&self, load: Load) -> f64 {
        let mut random = SmallRng::seed_from_u64(1);
        let firsts = (0..self.shards).map(|shard| shard * 3330);
        let mut choices: Vec<Vec<u64>> = Vec::new();
        for first in firsts.clone() {
            match load {
                Load::Put | Load::Get => choices.push(vec![first]),
                Load::ReadTen => choices.push((first / 10..KEYS).step_by(1000).collect()),
                Load::LockTen => choices.push((first..first + 10).collect()),
                _ => choices.extend(
                    firsts
                        .clone()
                        .filter(|other| *other >= first)
                        .map(|other| vec![first, other + 1]),
                ),
            }
        }

        let mut worst = 0;
        for numbers in choices {
            let keys = self.keys(numbers);
            let mut counts = Vec::new();
            for _ in 0..load.round_trip_samples() {
                // The pause ends the previous operation's cleanup, and varies the phase of background requests.
                sleep(10 * ROUND_TRIP + Duration::from_millis(random.random_range(0..200))).await;
                let began = Instant::now();
                load.execute(&self.client, &keys, &mut random).await;
                // A message can arrive a tick early.
                counts
                    .push((began.elapsed() + ROUND_TRIP / 10).as_millis() / ROUND_TRIP.as_millis());
            }
            // Some samples also wait for a background request that is in flight, such as one for a timestamp.
            worst = worst.max(counts.into_iter().min().expect("a sample"));
        }
        worst as f64
    }

    async fn measure(shards: u64, loads: &[Load]) -> BTreeMap<Load, Costs> {
        let cluster = Self::start(shards).await;
        let mut costs = BTreeMap::new();
        for load in loads {
            costs.insert(*load, cluster.count_work(*load).await);
        }
        for (load, costs) in &mut costs {
            costs.lone = cluster.count_lone_work(*load).await;
        }
        cluster.set_latency(ROUND_TRIP / 2);
        for (load, costs) in &mut costs {
            costs.round_trips = cluster.count_round_trips(*load).await;
        }
        (0..3).for_each(|node| cluster.scenario.kill(node));
        costs
    }
}

fn format_row(shards: u64, load: Load, costs: Costs) -> String {
    let mut row = format!("| {shards} | {} |", load.name());
    for (count, decimals) in costs.columns() {
        write!(row, " {count:.decimals$} |").expect("a string has room");
    }
    row
}

/// Returns whether two rows have the same names, and nearly the same counts.
fn is_near(measured: &str, documented: &str) -> bool {
    let cells = measured.split('|').zip(documented.split('|'));
    cells
        .map(|(new, old)| (new.trim(), old.trim()))
        .all(
            |(new, old)| match (new.parse::<f64>(), old.parse::<f64>()) {
                (Ok(new), Ok(old)) => {
                    (new - old).abs() <= TOLERANCE_OF_SMALL_COUNTS.max(TOLERANCE * old)
                }
                _ => new == old,
            },
        )
}

/// Compares rows with the document's table, or replaces the table if `UPDATE_GOLDENFILES` is set.
fn compare_with_document(rows: &[String]) {
    let document = std::fs::read_to_string(DOCUMENT).expect("the document");
    let mut lines: Vec<&str> = document.lines().collect();
    let first = 2 + lines
        .iter()
        .position(|line| line.starts_with(TABLE_BEGIN))
        .expect("the table");
    let end = first
        + lines[first..]
            .iter()
            .take_while(|line| line.starts_with('|'))
            .count();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        lines.splice(first..end, rows.iter().map(String::as_str));
        return std::fs::write(DOCUMENT, lines.join("\n") + "\n").expect("written");
    }
    assert_eq!(
        rows.len(),
        end - first,
        "update {DOCUMENT} with UPDATE_GOLDENFILES=1"
    );
    for (measured, documented) in rows.iter().zip(&lines[first..end]) {
        assert!(
            is_near(measured, documented),
            "the costs have changed. If that is intended, run the test with UPDATE_GOLDENFILES=1:\n{documented}\n{measured}"
        );
    }
}

/// In the table, a message takes so long that no follower becomes spare, and that heartbeats are a large part of the counts.
#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_lone_transfer_on_a_fast_network_pays_only_for_its_read_and_its_prepares() {
    run_with_tick(SECOND / 1000, || async {
        kvorum_sim_hosts::tune("cache_miss_percent", 0);
        let split_keys = vec!["b".into(), "c".into()];
        let scenario = Scenario::start_with_split_keys(3, split_keys).await;
        scenario.pause_placement().await;
        let cluster = CostCluster {
            client: scenario.client().await,
            scenario,
            shards: 3,
            prefixes: vec!['a', 'b', 'c'],
        };
        for machine in &cluster.scenario.machines {
            machine.set_disk(DiskBehavior {
                max_latency: Duration::ZERO,
                ..DiskBehavior::default()
            });
        }
        cluster.set_latency(Duration::ZERO);
        // The nodes have suspected each other at their start, and recover locks early for a while after that.
        sleep(Duration::from_millis(LOCK_TTL_MS) + 5 * SECOND).await;
        let leader_of = |key: &str| {
            let start = user_key(key.as_bytes());
            cluster.scenario.nodes_with_role(&start, "leader")[0]
        };
        assert_eq!(BTreeSet::from(["", "b", "c"].map(leader_of)).len(), 3);

        // The first transfers don't defer their cleanup, and the leaders treat their records as inherited.
        let mut random = SmallRng::seed_from_u64(1);
        let mut transfer = async || {
            let keys = cluster.keys(Load::Transfer.choose_keys(&mut random));
            Load::Transfer
                .execute(&cluster.client, &keys, &mut random)
                .await;
        };
        for _ in 0..LONE_OPERATIONS {
            transfer().await;
        }
        cluster.take_work();
        for _ in 0..LONE_OPERATIONS {
            transfer().await;
        }
        let work = cluster.take_work();
        let each = |kind| work[kind] as f64 / LONE_OPERATIONS as f64;
        assert!(each("messages") <= 27.0 && each("syncs") <= 5.5, "{work:?}");
    });
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn the_costs_of_operations_are_within_their_limits_and_match_the_table() {
    run_with_tick(SECOND / 500, || async {
        use Load::{Get, LockTen, Put, ReadTen, Transfer, TransferWithTwoGets, TwoPuts};
        // A command that must read from the disk is evaluated twice.
        kvorum_sim_hosts::tune("cache_miss_percent", 0);
        let loads = [
            Put,
            Get,
            TwoPuts,
            Transfer,
            TransferWithTwoGets,
            ReadTen,
            LockTen,
        ];
        let one = CostCluster::measure(1, &loads).await;
        let three = CostCluster::measure(3, &loads).await;

        let mut rows = Vec::new();
        for (shards, costs) in [(1, &one), (3, &three)] {
            rows.extend(
                costs
                    .iter()
                    .map(|(load, costs)| format_row(shards, *load, *costs)),
            );
        }
        eprintln!("{}", rows.join("\n"));

        let over_shards = three[&TwoPuts];
        assert!(over_shards.commands <= 2.3, "{over_shards:?}");
        assert!(over_shards.calls <= 0.3, "{over_shards:?}");
        assert!(over_shards.tasks <= 0.1, "{over_shards:?}");
        assert!(
            over_shards.sent_bytes <= 1.3 * one[&TwoPuts].sent_bytes,
            "{over_shards:?}"
        );
        assert!(one[&Transfer].round_trips <= 4.0);
        assert!(three[&Transfer].round_trips <= 7.0);
        assert!(one[&LockTen].round_trips <= 5.0);
        compare_with_document(&rows);
    });
}
