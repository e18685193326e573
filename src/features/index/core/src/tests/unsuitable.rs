//! Tests that a query fails if a row with unsuitable values could change its answer, and only then.

use bytes::Bytes;
use itertools::Itertools;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::limits::definition;
use super::store::Store;
use crate::{
    CombinedDeltas, IndexDefinition, IndexKind, MissingFieldPolicy, ParsedIndexSpec, Query,
    QueryText, ResultItem, RowErrorPolicy, UniqueValue, plan,
};
use kvorum_types::ErrorKind;
use kvorum_types::codec::keyspace::user_key;

fn index(
    kind: IndexKind,
    on: &[&str],
    covering: &[&str],
    measure: Option<&str>,
    filter: &str,
) -> IndexDefinition {
    let spec = ParsedIndexSpec {
        missing: MissingFieldPolicy::Null,
        on_error: RowErrorPolicy::DeadLetter,
        filter: filter.into(),
        ..definition(kind, on, covering, measure).spec().clone()
    };
    IndexDefinition::new(1, 1, spec).unwrap()
}

/// Returns a store with rows whose keys are their positions.
fn filled(index: IndexDefinition, rows: impl IntoIterator<Item = impl ToString>) -> Store {
    let mut store = Store::new(index);
    let mut batch = CombinedDeltas::default();
    for (number, row) in rows.into_iter().enumerate() {
        let key = Bytes::from(number.to_string());
        store
            .write(&key, Some(row.to_string().into()), &mut batch)
            .unwrap();
    }
    store.apply(batch).unwrap();
    store
}

fn show(item: &ResultItem) -> String {
    match item {
        ResultItem::Entry(entry) => entry.key.escape_ascii().to_string(),
        ResultItem::Group(group) => group.to_json().to_string(),
    }
}

/// Returns the keys or groups of the first page, or `fails at` and the row that the error names.
fn answer(store: &Store, text: QueryText<'_>) -> String {
    match store.checked_page(&Query::parse(&text).unwrap()) {
        Ok((page, _)) => page.items.iter().map(show).join(" "),
        Err(error) => {
            assert!(
                error.kind == ErrorKind::Invalid && error.message.contains("--allow-incomplete"),
                "{error}"
            );
            format!("fails at {}", error.message.split('"').nth(1).unwrap())
        }
    }
}

fn filtered(filter: &str) -> QueryText<'_> {
    QueryText {
        filter,
        ..QueryText::default()
    }
}

#[track_caller]
fn check_filters(store: &Store, cases: &[(&str, &str)]) {
    for (filter, expected) in cases {
        assert_eq!(answer(store, filtered(filter)), *expected, "{filter}");
    }
}

#[test]
fn an_unsuitable_measure_fails_only_its_group() {
    let rows = [
        json!({"who": "ada", "amount": 10}),
        json!({"who": "cy", "amount": "12.50"}),
        json!({"who": "bob", "amount": 1}),
    ];
    let sums = filled(
        index(IndexKind::Sum, &["$.who"], &[], Some("$.amount"), ""),
        &rows,
    );
    let ada = r#"{"count":1,"fields":{"who":"ada"},"sum":10}"#;
    check_filters(
        &sums,
        &[
            ("", "fails at 1"),
            ("who > \"bob\"", "fails at 1"),
            ("who = \"ada\"", ada),
        ],
    );
    let first_page = |order| QueryText {
        order,
        limit: Some(1),
        ..QueryText::default()
    };
    assert_eq!(answer(&sums, first_page("who")), ada);
    assert_eq!(answer(&sums, first_page("who desc")), "fails at 1");

    let largest = filled(
        index(IndexKind::Max, &["$.who"], &[], Some("$.amount:number"), ""),
        &rows,
    );
    check_filters(
        &largest,
        &[("amount > 12", "fails at 1"), ("amount < 12", "0 2")],
    );
}

