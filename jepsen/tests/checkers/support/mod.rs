//! A simple correct store with concurrent clients, which generates valid histories.

pub mod index;
pub mod sagas;
pub mod subscribers;

use std::collections::{BTreeMap, VecDeque};

use kvorum_jepsen::history::{
    Function, History, MicroOp, Op, OpValue, ReadValue, RecordedChange, RecordedEvent,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub workload: &'static str,
    pub seed: u64,
    /// The number of operations, without the final reads.
    pub ops: usize,
    pub clients: usize,
    /// The number of registers or lists in use at the same time.
    pub keys: i64,
    /// The average number of operations that fail, out of 1,000 operations.
    pub fail_per_mille: u32,
    /// The average number of operations with an unknown outcome, out of 1,000 operations.
    pub info_per_mille: u32,
}

impl Shape {
    pub fn new(workload: &'static str, seed: u64, ops: usize) -> Self {
        Shape {
            workload,
            seed,
            ops,
            clients: 8,
            keys: 4,
            fail_per_mille: 50,
            info_per_mille: 30,
        }
    }
}

/// A store that executes one operation at a time.
#[derive(Debug, Default)]
struct Store {
    registers: BTreeMap<String, i64>,
    lists: BTreeMap<String, Vec<i64>>,
    balances: BTreeMap<String, i64>,
    log: Option<subscribers::Log>,
    /// For each subscriber, the position in `log` at which it continues.
    delivered: BTreeMap<String, usize>,
    /// The rows at recent timestamps. They are used to simulate queries of an index that lags behind.
    recent_rows: VecDeque<(u64, BTreeMap<String, i64>)>,
    clock: u64,
}

impl Store {
    /// Executes an operation. Returns its completion, or `None` if it is rejected without effect.
    fn apply(&mut self, op: &Op) -> Option<Op> {
        self.clock += 1;
        if let (Function::Query | Function::Dump, Some(recent_rows)) = (
            op.f,
            self.recent_rows.get(self.clock as usize % index::BEHIND),
        ) {
            return Some(index::response(
                op,
                self.clock,
                recent_rows,
                &self.registers,
            ));
        }
        let key = op.key.clone().unwrap_or_default();
        let value = match (op.f, &op.value) {
            (Function::Read, _) if self.log.is_some() => OpValue::Map(self.registers.clone()),
            (Function::Txn, OpValue::Txn(steps)) if self.log.is_some() => {
                OpValue::Txn(self.logged(steps))
            }
            (Function::Consume, _) => self.consume(&key, &op.value),
            (Function::Read, _) if !self.balances.is_empty() => OpValue::Map(self.balances.clone()),
            (Function::Read, _) => match self.lists.get(&key) {
                Some(list) => OpValue::List(list.clone()),
                None => OpValue::register(self.registers.get(&key).copied()),
            },
            (Function::Write, OpValue::Int(value)) => {
                self.registers.insert(key, *value);
                op.value.clone()
            }
            (Function::Write, OpValue::Map(balances)) => {
                self.balances = balances.clone();
                op.value.clone()
            }
            (Function::Cas, OpValue::Cas { old, new }) => {
                if self.registers.get(&key) != old.as_ref() {
                    return None;
                }
                self.registers.insert(key, *new);
                op.value.clone()
            }
            (Function::Add, OpValue::Int(value)) => {
                match self.lists.get_mut(&key) {
                    Some(list) => list.push(*value),
                    None => *self.registers.entry(key).or_insert(0) += value,
                }
                op.value.clone()
            }
            (Function::Add, _) => {
                let value = self.registers.entry(key).or_insert(0);
                *value += 1;
                OpValue::Int(*value)
            }
            (Function::Transfer, OpValue::Transfer { from, to, amount }) => {
                if self.balances[from] < *amount {
                    return None;
                }
                *self.balances.get_mut(from)? -= amount;
                *self.balances.get_mut(to)? += amount;
                op.value.clone()
            }
            (Function::Txn, OpValue::Txn(steps)) => OpValue::Txn(self.txn(steps)),
            (f, value) => panic!("the store does not support {f} {value:?}"),
        };
        let done = op.ok(value);
        let is_timeless =
            op.f == Function::Consume || (op.f == Function::Txn && self.log.is_none());
        Some(if is_timeless {
            done
        } else {
            done.with_timestamp(self.clock)
        })
    }

