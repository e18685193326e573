//! The model of the driver: how each step changes a leader. A batch has one command.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_shard::{CommandResult, Evaluator, RangeValidation, ResolvedTxns, ShardCommand};
use kvorum_two_phase_commit::TxnResult;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{KeyRange, Operation, Outcome, Record, Timestamp, TxnOutcome};

use super::workloads::{START_TS, Workload, id_of};
use crate::check;
use crate::history::{Observation, OperationKind, OperationRecord};
use crate::replica::Replica;
use crate::shard::Shard;
use crate::workloads::key;

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Step {
    /// The first attempt of a command arrives, and the oracle assigns its timestamp.
    Submit {
        command: usize,
    },
    /// A second attempt arrives, possibly before the first one.
    Retry {
        command: usize,
    },
    /// The oldest attempt receives its timestamp, and is evaluated. If `is_lost`, its entry doesn't reach the log.
    Evaluate {
        is_lost: bool,
    },
    /// The oldest batch in flight is applied.
    Apply,
    /// An attempt reads its ranges, and is submitted again.
    Validate,
    /// The leader is elected again. The new term keeps this number of the batches in flight.
    Elect {
        kept: usize,
    },
    /// A read of the latest value, or at a new timestamp, arrives.
    BeginRead {
        is_latest: bool,
    },
    Read,
}

impl Step {
    fn is_fault(self) -> bool {
        matches!(
            self,
            Self::Retry { .. } | Self::Evaluate { is_lost: true } | Self::Elect { .. }
        )
    }
}

#[derive(Debug)]
struct Attempt {
    command: usize,
    is_first: bool,
    /// The term in which the timestamp was requested.
    term: u64,
    timestamp: Timestamp,
    validation: Option<Arc<RangeValidation>>,
}

#[derive(Debug)]
enum Proposal {
    /// The command has changed nothing.
    Unnecessary,
    Appended(Bytes),
    Lost,
}

#[derive(Debug)]
struct Batch {
    attempt: Attempt,
    proposal: Proposal,
    result: CommandResult,
}

#[derive(Debug)]
enum Reader {
    NotBegun,
    Waiting {
        is_latest: bool,
        /// The last timestamp that had been issued when the read began.
        at: Timestamp,
        /// The read waits for the attempts up to this timestamp (rule R1).
        barrier: Timestamp,
    },
    Done {
        at: Timestamp,
        record: Option<Record>,
    },
    Failed,
}

#[derive(Debug)]
pub struct Leader {
    replica: Replica,
    term: u64,
    clock: Timestamp,
    faults: u8,
    /// The commands whose first attempt is still in the network.
    unsent: Vec<usize>,
    has_retried: bool,
    queued: VecDeque<Attempt>,
    in_flight: VecDeque<Batch>,
    validating: VecDeque<Attempt>,
    /// Whether the evaluator has a pending entry that was not applied.
    is_broken: bool,
    /// The calls of the evaluator. They determine its state, so leaders with other calls must not count as equal.
    evaluator_calls: Vec<String>,
    /// For each command, the outcomes that its attempts have returned.
    outcomes: Vec<Vec<Outcome>>,
    reader: Reader,
}

impl Leader {
    pub fn new(workload: &Workload) -> Self {
        let Shard {
            state,
            rows,
            versions,
            ..
        } = Shard::clone(&Shard::empty(1, KeyRange::all()));
        Self {
            replica: Replica {
                state,
                rows,
                versions,
            },
            term: 1,
            clock: START_TS,
            faults: 0,
            unsent: (0..workload.commands.len()).collect(),
            has_retried: false,
            queued: VecDeque::new(),
            in_flight: VecDeque::new(),
            validating: VecDeque::new(),
            is_broken: false,
            evaluator_calls: Vec::new(),
            outcomes: vec![Vec::new(); workload.commands.len()],
            reader: Reader::NotBegun,
        }
    }

    pub fn is_idle(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty()
    }

    pub fn possible_steps(&self, workload: &Workload, steps: &mut Vec<Step>) {
        steps.extend(self.unsent.iter().map(|&command| Step::Submit { command }));
        if !self.has_retried {
            steps.extend((0..workload.commands.len()).map(|command| Step::Retry { command }));
        }
        if !self.queued.is_empty() && !self.is_broken {
            steps.extend([false, true].map(|is_lost| Step::Evaluate { is_lost }));
        }
        if !self.in_flight.is_empty() {
            steps.push(Step::Apply);
        }
        if !self.validating.is_empty() {
            steps.push(Step::Validate);
        }
        steps.extend((0..=self.in_flight.len()).map(|kept| Step::Elect { kept }));
        match self.reader {
            Reader::NotBegun if workload.has_reader => {
                steps.extend([false, true].map(|is_latest| Step::BeginRead { is_latest }));
            }
            Reader::Waiting { barrier, .. } if !self.has_attempts_up_to(barrier) => {
                steps.push(Step::Read)
            }
            _ => {}
        }
        if self.faults == workload.faults {
            steps.retain(|step| !step.is_fault());
        }
    }

