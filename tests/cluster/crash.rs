//! Tests that no acknowledged write is lost and no write is applied partially if nodes crash. Clients read
//! and write while one, two or all three nodes are killed with SIGKILL at random times, in several rounds.
//! The `register` and `counter` checkers of `jepsen/` verify the histories.
//!
//! `KVORUM_TEST_SEED` sets the seed of the kills, and `KVORUM_TEST_ROUNDS` the number of rounds.

use std::collections::{BTreeMap, HashSet};
use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{Batch, CasResult, Expect, Record, ScanOptions};
use kvorum::{Client, ErrorKind, Result};
use kvorum_jepsen_checker::check::{self, Validity};
use kvorum_jepsen_checker::history::{Function, History, Op, OpType, OpValue, Recorder};
use kvorum_test_support::seeded;
use parking_lot::{Mutex, RwLock};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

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
/// A compare-and-swap writes `version * VERSION_FACTOR + attempt`, so each value shows which version it must have.
const VERSION_FACTOR: i64 = 1_000_000;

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
    let setting = |name: &str| {
        env::var(name)
            .ok()
            .map(|text| text.parse::<u64>().expect("a number"))
    };
    let seed = seeded::seed();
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
    println!("{rounds} rounds: one node killed {one} times, two {two} times, all {all} times");
}

/// Kills the nodes one after the other, and then restarts them. After each kill and each restart, waits for a
/// random time, which may be 0.
async fn kill_and_restart(
    cluster: &mut Cluster,
    load: &Load,
    nodes: &[usize],
    random: &mut StdRng,
) {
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
    register_history: Recorder,
    counter_history: Recorder,
    /// The keys of each register: one key, or two keys in one shard that are always written together.
    registers: RwLock<Vec<Vec<String>>>,
    /// The keys that are written with compare-and-swap.
    swapped_keys: Mutex<Vec<String>>,
    /// The counter and the result of each acknowledged addition.
    sums: Mutex<HashSet<(String, i64)>>,
    stop: AtomicBool,
    acknowledged: AtomicU64,
}

impl SharedState {
    fn new() -> Self {
        Self {
            register_history: Recorder::in_memory(),
            counter_history: Recorder::in_memory(),
            registers: RwLock::default(),
            swapped_keys: Mutex::default(),
            sums: Mutex::default(),
            stop: AtomicBool::new(false),
            acknowledged: AtomicU64::new(0),
        }
    }

    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

/// An operation whose invocation has been recorded.
struct Call<'a> {
    history: &'a Recorder,
    op: Op,
}

impl<'a> Call<'a> {
    fn invoke(history: &'a Recorder, key: &str, f: Function, value: OpValue) -> Self {
        let op = Op::invoke(history.new_process(), f, value).with_key(key);
        history.record(op.clone()).expect("recorded");
        Self { history, op }
    }

    fn read(history: &'a Recorder, key: &str) -> Self {
        Self::invoke(history, key, Function::Read, OpValue::Nil)
    }

    fn complete(self, kind: OpType) {
        self.history
            .record(Op { kind, ..self.op })
            .expect("recorded");
    }

    fn complete_read(mut self, result: Result<Option<i64>>) {
        match result {
            Ok(value) => {
                self.op.value = OpValue::register(value);
                self.complete(OpType::Ok);
            }
            Err(error) => {
                assert_eq!(error.kind, ErrorKind::Unavailable, "a read failed: {error}");
                self.complete(OpType::Fail);
            }
        }
    }
}

fn number(record: &Record) -> i64 {
    std::str::from_utf8(&record.value)
        .expect("text")
        .parse()
        .expect("a number")
}

/// Returns the value of a register, which must be the same for all of its keys.
fn common_value(keys: &[String], records: &[Option<Record>]) -> Option<i64> {
    let values: Vec<_> = records
        .iter()
        .map(|record| record.as_ref().map(number))
        .collect();
    assert_eq!(
        values,
        vec![values[0]; keys.len()],
        "{keys:?} were written together"
    );
    values[0]
}

/// Returns a value that a compare-and-swap has written, and checks its version.
fn swapped_value(key: &str, record: &Record) -> i64 {
    let value = number(record);
    assert_eq!(
        record.version as i64,
        value / VERSION_FACTOR,
        "{key}: the version of {value}"
    );
    value
}

fn counter_key(n: usize) -> String {
    format!("{}/counter", shard_prefix(n, COUNTERS))
}

