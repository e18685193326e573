//! Tests of indexes in the previous storage format: they can be queried, and their format is recognised.

use bytes::Bytes;

use super::store::Store;
use crate::{
    DeltaBatch, IndexCheckpoint, IndexDefinition, IndexFormat, IndexKind, IndexSpec, MissingFieldPolicy,
    Query, QueryText, ResultItem, RowErrorPolicy,
};
use kvorum_types::codec;

/// A definition in the previous format, which is stored without a format byte.
fn old_definition(kind: IndexKind, measure: Option<&str>) -> IndexDefinition {
    let spec = IndexSpec {
        name: "x".into(),
        prefix: Bytes::new(),
        kind,
        on: vec!["$.a".parse().expect("a field")],
        measure: measure.map(|measure| measure.parse().expect("a field")),
        covering: Vec::new(),
        missing: MissingFieldPolicy::Skip,
        on_error: RowErrorPolicy::DeadLetter,
    };
    let stored = codec::encode(&IndexDefinition::new(1, 1, spec).expect("a definition"));
    let old = IndexDefinition::decode(&stored).expect("an old definition");
    assert_eq!((old.format(), &old.encode()[..]), (IndexFormat::Rounded, &stored[..]));
    old
}

fn query(filter: &str) -> Query {
    Query::parse(&QueryText { filter, ..QueryText::default() }).expect("a query")
}

#[test]
fn checkpoints_and_definitions_contain_the_format() {
    let new = IndexCheckpoint::new();
    assert_eq!(IndexCheckpoint::decode(&new.encode()), Ok(new.clone()));
    let old = IndexCheckpoint::decode(&codec::encode(&new)).expect("an old checkpoint");
    assert_eq!((old.format, new.format), (IndexFormat::Rounded, IndexFormat::Exact));
    let newer = [&codec::encode(&new)[..], &[9]].concat();
    assert!(IndexCheckpoint::decode(&newer).expect_err("unknown").message.contains("at least as new"));
    // An earlier build, which does not know the format, must not accept the checkpoint.
    assert!(codec::decode::<IndexCheckpoint>(&new.encode(), "checkpoint").is_err());
}

#[test]
fn rows_with_rounded_numbers_can_be_queried() {
    let mut store = Store::new(old_definition(IndexKind::Value, None));
    let mut batch = DeltaBatch::default();
    let numbers = ["-7", "0", "2.5", "3", "9007199254740993", "18446744073709551615", "1e300"];
    for number in numbers {
        let value = Bytes::from(format!("{{\"a\":{number}}}"));
        store.write(&Bytes::from(number), Some(value), &mut batch).expect("a valid row");
    }
    store.apply(batch).expect("a valid batch");
    // The previous format stores a number as the nearest f64, followed by the difference from this f64.
    let three = store.index.keys().find(|key| key.ends_with(b"\x80\x003")).expect("an entry");
    assert!(three.ends_with(b"0\xc0\x08\0\0\0\0\0\0\x80\x003"), "{three:?}");
    let keys = |filter: &str| -> Vec<String> {
        let page = store.page(&query(filter)).expect("a page");
        let key = |item: &ResultItem| match item {
            ResultItem::Entry(entry) => String::from_utf8_lossy(&entry.key).into_owned(),
            ResultItem::Group(_) => panic!("a value index has entries"),
        };
        page.items.iter().map(key).collect()
    };
    assert_eq!(keys(""), numbers);
    assert_eq!(keys("a = 9007199254740993"), ["9007199254740993"]);
    assert_eq!(keys("a > 2.5 and a < 1e400"), numbers[3..]);
    assert_eq!(keys("a <= 0"), numbers[..2]);
}

#[test]
fn sums_with_nine_digits_can_be_queried() {
    let mut store = Store::new(old_definition(IndexKind::Sum, Some("$.m")));
    let mut batch = DeltaBatch::default();
    store
        .write(&Bytes::from("k"), Some(Bytes::from("{\"a\":\"x\",\"m\":1}")), &mut batch)
        .expect("a valid row");
    let (key, _) = batch.groups().expect("a small sum").pop_first().expect("a group");
    let units = |units: i128| [&[1][..], &2_u64.to_be_bytes(), &units.to_be_bytes()].concat();
    for (stored, sum) in [(units(12_500_000_000), "12.5"), (units(-1_250_000_000), "-1.25"), (units(0), "0")]
    {
        store.index.insert(key.clone(), stored.into());
        let page = store.page(&query("")).expect("a page");
        let Some(ResultItem::Group(group)) = page.items.first() else { panic!("a group") };
        assert_eq!(group.sum.expect("a sum").to_string(), sum);
    }
}
