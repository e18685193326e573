//! Tests of projectors that may crash before each commit, and then continue from the last checkpoint. The
//! resulting index must equal an index that is computed from all rows. There must also be one dead letter for
//! each row that can't be indexed.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::histories::{definition, row_key, row_value};
use crate::{
    CombinedDeltas, DeadLetter, IndexCheckpoint, IndexDefinition, IndexState, ParsedIndexSpec,
    ProjectionBatch, RowErrorPolicy, checkpoint_key, dead_letter_range, from_scan,
};
use kvorum_definitions::index::keys::INDEX_DEAD_LETTER;
use kvorum_types::codec;
use kvorum_types::{BeforeImage, Change, Changes, Error, Expiry, Result, Timestamp, TxnWrite};

type Rows = BTreeMap<Bytes, Bytes>;
/// The writes of a transaction. `None` deletes the row.
type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Clone, Debug)]
enum Input {
    /// A row of the initial scan.
    Row(Bytes, Bytes),
    Changes(Changes),
    Watermark(Timestamp),
}

/// Computes a delta as another node does, without knowing the projector's batch.
fn helper_delta(definition: &IndexDefinition, change: &Change) -> Option<(Bytes, crate::Delta)> {
    let before = if let BeforeImage::Value(value) = &change.before {
        Some(&value[..])
    } else {
        None
    };
    let delta = CombinedDeltas::default()
        .delta(
            definition,
            &change.key,
            before,
            change.value.as_deref(),
            crate::RowTimestamps::default(),
        )
        .ok()?;
    Some(
        codec::decode_message(&codec::encode_message(&(&change.key, delta)), "a delta")
            .expect("decoded"),
    )
}

const SCANNED_AT: Timestamp = Timestamp(100);

/// Returns the inputs of a projector, and the user rows that exist at the end. The inputs are the rows in
/// `first`, followed by the transactions in `history`.
fn inputs(first: &Rows, history: &[Writes]) -> (Vec<Input>, Rows) {
    let mut events: Vec<Input> = first
        .iter()
        .map(|(key, value)| Input::Row(key.clone(), value.clone()))
        .collect();
    events.push(Input::Watermark(SCANNED_AT));
    let mut rows = first.clone();
    for (number, writes) in history.iter().enumerate() {
        let commit_ts = Timestamp(200 + 10 * number as u64);
        let change = |(key, value): (&Bytes, &Option<Bytes>)| {
            let before = match value {
                Some(value) => rows.insert(key.clone(), value.clone()),
                None => rows.remove(key),
            };
            let before = before.map_or(BeforeImage::Absent, BeforeImage::Value);
            Change {
                key: key.clone(),
                value: value.clone(),
                create_ts: Timestamp::ZERO,
                version: 0,
                before,
                lease: 0,
                replaced: None,
                original_ts: None,
                expiry: Expiry::Never,
            }
        };
        events.push(Input::Changes(Changes {
            commit_ts,
            changes: writes.iter().map(change).collect(),
        }));
        if number % 3 == 0 {
            events.push(Input::Watermark(commit_ts.plus(5)));
        }
    }
    (events, rows)
}

fn cursor(processed_inputs: usize) -> Bytes {
    Bytes::copy_from_slice(&(processed_inputs as u64).to_be_bytes())
}

struct World {
    definition: IndexDefinition,
    stored: Rows,
}

impl World {
    fn checkpoint(&self) -> IndexCheckpoint {
        let stored = self
            .stored
            .get(&checkpoint_key(self.definition.version_id()));
        stored.map_or_else(IndexCheckpoint::default, |stored| {
            IndexCheckpoint::decode(stored).expect("a checkpoint")
        })
    }