#[test]
fn an_unsuitable_key_field_fails_the_filters_that_it_could_meet() {
    let by_who = || index(IndexKind::Value, &["$.who"], &["$.age"], None, "");
    let long = json!({"who": "z".repeat(5_000), "age": 1}).to_string();
    for (row, is_bob, is_null, is_older) in [
        (r#"{"who": {"name": "bob"}, "age": 1}"#, "", "", "0"),
        (
            r#"{"who": ["bob", "cy"], "age": 50}"#,
            "fails at 1",
            "",
            "fails at 1",
        ),
        (&long, "", "", "0"),
        ("plain text", "", "fails at 1", "0"),
        (
            r#"{"who": "bob", "#,
            "fails at 1",
            "fails at 1",
            "fails at 1",
        ),
    ] {
        let store = filled(by_who(), [r#"{"who": "ada", "age": 40}"#, row]);
        check_filters(
            &store,
            &[
                ("", "fails at 1"),
                ("who != \"ada\"", "fails at 1"),
                ("who = \"bob\"", is_bob),
                ("who = null", is_null),
                ("age > 30", is_older),
            ],
        );
    }
}

#[test]
fn unsuitable_covering_fields_are_returned_as_they_are() {
    let large = "y".repeat(70_000);
    for note in [
        json!({"gift": [1.5]}),
        json!(["a"]),
        json!(7),
        json!(large),
        json!({"text": large}),
    ] {
        for (kind, search) in [(IndexKind::Value, ""), (IndexKind::Text, "bob")] {
            let rows = [
                json!({"who": "bob", "note": note}),
                json!({"who": "bob", "note": "b"}),
            ];
            let store = filled(index(kind, &["$.who"], &["$.note:string"], None, ""), &rows);
            let query = Query::parse(&QueryText {
                search,
                ..QueryText::default()
            })
            .unwrap();
            let (page, gaps_read) = store.checked_page(&query).unwrap();
            let ResultItem::Entry(entry) = &page.items[0] else {
                panic!("not a row")
            };
            assert_eq!(
                (entry.covering["note"].to_string(), gaps_read),
                (note.to_string(), 0)
            );
        }
    }

    let rows = [
        json!({"note": {"a": 1}}),
        json!({"note": ["a"]}),
        json!({"note": "b"}),
    ];
    let store = filled(
        index(IndexKind::Value, &["key"], &["$.note"], None, ""),
        rows,
    );
    check_filters(
        &store,
        &[
            ("note = \"b\"", "2"),
            ("note != \"b\"", "0 1"),
            ("note = \"a\"", "fails at 1"),
        ],
    );
    let store = filled(
        index(IndexKind::Value, &["key"], &["$.note"], None, ""),
        ["{}", "{"],
    );
    check_filters(
        &store,
        &[("key = \"0\"", "0"), ("key = \"1\"", "fails at 1")],
    );
}

#[test]
fn an_unsuitable_element_does_not_hide_the_others() {
    let long = "z".repeat(5_000);
    let rows = [
        json!({"tags": ["a"]}),
        json!({"tags": [{"old": true}, "B", long]}),
        json!({"tags": ["c", 7]}),
        json!({"tags": "d"}),
    ];
    let on = ["$.tags[*]:string nocase"];
    let store = filled(index(IndexKind::Value, &on, &[], None, ""), &rows);
    check_filters(
        &store,
        &[
            ("tags = \"a\"", "0"),
            ("tags in (\"b\", \"c\")", "1 2"),
            ("tags != \"d\" and tags >= \"b\" ", "fails at 3"),
            ("tags = \"7\"", "fails at 2"),
            ("tags = \"D\"", "fails at 3"),
            ("tags prefix \"z\"", "fails at 1"),
        ],
    );
    let store = filled(index(IndexKind::Value, &on, &[], None, ""), &rows[..3]);
    check_filters(&store, &[("", "0 1 2")]);
    let store = filled(index(IndexKind::Count, &on, &[], None, ""), &rows[..2]);
    check_filters(
        &store,
        &[
            ("tags = \"b\"", r#"{"count":1,"fields":{"tags":"b"}}"#),
            ("", "fails at 1"),
        ],
    );

    let rows = [json!({"tags": (0..1_001).collect_vec()})];
    let store = filled(index(IndexKind::Value, &["$.tags[*]"], &[], None, ""), rows);
    check_filters(
        &store,
        &[("tags = 1000", "fails at 0"), ("tags = 1001", "")],
    );
}

#[test]
fn a_doubtful_filter_of_a_partial_index_fails_the_queries_for_the_row() {
    let rows = [
        json!({"who": "ada", "state": "open"}),
        json!({"who": "ada", "state": {}}),
        json!({"who": "bob", "state": ["open"]}),
    ];
    let store = filled(
        index(IndexKind::Value, &["$.who"], &[], None, "state = \"open\""),
        rows,
    );
    check_filters(
        &store,
        &[("who = \"ada\"", "0"), ("who = \"bob\"", "fails at 2")],
    );
}

#[test]
fn a_search_fails_only_for_the_words_that_the_index_lacks() {
    let rows = [
        json!({"title": "red lamp", "price": 1}),
        json!({"title": "blue chair", "tags": ["oak", {"was": "Pine"}], "price": 2}),
        json!({"title": 1984, "price": 3}),
        json!({"title": "long story ".repeat(30_000), "price": 4}),
    ];
    let store = filled(
        index(
            IndexKind::Text,
            &["$.title", "$.tags[*]"],
            &["$.price"],
            None,
            "",
        ),
        rows,
    );
    for (search, filter, expected) in [
        ("lamp", "", "0"),
        ("chair oak", "", "1"),
        ("lamp pine", "", ""),
        ("chair pin*", "", "fails at 1"),
        ("chair -pine", "", "fails at 1"),
        ("pine", "price > 2", ""),
        ("1984", "", "fails at 2"),
        ("\"long story\"", "", "fails at 3"),
        ("story -long", "", ""),
        ("", "price < 4", "0 1 2"),
        ("", "", "fails at 3"),
    ] {
        assert_eq!(
            answer(
                &store,
                QueryText {
                    search,
                    ..filtered(filter)
                }
            ),
            expected,
            "{search}"
        );
    }
}

#[test]
fn a_query_reads_only_the_gaps_in_its_ranges() {
    let rows = (0..5_000).map(|n| json!({"who": 2 * n, "amount": "1"}));
    let store = filled(
        index(IndexKind::Sum, &["$.who"], &[], Some("$.amount"), ""),
        rows,
    );
    let (_, gaps_read) = store
        .checked_page(&Query::parse(&filtered("who = 5001")).unwrap())
        .unwrap();
    assert!(gaps_read <= 32, "{gaps_read}");
}

#[test]
fn a_stored_row_keeps_its_suitable_unique_values() {
    let index = index(IndexKind::Unique, &["$.mails[*]"], &[], None, "");
    let (key, row) = (user_key(b"k"), br#"{"mails": ["a", {"old": "b"}, ["c"]]}"#);
    let (values, error) = UniqueValue::of_stored(&index, &key, row);
    assert_eq!(
        values.iter().map(UniqueValue::describe).collect_vec(),
        ["mails = \"a\""]
    );
    assert!(error.is_some() && error == UniqueValue::of(&index, &key, row).err());
    let may_have = |json| {
        UniqueValue::parse(&index, json)
            .unwrap()
            .may_be_in(&key, row)
    };
    assert_eq!(
        ["\"a\"", "\"b\"", "\"c\""].map(may_have),
        [true, false, true]
    );
}

/// Generates a number as a row has it, which may be unsuitable, and as its writer has meant it.
fn number() -> impl Strategy<Value = (Value, Value)> {
    (0..4_u8, 0..16_u8).prop_map(|(number, form)| {
        let written = match form {
            0 => json!(number.to_string()),
            1 => json!([number]),
            2 => json!([number, 9]),
            3 => json!("unknown"),
            _ => json!(number),
        };
        (written, json!(number))
    })
}

fn row() -> impl Strategy<Value = (Value, Value)> {
    (vec(number(), 4), vec(number(), 0..3)).prop_map(|(fields, list)| {
        let row = |pick: fn(&(Value, Value)) -> &Value| {
            let [a, b, c, m] = [0, 1, 2, 3].map(|field| pick(&fields[field]));
            json!({"a": a, "b": b, "c": c, "m": m, "list": list.iter().map(pick).collect_vec()})
        };
        (row(|(written, _)| written), row(|(_, meant)| meant))
    })
}

/// Returns the results of all pages before the first error, and whether there was none.
fn pages(store: &Store, mut query: Query) -> (Vec<String>, bool) {
    let mut items = Vec::new();
    while let Ok((page, _)) = store.checked_page(&query) {
        items.extend(page.items.iter().map(show));
        query.page_token = page.token;
        if query.page_token.is_none() {
            return (items, true);
        }
    }
    (items, false)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(3000)))]

    #[test]
    fn a_page_that_succeeds_equals_that_of_the_corrected_rows(
        kind in select(vec![IndexKind::Value, IndexKind::Count, IndexKind::Sum, IndexKind::Min, IndexKind::Max]),
        on in select(vec![
            ["$.a:number", "$.b:number desc"],
            ["$.a:number desc", "b=$.list[*]:number"],
            ["a=$.list[*]:number", "$.b:number"],
        ]),
        rows in vec(row(), 0..6),
        conditions in vec((select(vec!["a", "b", "c"]), select(vec!["=", "=", "!=", "<", ">="]), 0..4), 0..3),
        joint in select(vec![" and ", " or "]),
        order in select(vec!["", "a", "a desc"]),
        group_by in select(vec![None, None, Some(""), Some("a")]),
        limit in 1..4_usize,
    ) {
        let covering: &[&str] = if kind.has_entries() { &["$.c:number"] } else { &[] };
        let index = index(kind, &on, covering, kind.has_measure().then_some("$.m:number"), "");
        let filter = conditions.iter().map(|(field, operator, value)| format!("{field} {operator} {value}")).join(joint);
        let query = Query::parse(&QueryText { order, group_by, limit: Some(limit), ..filtered(&filter) }).unwrap();
        let Ok(planned) = plan(&index, &query) else { return Ok(()) };

        let corrected = filled(index.clone(), rows.iter().map(|(_, meant)| meant));
        let (expected, is_complete) = pages(&corrected, query.clone());
        prop_assert!(is_complete);
        let (found, is_complete) = pages(&filled(index.clone(), rows.iter().map(|(written, _)| written)), query);
        prop_assert!(!is_complete || found.len() == expected.len(), "{found:?} and {expected:?}");
        if index.list_column().is_some() && planned.grouping.is_none() {
            // A row with a list has the position of its first suitable element.
            prop_assert!(found.iter().all(|key| expected.contains(key)), "{found:?} and {expected:?}");
        } else {
            prop_assert!(expected.starts_with(&found), "{found:?} and {expected:?}");
        }
    }
}