    /// Executes a transaction and records its changes.
    fn logged(&mut self, steps: &[MicroOp]) -> Vec<MicroOp> {
        let mut changes = Vec::new();
        for step in steps {
            let key = step.key();
            let before = self.registers.get(key).copied();
            let value = match step {
                MicroOp::Write { value, .. } => Some(*value),
                MicroOp::Add { delta, .. } => Some(before.unwrap_or(0) + delta),
                _ => None,
            };
            match value {
                Some(value) => self.registers.insert(key.to_owned(), value),
                None => self.registers.remove(key),
            };
            if value.is_some() || before.is_some() {
                changes.push(RecordedChange {
                    key: key.to_owned(),
                    value,
                    before: Some(before),
                });
            }
        }
        changes.sort_by(|a, b| a.key.cmp(&b.key));
        if let Some(log) = &mut self.log {
            log.transactions.push((self.clock, changes));
        }
        if !self.recent_rows.is_empty() {
            self.recent_rows.pop_front();
            self.recent_rows
                .push_back((self.clock, self.registers.clone()));
        }
        steps.to_vec()
    }

    /// Returns the new events of a subscriber, including its initial scan.
    fn consume(&mut self, name: &str, argument: &OpValue) -> OpValue {
        let Some(log) = &self.log else {
            panic!("changes are not recorded")
        };
        let (_, subscription) = subscribers::subscribers()
            .into_iter()
            .find(|(other, _)| *other == name)
            .unwrap_or_else(|| panic!("unknown subscriber {name}"));
        let is_scan = subscription.initial_scan && *argument != OpValue::Nil;
        let row = |(key, value): (&String, &i64)| RecordedEvent::Row {
            key: key.clone(),
            value: *value,
        };
        let mut events: Vec<RecordedEvent> = if is_scan {
            self.registers.iter().map(row).collect()
        } else {
            Vec::new()
        };
        let position = self.delivered.entry(name.to_owned()).or_default();
        if is_scan {
            *position = log.transactions.len();
        }
        events.extend(log.events(&subscription, *position, self.clock));
        *position = log.transactions.len();
        OpValue::Events(events)
    }

    fn txn(&mut self, steps: &[MicroOp]) -> Vec<MicroOp> {
        let mut done = Vec::new();
        for step in steps {
            match step {
                MicroOp::Append { key, value } => {
                    self.lists.entry(key.clone()).or_default().push(*value)
                }
                MicroOp::Write { key, value } => drop(self.registers.insert(key.clone(), *value)),
                MicroOp::Add { .. } | MicroOp::Delete { .. } | MicroOp::Read { .. } => {}
            }
            done.push(match step {
                MicroOp::Read { key, .. } => match (self.lists.get(key), self.registers.get(key)) {
                    (Some(list), _) => MicroOp::read_list(key, list.clone()),
                    (None, value) => MicroOp::read_one(key, value.copied()),
                },
                other => other.clone(),
            });
        }
        done
    }
}

pub fn generate(shape: &Shape) -> Vec<Op> {
    let mut generator = Generator::new(*shape);
    if shape.workload == "bank" {
        let accounts = (0..5).map(|account| (account.to_string(), 20)).collect();
        generator.alone(Op::invoke(0, Function::Write, OpValue::Map(accounts)));
    }
    for number in 0..shape.ops {
        let op = generator.next_op();
        generator.advance_clients(Some(op));
        if generator.store.log.is_some() && number % 50 == 49 {
            generator.deliver_events(number * 2 > shape.ops);
        }
    }
    while generator
        .clients
        .iter()
        .any(|client| !matches!(client, Client::Idle))
    {
        generator.advance_clients(None);
    }
    if generator.store.log.is_some() {
        generator.deliver_events(true);
    }
    for op in generator.final_reads() {
        generator.alone(op);
    }
    let mut ops = generator.ops;
    for (index, op) in (0..).zip(&mut ops) {
        op.index = index;
        op.time_ns = index * 1_000;
    }
    ops
}

pub fn history(ops: Vec<Op>) -> History {
    History::new(ops).expect("the generator makes well-formed histories")
}

enum Client {
    Idle,
    /// The operation has been invoked but has not taken effect.
    Called(Op),
    /// The operation has taken effect but has not returned.
    Done(Op),
}

struct Generator {
    shape: Shape,
    rng: SmallRng,
    store: Store,
    ops: Vec<Op>,
    clients: Vec<Client>,
    processes: Vec<u64>,
    next_process: u64,
    /// Operations with an unknown outcome, which may still take effect.
    late: Vec<Op>,
    counter: i64,
}