/// Returns one of `count` key prefixes, which are distributed evenly over the shards. `n` is the index of the
/// prefix.
fn shard_prefix(n: usize, count: usize) -> String {
    let digits = b"0123456789abcdefghijklmnopqrstuvwxyz";
    let at = (n * digits.len() * digits.len()) / count;
    [digits[at / digits.len()], digits[at % digits.len()]]
        .iter()
        .map(|digit| char::from(*digit))
        .collect()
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
        Self {
            shared,
            tasks: Mutex::new(tasks),
        }
    }

    /// Waits until `writes` more writes have been acknowledged. Fails if a writer or reader has failed.
    async fn wait_for(&self, writes: u64) {
        let wanted = self.shared.acknowledged.load(Ordering::Relaxed) + writes;
        eventually("writes are acknowledged", async || {
            if let Some(ended) = self.tasks.lock().try_join_next() {
                ended.expect("no panic in a writer or reader");
            }
            let so_far = self.shared.acknowledged.load(Ordering::Relaxed);
            if so_far >= wanted {
                Ok(())
            } else {
                Err(format!("{so_far} of {wanted}"))
            }
        })
        .await;
    }

    async fn stop(&mut self) -> Arc<SharedState> {
        self.shared.stop.store(true, Ordering::Relaxed);
        std::mem::take(self.tasks.get_mut()).join_all().await;
        self.shared.clone()
    }
}

/// A writer, which executes one operation after the other.
struct Writer {
    id: usize,
    client: Client,
    shared: Arc<SharedState>,
    created_keys: usize,
    /// The number of the current operation. It makes the written values unique.
    attempt: i64,
}

impl Writer {
    fn new(id: usize, client: Client, shared: Arc<SharedState>) -> Self {
        Self {
            id,
            client,
            shared,
            created_keys: 0,
            attempt: 0,
        }
    }

