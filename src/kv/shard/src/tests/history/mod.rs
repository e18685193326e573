//! Random histories of transactions over two shards, with retries, crashed coordinators, recovery, long
//! pauses and garbage collection.
//!
//! Each history runs on two replicas, of which only one removes garbage. Both must always return the same
//! results. At the end, the reads and writes of all committed transactions must be consistent with a serial
//! execution in the order of their commit timestamps.

mod checks;
mod coordinator;
mod reads;
mod replica;
mod steps;

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::sample::Index;

use replica::ModelReplica;
use steps::{HistoryStep, step};

use super::*;
use crate::{self as shard, PageRequest, ResolvedTxns, TxnCounts, TxnVisibility};
use kvorum_rows::engine::{Durability, Engine, GcPolicy, MemoryEngine, Overlay};
use kvorum_rows::mvcc::GcWatermarks;
use kvorum_types::{
    CommitWindow, Decision, Direction, Expiry, Lock, Outcome, PreparedShards, TxnCommand, TxnId,
    TxnOutcome, TxnPart, TxnStatus, TxnWrite,
};

const SPLIT_KEY: &[u8] = b"m";
const SHARDS: usize = 2;
const MINUTE_MS: u64 = 60_000;

struct HistoryTxn {
    id: TxnId,
    part: TxnPart,
    saw: BTreeMap<Bytes, Option<Bytes>>,
    saw_ranges: Vec<Vec<(Bytes, Bytes)>>,
    prepared: [Option<Timestamp>; SHARDS],
    /// Whether a commit is impossible, because a participant has refused to prepare or has a rollback marker.
    certain: bool,
    decided: Option<Decision>,
    /// The commit timestamp that was reported to the client.
    acknowledged: Option<Timestamp>,
    finished: [bool; SHARDS],
}

impl HistoryTxn {
    fn primary(&self) -> Bytes {
        self.part.writes[0].key().clone()
    }

    fn parallel(&self) -> bool {
        self.part.ranges.is_empty()
    }

    fn participants(&self) -> Vec<usize> {
        (0..SHARDS)
            .filter(|shard| !self.part.within(&range_of(*shard)).is_empty())
            .collect()
    }

    /// Returns the participants that are prepared before the commit. If the commit is not parallel, the shard
    /// of the primary key is committed last, without being prepared.
    fn prepared_first(&self) -> Vec<usize> {
        let home = shard_of(&self.primary());
        self.participants()
            .into_iter()
            .filter(|shard| self.parallel() || *shard != home)
            .collect()
    }

    fn all_prepared(&self) -> Option<Timestamp> {
        let prepared: Option<Vec<_>> = self
            .prepared_first()
            .into_iter()
            .map(|shard| self.prepared[shard])
            .collect();
        prepared?.into_iter().max()
    }

    fn set_decision(&mut self, decision: Decision) {
        assert!(
            self.decided.is_none_or(|known| known == decision),
            "two different decisions: {:?}",
            self.id
        );
        self.decided = Some(decision);
    }
}

fn range_of(shard: usize) -> KeyRange {
    ModelReplica::new().states[shard].descriptor.range.clone()
}

fn shard_of(key: &[u8]) -> usize {
    usize::from(key >= SPLIT_KEY)
}

struct CommittedWrites {
    txn: Option<usize>,
    writes: Vec<TxnWrite>,
}

struct HistoryModel {
    compacting: ModelReplica,
    keeping: ModelReplica,
    now: Timestamp,
    unique: u128,
    txns: Vec<HistoryTxn>,
    plain_writes: BTreeMap<Timestamp, CommittedWrites>,
    /// The results of reads outside transactions: the timestamp, the key and the value.
    reads_done: Vec<(Timestamp, Bytes, Option<Bytes>)>,
}

impl HistoryModel {
    fn new() -> Self {
        Self {
            compacting: ModelReplica::new(),
            keeping: ModelReplica::new(),
            now: Timestamp::from_ms(1),
            unique: 0,
            txns: Vec::new(),
            plain_writes: BTreeMap::new(),
            reads_done: Vec::new(),
        }
    }

    fn tick(&mut self) -> Timestamp {
        self.now = self.now.plus(1);
        self.now
    }

    fn new_id(&mut self) -> TxnId {
        self.unique += 1;
        TxnId {
            seen_ts: self.tick(),
            unique: self.unique,
        }
    }

    /// Applies a command on both replicas, which must return the same outcome.
    fn apply(&mut self, shard: usize, id: RequestId, operation: Operation) -> Outcome {
        let command = ShardCommand::new(id, self.tick(), operation);
        let outcome = self.compacting.apply(shard, &command);
        assert_eq!(outcome, self.keeping.apply(shard, &command), "{command:?}");
        assert_eq!(self.compacting.states, self.keeping.states, "{command:?}");
        outcome
    }

