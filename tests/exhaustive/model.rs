//! The model for stateright: how each step changes a state.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use kvorum_shard::UnfinishedTxn;
use kvorum_two_phase_commit::{Coordinator, Recovery, TxnAction, TxnEvent};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    CommitWindow, Operation, Outcome, Refusal, RequestId, ShardId, Timestamp, TxnOutcome,
};
use stateright::{Model, Property};

use crate::hashed::{Hashed, Memo};
use crate::reader::{Reader, ReaderStep};
use crate::search::{Explain, PROPERTY};
use crate::shard::{ExecutedCommand, Shard};
use crate::state::State;
use crate::steps::{self, Delivery, Step};
use crate::task::{Machine, Request, Task, TaskStep};
use crate::workloads::Workload;

#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// How many transactions of the workload run.
    pub txns: usize,
    pub has_reader: bool,
    /// The maximum number of faults in one execution; see [`Step::is_fault`].
    pub faults: u8,
}

pub struct CommitModel {
    workload: Workload,
    bounds: Bounds,
    bug: Option<Bug>,
    /// The keys from which the reader chooses: all that a transaction writes.
    read_keys: Vec<Bytes>,
    replies: Memo<Option<Reply>>,
    lists: Memo<ExecutedCommand>,
    splits: Memo<Vec<Hashed<Shard>>>,
    tasks: Memo<TaskStep>,
    readers: Memo<ReaderStep>,
}

/// The effect of a request at a shard.
struct Reply {
    event: Hashed<TxnEvent>,
    shard: Hashed<Shard>,
    clock: Timestamp,
}

impl CommitModel {
    pub fn new(mut workload: Workload, bounds: Bounds, bug: Option<Bug>) -> Self {
        workload.txns.truncate(bounds.txns);
        let writes = workload.txns.iter().flat_map(|txn| &txn.part.writes);
        let written: BTreeSet<Bytes> = writes.map(|write| write.key().clone()).collect();
        Self {
            workload,
            bounds,
            bug,
            read_keys: written.into_iter().collect(),
            replies: Memo::default(),
            lists: Memo::default(),
            splits: Memo::default(),
            tasks: Memo::default(),
            readers: Memo::default(),
        }
    }

    /// Returns the state after the step, or `None` if the step changes nothing.
    fn after(&self, before: &State, step: Step) -> Result<Option<State>, String> {
        let mut state = before.clone();
        match step {
            Step::Deliver {
                task,
                request,
                delivery,
            } => self.deliver(&mut state, task, request, delivery)?,
            Step::DeliverList { shard } => self.deliver_list(&mut state, shard)?,
            Step::LoseRequest { task, request } => self.time_out(&mut state, task, request),
            Step::Recover { shard, lock } => self.recover(&mut state, shard, lock),
            Step::Resume { shard, record } => self.resume(&mut state, shard, record),
            Step::Crash { task } => {
                let task = state.tasks.remove(task);
                state.add_task(&self.tasks.get(("crash", &task), || task.crash()));
            }
            Step::GiveUp { task } => {
                let task = state.tasks.remove(task);
                state.add_task(
                    &self
                        .tasks
                        .get(("give up", &task), || task.handle(TxnEvent::GiveUp, None)),
                );
            }
            Step::Retry { txn } => self.coordinate(&mut state, txn),
            Step::Split => self.split(&mut state),
            Step::BeginRead { key } => {
                // Like a new timestamp, this one includes all earlier commands and no later one.
                let at = state.clock;
                state.set_reader(&self.readers.get(("begin", key, at), || {
                    Reader::start(self.read_keys[key].clone(), at)
                }));
            }
            Step::Read => {
                let reader = before.reader.as_ref().expect("the reader has begun");
                let shard = &before.shards[before.shard_of(&reader.key)];
                state.set_reader(
                    &self
                        .readers
                        .get(("read", reader, shard), || reader.read(shard)),
                );
            }
            Step::End if self.can_continue(before) => {}
            Step::End => before.check_end(&self.workload.txns)?,
        }

        if state == *before {
            return Ok(None);
        }
        state.faults += u8::from(step.is_fault(before));
        Ok(Some(state))
    }

    fn can_continue(&self, state: &State) -> bool {
        let mut steps = Vec::new();
        steps::of_cluster(state, &mut steps);
        steps
            .into_iter()
            .any(|step| !step.is_fault(state) && self.next_state(state, step).is_some())
    }

