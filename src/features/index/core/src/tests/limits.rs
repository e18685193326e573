//! Tests of limits, overflows and inconsistent groups.

use bytes::Bytes;
use itertools::Itertools;
use serde_json::Value;

use super::store::Store;
use crate::{
    Aggregate, CombinedDeltas, Datum, Delta, Field, FilterExpr, FixedDecimal, GroupChange,
    IndexDefinition, IndexKind, MissingFieldPolicy, Number, OrderBy, ParsedIndexSpec, Predicate,
    Query, QueryText, RowError, RowErrorPolicy, SortOrder, plan,
};
use kvorum_definitions::index::limits::{
    MAX_FILTER_BYTES, MAX_INDEX_COVERING_BYTES, MAX_INDEX_KEY_BYTES, MAX_QUERY_CONDITIONS,
    MAX_QUERY_RANGES,
};
use kvorum_types::ErrorKind;
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_NAME_BYTES};

pub(super) fn definition(
    kind: IndexKind,
    on: &[&str],
    covering: &[&str],
    measure: Option<&str>,
) -> IndexDefinition {
    let fields = |texts: &[&str]| -> Vec<Field> {
        texts
            .iter()
            .map(|text| text.parse().expect("a field"))
            .collect()
    };
    let spec = ParsedIndexSpec {
        name: "x".into(),
        filter: String::new(),
        prefix: Bytes::new(),
        kind,
        on: fields(on),
        measure: measure.map(|text| text.parse().expect("a field")),
        covering: fields(covering),
        prefix_is_tuple: false,
        stemming: None,
        missing: MissingFieldPolicy::Skip,
        on_error: RowErrorPolicy::Halt,
    };
    IndexDefinition::new(1, 1, spec).expect("a definition")
}

fn delta(
    index: &IndexDefinition,
    key: &[u8],
    before: Option<&[u8]>,
    after: Option<&[u8]>,
) -> Result<Delta, RowError> {
    CombinedDeltas::default().delta(index, key, before, after, crate::RowTimestamps::default())
}

fn entries(delta: Delta) -> Vec<(Bytes, Option<Bytes>)> {
    let mut batch = CombinedDeltas::default();
    batch.add(b"k", delta);
    batch.into_entries()
}

fn put(definition: &IndexDefinition, key: &[u8], value: &Value) -> Result<usize, String> {
    let delta = delta(definition, key, None, Some(value.to_string().as_bytes()));
    delta
        .map(|delta| entries(delta)[0].0.len())
        .map_err(|error| error.to_string())
}

#[test]
fn an_error_about_a_long_key_names_the_longest_field() {
    let index = definition(IndexKind::Value, &["$.a", "$.b"], &[], None);
    let row = |length: usize| serde_json::json!({"a": "x", "b": "y".repeat(length)});
    // An index key consists of the header (14 bytes), the field a (4 bytes), the field b (its characters and
    // 3 bytes), and the user key (1 byte).
    let available_bytes = MAX_INDEX_KEY_BYTES - 14 - 4 - 3 - 1;
    assert_eq!(
        put(&index, b"k", &row(available_bytes)),
        Ok(MAX_INDEX_KEY_BYTES)
    );
    let error = put(&index, b"k", &row(available_bytes + 1)).expect_err("too long");
    for part in ["field b", "4097", "4096", "has 1"] {
        assert!(error.contains(part), "{part} in {error}");
    }
    assert!(put(&index, &vec![b'k'; MAX_KEY_BYTES], &row(0)).is_err());
    // A zero byte is encoded as two bytes.
    assert!(
        put(
            &index,
            b"k",
            &serde_json::json!({"a": "\0".repeat(2040), "b": 1})
        )
        .is_err()
    );
}

#[test]
fn covering_fields_that_are_too_long_are_not_stored() {
    let index = definition(IndexKind::Value, &["$.a"], &["$.b", "$.c"], None);
    let stored_bytes = |length: usize| {
        let row = serde_json::json!({"a": "x", "b": 1, "c": "y".repeat(length)}).to_string();
        let delta = delta(&index, b"k", None, Some(row.as_bytes())).expect("indexed");
        entries(delta)[0].1.as_ref().map(Bytes::len)
    };
    // An entry's value consists of the format (1 byte), the field b (5 bytes), and the field c (its
    // characters and 3 bytes).
    let available_bytes = MAX_INDEX_COVERING_BYTES - 1 - 5 - 3;
    assert_eq!(
        stored_bytes(available_bytes),
        Some(MAX_INDEX_COVERING_BYTES)
    );
    assert_eq!(stored_bytes(available_bytes + 1), Some(1 + 5 + 3));
}