impl Generator {
    fn new(shape: Shape) -> Self {
        let mut store = Store::default();
        if shape.workload == "set" {
            store.lists.insert("s".to_owned(), Vec::new());
        }
        if ["changelog", "index"].contains(&shape.workload) {
            store.log = Some(subscribers::Log::default());
        }
        if shape.workload == "index" {
            store.recent_rows = vec![(0, BTreeMap::new()); index::BEHIND].into();
        }
        Generator {
            shape,
            rng: SmallRng::seed_from_u64(shape.seed),
            store,
            ops: Vec::new(),
            clients: (0..shape.clients).map(|_| Client::Idle).collect(),
            processes: (1..=shape.clients as u64).collect(),
            next_process: shape.clients as u64 + 1,
            late: Vec::new(),
            counter: 0,
        }
    }

    /// Executes an operation as process 0. No other client does anything between the invocation and the
    /// completion.
    fn alone(&mut self, op: Op) {
        let done = self.store.apply(&op).expect("the operation is accepted");
        self.ops.extend([op, done]);
    }

    /// Delivers new events to the subscribers. `is_late` is true in the second half of the run. Subscribers
    /// with an initial scan start only then, so that there are rows to scan.
    fn deliver_events(&mut self, is_late: bool) {
        for (name, subscription) in subscribers::subscribers() {
            let is_there = self.shape.workload == "changelog" || name == "all";
            if is_there && (is_late || !subscription.initial_scan) {
                let is_first = !self.store.delivered.contains_key(name);
                self.alone(subscribers::invoke(name, &subscription, is_first));
            }
        }
    }

    /// Advances random clients until one of them is idle. This client then invokes `call`.
    fn advance_clients(&mut self, mut call: Option<Op>) {
        loop {
            if !self.late.is_empty() && self.rng.random_ratio(1, 20) {
                let position = self.rng.random_range(0..self.late.len());
                let op = self.late.swap_remove(position);
                self.store.apply(&op);
            }
            let position = self.rng.random_range(0..self.clients.len());
            match std::mem::replace(&mut self.clients[position], Client::Idle) {
                Client::Idle => {
                    if let Some(op) = call.take() {
                        let op = Op {
                            process: self.processes[position],
                            ..op
                        };
                        self.ops.push(op.clone());
                        self.clients[position] = Client::Called(op);
                    }
                    return;
                }
                Client::Called(op) => self.clients[position] = self.take_effect(position, op),
                Client::Done(completion) => self.ops.push(completion),
            }
        }
    }

    fn take_effect(&mut self, position: usize, op: Op) -> Client {
        let draw = self.rng.random_range(0..1_000);
        if draw < self.shape.fail_per_mille {
            return Client::Done(op.fail("refused"));
        }
        if draw < self.shape.fail_per_mille + self.shape.info_per_mille {
            self.ops.push(op.info("timed out"));
            self.processes[position] = self.next_process;
            self.next_process += 1;
            self.late.push(op);
            return Client::Idle;
        }
        Client::Done(
            self.store
                .apply(&op)
                .unwrap_or_else(|| op.fail("the condition is false")),
        )
    }

    fn key(&mut self, keys: i64) -> String {
        self.rng.random_range(0..keys).to_string()
    }

    /// Returns a random key. One of the keys is replaced by a new one every 200 operations.
    fn current_key(&mut self) -> String {
        let base = self.counter / 200;
        format!("k{}", base + self.rng.random_range(0..self.shape.keys))
    }

    fn next_op(&mut self) -> Op {
        self.counter += 1;
        let fresh = self.counter;
        let reads = self.rng.random_ratio(1, 2);
        match self.shape.workload {
            "register" => self.register_op(reads, fresh),
            "register-one-key" => {
                let op = self.register_op(reads, fresh);
                op.with_key("k")
            }
            "set"
                if self
                    .rng
                    .random_ratio(1, if self.shape.ops < 10_000 { 10 } else { 200 }) =>
            {
                Op::invoke(0, Function::Read, OpValue::Nil).with_key("s")
            }
            "set" => Op::invoke(0, Function::Add, OpValue::Int(fresh)).with_key("s"),
            "counter" if reads => Op::invoke(0, Function::Read, OpValue::Nil).with_key("c"),
            "counter" => {
                let delta = self.rng.random_range(1..5);
                Op::invoke(0, Function::Add, OpValue::Int(delta)).with_key("c")
            }
            "bank" if reads => Op::invoke(0, Function::Read, OpValue::Nil),
            "bank" => {
                let from = self.rng.random_range(0..5);
                let to = (from + self.rng.random_range(1..5)) % 5;
                let amount = self.rng.random_range(1..5);
                Op::invoke(
                    0,
                    Function::Transfer,
                    OpValue::Transfer {
                        from: from.to_string(),
                        to: to.to_string(),
                        amount,
                    },
                )
            }
            "monotonic" => {
                let key = self.key(3);
                Op::invoke(
                    0,
                    if reads { Function::Read } else { Function::Add },
                    OpValue::Nil,
                )
                .with_key(key)
            }
            "changelog" if self.rng.random_ratio(1, 10) => {
                Op::invoke(0, Function::Read, OpValue::Nil)
            }
            "changelog" => self.change_op(fresh),
            "index" => index::op(&mut self.rng, fresh, self.store.clock),
            _ => self.txn_op(reads, fresh),
        }
    }