    fn deliver(
        &self,
        state: &mut State,
        task: usize,
        position: usize,
        delivery: Delivery,
    ) -> Result<(), String> {
        let request = &state.tasks[task].requests[position];
        let receiver = state.shard_of(&request.to);
        let shard = state.shards[receiver].clone();
        let arguments = (request, &shard, state.clock, state.has_split());
        let reply = self
            .replies
            .get(arguments, || self.reply(state, &shard, request));
        let Some(reply) = &*reply else { return Ok(()) };
        state.shards[receiver] = reply.shard.clone();
        state.clock = reply.clock;

        match delivery {
            Delivery::Normal => self.receive(state, task, &reply.event, Some(position)),
            Delivery::Repeated => self.receive(state, task, &reply.event, None),
            Delivery::ReplyLost => self.time_out(state, task, position),
        }
        state.check_deleted_records(&shard)
    }

    fn deliver_list(&self, state: &mut State, receiver: usize) -> Result<(), String> {
        let requests = state.tasks.iter().flat_map(|task| &task.requests);
        let listed: Vec<Hashed<Request>> = requests
            .filter(|request| request.cleanup_item().is_some())
            .cloned()
            .collect();
        if listed.is_empty() {
            return Ok(());
        }
        let shard = state.shards[receiver].clone();
        let executed = self.lists.get((&listed, &shard, state.clock), || {
            let items = listed
                .iter()
                .filter_map(|request| request.cleanup_item())
                .collect();
            shard.execute(
                listed[0].txn,
                state.clock.plus(1),
                Operation::Cleanup(items),
                self.workload.budget,
            )
        });
        let Outcome::Cleanup(outcomes) = &executed.outcome else {
            return Err(format!("a list has the outcome {:?}", executed.outcome));
        };
        state.shards[receiver] = executed.shards[0].clone();

        // An item without an outcome stays in the network, because its sender repeats it alone.
        for (request, outcome) in listed.iter().zip(outcomes) {
            let Some(outcome) = outcome else { continue };
            let senders = state.tasks.iter().enumerate();
            let mut places = senders.filter_map(|(task, it)| {
                Some((task, it.requests.iter().position(|it| it == request)?))
            });
            let (task, position) = places
                .next()
                .expect("a command stays in the network until it is delivered");
            let event = TxnEvent::Outcome {
                call: request.call,
                outcome: Outcome::Txn(outcome.clone()),
            };
            self.receive(state, task, &Hashed::new(event), Some(position));
        }
        state.check_deleted_records(&shard)
    }

    /// Executes a request. Returns `None` if it has to wait for a lock.
    fn reply(&self, state: &State, shard: &Hashed<Shard>, request: &Request) -> Option<Reply> {
        let Request {
            txn,
            call,
            to,
            action,
        } = request.clone();
        let mut shard = shard.clone();
        let mut clock = state.clock;
        let event = match action {
            TxnAction::Send { command, .. } => {
                let timestamp = clock.plus(1);
                let mut executed = shard.execute(
                    txn,
                    timestamp,
                    Operation::Txn(command),
                    self.workload.budget,
                );
                shard = executed.shards.remove(0);
                // A command stores its timestamp only in new locks and versions, and then also returns it.
                if let Outcome::Txn(
                    TxnOutcome::Prepared(CommitWindow { prepare_ts: ts, .. })
                    | TxnOutcome::Committed { commit_ts: ts },
                ) = executed.outcome
                {
                    clock = clock.max(ts);
                }
                match executed.outcome {
                    Outcome::Refused(Refusal::Locked(_)) => return None,
                    Outcome::Refused(Refusal::OutOfRange) => TxnEvent::Moved {
                        call,
                        shards: state.shard_map(),
                    },
                    outcome => TxnEvent::Outcome { call, outcome },
                }
            }
            TxnAction::QueryStatus { .. } => {
                let status = kvorum_shard::txn_status(&shard.rows, &shard.state, &to, txn)
                    .expect("valid rows");
                TxnEvent::Status { call, status }
            }
            TxnAction::QueryLock { .. } => {
                let window = kvorum_shard::locked_at(&shard.rows, &to, txn).expect("valid rows");
                TxnEvent::LockStatus { call, window }
            }
            TxnAction::Acknowledge(_) | TxnAction::Done => {
                unreachable!("these actions are not requests")
            }
        };
        Some(Reply {
            event: Hashed::new(event),
            shard,
            clock,
        })
    }

    fn receive(
        &self,
        state: &mut State,
        task: usize,
        event: &Hashed<TxnEvent>,
        consumed: Option<usize>,
    ) {
        let task = state.tasks.remove(task);
        let step = self.tasks.get(("receive", &task, event, consumed), || {
            task.handle(TxnEvent::clone(event), consumed)
        });
        state.add_task(&step);

        if let Some(resolution) = step.resolution {
            let reader = state
                .reader
                .clone()
                .expect("the reader has started the resolver");
            let arguments = ("resolved", &reader, &task, event);
            state.set_reader(
                &self
                    .readers
                    .get(arguments, || reader.on_resolved(task.txn, resolution)),
            );
        }
    }

