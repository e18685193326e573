//! The driver of coordinators and recoveries: executes their actions over the simulated network.

use std::collections::BTreeSet;

use kvorum_shard::{self as shard, ResolvedTxns, UnfinishedTxn};
use kvorum_two_phase_commit::{CallId, Coordinator, Recovery, TxnAction, TxnCommit, TxnEvent};
use kvorum_types::{
    KeyRange, Lock, Operation, Outcome, Refusal, Timestamp, TxnCommand, TxnId, TxnOutcome,
};

use crate::message::{QueryKind, QueryReply, ReadPath, ReplyTo, ShardQuery, SimMessage};
use crate::simulation::{SimTask, Simulation};

#[derive(Debug)]
enum TxnMachine {
    Coordinator(Box<Coordinator>),
    Recovery(Box<Recovery>),
}

/// A coordinator or recovery with its pending calls.
#[derive(Debug)]
pub struct TxnDriver {
    machine: TxnMachine,
    pub txn: TxnId,
    task: usize,
    /// The client that receives the result.
    client: Option<ReplyTo>,
    pending_calls: BTreeSet<CallId>,
    /// The ranges of the last `Decide` in which no shard has reported that it has released the locks.
    locked: Vec<KeyRange>,
    pub is_done: bool,
}

impl Simulation {
    /// Starts a coordinator for a commit. The coordinator may have an old shard map.
    pub fn coordinate(&mut self, commit: TxnCommit, client: ReplyTo) {
        let mut shards = self.shard_ranges.clone();
        if self.rng.percent(self.config.old_map) && shards.len() > 1 {
            let at = self.rng.below(shards.len() - 1);
            let second = shards.remove(at + 1);
            shards[at].end = second.end;
        }
        let txn = commit.id;
        let task = self.tasks.len();
        self.note(|| format!("task {task} coordinates {txn}"));
        let (machine, actions) = Coordinator::start(commit, &shards);
        self.start_machine(
            TxnMachine::Coordinator(Box::new(machine)),
            txn,
            Some(client),
            actions,
        );
    }

    /// Starts a recovery for an expired lock. At most two recoveries of a transaction run at the same time.
    pub fn recover(&mut self, lock: &Lock) {
        if self.recoveries_of(lock.txn) < 2 {
            let task = self.tasks.len();
            self.note(|| format!("task {task} recovers {} from {lock:?}", lock.txn));
            let (machine, actions) = Recovery::start(lock, &self.shard_ranges);
            self.start_machine(
                TxnMachine::Recovery(Box::new(machine)),
                lock.txn,
                None,
                actions,
            );
        }
    }

    /// Starts a recovery that completes a committed transaction. Some shards may still have the transaction's
    /// locks.
    pub fn resume(&mut self, unfinished: UnfinishedTxn) {
        let UnfinishedTxn {
            txn,
            primary,
            commit_ts,
            spans,
        } = unfinished;
        if self.recoveries_of(txn) < 2 {
            let task = self.tasks.len();
            self.note(|| format!("task {task} resumes {txn}"));
            let (machine, actions) =
                Recovery::resume(primary, commit_ts, spans, &self.shard_ranges);
            self.start_machine(TxnMachine::Recovery(Box::new(machine)), txn, None, actions);
        }
    }

    fn recoveries_of(&self, txn: TxnId) -> usize {
        let recovers = |task: &&SimTask| match task {
            SimTask::Driver(driver) => {
                driver.txn == txn
                    && !driver.is_done
                    && matches!(driver.machine, TxnMachine::Recovery(_))
            }
            _ => false,
        };
        self.tasks.iter().filter(recovers).count()
    }

    fn start_machine(
        &mut self,
        machine: TxnMachine,
        txn: TxnId,
        client: Option<ReplyTo>,
        actions: Vec<TxnAction>,
    ) {
        let task = self.tasks.len();
        let mut driver = TxnDriver {
            machine,
            txn,
            task,
            client,
            pending_calls: BTreeSet::new(),
            locked: Vec::new(),
            is_done: false,
        };
        driver.execute(self, actions);
        self.tasks.push(SimTask::Driver(Box::new(driver)));
    }

    /// Informs a client's coordinators that the client has given up.
    pub fn give_up(&mut self, client: usize) {
        for task in 0..self.tasks.len() {
            let of_client = match &self.tasks[task] {
                SimTask::Driver(driver) => driver.client.is_some_and(|to| to.task == client),
                _ => false,
            };
            if of_client {
                self.with_driver(task, |driver, sim| driver.handle(sim, TxnEvent::GiveUp));
            }
        }
    }

