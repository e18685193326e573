//! Compares the state machine with a simple serial model. Some commands are retries of earlier ones.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::{self as shard, PageRequest, ResolvedTxns, RowsChecksum, TxnCounts};
use kvorum_rows::engine::{Durability, Engine, MemoryEngine, Overlay};
use kvorum_types::{
    BatchResult, BatchStep, Condition, Direction, Expect, Expiry, Outcome, Record, Refusal,
};

type ModelKeys = BTreeMap<Bytes, Record>;

/// A simple store: a map of records, and the outcome of each request id.
#[derive(Default)]
struct SerialModel {
    keys: ModelKeys,
    outcomes: HashMap<RequestId, Outcome>,
    /// All records as they were at each applied timestamp.
    past: BTreeMap<Timestamp, ModelKeys>,
}

impl SerialModel {
    fn apply(&mut self, command: &ShardCommand) -> Outcome {
        let outcome = match self.outcomes.get(&command.id) {
            Some(first) => first.clone(),
            None => {
                let mut keys = self.keys.clone();
                let outcome = match run(&mut keys, command.timestamp, &command.operation) {
                    Ok(outcome) => {
                        self.keys = keys;
                        outcome
                    }
                    Err(refusal) => Outcome::Refused(refusal),
                };
                if !only_reads(&command.operation) {
                    self.outcomes.insert(command.id, outcome.clone());
                }
                outcome
            }
        };
        self.past.insert(command.timestamp, self.keys.clone());
        outcome
    }
}

fn only_reads(operation: &Operation) -> bool {
    match operation {
        Operation::Batch {
            then, otherwise, ..
        } => then
            .iter()
            .chain(otherwise)
            .all(|step| matches!(step, BatchStep::Get { .. })),
        _ => false,
    }
}

fn run(
    keys: &mut ModelKeys,
    commit_ts: Timestamp,
    operation: &Operation,
) -> Result<Outcome, Refusal> {
    Ok(match operation {
        Operation::Txn(_)
        | Operation::AdvanceSafePoint { .. }
        | Operation::DiscardHistory
        | Operation::Cleanup(_)
        | Operation::Expire { .. }
        | Operation::SetConstraint(_)
        | Operation::Split { .. }
        | Operation::Freeze { .. }
        | Operation::Unfreeze { .. }
        | Operation::Absorb { .. } => {
            unreachable!("not generated for this model: {operation:?}")
        }
        Operation::Put { key, value, .. } => {
            let (version, create_ts) = put(keys, commit_ts, key, value);
            Outcome::Put {
                commit_ts,
                version,
                create_ts,
            }
        }
        Operation::Delete { key } => Outcome::Deleted {
            commit_ts,
            existed: keys.remove(key).is_some(),
        },
        Operation::CompareAndSwap {
            key, expect, value, ..
        } => {
            if !is_met(keys, key, expect) {
                return Ok(Outcome::NotMatched {
                    commit_ts,
                    current: keys.get(key).cloned(),
                });
            }
            return match value {
                Some(value) => run(
                    keys,
                    commit_ts,
                    &Operation::Put {
                        key: key.clone(),
                        value: value.clone(),
                        expiry: Expiry::Never,
                    },
                ),
                None => run(keys, commit_ts, &Operation::Delete { key: key.clone() }),
            };
        }
        Operation::Add { key, delta, .. } => Outcome::Added {
            commit_ts,
            value: add(keys, commit_ts, key, *delta)?,
        },
        Operation::Batch {
            conditions,
            then,
            otherwise,
        } => {
            let succeeded = conditions
                .iter()
                .all(|condition| is_met(keys, &condition.key, &condition.expect));
            let steps = if succeeded { then } else { otherwise };
            let results = steps
                .iter()
                .map(|step| run_step(keys, commit_ts, step))
                .collect::<Result<_, Refusal>>()?;
            Outcome::Batch {
                commit_ts,
                succeeded,
                results,
            }
        }
    })
}

