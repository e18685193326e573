//! A simulated shard: two replicas, their log, and a model of the leader's sequencer around the real evaluator.
//!
//! An entry is committed when a replica applies it. Until then, a new leader may discard it.

mod reads;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_shard::{AppliedEntry, CommandBudget, CommandResult, RangeValidation, ShardCommand};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    Epoch, KeyRange, NodeId, Operation, Outcome, Refusal, RequestId, Result, ShardDescriptor,
    ShardId, Timestamp, TxnId,
};

use crate::message::{QueryReply, ReadPath, ReplyTo, ShardQuery};
use crate::replica::{NewReplica, SimReplica, WrittenVersion};

/// A command that has no outcome yet.
pub struct QueuedCommand {
    pub id: RequestId,
    pub operation: Operation,
    pub from: ReplyTo,
    pub budget: CommandBudget,
    pub validation: Option<Arc<RangeValidation>>,
    /// Whether this is the first message that was sent with this id.
    pub is_first_attempt: bool,
}

impl QueuedCommand {
    pub fn new(id: RequestId, operation: Operation, from: ReplyTo) -> Self {
        Self {
            id,
            operation,
            from,
            budget: CommandBudget::LARGEST,
            validation: None,
            is_first_attempt: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchStage {
    /// The timestamps have been requested.
    Requested,
    /// The oracle has allocated the timestamps, but its reply is in transit.
    Assigned(Timestamp),
    /// The leader has received the timestamps.
    Received(Timestamp),
}

struct SequencerBatch {
    number: u64,
    /// The leader term in which the timestamps were requested.
    term: u64,
    commands: Vec<QueuedCommand>,
    /// The keys that the commands use. Reads of the latest values of these keys wait for the batch.
    keys: BTreeSet<Bytes>,
    /// The ranges that the commands move to another shard. Reads of the latest values in these ranges wait
    /// for the batch.
    moved: Vec<KeyRange>,
    stage: BatchStage,
}

struct LoggedEntry {
    payload: Bytes,
    /// The batch, without its commands. Reads wait for it until the entry is committed.
    batch: SequencerBatch,
    is_ignored: bool,
}

/// What has become of the entry of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proposal {
    /// The batch has changed nothing.
    Unnecessary,
    /// The entry has this position in the log.
    Appended(usize),
    /// The entry is not in the log, but the leader doesn't know this yet.
    Rejected,
}

/// An evaluated batch whose results have not been released.
struct InFlightResults {
    proposal: Proposal,
    results: Vec<(QueuedCommand, CommandResult)>,
}

struct WaitingRead {
    query: ReadPurpose,
    at: Timestamp,
    /// The batches that the read waits for.
    batches: Vec<u64>,
    /// The number of log entries that must be applied before the read is served. `None` until all
    /// batches that the read waits for are committed.
    entries: Option<usize>,
}

enum ReadPurpose {
    Query(ShardQuery),
    /// The leader closes a timestamp. It first waits for all batches that may write at or below this
    /// timestamp.
    Publish,
}

#[allow(clippy::large_enum_variant, reason = "outputs are consumed at once")]
pub enum ShardOutput {
    Outcome {
        to: ReplyTo,
        outcome: Outcome,
    },
    Rejected {
        to: ReplyTo,
    },
    Reply {
        to: ReplyTo,
        reply: QueryReply,
    },
    Closed {
        ts: Timestamp,
        entries: usize,
    },
    Written(WrittenVersion),
    Split(NewReplica),
    /// The replica has absorbed the replica of another shard on the same node.
    Absorbed {
        replica: usize,
        shard: ShardId,
    },
    /// A command was evaluated. The simulation prints its result in the trace.
    Evaluated {
        command: ShardCommand,
        result: CommandResult,
    },
}

pub struct SimShard {
    /// Whether another shard has absorbed this one.
    pub is_absorbed: bool,
    pub replicas: [SimReplica; 2],
    pub leader: usize,
    term: u64,
    waiting: Vec<QueuedCommand>,
    /// The commands that wait until a transaction has released its locks, with the id of this transaction
    /// (rule R9 in docs/architecture/rules.md).
    blocked: Vec<(TxnId, QueuedCommand)>,
    batches: VecDeque<SequencerBatch>,
    /// The batches of former leaders. These leaders don't know yet that they were replaced.
    orphans: Vec<SequencerBatch>,
    last_batch: u64,
    in_flight: VecDeque<InFlightResults>,
    /// Whether the evaluator has a pending entry that was not applied.
    is_broken: bool,
    /// The commands whose ranges are being validated.
    validating: VecDeque<QueuedCommand>,
    log: Vec<LoggedEntry>,
    /// The number of committed log entries.
    committed: usize,
    /// The number of log entries of earlier terms. The leader applies them before it evaluates commands.
    term_start: usize,
    /// The number of log entries that at least one replica has applied. [`apply`](Self::apply) returns the
    /// written versions of an entry only once, when the first replica applies it.
    reported: usize,
    reads: Vec<WaitingRead>,
    follower_reads: Vec<ShardQuery>,
    /// The closed timestamps that the follower has received, each with a number of log entries. The follower
    /// can use a timestamp after it has applied this number of entries.
    closed: Vec<(Timestamp, usize)>,
}

impl SimShard {
    pub fn new(number: usize, range: KeyRange) -> Self {
        let descriptor = ShardDescriptor {
            id: ShardId(number as u64 + 1),
            range,
            epoch: Epoch(1),
            replicas: vec![NodeId(1), NodeId(2)],
        };
        Self {
            is_absorbed: false,
            replicas: [
                SimReplica::new(descriptor.clone()),
                SimReplica::new(descriptor),
            ],
            leader: 0,
            term: 1,
            waiting: Vec::new(),
            blocked: Vec::new(),
            batches: VecDeque::new(),
            orphans: Vec::new(),
            last_batch: 0,
            in_flight: VecDeque::new(),
            is_broken: false,
            validating: VecDeque::new(),
            log: Vec::new(),
            committed: 0,
            term_start: 0,
            reported: 0,
            reads: Vec::new(),
            follower_reads: Vec::new(),
            closed: Vec::new(),
        }
    }

    /// Creates a shard that was split off. Its first replica leads it.
    pub fn split_off(new: NewReplica) -> Self {
        let mut shard = Self::new(0, KeyRange::all());
        shard
            .replicas
            .iter_mut()
            .for_each(|replica| replica.exists = false);
        shard.leader = new.replica;
        shard.add_replica(new);
        shard
    }

    pub fn add_replica(&mut self, new: NewReplica) {
        let NewReplica {
            replica,
            state,
            rows,
            ..
        } = new;
        self.replicas[replica] = SimReplica::with_rows(state, rows);
    }

    pub fn id(&self) -> ShardId {
        self.leader_replica().state.descriptor.id
    }

    pub fn range(&self) -> &KeyRange {
        &self.leader_replica().state.descriptor.range
    }

    pub fn leader_replica(&self) -> &SimReplica {
        &self.replicas[self.leader]
    }

    pub fn is_frozen(&self) -> bool {
        self.leader_replica().state.frozen.is_some()
    }

    /// Returns whether the leader has applied all commands that can have timestamps at or below `ts`.
    pub fn has_applied_all(&self, ts: Timestamp) -> bool {
        let is_later = |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(first) if first > ts);
        self.leader_replica().applied == self.log.len() && self.batches.iter().all(is_later)
    }

    /// Stops the shard after another one has absorbed it. All commands and reads in progress fail.
    pub fn stop(&mut self, output: &mut Vec<ShardOutput>) {
        self.is_absorbed = true;
        let mut rejected: Vec<ReplyTo> =
            self.waiting.drain(..).map(|command| command.from).collect();
        rejected.extend(self.blocked.drain(..).map(|(_, command)| command.from));
        let batches = self.batches.drain(..).chain(self.orphans.drain(..));
        rejected.extend(
            batches
                .flat_map(|batch| batch.commands)
                .map(|command| command.from),
        );
        let results = self
            .in_flight
            .drain(..)
            .flat_map(|batch| batch.results)
            .map(|(command, _)| command);
        rejected.extend(
            results
                .chain(self.validating.drain(..))
                .map(|command| command.from),
        );
        self.log.truncate(self.leader_replica().applied);
        output.extend(rejected.into_iter().map(|to| ShardOutput::Rejected { to }));
        let reads = self.reads.drain(..).filter_map(|read| match read.query {
            ReadPurpose::Query(query) => Some(query),
            ReadPurpose::Publish => None,
        });
        let failed = reads.chain(self.follower_reads.drain(..));
        output.extend(failed.map(|query| ShardOutput::Reply {
            to: query.from,
            reply: QueryReply::Failed,
        }));
    }

    pub fn busy(&self) -> bool {
        let is_behind = |replica: &SimReplica| replica.applied < self.log.len();
        !self.waiting.is_empty()
            || !self.batches.is_empty()
            || !self.orphans.is_empty()
            || !self.in_flight.is_empty()
            || !self.validating.is_empty()
            || (!self.is_absorbed && self.replicas.iter().any(is_behind))
    }

    /// Returns whether a read at the follower is waiting for a closed timestamp.
    pub fn needs_closed(&self) -> bool {
        self.follower_reads
            .iter()
            .any(|query| query.path == ReadPath::Closed)
    }

    // ---- the sequencer ----

    pub fn submit(&mut self, pending: QueuedCommand) {
        self.waiting.push(pending);
    }

    /// Creates a batch from the waiting commands and requests its timestamps. Does nothing while another
    /// batch waits for its timestamps.
    pub fn request_timestamps(&mut self) {
        let awaited = self
            .batches
            .iter()
            .any(|batch| !matches!(batch.stage, BatchStage::Received(_)));
        if self.waiting.is_empty() || awaited {
            return;
        }
        self.last_batch += 1;
        let commands = std::mem::take(&mut self.waiting);
        let keys = commands
            .iter()
            .flat_map(|pending| pending.operation.keys())
            .cloned()
            .collect();
        let splits = commands
            .iter()
            .filter(|pending| matches!(pending.operation, Operation::Split { .. }));
        let moved = splits
            .flat_map(|pending| pending.operation.spans())
            .collect();
        let number = self.last_batch;
        let term = self.term;
        let stage = BatchStage::Requested;
        self.batches.push_back(SequencerBatch {
            number,
            term,
            commands,
            keys,
            moved,
            stage,
        });
    }

    fn all_batches(&mut self) -> impl Iterator<Item = &mut SequencerBatch> {
        self.batches.iter_mut().chain(&mut self.orphans)
    }

    /// Allocates the timestamps of a batch that has requested them.
    pub fn assign_timestamps(&mut self, mut allocate: impl FnMut(usize) -> Timestamp) {
        if let Some(batch) = self
            .all_batches()
            .find(|batch| batch.stage == BatchStage::Requested)
        {
            batch.stage = BatchStage::Assigned(allocate(batch.commands.len()));
        }
    }

    /// Delivers allocated timestamps to their batch.
    pub fn receive_timestamps(&mut self) {
        if let Some(batch) = self
            .all_batches()
            .find(|batch| matches!(batch.stage, BatchStage::Assigned(_)))
            && let BatchStage::Assigned(first) = batch.stage
        {
            batch.stage = BatchStage::Received(first);
        }
    }

    /// Whether the leader may evaluate a batch now.
    fn is_ready(&self) -> bool {
        self.leader_replica().applied >= self.term_start && !self.is_broken
    }

    /// Evaluates the oldest batch if it has its timestamps, and adds its entry to the log unless `is_rejected`.
    pub fn propose(&mut self, is_rejected: bool, output: &mut Vec<ShardOutput>) -> Result<()> {
        let ready = |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(_));
        if self.is_ready()
            && self.batches.front().is_some_and(ready)
            && let Some(batch) = self.batches.pop_front()
        {
            self.evaluate(batch, is_rejected, output)?;
        }
        Ok(())
    }

