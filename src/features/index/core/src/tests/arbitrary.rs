//! Tests that arbitrary rows, queries and stored bytes cause no panic.

use bytes::Bytes;
use proptest::prelude::*;

use super::histories::{definition, row_key, row_value};
use crate::{
    CombinedDeltas, Field, FieldPath, GroupChange, IndexDefinition, IndexReader, Query, QueryText,
    ScanAction, from_scan, plan,
};
use kvorum_types::ErrorKind;

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(0), Just(255), any::<u8>()], 0..40)
}

/// Generates texts from random tokens of the query language, and texts of random characters.
fn words() -> impl Strategy<Value = String> {
    let words = vec![
        "a",
        "b",
        "part",
        "typed",
        "=",
        "!=",
        "<",
        ">=",
        "in",
        "(",
        ")",
        ",",
        "and",
        "or",
        "not",
        "prefix",
        "\"x\"",
        "\"",
        "1",
        "-",
        "2.5",
        "null",
        "true",
        "asc",
        "desc",
        "count",
        "min",
        " ",
        "\n",
        "é",
        "\\",
        "e9",
        "$",
        ".",
        "[",
        "]",
        "*",
        "'",
        ":",
        "?",
        "@",
        "key",
        "key-part:",
        "..",
        "[0:1]",
        "string",
    ];
    prop_oneof![
        proptest::collection::vec(proptest::sample::select(words), 0..14)
            .prop_map(|words| words.concat()),
        any::<String>(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn arbitrary_user_rows(definition in definition(), rest in bytes(), before in bytes(), after in row_value()) {
        let key = [b"p/", &rest[..]].concat();
        let _ = CombinedDeltas::default().delta(&definition, &key, Some(&before), Some(&after), crate::RowTimestamps::default());
        let _ = CombinedDeltas::default().delta(&definition, &rest, Some(&after), Some(&before), crate::RowTimestamps::default());
        let _ = from_scan(&definition, [(&key[..], &after[..], kvorum_types::Timestamp::ZERO), (&rest[..], &before[..], kvorum_types::Timestamp::ZERO)]);
        let _ = GroupChange { count: 1, sum: None }.apply(Some(&before));
    }

    #[test]
    fn arbitrary_queries(definition in definition(), texts in proptest::array::uniform4(words()), limit: usize) {
        let text = QueryText {
            filter: &texts[0],
            order: &texts[1],
            group_by: Some(&texts[2]),
            aggregates: &texts[3],
            limit: Some(limit % 10_000),
            ..QueryText::default()
        };
        if let Ok(query) = Query::parse(&text) {
            let _ = plan(&definition, &query).map(|plan| plan.explain());
        }
        for text in &texts {
            // Parse each part on its own. In a query with several parts, an error would hide errors in later
            // parts.
            for text in [
                QueryText { filter: text, ..QueryText::default() },
                QueryText { order: text, ..QueryText::default() },
                QueryText { group_by: Some(text), ..QueryText::default() },
                QueryText { aggregates: text, ..QueryText::default() },
            ] {
                if let Err(error) = Query::parse(&text) {
                    prop_assert_eq!(error.kind, ErrorKind::Invalid);
                }
            }
            let _ = text.parse::<Field>();
            let _ = FieldPath::parse(&format!("${text}"));
            let _ = serde_json::from_str(text).map(|spec| IndexDefinition::new(1, 1, spec));
        }
    }

    #[test]
    fn formatted_filters_can_be_parsed(text in words()) {
        if let Ok(query) = Query::parse(&QueryText { filter: &text, ..QueryText::default() }) {
            let again = QueryText { filter: &query.filter.to_string(), ..QueryText::default() };
            prop_assert_eq!(Query::parse(&again).expect("a formatted filter").filter, query.filter);
        }
    }

    #[test]
    fn arbitrary_page_tokens(definition in definition(), token in bytes()) {
        let query = Query { limit: 1, page_token: Some(token.into()), ..Query::default() };
        prop_assert_eq!(plan(&definition, &query).expect_err("an invalid token").kind, ErrorKind::Invalid);
    }

    #[test]
    fn arbitrary_index_rows(definition in definition(), row in row_key(), at in bytes(), value in bytes(), cut: prop::sample::Index) {
        let query = Query { limit: 10, ..Query::default() };
        let planned = plan(&definition, &query).expect("a plan");
        let header = planned.ranges[0].start.clone();
        let valid = from_scan(&definition, [(&row[..], &b"{\"a\":1,\"b\":\"x\",\"m\":2}"[..], kvorum_types::Timestamp::ZERO)]).unwrap_or_default();
        let mut keys = vec![Bytes::from([&header[..], &at].concat()), Bytes::from(at)];
        keys.extend(valid.keys().cloned());
        keys.extend(valid.keys().map(|key| key.slice(..cut.index(key.len()))));
        for key in keys {
            for value in [Bytes::from(value.clone()), Bytes::from([&[1], &value[..]].concat())] {
                let (mut reader, _) = IndexReader::start(planned.clone());
                if let Err(error) = reader.push(&key, &value) {
                    prop_assert!([ErrorKind::Corrupt, ErrorKind::Invalid].contains(&error.kind));
                }
            }
        }
    }
}

#[test]
fn a_reader_rejects_rows_in_the_wrong_order() {
    let text = r#"{"name":"x","prefix":[],"kind":"value","on":[{"name":"a","source":"$.a"}]}"#;
    let spec = serde_json::from_str(text).expect("JSON");
    let definition = IndexDefinition::new(1, 1, spec).expect("a definition");
    let rows = from_scan(
        &definition,
        [
            (&b"1"[..], &b"{\"a\":1}"[..], kvorum_types::Timestamp::ZERO),
            (&b"2"[..], &b"{\"a\":2}"[..], kvorum_types::Timestamp::ZERO),
        ],
    )
    .expect("scans");
    let rows: Vec<_> = rows.into_iter().collect();
    let planned = plan(
        &definition,
        &Query {
            limit: 2,
            ..Query::default()
        },
    )
    .expect("a plan");
    let (mut reader, next) = IndexReader::start(planned);
    assert!(matches!(next, ScanAction::SeekTo(_)));
    assert_eq!(
        reader.push(&rows[1].0, &rows[1].1),
        Ok(ScanAction::Continue)
    );
    for (key, value) in &rows {
        assert_eq!(
            reader.push(key, value).expect_err("wrong order").kind,
            ErrorKind::Invalid
        );
    }
    assert_eq!(reader.end_of_range(), ScanAction::Done);
    assert_eq!(reader.take_items().len(), 1);
    assert_eq!(
        reader.page_token(kvorum_types::Timestamp(2), kvorum_types::Timestamp(1)),
        None
    );
    assert_eq!(reader.end_of_range(), ScanAction::Done);
}

/// Paths are rejected if they are too long, or if their evaluation would take more than linear time. Deeply
/// nested values are rejected too, so they can't exhaust the stack.
#[test]
fn expensive_paths_are_rejected() {
    for expensive in [
        "$[*,*][*,*]",
        "$..*..*",
        "$[?((((@.a))))]",
        &format!("$.{}", "a".repeat(300)),
    ] {
        assert!(FieldPath::parse(expensive).is_err(), "{expensive}");
    }
    assert!(FieldPath::parse(&format!("${}", "[*]".repeat(80))).is_ok());
    let deep = format!("{{\"a\":{}1{}}}", "[".repeat(200), "]".repeat(200));
    let field: Field = "x=$..b".parse().expect("a field");
    assert!(field.source.to_string().contains(".."));
    let text = r#"{"name":"x","prefix":[],"kind":"value","on":[{"name":"x","source":"$..b"}],"on_error":"halt"}"#;
    let spec = serde_json::from_str(text).expect("JSON");
    let definition = IndexDefinition::new(1, 1, spec).expect("a definition");
    let error = CombinedDeltas::default()
        .delta(
            &definition,
            b"k",
            None,
            Some(deep.as_bytes()),
            crate::RowTimestamps::default(),
        )
        .expect_err("too deep for JSON");
    assert!(error.found.contains("recursion"), "{error}");
}
