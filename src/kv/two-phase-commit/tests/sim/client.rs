//! Simulated clients: they choose random operations, and resolve the locks that their reads find.

use std::collections::BTreeMap;

use kvorum_shard::{ReadAttempt, ResolvedTxns};
use kvorum_two_phase_commit::{
    CallId, LockResolution, LockResolver, TxnAction, TxnCommit, TxnEvent, TxnResult,
};
use kvorum_types::{
    Expect, Expiry, KeyRange, Lock, Operation, Outcome, Record, Refusal, RequestId, Timestamp,
    TxnPart, TxnWrite,
};

use crate::history::{Observation, OperationKind, OperationRecord};
use crate::message::{QueryKind, QueryReply, ReadPath, ReplyTo, ShardQuery, SimMessage};
use crate::simulation::{SimTask, Simulation};

#[derive(Clone, Copy, Debug)]
enum PendingRequest {
    Timestamp,
    Read,
    /// A lock resolver's query: the index of the resolver, and the id of the call.
    Resolver(usize, CallId),
    Commit,
    Single,
}

#[derive(Debug)]
struct PendingRead {
    kind: QueryKind,
    at: Timestamp,
    resolved: ResolvedTxns,
    /// Whether the next attempt needs a new read index (see [`LockResolution::confirm`]).
    confirm: bool,
    resolvers: Vec<Option<LockResolver>>,
}

#[derive(Debug)]
pub struct SimClient {
    pub operation: usize,
    kind: OperationKind,
    task: usize,
    /// The reads that have not been sent yet, in reverse order.
    to_read: Vec<QueryKind>,
    reading: Option<PendingRead>,
    at: Timestamp,
    part: TxnPart,
    pending: BTreeMap<u32, PendingRequest>,
    last_token: u32,
    retries: u32,
}

impl Simulation {
    /// Starts a client with a random operation.
    pub fn start_operation(&mut self) {
        let weights = self.config.mix;
        let mut index = self.rng.below(weights.iter().sum());
        let mut kinds = OperationKind::ALL.into_iter().zip(weights);
        let kind = kinds.find_map(|(kind, weight)| {
            let found = index < weight;
            index = index.saturating_sub(weight);
            found.then_some(kind)
        });
        let kind = kind.unwrap_or(OperationKind::Transaction);
        let operation = self.history.len();
        let task = self.tasks.len();
        self.history.push(OperationRecord::new(kind, self.now));
        self.tasks.push(SimTask::Gone);
        let mut client = SimClient {
            operation,
            kind,
            task,
            to_read: Vec::new(),
            reading: None,
            at: Timestamp::MAX,
            part: TxnPart::default(),
            pending: BTreeMap::new(),
            last_token: 0,
            retries: 0,
        };
        match kind {
            OperationKind::Transaction | OperationKind::Snapshot => {
                self.plan_transaction(&mut client)
            }
            OperationKind::Latest => client.to_read.push(QueryKind::Key(self.some_key())),
            OperationKind::Single => self.plan_single(&mut client),
        }
        self.note(|| {
            format!(
                "client {task} starts op{operation} {kind:?}: reads {:?}, {:?}",
                client.to_read, client.part
            )
        });
        match kind {
            OperationKind::Transaction | OperationKind::Snapshot => client.request_timestamp(self),
            OperationKind::Latest => client.read_next(self),
            OperationKind::Single => client.send_command(self),
        }
        self.tasks[task] = SimTask::Client(Box::new(client));
    }

