//! Compares one shard with several, for generated transactions: a split must not change a result (rule R19).
//!
//! Another client writes before the commit, and in some runs between its commands. These are delivered in a random order.
//! In some runs, a recovery ends the transaction while a slow shard has not answered.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_shard::CommandBudget;
use kvorum_test_support::seeded;
use kvorum_two_phase_commit::{Coordinator, Recovery, TxnAction, TxnCommit, TxnEvent, TxnResult};
use kvorum_types::{
    AbortReason, Condition, Expect, Expiry, KeyRange, Operation, Outcome, Refusal, RequestId,
    Timestamp, TxnPart, TxnWrite,
};

use crate::hashed::Hashed;
use crate::shard::Shard;
use crate::workloads::key;

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const PROGRAMS: usize = 3_000;
const START_TS: Timestamp = Timestamp(100);
/// The only expiry, in milliseconds. The clock reaches it only with [`Disturbance::Expiry`].
const EXPIRY_MS: u64 = 1;

fn below(limit: usize) -> usize {
    seeded::random_range(0..limit)
}

fn one_in(count: usize) -> bool {
    below(count) == 0
}

fn random_write(name: &str) -> Operation {
    let value = ["0", "5", "5", "9", "text", "9223372036854775807"][below(6)];
    let expiry = if one_in(4) {
        Expiry::from_unix_ms(Timestamp::from_ms(EXPIRY_MS).unix_ms())
    } else {
        Expiry::Never
    };
    if one_in(6) {
        return Operation::Delete { key: key(name) };
    }
    Operation::Put {
        key: key(name),
        value: value.into(),
        expiry,
    }
}

fn random_part() -> TxnPart {
    let mut part = TxnPart::default();
    for name in KEYS {
        let add = TxnWrite::Add {
            key: key(name),
            delta: 1,
            expiry: Expiry::Never,
        };
        let put = TxnWrite::put(key(name), "7".into());
        let bounds = Some(Expect::Counter { min: 0, max: 5 });
        let (write, expect) = match below(14) {
            0 | 1 => (Some(add), bounds),
            2 => (Some(add), None),
            3 => (Some(put), bounds),
            4 => (Some(TxnWrite::Delete { key: key(name) }), bounds),
            5 => (Some(put), Some(Expect::Present)),
            6 => (Some(put), Some(Expect::NotWrittenAfter(START_TS))),
            7 => (Some(put), None),
            8 => {
                part.deletions.push(KeyRange::prefix(key(name)));
                (None, None)
            }
            _ => (None, None),
        };
        part.writes.extend(write);
        // The conditions of a request are not sorted.
        if let Some(expect) = expect {
            let position = below(part.conditions.len() + 1);
            let key = key(name);
            part.conditions.insert(position, Condition { key, expect });
        }
        match below(12) {
            0..3 => part.reads.push(key(name)),
            3 => part.ranges.push(KeyRange::prefix(key(name))),
            _ => {}
        }
    }
    if one_in(4) {
        part.conditions.push(Condition {
            key: key(""),
            expect: Expect::NotWrittenAfter(START_TS),
        });
    }
    part
}

/// An event between two commands of the commit.
#[derive(Clone, Debug)]
enum Disturbance {
    Write(Box<Operation>),
    Expiry,
    Recovery,
}

/// What the client makes of a result.
#[derive(Clone, PartialEq, Debug)]
enum Verdict {
    Committed,
    Retry,
    Refused(Refusal),
}

#[derive(Clone)]
struct Store {
    shards: Vec<Hashed<Shard>>,
    clock: Timestamp,
}

impl Store {
    fn new(boundaries: &[&str]) -> Self {
        let starts = [Bytes::new()].into_iter();
        let starts = starts.chain(boundaries.iter().map(|name| key(name)));
        let ends = boundaries.iter().map(|name| Some(key(name))).chain([None]);
        let ranges = starts
            .zip(ends)
            .map(|(start, end)| KeyRange::new(start, end));
        Self {
            shards: (1..)
                .zip(ranges)
                .map(|(id, range)| Shard::empty(id, range))
                .collect(),
            clock: Timestamp(10),
        }
    }

    fn ranges(&self) -> Vec<KeyRange> {
        self.shards
            .iter()
            .map(|shard| shard.range().clone())
            .collect()
    }

    fn shard_of(&self, key: &Bytes) -> usize {
        let position = self
            .shards
            .iter()
            .position(|shard| shard.range().contains(key));
        position.expect("each key has a shard")
    }

    fn execute(&mut self, id: RequestId, to: &Bytes, operation: Operation) -> Outcome {
        self.clock = self.clock.plus(1);
        let position = self.shard_of(to);
        let shard = &mut self.shards[position];
        let mut executed = shard.execute(id, self.clock, operation, CommandBudget::LARGEST);
        *shard = executed.shards.remove(0);
        executed.outcome
    }