fn run_step(
    keys: &mut ModelKeys,
    commit_ts: Timestamp,
    step: &BatchStep,
) -> Result<BatchResult, Refusal> {
    Ok(match step {
        BatchStep::Put { key, value, .. } => {
            let (version, create_ts) = put(keys, commit_ts, key, value);
            BatchResult::Put { version, create_ts }
        }
        BatchStep::Delete { key } => BatchResult::Delete {
            existed: keys.remove(key).is_some(),
        },
        BatchStep::Add { key, delta, .. } => BatchResult::Add {
            value: add(keys, commit_ts, key, *delta)?,
        },
        BatchStep::Get { key } => BatchResult::Get {
            record: keys.get(key).cloned(),
        },
    })
}

fn put(keys: &mut ModelKeys, commit_ts: Timestamp, key: &Bytes, value: &Bytes) -> (u64, Timestamp) {
    let (version, create_ts) = match keys.get(key) {
        Some(held) if held.commit_ts == commit_ts => (held.version, held.create_ts),
        Some(held) => (held.version + 1, held.create_ts),
        None => (1, commit_ts),
    };
    keys.insert(
        key.clone(),
        Record {
            value: value.clone(),
            commit_ts,
            create_ts,
            version,
            lease: 0,
            expiry: Expiry::Never,
        },
    );
    (version, create_ts)
}

fn add(
    keys: &mut ModelKeys,
    commit_ts: Timestamp,
    key: &Bytes,
    delta: i64,
) -> Result<i64, Refusal> {
    let value = match keys.get(key) {
        None => 0,
        Some(held) => String::from_utf8(held.value.to_vec())
            .ok()
            .and_then(|text| text.parse::<i64>().ok())
            .ok_or(Refusal::NotACounter { key: key.clone() })?,
    };
    let sum = value.checked_add(delta).ok_or(Refusal::CounterOverflow {
        key: key.clone(),
        value,
        delta,
    })?;
    put(keys, commit_ts, key, &Bytes::from(sum.to_string()));
    Ok(sum)
}

fn is_met(keys: &ModelKeys, key: &Bytes, expect: &Expect) -> bool {
    let held = keys.get(key);
    match expect {
        Expect::Absent => held.is_none(),
        Expect::Present => held.is_some(),
        Expect::Version(version) => held.map(|held| held.version) == Some(*version),
        Expect::CommitTs(ts) => held.map(|held| held.commit_ts) == Some(*ts),
        Expect::Value(value) | Expect::PermanentValue(value) => {
            held.map(|held| &held.value) == Some(value)
        }
        Expect::NotWrittenAfter(ts) => held.is_none_or(|held| held.commit_ts <= *ts),
        Expect::Counter { min, max } => {
            let text = held.map_or("0".into(), |held| String::from_utf8_lossy(&held.value));
            text.parse()
                .is_ok_and(|value| (*min..=*max).contains(&value))
        }
    }
}

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![Just(""), Just("\0"), Just("a"), Just("a\0"), Just("b")].prop_map(Bytes::from)
}

fn value() -> impl Strategy<Value = Bytes> {
    let small = prop_oneof![
        Just(""),
        Just("1"),
        Just("-7"),
        Just("9223372036854775807"),
        Just("x")
    ];
    let large =
        (b'x'..=b'y').prop_map(|byte| Bytes::from(vec![byte; limits::MAX_INLINE_VALUE_BYTES + 1]));
    prop_oneof![5 => small.prop_map(Bytes::from), 2 => large]
}

fn delta() -> impl Strategy<Value = i64> {
    prop_oneof![-2..3i64, Just(i64::MIN), Just(i64::MAX)]
}

fn expect() -> impl Strategy<Value = Expect> {
    prop_oneof![
        Just(Expect::Absent),
        Just(Expect::Present),
        (0..4u64).prop_map(Expect::Version),
        (100..150u64).prop_map(|ts| Expect::CommitTs(Timestamp(ts))),
        value().prop_map(Expect::Value),
    ]
}