    async fn run(mut self) {
        let mut single = self.register(&["single"]);
        let mut pair = self.register(&["left", "right"]);
        let swapped_key = self.key("swapped");
        let mut current = None;
        while self.shared.is_running() {
            self.attempt += 1;
            match seeded::random_range(0..4) {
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
                _ => current = self.swap(&swapped_key, current).await,
            }
        }
        self.shared.swapped_keys.lock().push(swapped_key);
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
    fn register(&mut self, names: &[&str]) -> Vec<String> {
        let prefix = self.key("register");
        let keys: Vec<String> = names
            .iter()
            .map(|name| format!("{prefix}/{name}"))
            .collect();
        self.shared.registers.write().push(keys.clone());
        keys
    }

    /// Records and returns the outcome of a write. Panics if a crash can't have caused the error.
    fn complete<T>(&self, call: Call<'_>, result: &Result<T>) -> OpType {
        let outcome = match result {
            Ok(_) => OpType::Ok,
            Err(error) => match error.kind {
                ErrorKind::Unavailable | ErrorKind::Conflict => OpType::Fail,
                ErrorKind::Undetermined => OpType::Info,
                kind => panic!("a write failed with the unexpected error {kind}: {error}"),
            },
        };
        call.complete(outcome);
        self.shared
            .acknowledged
            .fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
        outcome
    }

    /// Writes to a register. Returns `false` if the outcome is unknown. The caller then uses another register,
    /// so that the final read shows what the crash has left in this one.
    async fn write(&self, keys: &[String]) -> bool {
        let call = Call::invoke(
            &self.shared.register_history,
            &keys[0],
            Function::Write,
            OpValue::Int(self.attempt),
        );
        let text = self.attempt.to_string();
        let written = match keys {
            [key] => self.client.put(key, text).await.map(|_| ()),
            keys => {
                let batch = keys
                    .iter()
                    .fold(Batch::new(), |batch, key| batch.then_put(key, text.clone()));
                self.client.batch(batch).await.map(|_| ())
            }
        };
        self.complete(call, &written) != OpType::Info
    }

    async fn add(&self) {
        let history = &self.shared.counter_history;
        let key = counter_key(seeded::random_range(0..COUNTERS));
        // An addition returns the sum, so it is also a read.
        let read = Call::read(history, &key);
        let call = Call::invoke(history, &key, Function::Add, OpValue::Int(1));
        let result = self.client.add(&key, 1).await.map(|added| added.value);
        self.complete(call, &result);
        match result {
            Ok(sum) => {
                read.complete_read(Ok(Some(sum)));
                let is_new = self.shared.sums.lock().insert((key.clone(), sum));
                assert!(is_new, "{key}: two additions returned {sum}");
            }
            Err(_) => read.complete(OpType::Fail),
        }
    }

    /// Writes a key if it still has the version of the value `old`. Returns the last known value.
    async fn swap(&self, key: &str, old: Option<i64>) -> Option<i64> {
        let history = &self.shared.register_history;
        let version = old.unwrap_or(0) / VERSION_FACTOR;
        let new = (version + 1) * VERSION_FACTOR + self.attempt;
        let expect = if version == 0 {
            Expect::Absent
        } else {
            Expect::Version(version as u64)
        };
        let call = Call::invoke(history, key, Function::Cas, OpValue::Cas { old, new });
        let result = self
            .client
            .compare_and_swap(key, expect, Some(Bytes::from(new.to_string())))
            .await;
        let current = match &result {
            Ok(CasResult::Written(written)) => {
                assert_eq!(
                    written.version as i64,
                    version + 1,
                    "{key}: the version must follow {version}"
                );
                Some(new)
            }
            // A mismatch is correct only if an earlier swap with an unknown outcome has taken effect. The
            // checker verifies this, because the current value is recorded as a read.
            Ok(CasResult::Mismatch { current, .. }) => {
                let found = current.as_ref().map(|record| swapped_value(key, record));
                assert_ne!(
                    found, old,
                    "{key}: a mismatch, although the version is the expected one"
                );
                call.complete(OpType::Fail);
                Call::read(history, key).complete_read(Ok(found));
                return found;
            }
            Ok(CasResult::Deleted { .. }) => panic!("{key}: a write deleted the key"),
            Err(_) => old,
        };
        self.complete(call, &result);
        current
    }
}

/// Reads random registers and counters.
async fn read(client: Client, shared: Arc<SharedState>) {
    while shared.is_running() {
        let register = shared.registers.read().choose(&mut seeded::rng()).cloned();
        if let Some(keys) = register {
            let call = Call::read(&shared.register_history, &keys[0]);
            let records = match &keys[..] {
                [key] => client.get(key).await.map(|found| vec![found]),
                keys => client.get_many(keys).await.map(|found| found.records),
            };
            call.complete_read(records.map(|records| common_value(&keys, &records)));
        }
        let key = counter_key(seeded::random_range(0..COUNTERS));
        let call = Call::read(&shared.counter_history, &key);
        call.complete_read(
            client
                .get(&key)
                .await
                .map(|found| found.as_ref().map(number)),
        );
    }
}

/// After the last write, checks that all replicas are equal, and that each contains all acknowledged writes.
async fn verify(cluster: &Cluster, shared: &SharedState) {
    let client = cluster.client().await;
    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    let read: BTreeMap<Bytes, Bytes> = rows
        .iter()
        .map(|row| (row.key.clone(), row.record.value.clone()))
        .collect();
    cluster.assert_equal_replicas().await;
    for status in cluster.statuses().await {
        for replica in status.expect("every node answers").replicas {
            assert_eq!(replica.fault, "", "a replica has failed: {replica:?}");
        }
    }
    for at in 0..NODES {
        assert_eq!(
            cluster.replica_rows(at).await,
            read,
            "the rows of a replica differ from those of the scan"
        );
    }
    // The scan is the final read of every key.
    let find = |key: &str| {
        rows.iter()
            .find(|row| row.key == key.as_bytes())
            .map(|row| &row.record)
    };
    let registers = &shared.register_history;
    let counters = &shared.counter_history;
    for keys in shared.registers.read().iter() {
        let records: Vec<_> = keys.iter().map(|key| find(key).cloned()).collect();
        Call::read(registers, &keys[0]).complete_read(Ok(common_value(keys, &records)));
    }
    for key in shared.swapped_keys.lock().iter() {
        Call::read(registers, key)
            .complete_read(Ok(find(key).map(|record| swapped_value(key, record))));
    }
    for key in (0..COUNTERS).map(counter_key) {
        Call::read(counters, &key).complete_read(Ok(find(&key).map(number)));
    }
    for (name, recorder) in [("register", registers), ("counter", counters)] {
        let history = History::new(recorder.since(0)).expect("a well-formed history");
        let result = check::by_name(name).expect("a checker").check(&history);
        assert_eq!(result.valid, Validity::Valid, "{name}: {result:#?}");
        println!("{name}: {:?}", result.stats);
    }
}