    /// Executes a write of the other client. Returns false if a lock has prevented it.
    fn write(&mut self, operation: &Operation) -> bool {
        let id = RequestId {
            seen_ts: self.clock,
            unique: 0,
        };
        let outcome = self.execute(id, operation.keys()[0], operation.clone());
        !matches!(outcome, Outcome::Refused(Refusal::Locked(_)))
    }

    /// Executes a request of a state machine, and returns its reply.
    fn reply(&mut self, id: RequestId, action: TxnAction) -> Option<TxnEvent> {
        match action {
            TxnAction::Send { call, to, command } => {
                let outcome = self.execute(id, &to, Operation::Txn(command));
                Some(TxnEvent::Outcome { call, outcome })
            }
            TxnAction::QueryStatus { call, primary, .. } => {
                let shard = &self.shards[self.shard_of(&primary)];
                let status = kvorum_shard::txn_status(&shard.rows, &shard.state, &primary, id);
                let status = status.expect("valid rows");
                Some(TxnEvent::Status { call, status })
            }
            TxnAction::QueryLock { call, key, .. } => {
                let shard = &self.shards[self.shard_of(&key)];
                let window = kvorum_shard::locked_at(&shard.rows, &key, id).expect("valid rows");
                Some(TxnEvent::LockStatus { call, window })
            }
            TxnAction::Acknowledge(_) | TxnAction::Done => None,
        }
    }

    /// Applies a disturbance. Returns whether it can change the result in a single shard.
    fn disturb(&mut self, disturbance: &Disturbance) -> bool {
        match disturbance {
            Disturbance::Write(operation) => self.write(operation),
            Disturbance::Expiry => {
                self.clock = self.clock.max(Timestamp::from_ms(EXPIRY_MS));
                true
            }
            Disturbance::Recovery => {
                let mut locks = self.shards.iter().flat_map(|shard| &shard.locks);
                let Some(lock) = locks.next().cloned() else {
                    return false;
                };
                let (mut recovery, mut actions) = Recovery::start(&lock, &self.ranges());
                while let Some(action) = actions.pop() {
                    if let Some(event) = self.reply(lock.txn, action) {
                        recovery.handle(event, &mut actions);
                    }
                }
                false
            }
        }
    }

    /// Commits a transaction, with some of the `disturbances` between its commands. Also returns those that took effect.
    fn commit(
        &mut self,
        commit: &TxnCommit,
        mut disturbances: Vec<Disturbance>,
    ) -> (Verdict, Vec<Disturbance>) {
        let (mut coordinator, mut actions) = Coordinator::start(commit.clone(), &self.ranges());
        let mut reported = None;
        let mut applied = Vec::new();
        while !actions.is_empty() {
            let action = actions.swap_remove(below(actions.len()));
            if let TxnAction::Acknowledge(result) = &action {
                reported = Some(self.verdict_of(result.clone()));
            }
            if let Some(event) = self.reply(commit.id, action) {
                coordinator.handle(event, &mut actions);
            }
            while reported.is_none()
                && !one_in(3)
                && let Some(disturbance) = disturbances.pop()
            {
                if self.disturb(&disturbance) {
                    applied.push(disturbance);
                }
            }
        }
        assert!(coordinator.is_done(), "{coordinator:?}");
        (reported.expect("the commit has a result"), applied)
    }

    fn verdict_of(&self, result: TxnResult) -> Verdict {
        let reason = match result {
            TxnResult::Committed { .. } => return Verdict::Committed,
            TxnResult::Aborted { reason } => reason,
            TxnResult::AdditionFailed(failed) => failed.reason_at(self.clock.plus(1)),
            other => panic!("a valid and recent transaction has the result {other:?}"),
        };
        match reason {
            AbortReason::Counter(refusal) => Verdict::Refused(*refusal),
            _ => Verdict::Retry,
        }
    }

    fn values(&self) -> BTreeMap<Bytes, Bytes> {
        let keys = self.shards.iter().flat_map(|shard| &shard.versions);
        keys.filter_map(|(key, versions)| Some((key.clone(), versions.last()?.value.clone()?)))
            .collect()
    }
}

/// A transaction, and the same data in one shard and in several.
struct Program {
    commit: TxnCommit,
    whole: Store,
    split: Store,
}

impl Program {
    fn generate() -> Self {
        let part = std::iter::repeat_with(random_part).find(|part| !part.writes.is_empty());
        let commit = TxnCommit {
            id: RequestId {
                seen_ts: START_TS,
                unique: 1,
            },
            part: part.expect("there is no end"),
        };
        let boundaries = KEYS[1..].iter().copied().filter(|_| !one_in(3));
        let mut stores = [Store::new(&[]), Store::new(&boundaries.collect::<Vec<_>>())];
        let initial = KEYS.map(random_write);
        let later: Vec<_> = (0..below(3))
            .map(|_| random_write(KEYS[below(KEYS.len())]))
            .collect();
        for store in &mut stores {
            assert!(initial.iter().all(|operation| store.write(operation)));
            store.clock = START_TS;
            assert!(later.iter().all(|operation| store.write(operation)));
        }
        let [whole, split] = stores;
        Self {
            commit: commit.normalise().expect("a valid transaction"),
            whole,
            split,
        }
    }
}