    /// Processes the events after the checkpoint in batches, until no events are left or the index halts. Each
    /// item of `batches` is the number of events in a batch, and whether the batch is committed. If it is not
    /// committed, its changes are lost, as in a crash.
    fn run(&mut self, events: &[Input], batches: &[(usize, bool)]) -> Result<()> {
        let mut batches = batches.iter().copied().chain(std::iter::repeat((3, true)));
        loop {
            let checkpoint = self.checkpoint();
            let begin = checkpoint.cursor[..]
                .try_into()
                .map_or(0, u64::from_be_bytes) as usize;
            if begin == events.len() || matches!(checkpoint.state, IndexState::Halted { .. }) {
                return Ok(());
            }
            let (count, is_written) = batches.next().expect("endless");
            let mut batch = ProjectionBatch::new(self.definition.clone(), checkpoint);
            for (number, event) in events.iter().enumerate().skip(begin).take(count) {
                if let Input::Changes(changes) = event
                    && number % 3 != 0
                {
                    batch.provide(
                        changes
                            .changes
                            .iter()
                            .filter_map(|change| helper_delta(&self.definition, change))
                            .collect(),
                    );
                }
                match event {
                    Input::Row(key, value) => batch.add_row(key, &record_of(value), SCANNED_AT),
                    Input::Changes(changes) => add_changes(&mut batch, changes)?,
                    Input::Watermark(ts) => batch.advance_watermark(*ts),
                }
                if !batch.is_halted() {
                    batch.set_cursor(cursor(number + 1));
                }
            }
            if is_written {
                self.write(batch)?;
            }
        }
    }

    fn write(&mut self, batch: ProjectionBatch) -> Result<()> {
        let max_writes = batch.max_writes();
        let known = batch
            .needed_keys()?
            .into_iter()
            .filter_map(|key| Some((key.clone(), self.stored.get(&key)?.clone())));
        let known = known.collect();
        let (writes, next) = batch.into_writes(&known)?;
        assert!(writes.len() <= max_writes);
        for write in writes {
            match write {
                TxnWrite::Put {
                    key,
                    value,
                    options,
                } if options.is_default() => self.stored.insert(key, value),
                TxnWrite::Delete { key } => self.stored.remove(&key),
                TxnWrite::Put { .. } | TxnWrite::Add { .. } => {
                    panic!("a projector only puts and deletes")
                }
            };
        }
        assert_eq!(self.checkpoint(), next);
        Ok(())
    }

    /// Separates the dead letters from the entries and groups of the index. Returns the dead letters by the
    /// user keys of their rows.
    fn split(mut self) -> (Rows, BTreeMap<Bytes, DeadLetter>) {
        self.stored
            .remove(&checkpoint_key(self.definition.version_id()));
        let range = dead_letter_range(self.definition.version_id());
        let (dead, rows): (Rows, Rows) = self
            .stored
            .into_iter()
            .partition(|(key, _)| range.contains(key));
        let dead = dead.into_iter().map(|(key, value)| {
            assert_eq!(key[range.start.len() - 1], INDEX_DEAD_LETTER);
            (
                key.slice(range.start.len()..),
                DeadLetter::decode(&value).expect("a dead letter"),
            )
        });
        (rows, dead.collect())
    }
}

fn invalid_rows(definition: &IndexDefinition, rows: &Rows) -> Vec<Bytes> {
    let is_invalid = |(key, value): &(&Bytes, &Bytes)| match CombinedDeltas::default().delta(
        definition,
        key,
        None,
        Some(value),
        crate::RowTimestamps::default(),
    ) {
        Ok(delta) => delta.rejected.is_some(),
        Err(_) => true,
    };
    rows.iter()
        .filter(is_invalid)
        .map(|(key, _)| key.clone())
        .collect()
}

fn scanned(definition: &IndexDefinition, rows: &Rows) -> Result<Rows> {
    from_scan(
        definition,
        rows.iter()
            .map(|(key, value)| (&key[..], &value[..], kvorum_types::Timestamp::ZERO)),
    )
}

fn with_policy(definition: &IndexDefinition, on_error: RowErrorPolicy) -> IndexDefinition {
    let spec = ParsedIndexSpec {
        on_error,
        ..definition.spec().clone()
    };
    IndexDefinition::new(definition.id(), definition.version(), spec).expect("a definition")
}