    /// Lets a former leader propose one of its batches. The batch is rejected, because the term of this
    /// leader is over.
    pub fn propose_orphan(&mut self, output: &mut Vec<ShardOutput>) -> Result<()> {
        let ready = |batch: &SequencerBatch| matches!(batch.stage, BatchStage::Received(_));
        let Some(at) = self.orphans.iter().position(ready) else {
            return Ok(());
        };
        let batch = self.orphans.remove(at);
        if self.is_ready() && (batch.term == self.term || bugs::on(Bug::StaleLeaderTerm)) {
            return self.evaluate(batch, false, output);
        }
        output.extend(
            batch
                .commands
                .iter()
                .map(|pending| ShardOutput::Rejected { to: pending.from }),
        );
        Ok(())
    }

    fn evaluate(
        &mut self,
        mut batch: SequencerBatch,
        is_rejected: bool,
        output: &mut Vec<ShardOutput>,
    ) -> Result<()> {
        let BatchStage::Received(first) = batch.stage else {
            return Ok(());
        };
        let queued = std::mem::take(&mut batch.commands);
        let stamped = queued.iter().zip(0..).map(|(queued, offset)| ShardCommand {
            budget: queued.budget,
            validation: queued.validation.clone(),
            ..ShardCommand::new(queued.id, first.plus(offset), queued.operation.clone())
        });
        let commands: Vec<ShardCommand> = stamped.collect();
        let SimReplica {
            state,
            rows,
            evaluator,
            ..
        } = &mut self.replicas[self.leader];
        let wrapper = |position: usize, execute: &mut dyn FnMut() -> Result<Outcome>| {
            run_command(&queued[position], execute)
        };
        let evaluated = evaluator.evaluate(self.term, (state, rows), &commands, &wrapper)?;
        let traced = commands.into_iter().zip(evaluated.results.clone());
        output.extend(traced.map(|(command, result)| ShardOutput::Evaluated { command, result }));
        let proposal = match evaluated.entry {
            None => Proposal::Unnecessary,
            Some(_) if is_rejected => Proposal::Rejected,
            Some(entry) => {
                self.log.push(LoggedEntry {
                    payload: entry.encode(),
                    batch,
                    is_ignored: false,
                });
                Proposal::Appended(self.log.len() - 1)
            }
        };
        let mut results: Vec<_> = queued.into_iter().zip(evaluated.results).collect();
        if bugs::on(Bug::OutcomeReleasedEarly) && proposal != Proposal::Rejected {
            let is_outcome =
                |(_, result): &mut (_, CommandResult)| matches!(result, CommandResult::Outcome(_));
            self.release(results.extract_if(.., is_outcome).collect(), output)?;
        }
        self.in_flight
            .push_back(InFlightResults { proposal, results });
        Ok(())
    }

