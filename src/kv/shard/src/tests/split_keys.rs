//! Tests of the choice of split keys.

use std::cell::Cell;

use bytes::Bytes;

use crate::{parts, request_span, split_key_for_load, split_key_for_size};
use kvorum_rows::engine::{Durability, Engine, Family, MemoryEngine, RowIter, View, WriteBatch};
use kvorum_rows::mvcc::{self, Version};
use kvorum_types::codec::keyspace::{self, CHECKPOINTED_KIND, user_key};
use kvorum_types::tuple::{self, Element};
use kvorum_types::{
    Direction, KeyRange, Operation, RequestId, Result, Timestamp, TxnCommand, TxnPart, key_after,
};

/// Returns an engine with these rows. Each row is a key and the size of its value.
fn engine_with(rows: impl IntoIterator<Item = (Bytes, usize)>) -> MemoryEngine {
    let engine = MemoryEngine::new();
    let mut batch = WriteBatch::new();
    for (key, bytes) in rows {
        let id = RequestId {
            seen_ts: Timestamp::ZERO,
            unique: 0,
        };
        mvcc::overwrite(
            &mut batch,
            &key,
            &Version::put(None, Timestamp(1), id, vec![0; bytes].into()),
        );
    }
    engine.write(batch, Durability::Buffered).expect("written");
    engine
}

fn middle(rows: impl IntoIterator<Item = (Bytes, usize)>) -> Option<Bytes> {
    let engine = engine_with(rows);
    let view = engine.view();
    split_key_for_size(&*view, &KeyRange::all(), 0.5, &|_| 0).expect("read")
}

fn middle_of_sample(keys: Vec<Bytes>, range: &KeyRange) -> Option<Bytes> {
    split_key_for_load(
        &keys.into_iter().map(KeyRange::single).collect::<Vec<_>>(),
        range,
    )
}

fn tuple_key(numbers: &[i128]) -> Bytes {
    user_key(&tuple::encode(
        &numbers
            .iter()
            .copied()
            .map(Element::Int)
            .collect::<Vec<_>>(),
    ))
}

/// Estimates one GiB for each of the first 200 user keys.
fn large_estimate(range: &KeyRange) -> u64 {
    assert!(!range.is_empty());
    ((0..200).filter(|n| range.contains(&user(*n))).count() as u64) << 30
}

struct RowCountingView<'v> {
    base: &'v dyn View,
    rows: Cell<usize>,
}

impl View for RowCountingView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.base.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        RowIter::from_rows(
            self.base
                .scan(family, range, direction)
                .inspect(move |_| self.rows.set(self.rows.get() + 1)),
        )
    }
}

fn user(n: usize) -> Bytes {
    user_key(format!("{n:06}").as_bytes())
}

fn dataset_key(dataset: u8, rest: &[u8]) -> Bytes {
    [&[keyspace::DERIVED][..], &[dataset; 12], rest]
        .concat()
        .into()
}

fn derived_row(dataset: u8, n: u8) -> Bytes {
    dataset_key(dataset, &[CHECKPOINTED_KIND, n])
}

#[test]
fn the_middle_key_divides_the_size_and_not_the_number_of_rows() {
    assert_eq!(middle((0..10).map(|n| (user(n), 100))), Some(user(5)));
    assert_eq!(
        middle((0..10).map(|n| (user(n), if n == 0 { 10_000 } else { 100 }))),
        Some(user(1))
    );
    assert_eq!(middle([(user(0), 1), (user(1), 10_000)]), Some(user(1)));
    assert_eq!(middle([(user(0), 100)]), None);
    assert_eq!(middle([]), None);
}

#[test]
fn a_large_shard_is_divided_without_reading_it() {
    let engine = engine_with((0..200).map(|n| (user(n), 1)));
    let base = engine.view();
    let view = RowCountingView {
        base: &*base,
        rows: Cell::new(0),
    };
    let range = KeyRange::new(user(20), Some(user(180)));
    for (share, expected) in [(0.0, 21), (0.25, 60), (0.5, 100), (1.0, 179)] {
        let at = split_key_for_size(&view, &range, share, &large_estimate)
            .expect("read")
            .expect("a key");
        assert!(
            range.contains(&at) && (user(expected)..=user(expected + 1)).contains(&at),
            "{share}: {at:?}"
        );
        assert!(view.rows.take() < 10);
    }
}

