//! Random histories of transactions over two shards, with retries, crashed coordinators, recovery, long
//! pauses and garbage collection.
//!
//! Each history runs on two replicas, of which only one removes garbage. Both must always return the same
//! results. At the end, the reads and writes of all committed transactions must be consistent with a serial
//! execution in the order of their commit timestamps.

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

    fn run(&mut self, txn: usize, shard: usize, command: TxnCommand) -> TxnOutcome {
        let id = self.txns[txn].id;
        match self.apply(shard, id, Operation::Txn(command)) {
            Outcome::Txn(outcome) => {
                match &outcome {
                    TxnOutcome::Committed { commit_ts } | TxnOutcome::Decided { commit_ts, .. } => {
                        self.txns[txn].set_decision(Decision::Committed {
                            commit_ts: *commit_ts,
                        });
                    }
                    TxnOutcome::Prepared(CommitWindow { prepare_ts, .. }) => {
                        let earlier = self.txns[txn].prepared[shard].replace(*prepare_ts);
                        assert!(
                            earlier.is_none_or(|earlier| earlier == *prepare_ts),
                            "two different prepare timestamps"
                        );
                    }
                    _ => {}
                }
                outcome
            }
            // The command was blocked by a lock or was too old, so it had no effect.
            Outcome::Refused(Refusal::Locked(_) | Refusal::TooOld { .. }) => {
                TxnOutcome::NotPrepared
            }
            outcome => panic!("{outcome:?}"),
        }
    }

    /// Returns whether a read sees the writes of the transaction that holds `lock`. No commands are in
    /// transit here, and later commands get later timestamps. A transaction that is still undecided can
    /// therefore no longer be committed at or below the timestamp of the read.
    fn visibility(&self, lock: &Lock) -> TxnVisibility {
        let replica = &self.keeping;
        let view = replica.engine.view();
        let home = &replica.states[shard_of(&lock.primary)];
        let status =
            shard::txn_status(view.as_ref(), home, &lock.primary, lock.txn).expect("reads");
        match status {
            TxnStatus::Committed { commit_ts, .. } => TxnVisibility::Committed { commit_ts },
            TxnStatus::Aborted | TxnStatus::Missing => TxnVisibility::NotVisible,
            TxnStatus::Staging { listed } => {
                let locked =
                    |key: &Bytes| shard::locked_at(view.as_ref(), key, lock.txn).expect("reads");
                let all: Option<Vec<_>> = listed.iter().map(locked).collect();
                let latest =
                    all.and_then(|all| all.into_iter().map(|window| window.prepare_ts).max());
                latest.map_or(TxnVisibility::NotVisible, |commit_ts| {
                    TxnVisibility::Committed { commit_ts }
                })
            }
        }
    }

    fn get(&self, key: &Bytes, at: Timestamp) -> Option<Bytes> {
        let mut resolved = ResolvedTxns::new();
        loop {
            let read = |replica: &ModelReplica| {
                let counts = replica.states[shard_of(key)].counts;
                shard::read_key(replica.engine.view().as_ref(), counts, key, at, &resolved)
                    .expect("reads")
            };
            let seen = read(&self.keeping);
            assert_eq!(seen, read(&self.compacting), "a read at {at} of {key:?}");
            match seen {
                ReadAttempt::Read(record) => return record.map(|record| record.value),
                ReadAttempt::Locked(locks) => {
                    let [lock] = &locks[..] else {
                        panic!("a key has one write lock")
                    };
                    assert_eq!(resolved.insert(lock.txn, self.visibility(lock)), None);
                }
            }
        }
    }

    fn scan(&self, range: &KeyRange, at: Timestamp) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        for shard in 0..SHARDS {
            let Some(range) = range_of(shard).intersect(range) else {
                continue;
            };

            let direction = Direction::Forward;
            let mut request = PageRequest {
                range,
                direction,
                keys_only: false,
                at,
                max_rows: 2,
                max_bytes: usize::MAX,
                with_expired: false,
                is_bulk: false,
            };
            let mut resolved = ResolvedTxns::new();
            loop {
                let page = |replica: &ModelReplica| {
                    let counts = replica.states[shard].counts;
                    shard::scan_page(replica.engine.view().as_ref(), counts, &request, &resolved)
                        .expect("reads")
                };

                // The pages may end at different keys if tombstones were removed, so only the rows are
                // compared.
                let page = match (page(&self.keeping), page(&self.compacting)) {
                    (ReadAttempt::Read(page), ReadAttempt::Read(other)) => {
                        assert_eq!(page.rows, other.rows);
                        page
                    }
                    (ReadAttempt::Locked(locks), ReadAttempt::Locked(others)) => {
                        assert_eq!(locks, others);
                        for lock in locks {
                            assert_eq!(resolved.insert(lock.txn, self.visibility(&lock)), None);
                        }
                        continue;
                    }
                    differ => panic!("{differ:?}"),
                };
                rows.extend(
                    page.rows
                        .into_iter()
                        .map(|(key, record)| (key, record.value)),
                );
                match page.next {
                    Some(next) => request = request.rest(next),
                    None => break,
                }
            }
        }
        rows
    }

    fn begin(&mut self, mut reads: Vec<Bytes>, range: Option<KeyRange>, writes: &[TxnWrite]) {
        let id = self.new_id();
        reads.sort();
        reads.dedup();

        // Each write has a unique value.
        let value = Bytes::from(id.unique.to_string());
        let writes: BTreeMap<Bytes, TxnWrite> = writes
            .iter()
            .map(|write| match write {
                TxnWrite::Put { key, .. } => TxnWrite::put(key.clone(), value.clone()),
                write => write.clone(),
            })
            .map(|write| (write.key().clone(), write))
            .collect();
        let part = TxnPart {
            reads,
            ranges: range.into_iter().collect(),
            writes: writes.into_values().collect(),
            ..TxnPart::default()
        };
        let saw = part
            .reads
            .iter()
            .map(|key| (key.clone(), self.get(key, id.seen_ts)))
            .collect();
        let saw_ranges = part
            .ranges
            .iter()
            .map(|range| self.scan(range, id.seen_ts))
            .collect();
        self.txns.push(HistoryTxn {
            id,
            part,
            saw,
            saw_ranges,
            prepared: [None; SHARDS],
            certain: false,
            decided: None,
            acknowledged: None,
            finished: [false; SHARDS],
        });
    }

    /// Prepares the transaction in a shard, or commits it if it touches only one shard. The command may be a
    /// duplicate, or may arrive long after the end of the transaction.
    fn prepare(&mut self, txn: usize, shard: usize) {
        let HistoryTxn { part, .. } = &self.txns[txn];
        let primary = self.txns[txn].primary();
        let participants = self.txns[txn].participants();
        if let [only] = participants[..] {
            let part = part.clone();
            match self.run(txn, only, TxnCommand::Commit { primary, part }) {
                TxnOutcome::Committed { commit_ts } => self.acknowledge(txn, commit_ts),
                TxnOutcome::Aborted { .. } => self.txns[txn].set_decision(Decision::Aborted),
                _ => {}
            }
            return;
        }
        if !self.txns[txn].prepared_first().contains(&shard) {
            return;
        }

        let staged = self.txns[txn].parallel() && shard_of(&primary) == shard;
        let listed = staged.then(|| part.keys());
        let part = part.within(&range_of(shard));
        match self.run(
            txn,
            shard,
            TxnCommand::Prepare {
                primary,
                part,
                listed,
            },
        ) {
            TxnOutcome::Prepared(_) if self.txns[txn].parallel() => {
                if let Some(commit_ts) = self.txns[txn].all_prepared() {
                    self.acknowledge(txn, commit_ts);
                }
            }
            TxnOutcome::Aborted { .. } => self.txns[txn].certain = true,
            _ => {}
        }
    }

    fn acknowledge(&mut self, txn: usize, commit_ts: Timestamp) {
        // A transaction can't be committed after a shard has refused one of its prepares.
        assert!(
            !self.txns[txn].certain || self.txns[txn].decided.is_some(),
            "{:?}",
            self.txns[txn].id
        );
        let earlier = self.txns[txn].acknowledged.replace(commit_ts);
        assert!(
            earlier.is_none_or(|earlier| earlier == commit_ts),
            "two different commit timestamps"
        );
    }

    fn spans(&self, txn: usize) -> Vec<KeyRange> {
        let txn = &self.txns[txn];
        let span = |shard| txn.part.within(&range_of(shard)).span();
        txn.prepared_first().into_iter().filter_map(span).collect()
    }

    fn decide(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let spans = self.spans(txn);
        let Some(latest) = self.txns[txn].all_prepared() else {
            return;
        };
        if self.txns[txn].certain {
            return;
        }

        let shard = shard_of(&primary);
        let command = if self.txns[txn].parallel() {
            TxnCommand::Decide {
                primary,
                commit_ts: latest,
                spans,
            }
        } else {
            let part = self.txns[txn].part.within(&range_of(shard));
            TxnCommand::CommitPrimary {
                primary,
                part,
                prepared: PreparedShards {
                    after: latest,
                    spans,
                    expires_at: None,
                },
            }
        };
        match self.run(txn, shard, command) {
            TxnOutcome::Committed { commit_ts } => self.acknowledge(txn, commit_ts),
            TxnOutcome::Decided { commit_ts, .. } => {
                self.txns[txn].finished[shard] = true;
                self.acknowledge(txn, commit_ts);
            }
            TxnOutcome::Aborted { .. }
                if !self.txns[txn].parallel() && self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].set_decision(Decision::Aborted);
            }
            _ => {}
        }
    }

    fn abort(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let spans = self.spans(txn);
        let shard = shard_of(&primary);
        let certain = self.txns[txn].certain;
        match self.run(
            txn,
            shard,
            TxnCommand::Abort {
                primary,
                certain,
                spans,
            },
        ) {
            TxnOutcome::Aborted { .. } | TxnOutcome::AbortedLate
                if self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].set_decision(Decision::Aborted);
            }
            _ => {}
        }
    }

    fn write_marker(&mut self, txn: usize, key: Bytes) -> TxnOutcome {
        let outcome = self.run(txn, shard_of(&key), TxnCommand::WriteRollbackMarker { key });
        match outcome {
            TxnOutcome::RollbackMarkerWritten | TxnOutcome::Aborted { .. }
                if self.txns[txn].decided.is_none() =>
            {
                self.txns[txn].certain = true;
            }
            _ => {}
        }
        outcome
    }

    fn resolve_locks(&mut self, txn: usize, shard: usize) {
        let Some(decision) = self.txns[txn].decided else {
            return;
        };
        let Some(span) = self.txns[txn].part.within(&range_of(shard)).span() else {
            return;
        };
        self.run(txn, shard, TxnCommand::ResolveLocks { span, decision });
        self.txns[txn].finished[shard] = true;
    }

    fn forget(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let finished = self.txns[txn]
            .participants()
            .into_iter()
            .all(|shard| self.txns[txn].finished[shard]);
        if finished {
            self.run(txn, shard_of(&primary), TxnCommand::Forget { primary });
        }
    }

    /// Recovers a transaction in the same way as a node that has found an expired lock and knows only the
    /// primary key.
    fn recover(&mut self, txn: usize) {
        let primary = self.txns[txn].primary();
        let id = self.txns[txn].id;
        if self.txns[txn].participants().len() == 1 {
            return;
        }

        let replica = &self.keeping;
        let home = &replica.states[shard_of(&primary)];
        let status =
            shard::txn_status(replica.engine.view().as_ref(), home, &primary, id).expect("reads");
        match status {
            TxnStatus::Committed { commit_ts, .. } => {
                self.txns[txn].set_decision(Decision::Committed { commit_ts })
            }
            TxnStatus::Aborted => self.txns[txn].set_decision(Decision::Aborted),
            TxnStatus::Missing => self.abort(txn),
            TxnStatus::Staging { listed } => {
                let mut latest = Some(Timestamp::ZERO);
                for key in listed {
                    match self.write_marker(txn, key) {
                        TxnOutcome::StillLocked(CommitWindow { prepare_ts, .. }) => {
                            latest = latest.map(|latest| latest.max(prepare_ts));
                        }
                        _ => latest = None,
                    }
                }
                match latest {
                    Some(commit_ts) => {
                        let spans = self.spans(txn);
                        let shard = shard_of(&primary);
                        let decide = TxnCommand::Decide {
                            primary,
                            commit_ts,
                            spans,
                        };
                        self.run(txn, shard, decide);
                    }
                    None => self.abort(txn),
                }
            }
        }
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

    /// Recovers all transactions, and checks that no locks and no COMMITTED records are left.
    fn drain(&mut self) {
        for txn in 0..self.txns.len() {
            for _ in 0..3 {
                self.recover(txn);
            }
            for shard in 0..SHARDS {
                self.resolve_locks(txn, shard);
            }
            self.forget(txn);
        }

        for state in &self.keeping.states {
            assert_eq!(
                state.counts,
                TxnCounts::default(),
                "locks or records are left"
            );
        }
        self.compacting.compact();
        assert_eq!(self.compacting.sums(), self.keeping.sums());
    }

    /// Executes all committed writes serially, in the order of their timestamps, and checks the results of
    /// all reads.
    fn check(mut self) {
        let mut order = std::mem::take(&mut self.plain_writes);
        for (number, txn) in self.txns.iter().enumerate() {
            if let Some(acknowledged) = txn.acknowledged {
                let committed = Decision::Committed {
                    commit_ts: acknowledged,
                };
                assert_eq!(
                    txn.decided,
                    Some(committed),
                    "an acknowledged commit was lost: {:?}",
                    txn.id
                );
            }

            if let Some(Decision::Committed { commit_ts }) = txn.decided {
                assert!(commit_ts > txn.id.seen_ts);
                let committed = CommittedWrites {
                    txn: Some(number),
                    writes: txn.part.writes.clone(),
                };
                assert!(
                    order.insert(commit_ts, committed).is_none(),
                    "two transactions have the same commit timestamp"
                );
            }
        }

        let mut keys: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let mut reads_done = std::mem::take(&mut self.reads_done);
        reads_done.sort();
        let mut reads_done = reads_done.into_iter().peekable();
        for (commit_ts, CommittedWrites { txn, writes }) in &order {
            while let Some((at, key, saw)) = reads_done.next_if(|(at, ..)| at < commit_ts) {
                assert_eq!(saw.as_ref(), keys.get(&key), "a read of {key:?} at {at}");
            }
            if let Some(txn) = txn.map(|txn| &self.txns[txn]) {
                for (key, saw) in &txn.saw {
                    assert_eq!(saw.as_ref(), keys.get(key), "{:?} read {key:?}", txn.id);
                }
                for (range, saw) in txn.part.ranges.iter().zip(&txn.saw_ranges) {
                    let holds: Vec<_> = keys
                        .iter()
                        .filter(|(key, _)| range.contains(key))
                        .map(|(key, value)| (key.clone(), value.clone()))
                        .collect();
                    assert_eq!(saw, &holds, "{:?} read {range:?}", txn.id);
                }
            }

            for write in writes {
                match write {
                    TxnWrite::Put { key, value, .. } => {
                        keys.insert(key.clone(), value.clone());
                    }
                    TxnWrite::Delete { key } => drop(keys.remove(key)),
                    TxnWrite::Add { key, delta, .. } => {
                        let held = keys
                            .get(key)
                            .map_or("0".into(), |value| String::from_utf8_lossy(value));
                        let sum = held.parse::<i64>().expect("a counter") + delta;
                        keys.insert(key.clone(), sum.to_string().into());
                    }
                }
            }
        }

        let now = self.tick();
        let rows = self.scan(&KeyRange::all(), now);
        assert_eq!(rows, keys.into_iter().collect::<Vec<_>>());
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