    /// A leader doesn't know the attempts of earlier terms.
    fn has_attempts_up_to(&self, timestamp: Timestamp) -> bool {
        let in_flight = self.in_flight.iter().map(|batch| &batch.attempt);
        let mut attempts = self.queued.iter().chain(in_flight);
        attempts.any(|attempt| attempt.term == self.term && attempt.timestamp <= timestamp)
    }

    pub fn take(&mut self, step: Step, workload: &Workload, evaluator: &mut Evaluator) {
        self.faults += u8::from(step.is_fault());
        match step {
            Step::Submit { command } => {
                self.unsent.retain(|unsent| *unsent != command);
                self.submit(command, true, validation_for(&workload.commands[command]));
            }
            Step::Retry { command } => {
                self.has_retried = true;
                self.submit(command, false, validation_for(&workload.commands[command]));
            }
            Step::Evaluate { is_lost } => self.evaluate(is_lost, workload, evaluator),
            Step::Apply => self.complete_batch(evaluator),
            Step::Validate => {
                let attempt = self.validating.pop_front().expect("the step is possible");
                let validation = attempt
                    .validation
                    .as_ref()
                    .expect("the command has a range");
                validation
                    .read_page(&self.replica.rows, usize::MAX)
                    .expect("valid rows");
                self.submit(attempt.command, attempt.is_first, attempt.validation);
            }
            Step::Elect { kept } => self.elect(kept),
            Step::BeginRead { is_latest } => self.begin_read(is_latest),
            Step::Read => self.read(),
        }
    }

    fn submit(&mut self, command: usize, is_first: bool, validation: Option<Arc<RangeValidation>>) {
        self.clock = self.clock.plus(1);
        self.queued.push_back(Attempt {
            command,
            is_first,
            term: self.term,
            timestamp: self.clock,
            validation,
        });
    }

    fn evaluate(&mut self, is_lost: bool, workload: &Workload, evaluator: &mut Evaluator) {
        let attempt = self.queued.pop_front().expect("the step is possible");
        if attempt.term != self.term && !bugs::on(Bug::StaleLeaderTerm) {
            return;
        }

        let operation = workload.commands[attempt.command].clone();
        let command = ShardCommand {
            validation: attempt.validation.clone(),
            ..ShardCommand::new(id_of(attempt.command), attempt.timestamp, operation)
        };
        let Replica { state, rows, .. } = &self.replica;
        self.evaluator_calls.push(format!(
            "{attempt:?} in term {} on {}",
            self.term, state.closed
        ));

        // A trusted attempt doesn't look for other attempts, which is the effect of `RetryAppliedTwice`.
        let is_trusted = attempt.is_first && bugs::on(Bug::FirstAttemptTrusted);
        if is_trusted {
            bugs::set(Some(Bug::RetryAppliedTwice));
        }
        let evaluated = evaluator.evaluate(self.term, (state, rows), &[command], &|_, execute| {
            execute()
        });
        if is_trusted {
            bugs::set(Some(Bug::FirstAttemptTrusted));
        }

        let mut evaluated = evaluated.expect("valid rows");
        let result = evaluated.results.remove(0);
        if let CommandResult::Outcome(outcome) = &result
            && bugs::on(Bug::OutcomeReleasedEarly)
        {
            self.outcomes[attempt.command].push(outcome.clone());
        }
        let proposal = match evaluated.entry {
            None => Proposal::Unnecessary,
            Some(_) if is_lost => Proposal::Lost,
            Some(entry) => Proposal::Appended(entry.encode()),
        };
        self.in_flight.push_back(Batch {
            attempt,
            proposal,
            result,
        });
    }

    /// Applies the entry of a batch, if it has one. Returns whether the batch's result is valid.
    fn apply(&mut self, proposal: &Proposal) -> bool {
        match proposal {
            Proposal::Unnecessary => !self.is_broken,
            Proposal::Appended(entry) => {
                !self.replica.apply(entry).expect("a valid entry").is_ignored
            }
            Proposal::Lost => false,
        }
    }