    fn plan_transaction(&mut self, client: &mut SimClient) {
        let count = if self.rng.percent(self.config.several_keys) {
            2 + self.rng.below(2)
        } else {
            1
        };
        for _ in 0..count {
            let key = self.some_key();
            let known = client.part.reads.contains(&key)
                || client.part.writes.iter().any(|write| *write.key() == key);
            if known {
                continue;
            }
            let choice = if client.kind == OperationKind::Snapshot {
                0
            } else {
                self.rng.below(4)
            };
            if choice != 1 {
                client.part.reads.push(key.clone());
            }
            if choice != 0 {
                client.part.writes.push(self.some_write(key));
            }
        }
        if client.kind == OperationKind::Transaction && client.part.writes.is_empty() {
            let key = client.part.reads[0].clone();
            client.part.writes.push(self.some_write(key));
        }
        if self.rng.percent(self.config.ranges) {
            client.part.ranges.push(self.some_range());
        }
        if self.deletes_ranges && client.kind == OperationKind::Transaction && self.rng.percent(35)
        {
            let written = client
                .part
                .writes
                .iter()
                .map(|write| KeyRange::single(write.key().clone()));
            let written = KeyRange::merge(written.collect());
            client.part.deletions = self.some_range().without(&written);
        }
        let ranges = client.part.ranges.iter();
        let pages = ranges.flat_map(|range| {
            self.shard_ranges
                .iter()
                .filter_map(|shard| range.intersect(shard))
        });
        client.to_read.extend(pages.map(QueryKind::Page));
        client
            .to_read
            .extend(client.part.reads.iter().cloned().map(QueryKind::Key));
    }

    fn plan_single(&mut self, client: &mut SimClient) {
        let key = self.some_key();
        let number = self.some_number();
        let value = number.to_string().into();
        let operation = match self.rng.below(6) {
            0 => Operation::Delete { key },
            1 => Operation::Add {
                key,
                delta: number,
                expiry: Expiry::Never,
            },
            2 => Operation::CompareAndSwap {
                key,
                expect: Expect::Absent,
                value: Some(value),
                expiry: Expiry::Never,
            },
            3 => Operation::CompareAndSwap {
                key,
                expect: Expect::Present,
                value: Some(value),
                expiry: Expiry::Never,
            },
            _ => Operation::Put {
                key,
                value,
                expiry: Expiry::Never,
            },
        };
        let seen_ts = self.oracle.before(self.rng.pick(&[0, 0, 1, 20]));
        let entry = &mut self.history[client.operation];
        entry.id = Some(RequestId {
            seen_ts,
            unique: client.operation as u128 + 1,
        });
        entry.operation = Some(operation);
    }

    fn some_write(&mut self, key: bytes::Bytes) -> TxnWrite {
        let number = self.some_number();
        match self.rng.below(8) {
            0 => TxnWrite::Delete { key },
            1 => TxnWrite::Add {
                key,
                delta: number,
                expiry: Expiry::Never,
            },
            _ => TxnWrite::put(key, number.to_string().into()),
        }
    }
}

impl SimClient {
    fn token(&mut self, pending: PendingRequest) -> ReplyTo {
        self.last_token += 1;
        self.pending.insert(self.last_token, pending);
        ReplyTo {
            task: self.task,
            token: self.last_token,
        }
    }

    fn request_timestamp(&mut self, sim: &mut Simulation) {
        let from = self.token(PendingRequest::Timestamp);
        sim.send(SimMessage::RequestTimestamp { from });
    }