#[test]
fn an_indexed_list_that_is_too_long_is_rejected() {
    let index = definition(IndexKind::Value, &["$.a[*]"], &["$.b"], None);
    let row = serde_json::json!({"a": vec!["y".repeat(100); 700], "b": 1});
    let error = put(&index, b"k", &row).expect_err("too long");
    assert!(
        error.contains("field a") && error.contains("65536"),
        "{error}"
    );
}

/// If a row can't be indexed, its dead letter contains the error message. The message must therefore be
/// short.
#[test]
fn messages_truncate_long_numbers() {
    let index = definition(IndexKind::Value, &["$.a:string"], &[], None);
    // A number with 10,000 digits is valid, but the field must be a string. A number with 100,000 digits is
    // too large for any field.
    for digits in [10_000, 100_000] {
        let value = format!("{{\"a\":{}}}", "7".repeat(digits));
        let error = delta(&index, b"k", None, Some(value.as_bytes()))
            .expect_err("invalid")
            .to_string();
        assert!(
            error.contains("starts with 7777") && error.len() < 300,
            "{error}"
        );
    }
}

fn fixed(integer: i64) -> FixedDecimal {
    FixedDecimal::from_number(&Number::parse(&integer.to_string()).expect("a number"))
        .expect("a summand")
}

/// Returns a sum so large that adding it to itself overflows.
fn huge() -> FixedDecimal {
    std::iter::successors(Some(fixed(i64::MAX)), |sum| sum.checked_add(*sum))
        .last()
        .expect("at least one")
}

fn stored_sum(sum: FixedDecimal) -> Vec<u8> {
    let row = GroupChange {
        count: 1,
        sum: Some(sum),
    }
    .apply(None)
    .expect("a valid change")
    .expect("a row");
    row[9..].to_vec()
}

#[test]
fn inconsistent_groups_are_corrupt() {
    let stored = GroupChange {
        count: 1,
        sum: Some(fixed(5)),
    }
    .apply(None)
    .expect("a valid change")
    .expect("a row");
    let change = |count, sum| GroupChange {
        count,
        sum: Some(fixed(sum)),
    };
    assert_eq!(change(-1, -5).apply(Some(&stored)), Ok(None));
    assert_eq!(change(0, 0).apply(None), Ok(None));
    let results = [
        change(-1, -4).apply(Some(&stored)),
        change(-2, 0).apply(Some(&stored)),
        change(-1, 0).apply(None),
        change(0, 1).apply(None),
        GroupChange {
            count: 1,
            sum: Some(huge()),
        }
        .apply(Some(&[&stored[..9], &stored_sum(huge())].concat())),
        GroupChange {
            count: 1,
            sum: None,
        }
        .apply(Some(&stored)),
        change(1, 1).apply(Some(&stored[..9])),
        change(1, 1).apply(Some(b"")),
        change(1, 1).apply(Some(&[&[3], &stored[1..]].concat())),
        // A stored group with a count of 0.
        change(1, 1).apply(Some(&[&[2], &[0; 40][..]].concat())),
    ];
    for (at, result) in results.into_iter().enumerate() {
        assert_eq!(
            result.expect_err("invalid").kind,
            ErrorKind::Corrupt,
            "case {at}"
        );
    }
}

#[test]
fn changes_of_other_fields_do_not_change_the_index() {
    let [before, after] = [&b"{\"a\":1,\"b\":1}"[..], b"{\"b\":2,\"a\":1.0}"];
    for kind in [IndexKind::Value, IndexKind::Unique, IndexKind::Count] {
        let index = definition(kind, &["$.a"], &[], None);
        let delta = delta(&index, b"k", Some(before), Some(after));
        assert_eq!(delta, Ok(Delta::default()), "{}", kind.name());
    }
    // A change of a covering field overwrites the entry without deleting it first.
    let index = definition(IndexKind::Value, &["$.a"], &["$.b"], None);
    let delta = delta(&index, b"k", Some(before), Some(after)).expect("a delta");
    assert!(
        matches!(&entries(delta.clone())[..], [(_, Some(_))]),
        "{delta:?}"
    );
}

