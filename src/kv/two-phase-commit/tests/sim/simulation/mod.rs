//! The simulation: shards, clients, coordinators and recoveries, the network between them, and a scheduler
//! that randomly selects the next step.

mod drain;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_rows::mvcc::Version;
use kvorum_types::{KeyRange, Operation, RequestId, ShardId, limits};

use crate::client::SimClient;
use crate::config::SimConfig;
use crate::driver::TxnDriver;
use crate::history::OperationRecord;
use crate::message::{QueryReply, ReplyTo, SimMessage};
use crate::oracle::SimOracle;
use crate::replica::NewReplica;
use crate::rng::Rng;
use crate::shard::{QueuedCommand, ShardOutput, SimShard};

/// The maximum number of steps with faults. After this number, the run only finishes the operations in
/// progress.
const MAX_STEPS: u64 = 8_000;
/// Nodes reject requests that are older than this, because they may no longer recognise a retry.
const MAX_LIFETIME_MS: u64 = limits::MAX_COMMAND_AGE_MS + 1_000;
/// No more splits are requested when there are this many shards.
const MAX_SHARDS: usize = 5;
/// The destination of outcomes that nobody is waiting for.
pub const NO_TASK: usize = usize::MAX;

pub enum SimTask {
    Client(Box<SimClient>),
    Driver(Box<TxnDriver>),
    Gone,
}

struct InTransit {
    message: SimMessage,
    slow: bool,
    /// Whether this is the first command that was sent with its id.
    is_first_attempt: bool,
}

pub struct Simulation {
    pub rng: Rng,
    pub config: SimConfig,
    /// The number of steps so far. It serves as the real time in the history.
    pub now: u64,
    pub oracle: SimOracle,
    pub shards: Vec<SimShard>,
    pub shard_ranges: Vec<KeyRange>,
    keys: Vec<Bytes>,
    pub tasks: Vec<SimTask>,
    network: Vec<InTransit>,
    sent_ids: BTreeSet<RequestId>,
    pub history: Vec<OperationRecord>,
    /// All committed versions, in log order.
    pub versions: BTreeMap<Bytes, Vec<Version>>,
    /// Whether the run is ending. Messages are then no longer lost, delayed or duplicated.
    draining: bool,
    numbers: i64,
    pub deletes_ranges: bool,
    pub trace: Option<Vec<String>>,
}

impl Simulation {
    pub fn new(seed: u64, traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let config = SimConfig::draw(&mut rng)
            .with_splits(&mut Rng::new(!seed))
            .with_budgets(&mut rng);
        let keys: Vec<Bytes> = (0..config.keys)
            .map(|n| Bytes::from(vec![1, b'a' + n as u8]))
            .collect();
        let mut shard_ranges = Vec::new();
        let mut start = Bytes::from_static(&[1]);
        for shard in 1..=config.shards {
            let end = match shard * config.keys / config.shards {
                at if shard < config.shards => keys[at].clone(),
                _ => Bytes::from_static(&[2]),
            };
            shard_ranges.push(KeyRange::new(start, Some(end.clone())));
            start = end;
        }
        let shards = shard_ranges
            .iter()
            .enumerate()
            .map(|(n, range)| SimShard::new(n, range.clone()))
            .collect();
        Self {
            rng,
            config,
            now: 0,
            oracle: SimOracle::new(),
            shards,
            shard_ranges,
            keys,
            tasks: Vec::new(),
            network: Vec::new(),
            sent_ids: BTreeSet::new(),
            history: Vec::new(),
            versions: BTreeMap::new(),
            draining: false,
            numbers: 0,
            deletes_ranges: seed >= crate::FIRST_DELETING_SEED && seed % 3 != 2,
            trace: traced.then(Vec::new),
        }
    }