fn histories() -> impl Strategy<Value = (Rows, Vec<Writes>)> {
    let value = || proptest::option::weighted(0.75, row_value());
    (
        proptest::collection::btree_map(row_key(), row_value(), 0..8),
        proptest::collection::vec(
            proptest::collection::btree_map(row_key(), value(), 1..4),
            0..25,
        ),
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(400)))]

    #[test]
    fn a_projector_builds_the_same_index_as_a_scan(
        definition in definition(),
        (first, history) in histories(),
        batches in proptest::collection::vec((1..8_usize, proptest::bool::weighted(0.7)), 0..30),
    ) {
        let definition = with_policy(&definition, RowErrorPolicy::DeadLetter);
        let (events, rows) = inputs(&first, &history);
        let mut world = World { definition: definition.clone(), stored: Rows::new() };
        world.run(&events, &batches).expect("no errors");
        let checkpoint = world.checkpoint();
        prop_assert_eq!(&checkpoint.state, &IndexState::Ready);
        prop_assert_eq!(checkpoint.scanned_rows, first.len() as u64);
        prop_assert_eq!(checkpoint.changed_rows, history.iter().map(|writes| writes.len() as u64).sum::<u64>());
        let (index, dead) = world.split();
        prop_assert_eq!(index, scanned(&definition, &rows).expect("no errors"));
        let invalid = invalid_rows(&definition, &rows);
        prop_assert_eq!(dead.keys().cloned().collect::<Vec<_>>(), invalid);
        prop_assert_eq!(checkpoint.dead_letters, dead.len() as u64);
    }

    #[test]
    fn bare_dead_letters_are_completed_once(
        definition in definition(),
        (first, history) in histories(),
        rows_per_batch in 1..4_usize,
    ) {
        // Format version 1 has also left out the rows with unsuitable covering fields, so any row can have a bare letter.
        let definition = with_policy(&definition, RowErrorPolicy::DeadLetter);
        let (events, rows) = inputs(&first, &history);
        let mut world = World { definition: definition.clone(), stored: Rows::new() };
        let mut bare = invalid_rows(&definition, &first);
        bare.extend(first.keys().step_by(3).cloned());
        bare.sort();
        bare.dedup();
        let mut indexed = first.clone();
        indexed.retain(|key, _| !bare.contains(key));
        world.stored = scanned(&definition, &indexed).expect("no errors");
        let id = definition.version_id();
        let letter = codec::encode(&DeadLetter { commit_ts: SCANNED_AT, reason: String::new() });
        for key in &bare {
            world.stored.insert([&dead_letter_range(id).start[..], key].concat().into(), letter.clone().into());
        }
        let checkpoint = IndexCheckpoint {
            cursor: cursor(first.len() + 1),
            watermark: SCANNED_AT,
            state: IndexState::Ready,
            dead_letters: bare.len() as u64,
            bare_letters_from: Some(Bytes::new()),
            ..IndexCheckpoint::default()
        };
        world.stored.insert(checkpoint_key(id), checkpoint.encode());

        // The second round is an operator's replay.
        for keys in [bare, invalid_rows(&definition, &first)] {
            for keys in keys.chunks(rows_per_batch) {
                let mut batch = ProjectionBatch::new(definition.clone(), world.checkpoint());
                for key in keys {
                    batch.retry_dead_letter(key, first.get(key).map(record_of).as_ref());
                }
                world.write(batch).expect("no errors");
            }
            let mut batch = ProjectionBatch::new(definition.clone(), world.checkpoint());
            batch.end_bare_letters();
            world.write(batch).expect("no errors");
        }
        world.run(&events, &[]).expect("no errors");
        let checkpoint = world.checkpoint();
        let (index, dead) = world.split();
        prop_assert_eq!(index, scanned(&definition, &rows).expect("no errors"));
        prop_assert_eq!(checkpoint.dead_letters, dead.len() as u64);
        prop_assert_eq!(dead.into_keys().collect::<Vec<_>>(), invalid_rows(&definition, &rows));
    }

    #[test]
    fn an_index_halts_right_before_the_input_with_the_error(
        definition in definition(),
        (first, history) in histories(),
        batches in proptest::collection::vec((1..8_usize, proptest::bool::weighted(0.7)), 0..30),
    ) {
        let definition = with_policy(&definition, RowErrorPolicy::Halt);
        let (events, _) = inputs(&first, &history);
        let mut world = World { definition: definition.clone(), stored: Rows::new() };
        world.run(&events, &batches).expect("no errors");
        // Find the first input that writes a row that can't be indexed.
        let mut rows = Rows::new();
        let mut stops_at = None;
        for (number, event) in events.iter().enumerate() {
            let mut after = rows.clone();
            match event {
                Input::Row(key, value) => drop(after.insert(key.clone(), value.clone())),
                Input::Changes(changes) => changes.changes.iter().for_each(|change| match &change.value {
                    Some(value) => drop(after.insert(change.key.clone(), value.clone())),
                    None => drop(after.remove(&change.key)),
                }),
                Input::Watermark(_) => {}
            }
            if let Some(key) = invalid_rows(&definition, &after).first() {
                stops_at = Some((number, key.clone()));
                break;
            }
            rows = after;
        }
        let checkpoint = world.checkpoint();
        match (stops_at, &checkpoint.state) {
            (Some((number, _)), IndexState::Halted { key, .. }) => {
                prop_assert_eq!(checkpoint.cursor.clone(), if number == 0 { Bytes::new() } else { cursor(number) });
                prop_assert!(has_key(&events[number], key));
                let mut resumed = checkpoint.clone();
                assert!(resumed.resume(false));
                prop_assert!(matches!(resumed.state, IndexState::Building | IndexState::Ready));
            }
            (None, IndexState::Ready) => {}
            (stops_at, state) => prop_assert!(false, "{stops_at:?} and {state:?}"),
        }
        let (index, dead) = world.split();
        prop_assert!(dead.is_empty());
        prop_assert_eq!(index, scanned(&definition, &rows).expect("no errors"));
    }
}