#[test]
fn parts_cover_their_range_and_have_similar_sizes() {
    let range = KeyRange::new(user(20), None);
    let found = parts(&range, 50 << 30, &large_estimate);
    assert_eq!(
        found
            .iter()
            .map(|part| large_estimate(part) >> 30)
            .collect::<Vec<_>>(),
        [51, 50, 50, 29]
    );
    assert!(
        found
            .windows(2)
            .all(|pair| pair[0].end.as_ref() == Some(&pair[1].start))
    );
    assert_eq!(
        KeyRange::new(found[0].start.clone(), found[3].end.clone()),
        range
    );
    assert_eq!(parts(&KeyRange::all(), 1, &|_| 0), [KeyRange::all()]);
}

#[test]
fn tuples_with_the_same_first_elements_stay_together_if_another_key_will_do() {
    let check = |key: fn(i128) -> [i128; 3], expected: &[i128]| {
        let keys: Vec<Bytes> = (0..10).map(|n| tuple_key(&key(n))).collect();
        assert_eq!(
            middle(keys.iter().map(|key| (key.clone(), 1_000))),
            Some(tuple_key(expected))
        );
        assert_eq!(
            middle_of_sample(keys, &KeyRange::all()),
            Some(tuple_key(expected))
        );
    };
    check(|n| [n / 7, n, 0], &[1]);
    check(|n| [(n + 4) / 7, n, 0], &[1]);
    check(|n| [n / 9, n, 0], &[0, 5]);
    check(|n| [0, n / 7, n], &[0, 1]);
}

#[test]
fn a_split_for_load_avoids_keys_that_transactions_cross() {
    let split = |spans: &[(usize, usize)]| {
        let spans = spans
            .iter()
            .map(|(first, last)| KeyRange::new(user(*first), Some(key_after(&user(*last)))));
        split_key_for_load(&spans.collect::<Vec<_>>(), &KeyRange::all())
    };
    assert_eq!(
        split(&[(1, 4), (2, 4), (3, 4), (4, 4), (5, 6), (6, 6)]),
        Some(user(5))
    );
    assert_eq!(split(&[(1, 5), (2, 6), (3, 7), (4, 8)]), None);

    // The split would halve the work of the leader, but the whole cluster would have much more.
    let with_crossing = |count| {
        let local = (count..100).map(|n| (n % 2 * 9, n % 2 * 9));
        split(&Vec::from_iter(local.chain(vec![(0, 9); count])))
    };
    assert_eq!([5, 6].map(with_crossing), [Some(user(9)), None]);
}

#[test]
fn the_span_of_a_transaction_includes_its_reads_and_ranges() {
    let span = |ranges: Vec<KeyRange>| {
        let part = TxnPart {
            reads: vec![user(5), user(2)],
            ranges,
            ..TxnPart::default()
        };
        request_span(&Operation::Txn(TxnCommand::Commit {
            primary: user(3),
            part,
        }))
    };
    assert_eq!(
        span(Vec::new()),
        Some(KeyRange::new(user(2), Some(key_after(&user(5)))))
    );
    assert_eq!(
        span(vec![KeyRange::new(user(0), Some(user(1)))]),
        Some(KeyRange::new(user(0), Some(key_after(&user(5)))))
    );
    for end in [Some(user(9)), None] {
        assert_eq!(
            span(vec![KeyRange::new(user(4), end.clone())]),
            Some(KeyRange::new(user(2), end))
        );
    }
}

#[test]
fn a_dataset_is_divided_only_if_it_has_most_of_the_data() {
    let two_datasets = |first: u8| {
        let checkpoint = dataset_key(2, &[0]);
        middle(
            (0..10)
                .map(|n| (derived_row(1 + u8::from(n >= first), n), 1_000))
                .chain([(checkpoint, 1)]),
        )
    };
    assert_eq!(two_datasets(7), Some(dataset_key(2, &[])));
    assert_eq!(two_datasets(9), Some(derived_row(1, 5)));
    assert_eq!(two_datasets(0), Some(derived_row(2, 5)));
    assert_eq!(
        middle_of_sample(
            (0..10).map(|n| derived_row(1, n)).collect(),
            &KeyRange::all()
        ),
        None
    );
}

#[test]
fn the_middle_of_a_sample_divides_the_requests() {
    let middle = |keys: &[usize]| {
        middle_of_sample(
            keys.iter().map(|n| user(*n)).collect(),
            &KeyRange::new(user(1), Some(user(100))),
        )
    };
    assert_eq!(middle(&[9, 3, 5, 7]), Some(user(7)));
    assert_eq!(middle(&[5, 5, 5, 7]), Some(user(7)));
    assert_eq!(middle(&[7, 7, 7, 5]), Some(user(7)));
    assert_eq!(middle(&[7, 7, 7, 7, 7, 7, 7, 7, 7, 5]), None);
    assert_eq!(middle(&[7, 7, 7]), None);
    assert_eq!(middle(&[1, 1, 1]), None);
    assert_eq!(middle(&[]), None);
}