    fn plain(&mut self, operation: Operation, write: TxnWrite) {
        let id = self.new_id();
        let shard = shard_of(write.key());
        let done = self.apply(shard, id, operation.clone());
        assert!(!matches!(
            done,
            Outcome::Refused(Refusal::TooOld { .. } | Refusal::OutOfRange)
        ));
        if let Outcome::Put { .. } | Outcome::Deleted { .. } | Outcome::Added { .. } = done {
            self.plain_writes.insert(
                self.now,
                CommittedWrites {
                    txn: None,
                    writes: vec![write],
                },
            );
            // A retry returns the same outcome.
            assert_eq!(self.apply(shard, id, operation), done);
        }
    }

    fn step(&mut self, step: HistoryStep) {
        let pick =
            |index: Index, txns: &[HistoryTxn]| (!txns.is_empty()).then(|| index.index(txns.len()));
        let txns = &self.txns[..];
        match step {
            HistoryStep::Begin {
                reads,
                range,
                writes,
            } => self.begin(reads, range, &writes),
            HistoryStep::Prepare(txn, shard) => {
                if let Some(txn) = pick(txn, txns)
                    && (txns[txn].participants().contains(&shard)
                        || txns[txn].participants().len() == 1)
                {
                    self.prepare(txn, shard);
                }
            }
            HistoryStep::Decide(txn) => drop(pick(txn, txns).map(|txn| self.decide(txn))),
            HistoryStep::Abort(txn) => {
                // Abort only transactions over several shards. A transaction in one shard is committed by a
                // single command, so other nodes never have to abort it.
                let many = |txn: &usize| txns[*txn].participants().len() > 1;
                if let Some(txn) = pick(txn, txns).filter(many) {
                    self.abort(txn);
                }
            }
            HistoryStep::WriteRollbackMarker(txn, key) => {
                if let Some(txn) = pick(txn, txns)
                    && txns[txn].parallel()
                    && txns[txn].participants().len() > 1
                {
                    let keys = txns[txn].part.keys();
                    let key = key.get(&keys).clone();
                    self.write_marker(txn, key);
                }
            }
            HistoryStep::ResolveLocks(txn, shard) => {
                if let Some(txn) = pick(txn, txns) {
                    self.resolve_locks(txn, shard);
                }
            }
            HistoryStep::Forget(txn) => drop(pick(txn, txns).map(|txn| self.forget(txn))),
            HistoryStep::Recover(txn) => drop(pick(txn, txns).map(|txn| self.recover(txn))),
            HistoryStep::Put(key) => {
                let value = Bytes::from(self.now.to_string());
                let write = TxnWrite::put(key.clone(), value.clone());
                self.plain(
                    Operation::Put {
                        key,
                        value,
                        expiry: Expiry::Never,
                    },
                    write,
                );
            }
            HistoryStep::Delete(key) => {
                self.plain(
                    Operation::Delete { key: key.clone() },
                    TxnWrite::Delete { key },
                );
            }
            HistoryStep::Add(key) => {
                let write = TxnWrite::Add {
                    key: key.clone(),
                    delta: 5,
                    expiry: Expiry::Never,
                };
                self.plain(
                    Operation::Add {
                        key,
                        delta: 5,
                        expiry: Expiry::Never,
                    },
                    write,
                );
            }
            HistoryStep::Read(key, back) => {
                let at = Timestamp(self.now.0 - back);
                if at >= self.keeping.states[shard_of(&key)].safe_point {
                    let saw = self.get(&key, at);
                    self.reads_done.push((at, key, saw));
                }
            }
            HistoryStep::Pause { minutes } => {
                self.now = self.now.plus(Timestamp::from_ms(minutes * MINUTE_MS).0)
            }
            HistoryStep::Collect => {
                for shard in 0..SHARDS {
                    let id = self.new_id();
                    let safe_point = self.now;
                    self.apply(
                        shard,
                        id,
                        Operation::AdvanceSafePoint {
                            safe_point,
                            truncated: safe_point,
                            is_urgent: false,
                        },
                    );
                }
            }
            HistoryStep::Compact => {
                self.compacting.compact();
                assert_eq!(self.compacting.sums(), self.keeping.sums());
            }
        }
    }
}

proptest! {
    #[test]
    fn committed_transactions_are_serializable_and_replicas_are_equal(
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let mut model = HistoryModel::new();
        for step in steps {
            model.step(step);
        }
        model.drain();
        model.check();
    }
}