    /// Adds a line to the trace, if it is enabled.
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>5} {}", self.now, line()));
        }
    }

    pub fn some_key(&mut self) -> Bytes {
        let at = self.rng.below(self.keys.len());
        self.keys[at].clone()
    }

    /// Returns a random range that contains at least one key.
    pub fn some_range(&mut self) -> KeyRange {
        let a = self.rng.below(self.keys.len());
        let b = self.rng.below(self.keys.len());
        let end = self
            .keys
            .get(a.max(b) + 1)
            .cloned()
            .unwrap_or_else(|| Bytes::from_static(&[2]));
        KeyRange::new(self.keys[a.min(b)].clone(), Some(end))
    }

    pub fn some_number(&mut self) -> i64 {
        self.numbers += 1;
        self.numbers * 1000
    }

    pub fn shard_of(&self, key: &[u8]) -> usize {
        self.shard_ranges
            .iter()
            .position(|range| range.contains(key))
            .unwrap_or(0)
    }

    pub fn send(&mut self, message: SimMessage) {
        let is_first_attempt =
            matches!(&message, SimMessage::Command { id, .. } if self.sent_ids.insert(*id));
        if !self.draining && self.rng.percent(self.config.lost) {
            return;
        }
        let slow = !self.draining && self.rng.percent(self.config.slow);
        self.network.push(InTransit {
            message,
            slow,
            is_first_attempt,
        });
    }

    // ---- the run ----

    /// Runs the simulation until all operations have ended, but for at most [`MAX_STEPS`] steps. Then
    /// finishes everything that is still in progress.
    pub fn run(&mut self) -> Result<(), String> {
        while self.history.len() < self.config.operations || self.clients().count() > 0 {
            self.now += 1;
            if self.now > MAX_STEPS {
                break;
            }
            self.step()?;
        }
        self.drain()
    }

    fn clients(&self) -> impl Iterator<Item = usize> {
        let is_active =
            |task: &SimTask| matches!(task, SimTask::Client(client) if client.is_active());
        self.tasks
            .iter()
            .enumerate()
            .filter(move |(_, task)| is_active(task))
            .map(|(place, _)| place)
    }

    fn step(&mut self) -> Result<(), String> {
        let shard = self.rng.below(self.shards.len());
        let mut choice = self.rng.below(1_000);
        let config = &self.config;
        let weights = [
            400,
            270,
            80,
            60,
            config.new_leader,
            config.crash,
            config.jump,
            config.timeout,
            config.recovery,
            15,
            30,
            config.collect,
            config.split,
            config.merge,
        ];
        if self.shards[shard].is_absorbed {
            return Ok(());
        }
        let mut what = 0;
        while what < weights.len() && choice >= weights[what] {
            choice -= weights[what];
            what += 1;
        }
        match what {
            0 => self.deliver_one()?,
            1 => self.shard_step(shard)?,
            2 => self.serve(shard)?,
            3 => {
                if self.history.len() < self.config.operations
                    && self.clients().count() < self.config.clients
                {
                    self.start_operation();
                }
            }
            4 => self.new_leader(shard)?,
            5 => self.crash(),
            6 => self.jump(),
            7 => self.timeout(),
            8 => {
                let before = self.oracle.before(self.config.lock_ttl_ms);
                self.find_recoveries(shard, before);
            }
            9 => {
                let ts = self.oracle.allocate(1);
                self.shards[shard].publish(ts);
            }
            10 => {
                let ms = self.rng.below(3) as u64;
                self.oracle.pass(ms);
            }
            11 => self.collect(shard),
            12 => self.split(),
            13 => self.merge(shard),
            _ => self.shard_step(shard)?,
        }
        Ok(())
    }

    fn shard_step(&mut self, shard: usize) -> Result<(), String> {
        let what = self.rng.below(100);
        if (20..68).contains(&what)
            && shard == 0
            && !self.rng.percent(self.config.first_shard_progress)
        {
            return Ok(());
        }
        match what {
            0..20 => {
                self.shards[shard].request_timestamps();
                self.with_output(shard, |shard, _| shard.validate())?;
            }
            20..40 => {
                if self.rng.percent(self.config.oracle_progress) {
                    self.assign_timestamps(shard);
                }
            }
            40..55 => {
                if self.rng.percent(self.config.oracle_progress) {
                    self.shards[shard].receive_timestamps();
                }
            }
            55..68 => {
                let is_rejected = self.rng.percent(self.config.rejected_proposals);
                self.propose(shard, is_rejected)?;
            }
            68..70 => self.propose_orphan(shard)?,
            70..88 => {
                if self.rng.percent(self.config.leader_applies) {
                    let leader = self.shards[shard].leader;
                    self.apply(shard, leader)?;
                }
            }
            _ => {
                if self.rng.percent(self.config.follower_applies) {
                    let follower = 1 - self.shards[shard].leader;
                    self.apply(shard, follower)?;
                }
            }
        }
        Ok(())
    }

    fn assign_timestamps(&mut self, shard: usize) {
        let oracle = &mut self.oracle;
        self.shards[shard].assign_timestamps(|count| oracle.allocate(count));
    }

    fn apply(&mut self, shard: usize, replica: usize) -> Result<(), String> {
        self.with_node_rows((shard, replica), |shard, output| {
            shard.apply(replica, output)
        })
    }

    fn propose(&mut self, shard: usize, is_rejected: bool) -> Result<(), String> {
        self.with_node_rows((shard, self.shards[shard].leader), |shard, output| {
            shard.propose(is_rejected, output)
        })
    }

    fn propose_orphan(&mut self, shard: usize) -> Result<(), String> {
        self.with_node_rows((shard, self.shards[shard].leader), SimShard::propose_orphan)
    }

    fn serve(&mut self, shard: usize) -> Result<(), String> {
        self.with_output(shard, SimShard::serve)
    }

    /// Executes a step of a shard and processes its output.
    pub fn with_output(
        &mut self,
        at: usize,
        run: impl FnOnce(&mut SimShard, &mut Vec<ShardOutput>) -> kvorum_types::Result<()>,
    ) -> Result<(), String> {
        let mut output = Vec::new();
        run(&mut self.shards[at], &mut output).map_err(|error| format!("corrupt: {error}"))?;
        for output in output {
            match output {
                ShardOutput::Outcome { to, outcome } => {
                    self.send_to(to, SimMessage::Outcome { to, outcome })
                }
                ShardOutput::Rejected { to } => self.send_to(to, SimMessage::Rejected { to }),
                ShardOutput::Reply { to, reply } => {
                    self.note(|| format!("  shard {at} replies to {to:?} {reply:?}"));
                    self.send(SimMessage::Reply { to, reply });
                }
                ShardOutput::Closed { ts, entries } => self.send(SimMessage::Closed {
                    shard: at,
                    ts,
                    entries,
                }),
                ShardOutput::Written(written) => {
                    self.versions
                        .entry(written.key)
                        .or_default()
                        .push(written.version);
                }
                ShardOutput::Split(new) => self.add_replica(at, new)?,
                ShardOutput::Absorbed { replica, shard } => {
                    self.remove_replica(at, replica, shard)?
                }
                ShardOutput::Evaluated { command, result } => self.note(|| {
                    let id = command.id.unique;
                    let ts = command.timestamp;
                    format!(
                        "shard {at} evaluates @{ts} X{id} {:?} -> {result:?}",
                        command.operation
                    )
                }),
            }
        }
        Ok(())
    }

    fn send_to(&mut self, to: ReplyTo, message: SimMessage) {
        if to.task != NO_TASK {
            self.send(message);
        }
    }

    // ---- the network ----

    fn deliver_one(&mut self) -> Result<(), String> {
        if self.network.is_empty() {
            return Ok(());
        }
        let at = self.rng.below(self.network.len());
        if self.network[at].slow && !self.draining && !self.rng.percent(3) {
            return Ok(());
        }
        let in_transit = self.network.swap_remove(at);
        if !self.draining && self.rng.percent(self.config.duplicate) {
            let slow = self.rng.percent(50);
            self.network.push(InTransit {
                message: in_transit.message.clone(),
                slow,
                is_first_attempt: false,
            });
        }
        self.deliver(in_transit);
        Ok(())
    }

    fn deliver(
        &mut self,
        InTransit {
            message,
            is_first_attempt,
            ..
        }: InTransit,
    ) {
        match message {
            SimMessage::Command { shard, from, .. } if self.shards[shard].is_absorbed => {
                self.send_to(from, SimMessage::Rejected { to: from });
            }
            SimMessage::Query { shard, query } if self.shards[shard].is_absorbed => {
                self.send(SimMessage::Reply {
                    to: query.from,
                    reply: QueryReply::Failed,
                });
            }
            SimMessage::Command {
                shard,
                id,
                operation,
                from,
            } => {
                let budget = self.config.budget;
                let command = QueuedCommand::new(id, operation, from);
                self.shards[shard].submit(QueuedCommand {
                    budget,
                    is_first_attempt,
                    ..command
                });
            }
            SimMessage::Query { shard, query } => self.shards[shard].query(query),
            SimMessage::Closed { shard, ts, entries } => {
                self.shards[shard].receive_closed(ts, entries)
            }
            SimMessage::RequestTimestamp { from } => {
                let ts = self.oracle.allocate(1);
                self.send(SimMessage::Timestamp { to: from, ts });
            }
            SimMessage::Timestamp { to, ts } => {
                self.with_client(to.task, |client, sim| {
                    client.on_timestamp(sim, to.token, ts)
                });
            }
            SimMessage::Result { to, result } => {
                self.with_client(to.task, |client, sim| {
                    client.on_result(sim, to.token, result)
                });
            }
            SimMessage::Outcome { to, outcome } => match self.tasks[to.task] {
                SimTask::Client(_) => {
                    self.with_client(to.task, |client, sim| {
                        client.on_outcome(sim, to.token, outcome)
                    });
                }
                _ => self.with_driver(to.task, |driver, sim| {
                    driver.on_outcome(sim, to.token, outcome)
                }),
            },
            // Only drivers handle a rejection. Clients ignore it, and repeat their command after a timeout.
            SimMessage::Rejected { to } => {
                self.with_driver(to.task, |driver, sim| driver.on_rejected(sim, to.token));
            }
            SimMessage::Reply { to, reply } => match self.tasks[to.task] {
                SimTask::Client(_) => {
                    self.with_client(to.task, |client, sim| client.on_reply(sim, to.token, reply));
                }
                _ => self.with_driver(to.task, |driver, sim| driver.on_reply(sim, to.token, reply)),
            },
        }
    }

    /// Calls `run` with a client. The client is not in the task list during the call.
    fn with_client(&mut self, task: usize, run: impl FnOnce(&mut SimClient, &mut Self)) {
        match std::mem::replace(&mut self.tasks[task], SimTask::Gone) {
            SimTask::Client(mut client) => {
                run(&mut client, self);
                self.tasks[task] = SimTask::Client(client);
            }
            other => self.tasks[task] = other,
        }
    }

    /// Calls `run` with a driver. During the call, the driver is not in the task list. It is put back
    /// afterwards, unless it is done.
    pub fn with_driver(&mut self, task: usize, run: impl FnOnce(&mut TxnDriver, &mut Self)) {
        match std::mem::replace(&mut self.tasks[task], SimTask::Gone) {
            SimTask::Driver(mut driver) => {
                run(&mut driver, self);
                if !driver.is_done {
                    self.tasks[task] = SimTask::Driver(driver);
                }
            }
            other => self.tasks[task] = other,
        }
    }

    // ---- faults ----

    fn new_leader(&mut self, shard: usize) -> Result<(), String> {
        if self.rng.percent(20) {
            let node = 1 - self.oracle.leader();
            self.note(|| format!("node {node} leads the oracle"));
            self.oracle.lead(node);
            return Ok(());
        }
        let replica = self.rng.below(2);
        let uncommitted = self.shards[shard].uncommitted();
        let kept = self.rng.below(uncommitted + 1);
        self.note(|| {
            format!(
                "replica {replica} leads shard {shard}, and keeps {kept} of {uncommitted} uncommitted entries"
            )
        });
        self.with_output(shard, |shard, output| {
            shard.elect(replica, kept, output);
            Ok(())
        })
    }

    /// Stops a coordinator or recovery. About half of its commands in transit are lost.
    fn crash(&mut self) {
        let drivers: Vec<usize> = (0..self.tasks.len())
            .filter(|task| matches!(self.tasks[*task], SimTask::Driver(_)))
            .collect();
        if drivers.is_empty() {
            return;
        }
        let task = self.rng.pick(&drivers);
        self.note(|| format!("task {task} crashes"));
        self.stop_driver(task);
    }

    fn stop_driver(&mut self, task: usize) {
        if !matches!(self.tasks[task], SimTask::Driver(_)) {
            return;
        }
        self.tasks[task] = SimTask::Gone;
        let rng = &mut self.rng;
        self.network.retain(|in_transit| match &in_transit.message {
            SimMessage::Command { from, .. } => from.task != task || rng.percent(50),
            _ => true,
        });
    }

    fn jump(&mut self) {
        let ms = self.rng.pick(&[50, 2_900, 3_100, 3_100, MAX_LIFETIME_MS]);
        self.note(|| format!("the oracle's clock jumps by {ms} ms"));
        if self.rng.percent(25) {
            self.oracle.jump_back(ms);
        } else {
            self.oracle.jump(ms);
        }
    }

    fn timeout(&mut self) {
        let waits = |task: &usize| match &self.tasks[*task] {
            SimTask::Client(client) => client.is_active(),
            SimTask::Driver(_) => true,
            SimTask::Gone => false,
        };
        let waiting: Vec<usize> = (0..self.tasks.len()).filter(waits).collect();
        if !waiting.is_empty() {
            let task = self.rng.pick(&waiting);
            self.time_out(task, false);
        }
    }

    fn time_out(&mut self, task: usize, last: bool) {
        match self.tasks[task] {
            SimTask::Client(_) => {
                self.with_client(task, |client, sim| client.on_timeout(sim, last))
            }
            SimTask::Driver(_) => self.with_driver(task, TxnDriver::on_timeout),
            SimTask::Gone => {}
        }
    }

    /// Advances the safe point, or removes the garbage of a replica.
    fn collect(&mut self, shard: usize) {
        if self.rng.percent(50) {
            let replica = self.rng.below(2);
            return self.shards[shard].replicas[replica].compact();
        }
        self.raise_safe_point(shard);
    }

    /// Requests to split a shard at a random key.
    fn split(&mut self) {
        if self
            .shards
            .iter()
            .filter(|shard| !shard.is_absorbed)
            .count()
            < MAX_SHARDS
        {
            let at = self.some_key();
            let child = ShardId(self.now + 100);
            let shard = self.shard_of(&at);
            let id = RequestId {
                seen_ts: self.oracle.before(0),
                unique: 0,
            };
            let from = ReplyTo {
                task: NO_TASK,
                token: 0,
            };
            self.shards[shard].submit(QueuedCommand::new(
                id,
                Operation::Split {
                    at,
                    child,
                    by_operator: true,
                },
                from,
            ));
        }
    }

    /// Adds a replica that was split off from the shard `from`. Its shard may already have another replica.
    fn add_replica(&mut self, from: usize, new: NewReplica) -> Result<(), String> {
        // Reads have relied on the closed timestamp of these keys, so it must not go back.
        if new.state.closed < new.closed_before {
            let before = new.closed_before;
            let after = new.state.closed;
            return Err(format!(
                "a split has lowered the closed timestamp from {before} to {after}"
            ));
        }
        let descriptor = new.state.descriptor.clone();
        if let Some(known) = self
            .shards
            .iter_mut()
            .find(|shard| shard.id() == descriptor.id)
        {
            known.add_replica(new);
            return Ok(());
        }
        self.shard_ranges[from].end = Some(descriptor.range.start.clone());
        self.shard_ranges.push(descriptor.range);
        self.shards.push(SimShard::split_off(new));
        Ok(())
    }

    fn raise_safe_point(&mut self, shard: usize) {
        if self.shards[shard].is_absorbed {
            return;
        }
        let safe_point = self.oracle.before(limits::RETENTION_MS);
        let id = RequestId {
            seen_ts: safe_point,
            unique: 0,
        };
        let from = ReplyTo {
            task: NO_TASK,
            token: 0,
        };
        self.shards[shard].submit(QueuedCommand::new(
            id,
            Operation::AdvanceSafePoint {
                safe_point,
                truncated: safe_point,
                is_urgent: false,
            },
            from,
        ));
    }
}
