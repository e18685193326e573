//! A state of the model, and the conditions that it must meet.

use bytes::Bytes;
use kvorum_two_phase_commit::{TxnCommit, TxnResult};
use kvorum_types::{AbortReason, Expiry, KeyRange, Operation, Timestamp, TxnId};

use crate::check::{self, Versions};
use crate::hashed::Hashed;
use crate::history::{Observation, OperationKind, OperationRecord};
use crate::reader::{Reader, ReaderStep};
use crate::shard::Shard;
use crate::task::{Acknowledgement, Machine, Task, TaskStep};
use crate::workloads::{Workload, key};

/// The commit timestamp of the initial state, which both transactions have read.
const INITIAL_TS: Timestamp = Timestamp(1);

#[derive(Clone, PartialEq, Hash, Debug)]
pub struct State {
    /// The last timestamp in use. A timestamp that nothing has stored is issued again.
    pub clock: Timestamp,
    pub faults: u8,
    /// Sorted by key.
    pub shards: Vec<Hashed<Shard>>,
    /// Sorted by fingerprint, so that the order in which they began makes no difference.
    pub tasks: Vec<Hashed<Task>>,
    pub reader: Option<Hashed<Reader>>,
    pub acknowledgements: Vec<Acknowledgement>,
    pub violation: Option<String>,
}

impl State {
    pub fn new(workload: &Workload) -> Self {
        let left = Shard::empty(1, KeyRange::new("", Some(key("c"))));
        let mut right = Shard::empty(2, KeyRange::new(key("c"), None));
        let mut clock = Timestamp(10);
        if let Some(timestamps) = workload.expires_after {
            let expires_at = Timestamp::from_ms(1);
            let expiry = Expiry::At {
                unix_ms: expires_at.unix_ms(),
            };
            let put = Operation::Put {
                key: key("c"),
                value: "5".into(),
                expiry,
            };
            let id = TxnId {
                seen_ts: Timestamp::ZERO,
                unique: 0,
            };
            right = right
                .execute(id, INITIAL_TS, put, workload.budget)
                .shards
                .remove(0);
            clock = Timestamp(expires_at.0 - 1 - timestamps);
        }
        Self {
            clock,
            faults: 0,
            shards: vec![left, right],
            tasks: Vec::new(),
            reader: None,
            acknowledgements: Vec::new(),
            violation: None,
        }
    }

    pub fn shard_of(&self, key: &[u8]) -> usize {
        self.shards
            .iter()
            .position(|shard| shard.range().contains(key))
            .expect("each key has a shard")
    }

    pub fn shard_map(&self) -> Vec<KeyRange> {
        self.shards
            .iter()
            .map(|shard| shard.range().clone())
            .collect()
    }

    pub fn has_split(&self) -> bool {
        self.shards.len() > 2
    }

    /// Returns whether neither a coordinator nor a recovery works on the transaction.
    pub fn is_abandoned(&self, txn: TxnId) -> bool {
        !self
            .tasks
            .iter()
            .any(|task| task.txn == txn && task.is_completing())
    }

    pub fn add_task(&mut self, step: &TaskStep) {
        let has_ended =
            matches!(step.task.machine, Machine::Stopped) && step.task.requests.is_empty();
        if !has_ended {
            let position = self
                .tasks
                .partition_point(|task| task.fingerprint < step.task.fingerprint);
            self.tasks.insert(position, step.task.clone());
        }
        if let Some(acknowledgement) = step.acknowledgement
            && let Err(position) = self.acknowledgements.binary_search(&acknowledgement)
        {
            self.acknowledgements.insert(position, acknowledgement);
        }
    }

    pub fn set_reader(&mut self, step: &ReaderStep) {
        self.reader = Some(step.reader.clone());
        if let Some(resolver) = &step.resolver {
            self.add_task(resolver);
        }
    }

    /// Checks that the COMMITTED records that a command has removed from `before` are no longer needed (rule R7).
    pub fn check_deleted_records(&self, before: &Shard) -> Result<(), String> {
        for record in &before.committed_records {
            let remaining = &self.shards[self.shard_of(&record.primary)].committed_records;
            if remaining.iter().any(|other| other.txn == record.txn) {
                continue;
            }
            let mut locks = self.shards.iter().flat_map(|shard| &shard.locks);
            if let Some(lock) =
                locks.find(|lock| lock.txn == record.txn && lock.prepare_ts <= record.commit_ts)
            {
                return Err(format!("the record was deleted before {lock:?}"));
            }
        }
        Ok(())
    }

    /// Checks a state in which nothing happens any more without a fault.
    pub fn check_end(&self, txns: &[TxnCommit]) -> Result<(), String> {
        if let Some(task) = self.tasks.first() {
            return Err(format!("deadlock: a task of {} can't continue", task.txn));
        }
        if let Some(pair) = self
            .acknowledgements
            .windows(2)
            .find(|pair| pair[0].txn == pair[1].txn)
        {
            return Err(format!("a transaction has two results: {pair:?}"));
        }

        let versions: Versions = self
            .shards
            .iter()
            .flat_map(|shard| shard.versions.clone())
            .collect();
        let mut history: Vec<_> = txns
            .iter()
            .map(|txn| self.operation_of(txn, &versions))
            .collect();
        if let Some(reader) = &self.reader {
            let observe = |record: &Option<_>| Observation::Key {
                key: reader.key.clone(),
                record: record.clone(),
            };
            let seen = reader.results.iter().map(observe).collect();
            history.push(OperationRecord {
                at: reader.at,
                seen,
                ..OperationRecord::new(OperationKind::Snapshot)
            });
        }
        check::check_history(&history, &versions)
    }

    fn operation_of(&self, txn: &TxnCommit, versions: &Versions) -> OperationRecord {
        let initial = |key: &Bytes| {
            let first = versions
                .get(key)?
                .first()
                .filter(|first| first.commit_ts == INITIAL_TS)?;
            first.clone().into_record()
        };
        let keys = txn.part.reads.iter().map(|key| Observation::Key {
            key: key.clone(),
            record: initial(key),
        });
        let ranges = txn.part.ranges.iter().map(|range| {
            let keys = versions.keys().filter(|key| range.contains(key));
            let rows = keys
                .filter_map(|key| Some((key.clone(), initial(key)?)))
                .collect();
            Observation::Range {
                range: range.clone(),
                rows,
            }
        });
        let acknowledgement = self
            .acknowledgements
            .iter()
            .find(|acknowledgement| acknowledgement.txn == txn.id);
        let result = acknowledgement.map(|acknowledgement| match acknowledgement.commit_ts {
            Some(commit_ts) => TxnResult::Committed { commit_ts },
            None => TxnResult::Aborted {
                reason: AbortReason::RolledBack,
            },
        });
        OperationRecord {
            at: txn.start_ts(),
            seen: keys.chain(ranges).collect(),
            id: Some(txn.id),
            part: txn.part.clone(),
            result,
            ..OperationRecord::new(OperationKind::Transaction)
        }
    }
}