    /// Handles the oldest batches in flight, as far as the leader knows whether their results are valid.
    fn complete_batches(&mut self, output: &mut Vec<ShardOutput>) -> Result<()> {
        let applied = self.leader_replica().applied;
        let is_known = |batch: &InFlightResults| !matches!(batch.proposal, Proposal::Appended(at) if at >= applied);
        while self.in_flight.front().is_some_and(is_known)
            && let Some(InFlightResults { proposal, results }) = self.in_flight.pop_front()
        {
            let is_valid = match proposal {
                Proposal::Unnecessary => !self.is_broken,
                Proposal::Appended(at) => !self.log[at].is_ignored,
                Proposal::Rejected => false,
            };
            self.is_broken |= !is_valid;
            if is_valid {
                self.release(results, output)?;
            } else if proposal == Proposal::Rejected {
                output.extend(
                    results
                        .iter()
                        .map(|(command, _)| ShardOutput::Rejected { to: command.from }),
                );
            } else {
                self.waiting
                    .extend(results.into_iter().map(|(command, _)| command));
            }
        }
        if self.is_broken && self.in_flight.is_empty() {
            self.replicas[self.leader].evaluator.reset();
            self.is_broken = false;
        }
        Ok(())
    }

    fn release(
        &mut self,
        results: Vec<(QueuedCommand, CommandResult)>,
        output: &mut Vec<ShardOutput>,
    ) -> Result<()> {
        let mut ended = BTreeSet::new();
        let mut has_moved_keys = false;
        for (mut command, result) in results {
            match result {
                CommandResult::Outcome(Outcome::Refused(Refusal::Locked(lock))) => {
                    self.blocked.push((lock.txn, command))
                }
                CommandResult::Outcome(outcome) => {
                    ended.extend(command.operation.ends_txn().then_some(command.id));
                    has_moved_keys |=
                        matches!(outcome, Outcome::Split { .. } | Outcome::Frozen { .. });
                    output.push(ShardOutput::Outcome {
                        to: command.from,
                        outcome,
                    });
                }
                CommandResult::NeedsRangeValidation if command.validation.is_some() => {
                    self.validating.push_back(command)
                }
                CommandResult::NeedsRangeValidation => {
                    command.validation = Some(RangeValidation::new(
                        command.operation.read_ranges(),
                        command.id.seen_ts,
                    ));
                    self.waiting.push(command);
                }
                CommandResult::NeedsLargerBudget => {
                    let CommandBudget {
                        range_rows,
                        release_bytes,
                        ..
                    } = command.budget;
                    command.budget = CommandBudget {
                        range_rows,
                        release_bytes,
                        ..command.budget.larger()
                    };
                    self.waiting.push(command);
                }
                CommandResult::Deferred => self.waiting.push(command),
                CommandResult::Failed(error) => return Err(error),
            }
        }
        // After a split or freeze, the locks may be in another shard, so retry all blocked commands.
        let woken = self
            .blocked
            .extract_if(.., |(txn, _)| has_moved_keys || ended.contains(txn));
        self.waiting.extend(woken.map(|(_, next)| next));
        Ok(())
    }

