//! Tests that no acknowledged write is lost and no write is applied partially if nodes crash. Clients read
//! and write while one, two or all three nodes are killed with SIGKILL at random times, in several rounds.
//!
//! `KVORUM_TEST_SEED` sets the seed of the kills, and `KVORUM_TEST_ROUNDS` the number of rounds.

use std::collections::BTreeMap;
use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{Batch, CasResult, Expect, ScanOptions};
use kvorum::{Client, Error, ErrorKind};
use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::ledger::{Chain, Counter, Register, WriteOutcome};
use crate::support::{Cluster, eventually};

const NODES: usize = 3;
const SHARDS: u32 = 8;
const WRITERS: usize = 16;
const READERS: usize = 4;
const COUNTERS: usize = 6;
/// How many writes must be acknowledged before nodes are killed again. The number is chosen at random from
/// this range.
const BETWEEN_KILLS: std::ops::Range<u64> = 20..400;
/// The deadlines of the writers. Half of the writers use the short deadline, so that some writes have an
/// unknown outcome. The other writers use the long deadline, and retry for a whole round.
const DEADLINES: [Duration; 2] = [Duration::from_millis(1500), Duration::from_secs(30)];

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_a_few_kills() {
    kill_in_rounds(4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn acknowledged_writes_survive_repeated_kills() {
    kill_in_rounds(30).await;
}

async fn kill_in_rounds(default_rounds: u64) {
    let setting = |name: &str| env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let seed = setting("KVORUM_TEST_SEED").unwrap_or_else(rand::random);
    let rounds = setting("KVORUM_TEST_ROUNDS").unwrap_or(default_rounds);
    println!("crash test: KVORUM_TEST_SEED={seed}, {rounds} rounds");
    let mut random = StdRng::seed_from_u64(seed);
    let mut cluster = Cluster::start(NODES, SHARDS).await;
    let mut load = Load::start(&cluster).await;
    let mut killed = [0_u64; NODES];
    for _ in 0..rounds {
        load.wait_for(random.random_range(BETWEEN_KILLS)).await;
        let mut nodes: Vec<usize> = (0..NODES).collect();
        nodes.shuffle(&mut random);
        nodes.truncate(random.random_range(1..=NODES));
        killed[nodes.len() - 1] += 1;
        kill_and_restart(&mut cluster, &load, &nodes, &mut random).await;
    }
    load.wait_for(BETWEEN_KILLS.end).await;
    let shared = load.stop().await;
    cluster.wait_serving().await;
    verify(&cluster, &shared).await;
    let [one, two, all] = killed;
    println!(
        "{rounds} rounds: one node killed {one} times, two {two} times, all {all} times; {}",
        shared.summary()
    );
}

/// Kills the nodes one after the other, and then restarts them. After each kill and each restart, waits for a
/// random time, which may be 0.
async fn kill_and_restart(cluster: &mut Cluster, load: &Load, nodes: &[usize], random: &mut StdRng) {
    let pause = |random: &mut StdRng| {
        let long = random.random_bool(0.5);
        Duration::from_millis(if long { random.random_range(0..300) } else { 0 })
    };
    for node in nodes {
        cluster.kill(*node);
        tokio::time::sleep(pause(random)).await;
    }
    // With one node down, the other two must continue. In half of these rounds, check this by waiting for
    // more writes.
    if nodes.len() == 1 && random.random_bool(0.5) {
        load.wait_for(random.random_range(BETWEEN_KILLS)).await;
    }
    let mut order = nodes.to_vec();
    order.shuffle(random);
    for node in order {
        cluster.restart(node);
        tokio::time::sleep(pause(random)).await;
    }
}

struct SharedState {
    registers: RwLock<Vec<Arc<Register>>>,
    chains: Mutex<Vec<Chain>>,
    counters: Vec<Counter>,
    stop: AtomicBool,
    acknowledged: AtomicU64,
    rejected: AtomicU64,
    undetermined: AtomicU64,
    reads: AtomicU64,
    longest_gap: Mutex<Duration>,
}

impl SharedState {
    fn new() -> Self {
        Self {
            registers: RwLock::default(),
            chains: Mutex::default(),
            counters: (0..COUNTERS)
                .map(|n| Counter::new(format!("{}/counter", shard_prefix(n, COUNTERS))))
                .collect(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            undetermined: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            longest_gap: Mutex::default(),
        }
    }

    fn count(&self, outcome: WriteOutcome) {
        let counter = match outcome {
            WriteOutcome::Acknowledged => &self.acknowledged,
            WriteOutcome::Rejected => &self.rejected,
            WriteOutcome::Undetermined => &self.undetermined,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn record_gap(&self, gap: Duration) {
        let mut longest = self.longest_gap.lock();
        *longest = gap.max(*longest);
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn summary(&self) -> String {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        format!(
            "{} writes acknowledged, {} rejected, {} with an unknown outcome, {} reads checked, {} keys; \
             longest time without an acknowledged write: {:.2?}",
            load(&self.acknowledged),
            load(&self.rejected),
            load(&self.undetermined),
            load(&self.reads),
            self.registers.read().iter().map(|register| register.keys.len()).sum::<usize>()
                + self.chains.lock().len()
                + self.counters.len(),
            *self.longest_gap.lock(),
        )
    }
}

/// Returns one of `count` key prefixes, which are distributed evenly over the shards. `n` is the index of the
/// prefix.
fn shard_prefix(n: usize, count: usize) -> String {
    let digits = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let at = (n * digits.len() * digits.len()) / count;
    [digits[at / digits.len()], digits[at % digits.len()]].iter().map(|digit| char::from(*digit)).collect()
}

struct Load {
    shared: Arc<SharedState>,
    tasks: Mutex<JoinSet<()>>,
}

impl Load {
    async fn start(cluster: &Cluster) -> Self {
        let shared = Arc::new(SharedState::new());
        let mut tasks = JoinSet::new();
        // Use a few independent clients, like real programs.
        let mut clients = Vec::new();
        for deadline in DEADLINES.iter().cycle().take(4) {
            clients.push(cluster.client().await.with_deadline(*deadline));
        }
        for n in 0..WRITERS {
            let client = clients[n % clients.len()].clone();
            tasks.spawn(Writer::new(n, client, shared.clone()).run());
        }
        let client = cluster.client().await.with_deadline(DEADLINES[0]);
        for _ in 0..READERS {
            tasks.spawn(read(client.clone(), shared.clone()));
        }
        tasks.spawn(measure_gaps(shared.clone()));
        Self { shared, tasks: Mutex::new(tasks) }
    }

    /// Waits until `writes` more writes have been acknowledged. Fails if a writer or reader has failed.
    async fn wait_for(&self, writes: u64) {
        let wanted = self.shared.acknowledged.load(Ordering::Relaxed) + writes;
        eventually("writes are acknowledged", async || {
            if let Some(ended) = self.tasks.lock().try_join_next() {
                ended.expect("no panic in a writer or reader");
            }
            let so_far = self.shared.acknowledged.load(Ordering::Relaxed);
            if so_far >= wanted { Ok(()) } else { Err(format!("{so_far} of {wanted}")) }
        })
        .await;
    }

    async fn stop(&mut self) -> Arc<SharedState> {
        self.shared.stop.store(true, Ordering::Relaxed);
        std::mem::take(self.tasks.get_mut()).join_all().await;
        self.shared.clone()
    }
}

/// Measures the longest time without an acknowledged write.
async fn measure_gaps(shared: Arc<SharedState>) {
    let (mut last, mut since) = (0, Instant::now());
    while shared.is_running() {
        let now = shared.acknowledged.load(Ordering::Relaxed);
        if now != last {
            (last, since) = (now, Instant::now());
        }
        shared.record_gap(since.elapsed());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A writer, which executes one operation after the other.
struct Writer {
    id: usize,
    client: Client,
    shared: Arc<SharedState>,
    created_keys: usize,
}

impl Writer {
    fn new(id: usize, client: Client, shared: Arc<SharedState>) -> Self {
        Self { id, client, shared, created_keys: 0 }
    }

    async fn run(mut self) {
        let mut single = self.register(&["single"]);
        let mut pair = self.register(&["left", "right"]);
        let mut chain = Chain::new(self.key("chain"));
        while self.shared.is_running() {
            match rand::random_range(0..4) {
                0 => {
                    if !self.write(&single).await {
                        single = self.register(&["single"]);
                    }
                }
                1 => {
                    if !self.write(&pair).await {
                        pair = self.register(&["left", "right"]);
                    }
                }
                2 => self.add().await,
                _ => self.swap(&mut chain).await,
            }
        }
        self.shared.chains.lock().push(chain);
    }

    /// Returns a new key of this writer, in a different shard than the previous one.
    fn key(&mut self, what: &str) -> String {
        self.created_keys += 1;
        format!(
            "{}/{}/{}/{what}",
            shard_prefix((self.id + self.created_keys * 5) % WRITERS, WRITERS),
            self.id,
            self.created_keys
        )
    }

    /// Creates a register with new keys in one shard.
    fn register(&mut self, names: &[&str]) -> Arc<Register> {
        let prefix = self.key("register");
        let register = Arc::new(Register::new(names.iter().map(|name| format!("{prefix}/{name}")).collect()));
        self.shared.registers.write().push(register.clone());
        register
    }

    /// Writes the next value to a register. Returns `false` if the outcome is unknown. The caller must then
    /// not write to this register again.
    async fn write(&self, register: &Register) -> bool {
        let value = register.next();
        let text = value.to_string();
        let written = match &register.keys[..] {
            [key] => self.client.put(key, text).await.map(|_| ()),
            keys => {
                let batch = keys.iter().fold(Batch::new(), |batch, key| batch.then_put(key, text.clone()));
                self.client.batch(batch).await.map(|_| ())
            }
        };
        let outcome = written.map_or_else(|error| WriteOutcome::of(&error), |()| WriteOutcome::Acknowledged);
        let can_continue = register.record(value, outcome);
        self.shared.count(outcome);
        can_continue
    }

    async fn add(&self) {
        let counter = &self.shared.counters[rand::random_range(0..COUNTERS)];
        counter.begin();
        let outcome = match self.client.add(&counter.key, 1).await {
            Ok(added) => {
                counter.added(added.value);
                WriteOutcome::Acknowledged
            }
            Err(error) => {
                let outcome = WriteOutcome::of(&error);
                counter.failed(outcome);
                outcome
            }
        };
        self.shared.count(outcome);
    }

    async fn swap(&self, chain: &mut Chain) {
        let value = chain.next();
        let expect = if chain.version == 0 { Expect::Absent } else { Expect::Version(chain.version) };
        let text = Bytes::from(value.to_string());
        let outcome = match self.client.compare_and_swap(&chain.key, expect, Some(text)).await {
            Ok(CasResult::Written(written)) => {
                chain.swapped(value, written.version);
                WriteOutcome::Acknowledged
            }
            // A mismatch is correct only if an earlier swap with an unknown outcome has taken effect.
            // Otherwise, this swap was applied twice.
            Ok(CasResult::Mismatch { current, .. }) => {
                let before = chain.version;
                chain.observe(current.as_ref().map(|record| (record.version, &record.value)));
                assert_ne!(
                    chain.version, before,
                    "{}: a mismatch, although the version is the expected one: {current:?}",
                    chain.key
                );
                return;
            }
            Ok(CasResult::Deleted { .. }) => panic!("{}: a write deleted the key", chain.key),
            Err(error) => {
                let outcome = WriteOutcome::of(&error);
                chain.failed(value, outcome);
                outcome
            }
        };
        self.shared.count(outcome);
    }
}

/// Reads the keys of the writers. After a write has been acknowledged or a read has returned a value, later
/// reads must not return an older value.
async fn read(client: Client, shared: Arc<SharedState>) {
    let assert_unavailable = |error: Error| {
        assert_eq!(error.kind, ErrorKind::Unavailable, "a read failed: {error}");
    };
    while shared.is_running() {
        let register = shared.registers.read().choose(&mut rand::rng()).cloned();
        if let Some(register) = register {
            let minimum = register.minimum();
            let values = match &register.keys[..] {
                [key] => client.get(key).await.map(|found| vec![found]),
                keys => client.get_many(keys).await.map(|found| found.records),
            };
            match values {
                Ok(records) => {
                    let values: Vec<_> =
                        records.into_iter().map(|found| found.map(|record| record.value)).collect();
                    register.check(minimum, &values);
                    shared.reads.fetch_add(1, Ordering::Relaxed);
                }
                Err(error) => assert_unavailable(error),
            }
        }
        let counter = &shared.counters[rand::random_range(0..COUNTERS)];
        let minimum = counter.minimum();
        match client.get(&counter.key).await {
            Ok(found) => {
                counter.check(minimum, found.as_ref().map(|record| &record.value));
                shared.reads.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => assert_unavailable(error),
        }
    }
}

/// After the last write, checks that all replicas are equal, and that each contains all acknowledged writes.
async fn verify(cluster: &Cluster, shared: &SharedState) {
    let client = cluster.client().await;
    let rows = client.scan(ScanOptions::all()).collect_rows().await.expect("scanned");
    let read: BTreeMap<Bytes, Bytes> =
        rows.iter().map(|row| (row.key.clone(), row.record.value.clone())).collect();
    let versions: BTreeMap<&[u8], u64> = rows.iter().map(|row| (&row.key[..], row.record.version)).collect();
    cluster.assert_equal_replicas().await;
    for status in cluster.statuses().await {
        for replica in status.expect("every node answers").replicas {
            assert_eq!(replica.fault, "", "a replica has failed: {replica:?}");
        }
    }
    let mut views = vec![read];
    for at in 0..NODES {
        views.push(cluster.replica_rows(at).await);
    }
    for rows in &views {
        let found = |key: &String| rows.get(key.as_bytes()).cloned();
        for register in shared.registers.read().iter() {
            register.check_end(&register.keys.iter().map(found).collect::<Vec<_>>());
        }
        for counter in &shared.counters {
            counter.check_end(found(&counter.key).as_ref());
        }
        for chain in shared.chains.lock().iter_mut() {
            let value = found(&chain.key);
            let version = versions.get(chain.key.as_bytes()).copied().unwrap_or(0);
            chain.observe(value.as_ref().map(|value| (version, value)));
        }
        assert_eq!(*rows, views[0], "the rows of a replica differ from those of the scan");
    }
}