    fn time_out(&self, state: &mut State, task: usize, request: usize) {
        let task = state.tasks.remove(task);
        let event = TxnEvent::Failed {
            call: task.requests[request].call,
        };
        state.add_task(&self.tasks.get(("time out", &task, request), || {
            task.handle(event, Some(request))
        }));
    }

    fn coordinate(&self, state: &mut State, txn: usize) {
        let step = self.tasks.get(("coordinate", txn, state.has_split()), || {
            let commit = &self.workload.txns[txn];
            let (machine, actions) = Coordinator::start(commit.clone(), &state.shard_map());
            Task::start(commit.id, Machine::Coordinator(Box::new(machine)), actions)
        });
        state.add_task(&step);
    }

    fn recover(&self, state: &mut State, shard: usize, lock: usize) {
        let shard = &state.shards[shard];
        let step = self
            .tasks
            .get(("recover", shard, lock, state.has_split()), || {
                let lock = &shard.locks[lock];
                let (machine, actions) = Recovery::start(lock, &state.shard_map());
                Task::start(lock.txn, Machine::Recovery(Box::new(machine)), actions)
            });
        state.add_task(&step);
    }

    fn resume(&self, state: &mut State, shard: usize, record: usize) {
        let shard = &state.shards[shard];
        let step = self
            .tasks
            .get(("resume", shard, record, state.has_split()), || {
                let UnfinishedTxn {
                    txn,
                    primary,
                    commit_ts,
                    spans,
                } = shard.committed_records[record].clone();
                let (machine, actions) =
                    Recovery::resume(primary, commit_ts, spans, &state.shard_map());
                Task::start(txn, Machine::Recovery(Box::new(machine)), actions)
            });
        state.add_task(&step);
    }

    fn split(&self, state: &mut State) {
        let at = self.workload.split_key.clone();
        let position = state.shard_of(&at);
        state.clock = state.clock.plus(1);
        let halves = self.splits.get((&state.shards[position], state.clock), || {
            let id = RequestId {
                seen_ts: Timestamp::ZERO,
                unique: 0,
            };
            let split = Operation::Split {
                at,
                child: ShardId(3),
                by_operator: true,
            };
            state.shards[position]
                .execute(id, state.clock, split, self.workload.budget)
                .shards
        });
        assert_eq!(halves.len(), 2, "the split was refused");
        state
            .shards
            .splice(position..=position, halves.iter().cloned());
    }
}

impl Model for CommitModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        bugs::set(self.bug);
        let mut state = State::new(&self.workload);
        for txn in 0..self.workload.txns.len() {
            self.coordinate(&mut state, txn);
        }
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.violation.is_some() {
            return;
        }
        steps::of_cluster(state, steps);
        steps.extend((0..self.workload.txns.len()).map(|txn| Step::Retry { txn }));
        if self.bounds.has_reader && state.reader.is_none() {
            steps.extend((0..self.read_keys.len()).map(|key| Step::BeginRead { key }));
        }
        steps.push(Step::End);
        if state.faults == self.bounds.faults {
            steps.retain(|step| !step.is_fault(state));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        // stateright starts its own threads.
        bugs::set(self.bug);
        let result = catch_unwind(AssertUnwindSafe(|| self.after(state, step)));
        let result = result.unwrap_or_else(|panic| Err(crate::check::panic_message(&*panic)));
        result.unwrap_or_else(|violation| {
            Some(State {
                violation: Some(violation),
                ..state.clone()
            })
        })
    }

    /// There is only one property, because stateright would otherwise replace the shortest counterexample.
    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(PROPERTY, |_, state: &State| {
            state.violation.is_none()
        })]
    }
}

impl Explain for CommitModel {
    fn violation(state: &State) -> Option<String> {
        state.violation.clone()
    }

    fn describe(state: &State, step: Step) -> String {
        match step {
            Step::Deliver { task, request, .. } | Step::LoseRequest { task, request } => {
                let request = &state.tasks[task].requests[request];
                format!("{step:?} of {}: {:?}", request.txn, request.action)
            }
            Step::Crash { task } | Step::GiveUp { task } => {
                format!("{step:?} of {}", state.tasks[task].txn)
            }
            Step::Recover { shard, lock } => {
                format!("{step:?}: {:?}", state.shards[shard].locks[lock])
            }
            _ => format!("{step:?}"),
        }
    }
}