fn step() -> impl Strategy<Value = BatchStep> {
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| BatchStep::Put {
            key,
            value,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| BatchStep::Delete { key }),
        (key(), delta()).prop_map(|(key, delta)| BatchStep::Add {
            key,
            delta,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| BatchStep::Get { key }),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let condition = (key(), expect()).prop_map(|(key, expect)| Condition { key, expect });
    let steps = || proptest::collection::vec(step(), 1..5);
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Operation::Put {
            key,
            value,
            expiry: Expiry::Never
        }),
        key().prop_map(|key| Operation::Delete { key }),
        (key(), expect(), proptest::option::weighted(0.8, value())).prop_map(
            |(key, expect, value)| {
                Operation::CompareAndSwap {
                    key,
                    expect,
                    value,
                    expiry: Expiry::Never,
                }
            }
        ),
        (key(), delta()).prop_map(|(key, delta)| Operation::Add {
            key,
            delta,
            expiry: Expiry::Never
        }),
        (proptest::collection::vec(condition, 0..3), steps(), steps()).prop_map(
            |(conditions, then, otherwise)| Operation::Batch {
                conditions,
                then,
                otherwise
            }
        ),
    ]
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a test")]
enum CommandSource {
    /// A new command from a client that has not seen the last `behind` timestamps.
    New { operation: Operation, behind: u64 },
    /// A retry of an earlier command.
    Retry(prop::sample::Index),
}

/// Generates commands. Each comes with the increase of the timestamp since the previous command, and with two
/// flags: whether the command is the last one in its log entry, and whether this entry is the last one in its
/// write batch.
fn sources() -> impl Strategy<Value = Vec<(CommandSource, u64, bool, bool)>> {
    let source = prop_oneof![
        3 => (operation(), 0..30u64).prop_map(|(operation, behind)| CommandSource::New { operation, behind }),
        2 => any::<prop::sample::Index>().prop_map(CommandSource::Retry),
    ];
    proptest::collection::vec((source, 1..4u64, any::<bool>(), any::<bool>()), 1..50)
}

/// Combines the commands into log entries. The flag of an entry is true if the entry is the last one in its
/// write batch.
fn entries(sources: &[(CommandSource, u64, bool, bool)]) -> Vec<(Vec<ShardCommand>, bool)> {
    let mut earlier: Vec<ShardCommand> = Vec::new();
    let mut entries = vec![(Vec::new(), false)];
    let mut timestamp = Timestamp(100);
    for (source, rise, ends_entry, ends_batch) in sources {
        let before = timestamp;
        timestamp = timestamp.plus(*rise);
        let new = |operation: Operation, behind: u64| {
            let id = RequestId {
                seen_ts: Timestamp(before.0 - behind),
                unique: u128::from(timestamp.0),
            };
            ShardCommand::new(id, timestamp, operation)
        };
        let command = match source {
            CommandSource::New { operation, behind } => new(operation.clone(), *behind),
            CommandSource::Retry(_) if earlier.is_empty() => {
                new(Operation::Delete { key: "a".into() }, 0)
            }
            CommandSource::Retry(which) => ShardCommand {
                timestamp,
                ..which.get(&earlier).clone()
            },
        };
        earlier.push(command.clone());
        if let Some((commands, _)) = entries.last_mut() {
            commands.push(command);
        }

        if *ends_entry {
            if let Some((_, ends)) = entries.last_mut() {
                *ends = *ends_batch;
            }
            entries.push((Vec::new(), false));
        }
    }
    entries
}

/// Applies the log entries, and returns the state, the engine and the outcomes. Several entries can share a
/// write batch. `ends` receives the flag of an entry (see [`entries`]), and returns whether the batch ends
/// after this entry.
fn apply_all(
    entries: &[(Vec<ShardCommand>, bool)],
    ends: impl Fn(bool) -> bool,
) -> (ShardState, MemoryEngine, Vec<Outcome>) {
    let engine = MemoryEngine::new();
    let mut state = new_state();
    let mut outcomes = Vec::new();
    let mut rest = entries;
    while !rest.is_empty() {
        let count = rest
            .iter()
            .position(|(_, end)| ends(*end))
            .map_or(rest.len(), |index| index + 1);
        let view = engine.view();
        let mut overlay = Overlay::new(view.as_ref());
        for (commands, _) in &rest[..count] {
            outcomes.extend(
                execute(&mut state, &mut overlay, commands)
                    .expect("executes")
                    .0,
            );
        }

        let batch = overlay.into_batch();
        drop(view);
        engine.write(batch, Durability::Buffered).expect("writes");
        rest = &rest[count..];
    }
    (state, engine, outcomes)
}