fn has_key(event: &Input, key: &Bytes) -> bool {
    match event {
        Input::Row(row_key, _) => row_key == key,
        Input::Changes(changes) => changes.changes.iter().any(|change| change.key == *key),
        Input::Watermark(_) => false,
    }
}

#[test]
fn changes_need_previous_values() {
    let spec = ParsedIndexSpec {
        name: "x".into(),
        filter: String::new(),
        prefix: Bytes::new(),
        kind: crate::IndexKind::Count,
        on: vec!["$.a".parse().expect("a field")],
        measure: None,
        covering: Vec::new(),
        prefix_is_tuple: false,
        stemming: None,
        missing: Default::default(),
        on_error: RowErrorPolicy::DeadLetter,
    };
    let mut batch = ProjectionBatch::new(
        IndexDefinition::new(1, 1, spec).expect("a definition"),
        IndexCheckpoint::default(),
    );
    for before in [BeforeImage::NotRequested, BeforeImage::TooLarge] {
        let change = Change {
            key: "k".into(),
            value: None,
            create_ts: Timestamp::ZERO,
            version: 0,
            before,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Expiry::Never,
        };
        let changes = Changes {
            commit_ts: Timestamp(5),
            changes: vec![change],
        };
        let error: Error = add_changes(&mut batch, &changes).expect_err("no previous value");
        assert!(error.message.contains("previous value"), "{error}");
        assert!(
            batch.is_empty() && *batch.checkpoint() == IndexCheckpoint::default(),
            "the batch is unchanged"
        );
    }
}