#[test]
fn the_largest_summands_do_not_overflow_a_batch() {
    let index = definition(IndexKind::Sum, &["$.a"], &[], Some("$.m"));
    let mut batch = CombinedDeltas::default();
    let delta = delta(
        &index,
        b"k",
        Some(br#"{"a":1,"m":-9.9e26}"#),
        Some(br#"{"a":1,"m":9.9e26}"#),
    );
    for row in 0..kvorum_types::limits::MAX_INTERNAL_TXN_KEYS {
        batch.add(&row.to_be_bytes(), delta.clone().expect("a delta"));
    }
    assert_eq!(batch.groups().expect("no overflow").len(), 1);
}

fn assert_invalid<T: std::fmt::Debug>(result: kvorum_types::Result<T>, parts: &[&str]) {
    let error = result.expect_err("invalid");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    for part in parts {
        assert!(error.message.contains(part), "{part} in {error}");
    }
}

#[test]
fn names_and_prefixes_are_limited() {
    let base = definition(IndexKind::Value, &["$.a"], &[], None)
        .spec()
        .clone();
    let new = |spec: ParsedIndexSpec| IndexDefinition::new(1, 1, spec);
    assert!(
        new(ParsedIndexSpec {
            name: "n".repeat(MAX_NAME_BYTES),
            ..base.clone()
        })
        .is_ok()
    );
    assert_invalid(
        new(ParsedIndexSpec {
            name: "n".repeat(MAX_NAME_BYTES + 1),
            ..base.clone()
        }),
        &["64"],
    );
    assert!(
        new(ParsedIndexSpec {
            prefix: vec![1; MAX_KEY_BYTES].into(),
            ..base.clone()
        })
        .is_ok()
    );
    assert_invalid(
        new(ParsedIndexSpec {
            prefix: vec![1; MAX_KEY_BYTES + 1].into(),
            ..base.clone()
        }),
        &["4097", "4096"],
    );
    let field = |length: usize| format!("{}=$.a", "n".repeat(length)).parse::<Field>();
    assert!(field(MAX_NAME_BYTES).is_ok());
    assert_invalid(field(MAX_NAME_BYTES + 1), &["64"]);
}

#[test]
fn texts_of_queries_are_limited() {
    let filter = |filter: &str| {
        Query::parse(&QueryText {
            filter,
            ..QueryText::default()
        })
    };
    let text = |length: usize| format!("a = \"{}\"", "x".repeat(length - 6));
    assert!(filter(&text(MAX_FILTER_BYTES)).is_ok());
    assert_invalid(
        filter(&text(MAX_FILTER_BYTES + 1)),
        &["filter", "262145", "262144"],
    );
    let values = |count: usize| format!("a in ({})", (0..count).join(","));
    assert!(filter(&values(2_000)).is_ok());
    assert_invalid(filter(&values(2_001)), &["2001 values", "2000"]);
    let nested = |depth: usize| format!("{}a = 1{}", "not (".repeat(depth), ")".repeat(depth));
    assert!(filter(&nested(32)).is_ok());
    assert_invalid(filter(&nested(33)), &["32 levels"]);
    let conditions = |count: usize| vec!["a = 1"; count].join(" and ");
    assert!(filter(&conditions(MAX_QUERY_CONDITIONS)).is_ok());
    assert_invalid(filter(&conditions(MAX_QUERY_CONDITIONS + 1)), &["33", "32"]);
    assert_invalid(
        Query::parse(&QueryText {
            order: &["a"; 10].join(","),
            ..QueryText::default()
        }),
        &["order", "10", "9"],
    );
}

/// Callers can create a [`Query`] without [`Query::parse`], so `plan` must validate it as well.
#[test]
fn plans_validate_queries() {
    let index = definition(IndexKind::Value, &["$.a", "$.b"], &[], None);
    let query = |predicates: Vec<Predicate>| Query {
        filter: FilterExpr::all(
            predicates
                .into_iter()
                .map(|predicate| FilterExpr::condition("a", predicate)),
        ),
        limit: 1,
        ..Query::default()
    };
    let long = |length: usize| Predicate::Less(Datum::String("x".repeat(length)));
    assert!(plan(&index, &query(vec![long(4000)])).is_ok());
    assert_invalid(plan(&index, &query(vec![long(MAX_KEY_BYTES)])), &["4096"]);
    assert_invalid(
        plan(&index, &query(vec![Predicate::Greater(Datum::Null)])),
        &["null", "="],
    );
    assert_invalid(
        plan(
            &index,
            &query(vec![
                Predicate::one_of([Datum::Null]);
                MAX_QUERY_CONDITIONS + 1
            ]),
        ),
        &["33", "32"],
    );
    assert_invalid(
        plan(&index, &Query::default()),
        &["the limit of the query is 0"],
    );
    let token = Query {
        page_token: Some(vec![1; MAX_KEY_BYTES + 100].into()),
        ..query(Vec::new())
    };
    assert_invalid(plan(&index, &token), &["4196"]);
    // No row matches an empty list of values.
    assert!(
        plan(&index, &query(vec![Predicate::In(Vec::new())]))
            .expect("a plan")
            .ranges
            .is_empty()
    );
}

/// If a condition with a list of values would lead to too many ranges, the condition is checked on each index
/// row instead.
#[test]
fn the_ranges_of_a_query_are_limited() {
    let skipping = definition(IndexKind::Value, &["$.a", "$.b"], &[], None);
    let spec = ParsedIndexSpec {
        missing: MissingFieldPolicy::Null,
        ..skipping.spec().clone()
    };
    let index = IndexDefinition::new(1, 1, spec).expect("a definition");
    let list = |field: &str, count: usize| {
        format!(
            "{field} in ({})",
            (0..count).map(|n| format!("\"{n}\"")).join(",")
        )
    };
    let ranges = |filter: String| {
        let query = Query {
            filter: filter.parse().expect("a filter"),
            limit: 1,
            ..Query::default()
        };
        let plan = plan(&index, &query).expect("a plan");
        (plan.ranges.len(), plan.served.len())
    };
    let thousand = list("a", 1_000);
    assert_eq!(
        ranges(format!("{thousand} and {}", list("b", 2))),
        (MAX_QUERY_RANGES, 2)
    );
    assert_eq!(
        ranges(format!("{thousand} and {}", list("b", 3))),
        (1_000, 1)
    );
    assert_eq!(
        ranges(format!("{thousand} and (b = 1 or b = 2 or b = 3)")),
        (1_000, 1)
    );
    assert_eq!(ranges(format!("{thousand} or a = 1 and b = 1")), (1_001, 1));
    assert_eq!(
        ranges(
            (0..16)
                .map(|n| format!("(a > {n} or b > {n})"))
                .join(" and ")
        ),
        (1, 0)
    );
}

#[test]
fn a_group_that_is_too_large_names_the_limit_and_a_better_index() {
    let index = definition(IndexKind::Unique, &["$.a", "$.b"], &[], None);
    let query = Query {
        group_by: Some(vec!["a".into()]),
        limit: 1,
        ..Query::default()
    };
    let (mut reader, _) = crate::IndexReader::start(plan(&index, &query).expect("a plan"));
    for (key, value) in crate::from_scan(
        &index,
        [(
            &b"k"[..],
            &br#"{"a":1,"b":1}"#[..],
            kvorum_types::Timestamp::ZERO,
        )],
    )
    .expect("valid")
    {
        reader.push(&key, &value).expect("an entry");
    }
    assert!(reader.check_cost(1_000_000).is_ok());
    assert_invalid(
        reader.check_cost(1_000_001),
        &["1000000", "create a count index on a=$.a"],
    );
}

#[test]
fn a_long_list_needs_linear_space_and_two_writes_for_a_new_element() {
    let index = definition(IndexKind::Value, &["$.a[*]"], &[], None);
    let row = |count: usize| format!("{{\"a\":[{}]}}", (0..count).join(",")).into_bytes();
    let mut batch = CombinedDeltas::default();
    assert!(
        batch
            .delta(
                &index,
                b"k",
                None,
                Some(&row(1_000)),
                crate::RowTimestamps::default()
            )
            .expect("valid")
            .size_bytes()
            < 32 * 1_000
    );
    let error = batch
        .delta(
            &index,
            b"k",
            None,
            Some(&row(1_001)),
            crate::RowTimestamps::default(),
        )
        .expect_err("too long");
    assert!(
        error
            .reason()
            .ends_with("1001 elements, but must be a list of at most 1000 elements"),
        "{error}"
    );
    batch.add(
        b"k",
        batch
            .delta(
                &index,
                b"k",
                Some(&row(999)),
                Some(&row(1_000)),
                crate::RowTimestamps::default(),
            )
            .expect("valid"),
    );
    assert_eq!(batch.into_entries().len(), 2);
}

/// A page token is rejected if the conditions, the order or the groups of the query have changed. The page
/// size may change.
#[test]
fn a_page_token_belongs_to_its_query() {
    let index = definition(IndexKind::Unique, &["$.a", "$.b"], &[], None);
    let mut store = Store::new(index.clone());
    let mut batch = CombinedDeltas::default();
    for key in ["1", "2", "3"] {
        store
            .write(
                &Bytes::from(key),
                Some(Bytes::from_static(b"{\"a\":1,\"b\":1}")),
                &mut batch,
            )
            .expect("a valid row");
    }
    store.apply(batch).expect("a valid change");
    let filter = FilterExpr::condition("a", Predicate::Greater(Datum::Bool(false)));
    let order = vec![OrderBy {
        field: "a".into(),
        order: SortOrder::Asc,
    }];
    let base = Query {
        limit: 1,
        ..Query::default()
    };
    let token = store.page(&base).expect("a page").token.expect("more");
    let with_token = |query: Query| {
        plan(
            &index,
            &Query {
                page_token: Some(token.clone()),
                ..query
            },
        )
    };
    assert!(with_token(base.clone()).is_ok());
    assert!(
        with_token(Query {
            limit: 7,
            with_rows: true,
            ..base.clone()
        })
        .is_ok()
    );
    for other in [
        Query {
            filter,
            ..base.clone()
        },
        Query {
            order,
            ..base.clone()
        },
        Query {
            group_by: Some(Vec::new()),
            ..base.clone()
        },
        Query {
            aggregates: vec![Aggregate::Count],
            ..base.clone()
        },
        Query {
            duplicates: true,
            ..base.clone()
        },
    ] {
        assert!(plan(&index, &other).is_ok());
        assert_invalid(with_token(other), &["another filter, order or grouping"]);
    }
}

#[test]
fn a_stored_entry_is_deleted_after_it_was_written_again() {
    let index = definition(IndexKind::Value, &["$.a"], &["$.b"], None);
    let [old, new] = [r#"{"a":1,"b":1}"#, r#"{"a":1,"b":2}"#].map(|value| Some(value.as_bytes()));
    for history in [vec![old, new, None], vec![old, None, new, None]] {
        let mut batch = CombinedDeltas::default();
        for pair in history.windows(2) {
            batch.add(
                b"k",
                batch
                    .delta(
                        &index,
                        b"k",
                        pair[0],
                        pair[1],
                        crate::RowTimestamps::default(),
                    )
                    .expect("valid"),
            );
        }
        assert!(
            matches!(batch.clone().into_entries()[..], [(_, None)]),
            "{batch:?}"
        );
    }
}

#[test]
fn a_lookup_of_a_value_that_a_partial_index_leaves_out_is_rejected() {
    for field in ["$.total", "$.total[*]"] {
        let plain = definition(IndexKind::Unique, &[field], &[], None);
        let spec = ParsedIndexSpec {
            filter: "total > 100 and gone = null".into(),
            ..plain.spec().clone()
        };
        let index = IndexDefinition::new(1, 1, spec).expect("a definition");
        assert!(crate::UniqueValue::parse(&index, "101").is_ok());
        let error = crate::UniqueValue::parse(&index, "60")
            .err()
            .expect("rejected");
        assert!(
            error
                .message
                .contains("only contains rows with total > 100"),
            "{error}"
        );
    }
}