#[test]
fn several_shards_have_the_result_of_one() {
    let mut counts = [0; 3];
    for _ in 0..PROGRAMS {
        let Program {
            commit,
            mut whole,
            mut split,
        } = Program::generate();
        let (expected, _) = whole.commit(&commit, Vec::new());
        let (actual, _) = split.commit(&commit, Vec::new());
        assert_eq!(actual, expected, "{commit:?} in {:?}", split.ranges());
        assert_eq!(split.values(), whole.values(), "{commit:?}");
        assert!(split.shards.iter().all(|shard| shard.locks.is_empty()));
        match expected {
            Verdict::Committed => counts[0] += 1,
            Verdict::Retry => counts[1] += 1,
            Verdict::Refused(_) => counts[2] += 1,
        }
    }
    assert!(
        counts.iter().all(|count| *count > PROGRAMS / 10),
        "{counts:?}"
    );
}

#[test]
fn a_counter_refuses_a_commit_only_while_all_its_reads_are_valid() {
    let mut refusals = 0;
    for _ in 0..PROGRAMS {
        let Program {
            commit,
            mut whole,
            mut split,
        } = Program::generate();

        // The other client first outdates the reads, and then fills the counters.
        let reads = commit
            .part
            .reads
            .iter()
            .map(|key| Operation::Delete { key: key.clone() });
        let outdating = if one_in(2) {
            reads.map(Box::new).map(Disturbance::Write).collect()
        } else {
            vec![Disturbance::Expiry]
        };
        let filling = commit.part.writes.iter().map(|write| {
            Disturbance::Write(Box::new(Operation::Put {
                key: write.key().clone(),
                value: "9".into(),
                expiry: Expiry::Never,
            }))
        });
        let mut disturbances = Vec::from_iter(one_in(2).then_some(Disturbance::Recovery));
        disturbances.extend(outdating);
        disturbances.extend(filling);
        disturbances.reverse();

        let (Verdict::Refused(refusal), applied) = split.commit(&commit, disturbances) else {
            continue;
        };
        refusals += 1;

        // Unlike a read, a condition can become true after the refusal, before its shard checks it.
        let mut commit = commit;
        let is_bound = |condition: &Condition| matches!(condition.expect, Expect::Counter { .. });
        commit.part.conditions.retain(is_bound);
        let is_refused = |store: &Store| {
            let (verdict, _) = store.clone().commit(&commit, Vec::new());
            matches!(verdict, Verdict::Refused(_))
        };
        let is_justified = is_refused(&whole)
            || applied.iter().any(|disturbance| {
                whole.disturb(disturbance);
                is_refused(&whole)
            });
        assert!(
            is_justified,
            "{refusal:?} for {commit:?} in {:?}, during {applied:?}",
            split.ranges()
        );
    }
    assert!(refusals > PROGRAMS / 20, "{refusals}");
}

#[test]
fn a_refusal_after_the_expiry_of_a_read_in_another_shard_is_a_conflict() {
    let put = |name, expiry| Operation::Put {
        key: key(name),
        value: "9".into(),
        expiry,
    };
    let add = |name| TxnWrite::Add {
        key: key(name),
        delta: 1,
        expiry: Expiry::Never,
    };
    let mut store = Store::new(&["b", "c"]);
    let expiry = Expiry::from_unix_ms(Timestamp::from_ms(EXPIRY_MS).unix_ms());
    assert!(store.write(&put("a", expiry)));
    store.clock = START_TS;
    let commit = TxnCommit {
        id: RequestId {
            seen_ts: START_TS,
            unique: 1,
        },
        part: TxnPart {
            reads: vec![key("a")],
            writes: vec![add("b"), add("c")],
            conditions: vec![Condition {
                key: key("c"),
                expect: Expect::Counter { min: 0, max: 5 },
            }],
            ..TxnPart::default()
        },
    };

    // The counter is filled only after the expiry. The last disturbance comes first.
    let filling = Disturbance::Write(Box::new(put("c", Expiry::Never)));
    let disturbances = vec![filling, Disturbance::Expiry];
    let mut conflicts = 0;
    for _ in 0..100 {
        match store.clone().commit(&commit, disturbances.clone()) {
            // The commit was earlier than the expiry.
            (Verdict::Committed, _) => {}
            (Verdict::Retry, applied) => conflicts += usize::from(applied.len() == 2),
            (Verdict::Refused(refusal), applied) => panic!("{refusal:?} during {applied:?}"),
        }
    }
    assert!(conflicts > 0);
}
