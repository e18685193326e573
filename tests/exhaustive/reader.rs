//! The reader of the model, which reads one key at a new timestamp.
//!
//! One key is enough. Reads change nothing, so if each key is right in every execution, each snapshot is.

use bytes::Bytes;
use kvorum_shard::{ReadAttempt, ResolvedTxns};
use kvorum_two_phase_commit::{LockResolution, LockResolver};
use kvorum_types::{Record, Timestamp, TxnId};

use crate::hashed::Hashed;
use crate::shard::Shard;
use crate::task::{Machine, Task, TaskStep};

#[derive(Clone, Debug)]
pub struct Reader {
    pub key: Bytes,
    pub at: Timestamp,
    pub stage: ReaderStage,
    resolved: ResolvedTxns,
    /// The results from a lagging replica and from a current one. All of them must be right.
    pub results: Vec<Option<Record>>,
}

#[derive(Clone, Debug)]
pub enum ReaderStage {
    Reading,
    /// A lock resolver is running. `replica` is the state in which the lock was found.
    Resolving {
        replica: Hashed<Shard>,
    },
    Done,
}

/// The reader after a step, and the lock resolver that it has started.
pub struct ReaderStep {
    pub reader: Hashed<Reader>,
    pub resolver: Option<TaskStep>,
}

impl Reader {
    pub fn start(key: Bytes, at: Timestamp) -> ReaderStep {
        Self {
            key,
            at,
            stage: ReaderStage::Reading,
            resolved: ResolvedTxns::new(),
            results: Vec::new(),
        }
        .step(None)
    }

    pub fn read(&self, shard: &Hashed<Shard>) -> ReaderStep {
        let mut reader = self.clone();
        match self.attempt(shard) {
            ReadAttempt::Read(record) => {
                reader.results.push(record);
                reader.resolved.clear();
                reader.stage = ReaderStage::Done;
                reader.step(None)
            }
            ReadAttempt::Locked(locks) => {
                let (resolver, actions) = LockResolver::start(&locks[0], self.at);
                reader.stage = ReaderStage::Resolving {
                    replica: shard.clone(),
                };
                reader.step(Some(Task::start(
                    locks[0].txn,
                    Machine::Resolver(resolver),
                    actions,
                )))
            }
        }
    }

    pub fn on_resolved(&self, txn: TxnId, resolution: LockResolution) -> ReaderStep {
        let ReaderStage::Resolving { replica } = &self.stage else {
            panic!("the reader has found no lock")
        };
        let mut reader = Self {
            stage: ReaderStage::Reading,
            ..self.clone()
        };
        reader.resolved.insert(txn, resolution.visibility);

        // Without a new read index, the replica may not have applied anything since the first attempt (rule R6).
        if !resolution.confirm {
            reader.results.push(
                reader
                    .attempt(replica)
                    .unlocked()
                    .expect("a key has only one write lock"),
            );
        }
        reader.step(None)
    }

    fn attempt(&self, shard: &Shard) -> ReadAttempt<Option<Record>> {
        let attempt = kvorum_shard::read_key(
            &shard.rows,
            shard.state.counts,
            &self.key,
            self.at,
            &self.resolved,
        );
        match attempt.expect("valid rows") {
            ReadAttempt::Read(record) => {
                ReadAttempt::Read(record.filter(|record| !record.expiry.has_passed(self.at)))
            }
            locked => locked,
        }
    }

    fn step(mut self, resolver: Option<TaskStep>) -> ReaderStep {
        self.results.dedup();
        ReaderStep {
            reader: Hashed::new(self),
            resolver,
        }
    }
}