    fn register_op(&mut self, reads: bool, fresh: i64) -> Op {
        let key = self.current_key();
        let op = if reads {
            Op::invoke(0, Function::Read, OpValue::Nil)
        } else if self.rng.random_ratio(1, 3) {
            let name = if self.shape.workload == "register" {
                key.as_str()
            } else {
                "k"
            };
            let old = self.store.registers.get(name).copied();
            Op::invoke(0, Function::Cas, OpValue::Cas { old, new: fresh })
        } else {
            Op::invoke(0, Function::Write, OpValue::Int(fresh))
        };
        op.with_key(key)
    }

    /// Returns a transaction with one to three writes, additions or deletes. All values and deltas are
    /// unique.
    fn change_op(&mut self, fresh: i64) -> Op {
        let mut steps: Vec<MicroOp> = Vec::new();
        for step in 0..self.rng.random_range(1..4) {
            let key = self.rng.random_range(0..10);
            let unique = fresh * 10 + step;
            if steps.iter().any(|other| other.key() == format!("k{key}")) {
                continue;
            }
            steps.push(match (self.rng.random_range(0..4), key) {
                (0, _) => MicroOp::delete(format!("k{key}")),
                (_, 0..3) => MicroOp::add(format!("k{key}"), unique),
                _ => MicroOp::write(format!("k{key}"), unique),
            });
        }
        Op::invoke(0, Function::Txn, OpValue::Txn(steps))
    }

    fn txn_op(&mut self, reads: bool, fresh: i64) -> Op {
        let steps = match self.shape.workload {
            "append" => (0..self.rng.random_range(1..5))
                .map(|step| {
                    let key = self.current_key();
                    if self.rng.random_ratio(1, 2) {
                        MicroOp::read(key)
                    } else {
                        MicroOp::append(key, fresh * 10 + step)
                    }
                })
                .collect(),
            "long-fork" => {
                let group = fresh / 24;
                let names: Vec<String> = (0..4)
                    .map(|position| format!("g{group}-{position}"))
                    .collect();
                match fresh % 6 {
                    0 => vec![MicroOp::write(&names[(fresh / 6 % 4) as usize], 1)],
                    _ => names.into_iter().map(MicroOp::read).collect(),
                }
            }
            "write-skew" => {
                let pair = fresh / 20;
                let own = format!("p{pair}-{}", fresh % 2);
                let other = format!("p{pair}-{}", 1 - fresh % 2);
                let mut steps = vec![MicroOp::read(&own), MicroOp::read(&other)];
                if !reads {
                    steps.push(MicroOp::write(&own, fresh));
                }
                steps
            }
            other => panic!("unknown workload {other}"),
        };
        Op::invoke(0, Function::Txn, OpValue::Txn(steps))
    }

    fn final_reads(&self) -> Vec<Op> {
        let read = |key: &String| Op::invoke(0, Function::Read, OpValue::Nil).with_key(key);
        match self.shape.workload {
            "index" => index::final_reads(),
            "bank" | "changelog" => vec![Op::invoke(0, Function::Read, OpValue::Nil)],
            "append" => {
                let txn = |key: &String| {
                    Op::invoke(0, Function::Txn, OpValue::Txn(vec![MicroOp::read(key)]))
                };
                self.store.lists.keys().map(txn).collect()
            }
            "set" => self.store.lists.keys().map(read).collect(),
            "long-fork" | "write-skew" => Vec::new(),
            _ => self.store.registers.keys().map(read).collect(),
        }
    }
}

/// Returns the key and value of a read of a register. Returns `None` for all other operations.
pub fn read_register(step: &MicroOp) -> Option<(&str, Option<i64>)> {
    match step {
        MicroOp::Read {
            key,
            seen: ReadValue::One(value),
        } => Some((key, Some(*value))),
        MicroOp::Read {
            key,
            seen: ReadValue::Nothing,
        } => Some((key, None)),
        _ => None,
    }
}