#[test]
fn invalid_rows_of_a_transaction_are_skipped_one_by_one() {
    let spec = ParsedIndexSpec {
        name: "x".into(),
        filter: String::new(),
        prefix: Bytes::new(),
        kind: crate::IndexKind::Value,
        on: vec!["$.a:string".parse().expect("a field")],
        measure: None,
        covering: Vec::new(),
        prefix_is_tuple: false,
        stemming: None,
        missing: Default::default(),
        on_error: RowErrorPolicy::Halt,
    };
    let definition = IndexDefinition::new(1, 1, spec).expect("a definition");
    let change = |key: &'static str, value: &'static str| Change {
        key: key.into(),
        value: Some(value.into()),
        create_ts: Timestamp::ZERO,
        version: 0,
        before: BeforeImage::Absent,
        lease: 0,
        replaced: None,
        original_ts: None,
        expiry: Expiry::Never,
    };
    let bad = r#"{"a":1}"#;
    let changes = vec![
        change("k1", bad),
        change("k2", r#"{"a":"x"}"#),
        change("k3", bad),
        change("k4", bad),
    ];
    let changes = Changes {
        commit_ts: Timestamp(5),
        changes,
    };
    let mut checkpoint = IndexCheckpoint {
        state: IndexState::Ready,
        watermark: Timestamp(1),
        ..IndexCheckpoint::default()
    };
    for halted_at in ["k1", "k3", "k4"] {
        let mut batch = ProjectionBatch::new(definition.clone(), checkpoint);
        add_changes(&mut batch, &changes).expect("previous values");
        let (_, halted) = batch
            .into_writes(&BTreeMap::new())
            .expect("only the checkpoint");
        assert!(
            matches!(&halted.state, IndexState::Halted { key, .. } if key == halted_at),
            "{halted:?}"
        );
        checkpoint = halted;
        assert!(checkpoint.resume(true));
    }
    let mut batch = ProjectionBatch::new(definition, checkpoint);
    add_changes(&mut batch, &changes).expect("previous values");
    let (writes, done) = batch.into_writes(&BTreeMap::new()).expect("all changes");
    assert_eq!(
        (writes.len(), done.dead_letters, done.watermark),
        (8, 3, Timestamp(5)),
        "the checkpoint, one entry, and three dead letters with their gaps"
    );
    assert!(done.state == IndexState::Ready && done.skip_keys.is_empty());
}

#[test]
fn repeated_changes_of_a_row_are_written_once() {
    let spec = ParsedIndexSpec {
        name: "x".into(),
        filter: String::new(),
        prefix: Bytes::new(),
        kind: crate::IndexKind::Unique,
        on: vec!["$.a".parse().expect("a field")],
        measure: None,
        covering: Vec::new(),
        prefix_is_tuple: false,
        stemming: None,
        missing: Default::default(),
        on_error: RowErrorPolicy::Halt,
    };
    let definition = IndexDefinition::new(1, 1, spec).expect("a definition");
    let rows = |round: u32| {
        (0..3_000).map(move |row| {
            (
                Bytes::from(row.to_string()),
                Bytes::from(format!(r#"{{"a":{round}}}"#)),
            )
        })
    };
    let history =
        [1, 2, 3].map(|round| rows(round).map(|(key, value)| (key, Some(value))).collect());
    let mut batch = ProjectionBatch::new(definition, IndexCheckpoint::default());
    let mut states = Vec::new();
    for event in inputs(&rows(0).collect(), &history).0 {
        if let Input::Changes(changes) = event {
            add_changes(&mut batch, &changes).expect("previous values");
            states.push((batch.is_coalescing(), batch.is_full()));
        }
    }
    assert_eq!(states, [(false, true), (true, false), (true, false)]);
    assert_eq!(
        batch.needed_keys(),
        Ok(Vec::new()),
        "nothing has to be read"
    );
    assert_eq!(
        batch.into_writes(&BTreeMap::new()).expect("writes").0.len(),
        2 * 3_000 + 1
    );
}

fn add_changes(batch: &mut ProjectionBatch, changes: &Changes) -> Result<(), Error> {
    batch.stage_until_full(&changes.changes, changes.commit_ts)?;
    let is_complete = batch.next_change() == changes.changes.len();
    batch.add_staged(changes.commit_ts);
    assert!(
        is_complete || batch.is_halted(),
        "the transaction must fit into the batch"
    );
    Ok(())
}

fn record_of(value: &Bytes) -> kvorum_types::Record {
    kvorum_types::Record {
        value: value.clone(),
        commit_ts: SCANNED_AT,
        create_ts: SCANNED_AT,
        version: 1,
        lease: 0,
        expiry: Expiry::Never,
    }
}