fn rows(engine: &MemoryEngine) -> RowsChecksum {
    shard::checksum_rows(engine.view().as_ref(), &super::new_state()).expect("reads")
}

fn scan_all(
    engine: &MemoryEngine,
    at: Timestamp,
    direction: Direction,
    max_rows: usize,
) -> Vec<(Bytes, Record)> {
    let view = engine.view();
    let mut request = PageRequest {
        range: KeyRange::all(),
        direction,
        keys_only: false,
        at,
        max_rows,
        max_bytes: usize::MAX,
        with_expired: false,
        is_bulk: false,
    };
    let mut rows = Vec::new();
    loop {
        let read = shard::scan_page(
            view.as_ref(),
            TxnCounts::default(),
            &request,
            &ResolvedTxns::new(),
        );
        let page = read.and_then(ReadAttempt::unlocked).expect("reads");
        assert!(
            page.rows.len() <= max_rows,
            "pages have at most `max_rows` rows"
        );
        rows.extend(page.rows);
        match page.next {
            Some(next) => request = request.rest(next),
            None => return rows,
        }
    }
}

proptest! {
    #[test]
    fn outcomes_match_the_model_and_retries_return_the_first_outcome(
        sources in sources(),
        max_rows in 1..4usize,
    ) {
        let entries = entries(&sources);
        let (state, engine, outcomes) = apply_all(&entries, |ends| ends);
        let mut model = SerialModel::default();
        let commands = entries.iter().flat_map(|(commands, _)| commands);
        for (command, outcome) in commands.zip(&outcomes) {
            prop_assert_eq!(&model.apply(command), outcome, "{:?}", command);
            // Commands that change nothing have no entry.
            let has_written = matches!(outcome, Outcome::Put { commit_ts, .. } if *commit_ts == command.timestamp);
            prop_assert!(!has_written || command.timestamp <= state.closed);
        }

        prop_assert_eq!(outcomes.len(), model.past.len());
        for (ts, keys) in &model.past {
            let expected: Vec<_> = keys.clone().into_iter().collect();
            prop_assert_eq!(&scan_all(&engine, *ts, Direction::Forward, max_rows), &expected);
            let mut reversed = scan_all(&engine, *ts, Direction::Reverse, max_rows);
            reversed.reverse();
            prop_assert_eq!(reversed, expected);
        }
    }

    #[test]
    fn grouping_entries_into_write_batches_has_no_effect(sources in sources()) {
        let entries = entries(&sources);
        let (state, engine, outcomes) = apply_all(&entries, |ends| ends);
        for ends in [true, false] {
            let (again, engine_again, outcomes_again) = apply_all(&entries, |_| ends);
            prop_assert_eq!(&state, &again);
            prop_assert_eq!(&outcomes, &outcomes_again);
            prop_assert_eq!(rows(&engine), rows(&engine_again));
        }
    }

    #[test]
    fn retries_write_nothing(sources in sources()) {
        let entries = entries(&sources);
        let (mut state, engine, outcomes) = apply_all(&entries, |ends| ends);
        let before = rows(&engine);
        let view = engine.view();
        let mut overlay = Overlay::new(view.as_ref());
        let first = entries.iter().flat_map(|(commands, _)| commands);
        for (command, outcome) in first.zip(outcomes) {
            let again = ShardCommand { timestamp: Timestamp(1000), ..command.clone() };
            let answered = execute_one(&mut state, &mut overlay, again);
            if !only_reads(&command.operation) {
                prop_assert_eq!(answered, outcome);
            }
        }
        prop_assert!(overlay.batch().is_empty());
        prop_assert_eq!(rows(&engine), before);
    }
}