    fn entry<'w>(&self, sim: &'w mut Simulation) -> &'w mut OperationRecord {
        &mut sim.history[self.operation]
    }

    fn stop(&mut self) {
        self.pending.clear();
        self.reading = None;
        self.to_read.clear();
    }

    pub fn is_active(&self) -> bool {
        !self.pending.is_empty()
    }

    fn complete(&mut self, sim: &mut Simulation) {
        self.stop();
        let now = sim.now;
        self.entry(sim).done = Some(now);
    }

    pub fn on_timestamp(&mut self, sim: &mut Simulation, token: u32, ts: Timestamp) {
        if !matches!(self.pending.remove(&token), Some(PendingRequest::Timestamp)) {
            return;
        }
        if self.kind != OperationKind::Latest {
            self.at = ts;
            self.entry(sim).at = ts;
            return self.read_next(sim);
        }
        // This read of the latest state has found a lock. It continues at the new timestamp (rule R3 in
        // docs/architecture/rules.md).
        if let Some(reading) = &mut self.reading {
            reading.at = ts;
            self.send_read(sim);
        }
    }

    // ---- reads ----

    fn read_next(&mut self, sim: &mut Simulation) {
        let Some(kind) = self.to_read.pop() else {
            return self.read_all(sim);
        };
        let at = self.at;
        let resolved = ResolvedTxns::new();
        self.reading = Some(PendingRead {
            kind,
            at,
            resolved,
            confirm: false,
            resolvers: Vec::new(),
        });
        self.send_read(sim);
    }

    /// Sends the current read. The request contains the known outcomes of transactions whose locks the client
    /// has found.
    fn send_read(&mut self, sim: &mut Simulation) {
        let Some(reading) = &mut self.reading else {
            return;
        };
        // After a split, a page ends at the end of its shard, and the rest is read later.
        if let QueryKind::Page(range) = &mut reading.kind
            && let Some(end) = sim.shard_ranges[sim.shard_of(&range.start)].end.clone()
            && range.end.as_ref().is_none_or(|wanted| end < *wanted)
        {
            self.to_read.push(QueryKind::Page(KeyRange::new(
                end.clone(),
                range.end.replace(end),
            )));
        }
        let path = match sim.rng.percent(sim.config.follower_reads) {
            false => ReadPath::Leader,
            true if reading.confirm || reading.at == Timestamp::MAX || sim.rng.percent(50) => {
                ReadPath::Index
            }
            true => ReadPath::Closed,
        };
        let shard = sim.shard_of(reading.kind.key());
        let kind = reading.kind.clone();
        let at = reading.at;
        let resolved = reading.resolved.clone();
        let query = ShardQuery {
            from: self.token(PendingRequest::Read),
            kind,
            at,
            resolved,
            path,
        };
        sim.send(SimMessage::Query { shard, query });
    }

    pub fn on_reply(&mut self, sim: &mut Simulation, token: u32, reply: QueryReply) {
        match (self.pending.remove(&token), reply) {
            (Some(PendingRequest::Read), QueryReply::Failed) => self.send_read(sim),
            (Some(PendingRequest::Read | PendingRequest::Resolver(..)), QueryReply::TooOld) => {
                self.stop()
            }
            (Some(PendingRequest::Read), QueryReply::Index { query, entries }) => {
                let shard = sim.shard_of(query.kind.key());
                let query = ShardQuery {
                    from: self.token(PendingRequest::Read),
                    path: ReadPath::Follower { entries },
                    ..query
                };
                sim.send(SimMessage::Query { shard, query });
            }
            (Some(PendingRequest::Read), QueryReply::Key(ReadAttempt::Locked(locks))) => {
                self.on_locked(sim, &locks)
            }
            (Some(PendingRequest::Read), QueryReply::Page(ReadAttempt::Locked(locks))) => {
                self.on_locked(sim, &locks)
            }
            (Some(PendingRequest::Read), QueryReply::Key(ReadAttempt::Read(record))) => {
                self.on_key(sim, record)
            }
            (Some(PendingRequest::Read), QueryReply::Page(ReadAttempt::Read(page))) => {
                assert!(page.next.is_none(), "all rows fit in a page");
                if let Some(PendingRead {
                    kind: QueryKind::Page(range),
                    ..
                }) = self.reading.take()
                {
                    sim.note(|| format!("client {} read {range:?} = {:?}", self.task, page.rows));
                    self.entry(sim).seen.push(Observation::Range {
                        range,
                        rows: page.rows,
                    });
                }
                self.read_next(sim);
            }
            (Some(PendingRequest::Resolver(index, call)), reply) => {
                self.on_resolver_reply(sim, index, call, reply)
            }
            _ => {}
        }
    }

    fn on_key(&mut self, sim: &mut Simulation, record: Option<Record>) {
        if let Some(PendingRead {
            kind: QueryKind::Key(key),
            ..
        }) = self.reading.take()
        {
            sim.note(|| format!("client {} read {key:?} = {record:?}", self.task));
            self.entry(sim).seen.push(Observation::Key { key, record });
        }
        self.read_next(sim);
    }

    /// Resolves the locks that a read has found. Also starts recoveries for some of the expired locks.
    fn on_locked(&mut self, sim: &mut Simulation, locks: &[Lock]) {
        let Some(reading) = &mut self.reading else {
            return;
        };
        for lock in locks {
            let old = sim.oracle.before(sim.config.lock_ttl_ms) > lock.prepare_ts;
            if old && sim.rng.percent(30) {
                sim.recover(lock);
            }
        }
        if reading.at == Timestamp::MAX {
            return self.request_timestamp(sim);
        }
        let at = reading.at;
        let started: Vec<_> = locks
            .iter()
            .map(|lock| LockResolver::start(lock, at))
            .collect();
        reading.resolvers.clear();
        // Ignore late replies to the resolvers of earlier attempts. The new resolvers use the same call ids.
        self.pending
            .retain(|_, pending| !matches!(pending, PendingRequest::Resolver(..)));
        for (index, (resolver, actions)) in started.into_iter().enumerate() {
            if let Some(reading) = &mut self.reading {
                reading.resolvers.push(Some(resolver));
            }
            self.execute(sim, index, actions);
        }
    }

    fn execute(&mut self, sim: &mut Simulation, index: usize, actions: Vec<TxnAction>) {
        let Some(txn) = self.resolver_mut(index).map(|resolver| resolver.id()) else {
            return;
        };
        for action in actions {
            let (call, kind, at) = match action {
                TxnAction::QueryStatus { call, primary, at } => {
                    (call, QueryKind::Status { primary, txn }, at)
                }
                TxnAction::QueryLock { call, key, at } => {
                    (call, QueryKind::LockOf { key, txn }, at)
                }
                other => panic!("a lock resolver only sends queries, not {other:?}"),
            };
            let from = self.token(PendingRequest::Resolver(index, call));
            let at = at.unwrap_or(Timestamp::MAX);
            let shard = sim.shard_of(kind.key());
            let query = ShardQuery {
                from,
                kind,
                at,
                resolved: ResolvedTxns::new(),
                path: ReadPath::Leader,
            };
            sim.send(SimMessage::Query { shard, query });
        }
    }

    fn resolver_mut(&mut self, index: usize) -> Option<&mut LockResolver> {
        self.reading.as_mut()?.resolvers.get_mut(index)?.as_mut()
    }

    fn on_resolver_reply(
        &mut self,
        sim: &mut Simulation,
        index: usize,
        call: CallId,
        reply: QueryReply,
    ) {
        let Some(resolver) = self.resolver_mut(index) else {
            return;
        };
        let mut actions = Vec::new();
        let resolution = match reply {
            QueryReply::Status(status) => {
                resolver.handle(TxnEvent::Status { call, status }, &mut actions)
            }
            QueryReply::LockOf(locked) => resolver.handle(
                TxnEvent::LockStatus {
                    call,
                    window: locked,
                },
                &mut actions,
            ),
            _ => {
                let failed = resolver.handle(TxnEvent::Failed { call }, &mut actions);
                failed.or(resolver.handle(TxnEvent::Resend, &mut actions))
            }
        };
        self.execute(sim, index, actions);
        if let Some(resolution) = resolution {
            self.on_resolution(sim, index, resolution);
        }
    }

    fn on_resolution(&mut self, sim: &mut Simulation, index: usize, resolution: LockResolution) {
        let Some(txn) = self.resolver_mut(index).map(|resolver| resolver.id()) else {
            return;
        };
        sim.note(|| format!("client {} resolved {txn}: {resolution:?}", self.task));
        let Some(reading) = &mut self.reading else {
            return;
        };
        reading.resolvers[index] = None;
        reading.resolved.insert(txn, resolution.visibility);
        reading.confirm |= resolution.confirm;
        if reading.resolvers.iter().all(Option::is_none) {
            self.send_read(sim);
        }
    }

    fn read_all(&mut self, sim: &mut Simulation) {
        match self.kind {
            OperationKind::Snapshot | OperationKind::Latest => self.complete(sim),
            OperationKind::Transaction => self.commit(sim),
            OperationKind::Single => {}
        }
    }

    // ---- writes ----

    fn commit(&mut self, sim: &mut Simulation) {
        let id = RequestId {
            seen_ts: self.at,
            unique: self.operation as u128 + 1,
        };
        let entry = self.entry(sim);
        entry.id = Some(id);
        let commit = TxnCommit {
            id,
            part: self.part.clone(),
        }
        .normalise()
        .expect("a commit within limits");
        entry.part = commit.part.clone();
        let client = self.token(PendingRequest::Commit);
        sim.coordinate(commit, client);
    }

    fn send_command(&mut self, sim: &mut Simulation) {
        self.pending.clear();
        let from = self.token(PendingRequest::Single);
        let entry = self.entry(sim);
        let (Some(id), Some(operation)) = (entry.id, entry.operation.clone()) else {
            return;
        };
        let shard = sim.shard_of(operation.keys()[0]);
        sim.send(SimMessage::Command {
            shard,
            id,
            operation,
            from,
        });
    }

    pub fn on_outcome(&mut self, sim: &mut Simulation, token: u32, outcome: Outcome) {
        if !matches!(self.pending.get(&token), Some(PendingRequest::Single)) {
            return;
        }
        match outcome {
            // The command had no effect. The client repeats it after a timeout.
            Outcome::Refused(Refusal::StaleTimestamp { .. }) => {}
            // The shard was split. Send the command to the shard that now contains the key.
            Outcome::Refused(Refusal::OutOfRange) => self.send_command(sim),
            Outcome::Refused(Refusal::TooOld { .. }) => self.stop(),
            outcome => {
                sim.note(|| format!("client {} received {outcome:?}", self.task));
                self.entry(sim).outcome = Some(outcome);
                self.complete(sim);
            }
        }
    }

    pub fn on_result(&mut self, sim: &mut Simulation, token: u32, result: TxnResult) {
        if !matches!(self.pending.get(&token), Some(PendingRequest::Commit)) {
            return;
        }
        sim.note(|| format!("client {} received {result:?}", self.task));
        self.entry(sim).result = Some(result);
        self.complete(sim);
    }

    /// Handles a timeout: repeats the pending requests, or gives up.
    pub fn on_timeout(&mut self, sim: &mut Simulation, last: bool) {
        let committing = self
            .pending
            .values()
            .any(|pending| matches!(pending, PendingRequest::Commit));
        let awaits_timestamp = self
            .pending
            .values()
            .any(|pending| matches!(pending, PendingRequest::Timestamp));
        if !self.is_active() {
        } else if committing {
            self.on_slow_commit(sim, last);
        } else if awaits_timestamp {
            self.pending.clear();
            self.request_timestamp(sim);
        } else if self.kind == OperationKind::Single {
            self.send_command(sim);
        } else {
            self.pending.clear();
            if let Some(reading) = &mut self.reading {
                reading.resolvers.clear();
            }
            self.send_read(sim);
        }
    }

    /// Chooses at random what the client does: it keeps waiting, repeats the commit, stops without a message,
    /// or tells its coordinators that its deadline is near. At the end of the simulation, the client always
    /// stops.
    fn on_slow_commit(&mut self, sim: &mut Simulation, last: bool) {
        if last {
            return self.stop();
        }
        if !sim.rng.percent(sim.config.client_timeouts) {
            return;
        }
        match sim.rng.below(10) {
            0 => self.stop(),
            1..7 if self.retries == 0 => {
                self.retries += 1;
                let (Some(id), Some((&token, _))) =
                    (self.entry(sim).id, self.pending.first_key_value())
                else {
                    return;
                };
                sim.note(|| format!("client {} repeats its commit", self.task));
                let commit = TxnCommit {
                    id,
                    part: self.entry(sim).part.clone(),
                };
                sim.coordinate(
                    commit,
                    ReplyTo {
                        task: self.task,
                        token,
                    },
                );
            }
            _ => sim.give_up(self.task),
        }
    }
}