    /// Starts recoveries for the expired locks in a leader's shard, and for committed transactions whose
    /// locks may not have been released in all shards.
    pub fn find_recoveries(&mut self, shard: usize, before: Timestamp) {
        let leader = self.shards[shard].leader_replica();
        let range = self.shards[shard].range();
        let expired =
            shard::expired_locks(leader.view(), range, before, 10, |_| false).expect("locks");
        let records = shard::unfinished_txns(leader.view(), range, 10, |_| false).expect("records");
        for lock in expired {
            self.recover(&lock);
        }
        for unfinished in records.unfinished {
            self.resume(unfinished);
        }
    }
}

impl TxnDriver {
    fn execute(&mut self, sim: &mut Simulation, actions: Vec<TxnAction>) {
        let txn = self.txn;
        for action in actions {
            match action {
                TxnAction::Send { call, to, command } => {
                    match &command {
                        TxnCommand::Decide { spans, .. } => self.locked.clone_from(spans),
                        TxnCommand::Forget { .. } => {
                            assert!(
                                self.locked.is_empty(),
                                "rule R7: {:?} may be locked",
                                self.locked
                            )
                        }
                        _ => {}
                    }
                    self.pending_calls.insert(call);
                    let from = ReplyTo {
                        task: self.task,
                        token: call,
                    };
                    let shard = sim.shard_of(&to);
                    let operation = Operation::Txn(command);
                    sim.send(SimMessage::Command {
                        shard,
                        id: txn,
                        operation,
                        from,
                    });
                }
                TxnAction::QueryStatus { call, primary, at } => {
                    self.send_query(sim, call, QueryKind::Status { primary, txn }, at);
                }
                TxnAction::QueryLock { call, key, at } => {
                    self.send_query(sim, call, QueryKind::LockOf { key, txn }, at)
                }
                TxnAction::Acknowledge(result) => {
                    if let Some(to) = self.client {
                        sim.note(|| format!("task {} acknowledges {result:?}", self.task));
                        sim.send(SimMessage::Result { to, result });
                    }
                }
                TxnAction::Done => self.is_done = true,
            }
        }
    }

    fn send_query(
        &mut self,
        sim: &mut Simulation,
        call: CallId,
        kind: QueryKind,
        at: Option<Timestamp>,
    ) {
        self.pending_calls.insert(call);
        let from = ReplyTo {
            task: self.task,
            token: call,
        };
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

    pub fn handle(&mut self, sim: &mut Simulation, event: TxnEvent) {
        let mut actions = Vec::new();
        match &mut self.machine {
            TxnMachine::Coordinator(machine) => machine.handle(event, &mut actions),
            TxnMachine::Recovery(machine) => machine.handle(event, &mut actions),
        }
        self.execute(sim, actions);
    }

    fn needs_resend(&self) -> bool {
        match &self.machine {
            TxnMachine::Coordinator(machine) => machine.needs_resend(),
            TxnMachine::Recovery(machine) => machine.needs_resend(),
        }
    }

    pub fn on_outcome(&mut self, sim: &mut Simulation, call: CallId, outcome: Outcome) {
        self.pending_calls.remove(&call);
        if let Outcome::Txn(
            TxnOutcome::Decided { covered, .. } | TxnOutcome::LocksResolved { covered },
        ) = &outcome
        {
            self.locked = self
                .locked
                .iter()
                .flat_map(|span| span.without([covered]))
                .collect();
        }
        let event = match outcome {
            Outcome::Refused(Refusal::OutOfRange) => TxnEvent::Moved {
                call,
                shards: sim.shard_ranges.clone(),
            },
            outcome => TxnEvent::Outcome { call, outcome },
        };
        self.handle(sim, event);
    }

    pub fn on_rejected(&mut self, sim: &mut Simulation, call: CallId) {
        self.pending_calls.remove(&call);
        self.handle(sim, TxnEvent::Failed { call });
    }

    pub fn on_reply(&mut self, sim: &mut Simulation, call: CallId, reply: QueryReply) {
        self.pending_calls.remove(&call);
        let event = match reply {
            QueryReply::Status(status) => TxnEvent::Status { call, status },
            QueryReply::LockOf(locked) => TxnEvent::LockStatus {
                call,
                window: locked,
            },
            _ => TxnEvent::Failed { call },
        };
        self.handle(sim, event);
    }

    /// Handles a timeout: all pending calls count as failed, so the state machine repeats them.
    pub fn on_timeout(&mut self, sim: &mut Simulation) {
        for call in std::mem::take(&mut self.pending_calls) {
            self.handle(sim, TxnEvent::Failed { call });
        }
        if self.needs_resend() {
            self.handle(sim, TxnEvent::Resend);
        }
    }
}