    /// Reads one row for the first validation, and submits its command again when the validation is complete.
    pub fn validate(&mut self) -> Result<()> {
        let Some(validation) = self
            .validating
            .front()
            .and_then(|command| command.validation.as_ref())
        else {
            return Ok(());
        };
        if validation.read_page(self.leader_replica().view(), 1)? {
            self.waiting.extend(self.validating.pop_front());
        }
        Ok(())
    }

    /// Returns the number of log entries that are not committed yet.
    pub fn uncommitted(&self) -> usize {
        self.log.len().saturating_sub(self.committed)
    }

    /// Starts a new leader term. The new leader has the first `kept` uncommitted entries, and discards the others.
    /// Commands that are not in a batch yet and the results in flight are lost, commands that wait for locks are
    /// rejected, and reads that wait at the leader fail.
    pub fn elect(&mut self, leader: usize, kept: usize, output: &mut Vec<ShardOutput>) {
        if !self.replicas[leader].exists {
            return;
        }
        self.leader = leader;
        self.term += 1;
        self.committed += kept;
        self.log.truncate(self.committed);
        (self.term_start, self.is_broken) = (self.committed, false);
        self.waiting.clear();
        self.in_flight.clear();
        self.validating.clear();
        output.extend(
            self.blocked
                .drain(..)
                .map(|(_, blocked)| ShardOutput::Rejected { to: blocked.from }),
        );
        self.orphans.extend(self.batches.drain(..));
        for waiting in self.reads.drain(..) {
            if let ReadPurpose::Query(query) = waiting.query {
                output.push(ShardOutput::Reply {
                    to: query.from,
                    reply: QueryReply::Failed,
                });
            }
        }
    }

