//! Random histories of writes. An index that is updated after each batch of writes must equal an index that
//! is computed from all rows.

use bytes::Bytes;
use proptest::prelude::*;
use serde_json::Value;

use super::encodings::scalar;
use super::store::Store;
use crate::{
    CombinedDeltas, Field, IndexDefinition, IndexKind, MissingFieldPolicy, ParsedIndexSpec,
    RowErrorPolicy,
};
use kvorum_definitions::index::keys::index_version_range;

/// Generates the value of a field, or `None` for a missing field. Most values come from a short list, so that
/// several rows belong to the same group.
pub(super) fn member() -> impl Strategy<Value = Option<Value>> {
    prop_oneof![
        2 => Just(None),
        8 => proptest::sample::select(vec![
            Value::Null, false.into(), true.into(), 0.into(), 1.into(), 2.into(), 2.5.into(), (-1).into(), "".into(),
            "a".into(), "ab".into(), "b".into(), "\0".into(), "é".into(),
        ]).prop_map(Some),
        1 => scalar().prop_map(Some),
        1 => Just(Some(Value::Array(vec![1.into()]))),
    ]
}

pub(super) fn row_value() -> impl Strategy<Value = Bytes> {
    let object = (member(), member(), member()).prop_map(|(a, b, m)| {
        let members = [("a", a), ("b", b), ("m", m)].into_iter();
        let object: Value = members
            .filter_map(|(name, value)| Some((name.to_owned(), value?)))
            .collect::<serde_json::Map<_, _>>()
            .into();
        Bytes::from(object.to_string())
    });
    prop_oneof![20 => object, 1 => Just(Bytes::from_static(b"no JSON"))]
}

pub(super) fn row_key() -> impl Strategy<Value = Bytes> {
    let parts = [
        "p/",
        "p/x",
        "p/x/1",
        "p/x/2",
        "p/y/1",
        "p/y/\0",
        "p/y/\u{ff}",
        "p",
        "q/1",
    ];
    let keys: Vec<Bytes> = parts
        .iter()
        .map(|key| Bytes::from_static(key.as_bytes()))
        .collect();
    prop_oneof![9 => proptest::sample::select(keys), 1 => Just(Bytes::from_static(b"p/\xff/1"))]
}

pub(super) fn definition() -> impl Strategy<Value = IndexDefinition> {
    let kinds = vec![
        IndexKind::Value,
        IndexKind::Unique,
        IndexKind::Count,
        IndexKind::Sum,
        IndexKind::Min,
        IndexKind::Max,
    ];
    let on = proptest::sample::subsequence(
        vec![
            "$.a",
            "b=$.b desc",
            "part=key-part:0",
            "typed=$.a:number desc",
            "whole=key",
        ],
        1..=4,
    )
    .prop_shuffle();
    let covering = proptest::sample::subsequence(vec!["c=$.m", "d=$.b", "e=key-part:1"], 0..=3);
    let missing =
        proptest::sample::select(vec![MissingFieldPolicy::Skip, MissingFieldPolicy::Null]);
    let on_error = proptest::sample::select(vec![RowErrorPolicy::Halt, RowErrorPolicy::DeadLetter]);
    (
        proptest::sample::select(kinds),
        on,
        covering,
        missing,
        on_error,
    )
        .prop_map(|(kind, on, covering, missing, on_error)| {
            let fields = |texts: Vec<&str>| -> Vec<Field> {
                texts
                    .into_iter()
                    .map(|text| text.parse().expect("a field"))
                    .collect()
            };
            let spec = ParsedIndexSpec {
                name: "x".into(),
                filter: String::new(),
                prefix: Bytes::from_static(b"p/"),
                kind,
                on: fields(on),
                measure: kind
                    .has_measure()
                    .then(|| "m=$.m".parse().expect("a field")),
                covering: if kind.has_entries() {
                    fields(covering)
                } else {
                    Vec::new()
                },
                prefix_is_tuple: false,
                stemming: None,
                missing,
                on_error,
            };
            IndexDefinition::new(3, 2, spec).expect("a definition")
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(600)))]

    #[test]
    fn deltas_lead_to_the_same_index_as_a_scan(
        definition in definition(),
        history in proptest::collection::vec((row_key(), proptest::option::weighted(0.75, row_value()), 0..5_u8), 0..60),
    ) {
        let mut store = Store::new(definition);
        let mut batch = CombinedDeltas::default();
        for (key, value, end_of_batch) in history {
            // With the policy `halt`, the store rejects a row that can't be indexed.
            let written = store.write(&key, value.clone(), &mut batch);
            let is_halt = store.definition.spec().on_error == RowErrorPolicy::Halt;
            prop_assert!(written.is_ok() || is_halt && value.is_some());
            if end_of_batch == 0 {
                store.apply(std::mem::take(&mut batch)).expect("a valid batch");
                prop_assert_eq!(&store.index, &store.scanned().expect("no errors"));
            }
        }
        store.apply(batch).expect("a valid batch");
        prop_assert_eq!(&store.index, &store.scanned().expect("no errors"));
        let range = index_version_range(store.definition.id(), store.definition.version());
        prop_assert!(store.index.keys().all(|key| range.contains(key)));
    }
}