    fn complete_batch(&mut self, evaluator: &mut Evaluator) {
        let batch = self.in_flight.pop_front().expect("the step is possible");
        if self.apply(&batch.proposal) {
            match batch.result {
                CommandResult::Outcome(outcome) => {
                    self.outcomes[batch.attempt.command].push(outcome)
                }
                CommandResult::NeedsRangeValidation => self.validating.push_back(batch.attempt),
                other => panic!("a small command has the result {other:?}"),
            }
        } else {
            self.is_broken = true;
        }

        if self.is_broken && self.in_flight.is_empty() {
            evaluator.reset();
            self.evaluator_calls.push("reset".into());
            self.is_broken = false;
        }
    }

    fn elect(&mut self, kept: usize) {
        for batch in std::mem::take(&mut self.in_flight).into_iter().take(kept) {
            self.apply(&batch.proposal);
        }
        self.term += 1;
        self.is_broken = false;
        self.validating.clear();
        if matches!(self.reader, Reader::Waiting { .. }) {
            self.reader = Reader::Failed;
        }
    }

    fn begin_read(&mut self, is_latest: bool) {
        let barrier = if is_latest && bugs::on(Bug::LatestReadDoesNotWait) {
            Timestamp::ZERO
        } else if !is_latest && bugs::on(Bug::BarrierIgnoresPendingTimestamps) {
            let received = self.in_flight.back().map(|batch| batch.attempt.timestamp);
            received.unwrap_or(Timestamp::ZERO)
        } else {
            self.clock
        };
        self.reader = Reader::Waiting {
            is_latest,
            at: self.clock,
            barrier,
        };
    }

    fn read(&mut self) {
        let Reader::Waiting { is_latest, at, .. } = self.reader else {
            panic!("the reader is not waiting")
        };
        let Replica { state, rows, .. } = &self.replica;
        let read_ts = if is_latest { Timestamp::MAX } else { at };
        let attempt =
            kvorum_shard::read_key(rows, state.counts, &key("a"), read_ts, &ResolvedTxns::new());
        let record = attempt
            .expect("valid rows")
            .unlocked()
            .expect("no command takes locks");

        // The latest value may be newer than the read, but not older: another shard may already have acknowledged a
        // write at `at`.
        let at = match &record {
            Some(record) if is_latest => at.max(record.commit_ts),
            _ => at,
        };
        self.reader = Reader::Done { at, record };
    }

    /// Checks all outcomes and the read against the committed versions.
    pub fn check(&self, workload: &Workload) -> Result<(), String> {
        let mut history = Vec::new();
        for (command, outcomes) in self.outcomes.iter().enumerate() {
            if let Some(pair) = outcomes.windows(2).find(|pair| pair[0] != pair[1]) {
                return Err(format!("a command has two outcomes: {pair:?}"));
            }
            history.push(OperationRecord {
                id: Some(id_of(command)),
                ..record_of(&workload.commands[command], outcomes.first().cloned())
            });
        }
        if let Reader::Done { at, record } = &self.reader {
            history.push(OperationRecord {
                at: *at,
                seen: vec![Observation::Key {
                    key: key("a"),
                    record: record.clone(),
                }],
                ..OperationRecord::new(OperationKind::Snapshot)
            });
        }
        check::check_history(&history, &self.replica.versions)
    }
}

/// Treats every range as too long for the evaluator.
fn validation_for(operation: &Operation) -> Option<Arc<RangeValidation>> {
    let ranges = operation.read_ranges();
    (!ranges.is_empty()).then(|| RangeValidation::new(operation, START_TS))
}

fn record_of(operation: &Operation, outcome: Option<Outcome>) -> OperationRecord {
    let Some(part) = operation.txn_part() else {
        return OperationRecord {
            operation: Some(operation.clone()),
            outcome,
            ..OperationRecord::new(OperationKind::Single)
        };
    };
    let result = outcome.map(|outcome| match outcome {
        Outcome::Txn(TxnOutcome::Committed { commit_ts }) => TxnResult::Committed { commit_ts },
        Outcome::Txn(TxnOutcome::Aborted { reason }) => TxnResult::Aborted { reason },
        other => panic!("a commit has the outcome {other:?}"),
    });
    let empty_range = |range: &KeyRange| Observation::Range {
        range: range.clone(),
        rows: Vec::new(),
    };
    OperationRecord {
        at: START_TS,
        seen: part.ranges.iter().map(empty_range).collect(),
        part: part.clone(),
        result,
        ..OperationRecord::new(OperationKind::Transaction)
    }
}