    /// Applies the next log entry on a replica, if there is one. The leader then releases the results that are valid.
    pub fn apply(&mut self, replica: usize, output: &mut Vec<ShardOutput>) -> Result<()> {
        let at = self.replicas[replica].applied;
        if self.replicas[replica].exists
            && let Some(logged) = self.log.get_mut(at)
        {
            let closed_before = self.replicas[replica].state.closed;
            let (
                AppliedEntry {
                    is_ignored,
                    new_shards,
                    absorbed,
                    ..
                },
                written,
            ) = self.replicas[replica].apply(&logged.payload)?;
            logged.is_ignored = is_ignored;
            self.committed = self.committed.max(at + 1);
            if at >= self.reported {
                self.reported = at + 1;
                output.extend(written.into_iter().map(ShardOutput::Written));
            }
            output.extend(
                absorbed
                    .into_iter()
                    .map(|shard| ShardOutput::Absorbed { replica, shard }),
            );
            for state in new_shards {
                let rows = self.replicas[replica].take_rows(&state.descriptor.range);
                output.push(ShardOutput::Split(NewReplica {
                    replica,
                    state,
                    closed_before,
                    rows,
                }));
            }
        }
        if replica == self.leader {
            self.complete_batches(output)
        } else {
            Ok(())
        }
    }
}

/// Executes a command. With [`Bug::FirstAttemptTrusted`], a first attempt doesn't look for other attempts.
fn run_command(
    command: &QueuedCommand,
    execute: &mut dyn FnMut() -> Result<Outcome>,
) -> Result<Outcome> {
    if !(command.is_first_attempt && bugs::on(Bug::FirstAttemptTrusted)) {
        return execute();
    }
    bugs::set(Some(Bug::RetryAppliedTwice));
    let outcome = execute();
    bugs::set(Some(Bug::FirstAttemptTrusted));
    outcome
}
