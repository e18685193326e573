//! Tests of queries against a simple model, which filters, sorts and groups all rows.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use itertools::Itertools;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::strategy::ValueTree;
use serde_json::Value;

use super::histories::{definition, row_key, row_value};
use super::store::{READ_TS, Store, WATERMARK};
use crate::{
    Aggregate, CombinedDeltas, Datum, EntryItem, FilterCondition, FilterExpr, FixedDecimal,
    GroupItem, IndexDefinition, IndexKind, MissingFieldPolicy, OrderBy, Predicate, Query,
    ResultItem, SortOrder, plan,
};
use kvorum_types::ErrorKind;
use kvorum_types::json::JsonObject;

#[derive(Clone, Debug)]
struct ModelRow {
    key: Bytes,
    on: Vec<Datum>,
    measure: Option<Datum>,
    covering: Vec<Datum>,
}

/// Extracts the value of a field. Returns `None` if the field is missing, and an error if its value can't be
/// indexed.
fn field(text: &str, key_suffix: &[u8], value: Option<&Value>) -> Result<Option<Datum>, ()> {
    let string = |bytes: &[u8]| {
        std::str::from_utf8(bytes)
            .map(|text| Datum::String(text.into()))
            .map_err(|_| ())
    };
    let source = text
        .split_once('=')
        .map_or(text, |(_, source)| source)
        .split([' ', ':'])
        .next()
        .unwrap_or_default();
    match source {
        "key" => string(key_suffix).map(Some),
        "key-part" => {
            let part = usize::from(text.contains("key-part:1"));
            key_suffix
                .split(|byte| *byte == b'/')
                .nth(part)
                .map(string)
                .transpose()
        }
        path => {
            let found = value.ok_or(())?.get(path.trim_start_matches("$."));
            let datum = found
                .map(|value| Datum::from_json(value).ok_or(()))
                .transpose()?;
            match datum {
                Some(Datum::Bool(_) | Datum::String(_)) if text.contains(":number") => Err(()),
                datum => Ok(datum),
            }
        }
    }
}

/// Whether a query has a condition on the same value as `field`.
fn is_asked(definition: &IndexDefinition, query: &Query, field: &crate::Field) -> bool {
    let spec = definition.spec();
    let conditions = query.filter.conditions();
    let mut fields = spec.on.iter().chain(&spec.measure).chain(&spec.covering);
    fields.any(|other| {
        other.source == field.source && conditions.iter().any(|one| one.field == other.name)
    })
}

/// Extracts the fields of a row. Returns `None` if the row can't be indexed, or if the index leaves it out because of a
/// field about which the query says nothing. For all other rows, only the query decides.
fn read(
    definition: &IndexDefinition,
    query: &Query,
    key: &Bytes,
    value: &Bytes,
) -> Option<ModelRow> {
    let spec = definition.spec();
    let is_asked = |field: &crate::Field| is_asked(definition, query, field);
    let key_suffix = key.strip_prefix(b"p/")?;
    let value: Option<Value> = serde_json::from_slice(value).ok();
    let get = |field: &crate::Field| self::field(&field.to_string(), key_suffix, value.as_ref());
    let partial = definition.partial();
    let partial_field =
        |one: &FilterCondition| partial.field(&one.field).expect("a field of the filter");
    for required in partial.filter.conjuncts() {
        let is_met = required.matches(|one| {
            let datum = get(partial_field(one))
                .expect("the field is a scalar")
                .unwrap_or(Datum::Null);
            matches(&one.predicate, &datum) != one.is_negated
        });
        if !is_met
            && !required
                .conditions()
                .into_iter()
                .map(partial_field)
                .any(is_asked)
        {
            return None;
        }
    }
    let mut row = ModelRow {
        key: key.clone(),
        on: Vec::new(),
        measure: None,
        covering: Vec::new(),
    };
    for field in &spec.on {
        row.on.push(match (get(field).ok()?, spec.missing) {
            (Some(datum), _) => datum,
            (None, MissingFieldPolicy::Skip) if !is_asked(field) => return None,
            (None, _) => Datum::Null,
        });
    }
    if let Some(field) = &spec.measure {
        let measure = get(field).ok()?.unwrap_or(Datum::Null);
        match &measure {
            Datum::Null if is_asked(field) => {}
            Datum::Null => return None,
            Datum::Number(number) if spec.kind == IndexKind::Sum => {
                FixedDecimal::from_number(number)?;
            }
            _ if spec.kind == IndexKind::Sum => return None,
            _ => {}
        }
        row.measure = Some(measure);
    }
    for field in &spec.covering {
        // An unsuitable covering field is returned as it is. In a value that is not JSON, it is null.
        let unsuitable = |()| {
            let member = field.source.to_string().replace("$.", "");
            let found = value.as_ref().map_or(&Value::Null, |value| &value[member]);
            Some(Datum::Unsuitable(found.to_string()))
        };
        row.covering
            .push(get(field).unwrap_or_else(unsuitable).unwrap_or(Datum::Null));
    }
    Some(row)
}

fn value<'r>(definition: &IndexDefinition, row: &'r ModelRow, name: &str) -> &'r Datum {
    let spec = definition.spec();
    let at = |fields: &[crate::Field]| fields.iter().position(|field| field.name == name);
    match (at(&spec.on), at(&spec.covering)) {
        (Some(at), _) => &row.on[at],
        (_, Some(at)) => &row.covering[at],
        _ => row.measure.as_ref().expect("the measure"),
    }
}

fn matches(predicate: &Predicate, datum: &Datum) -> bool {
    let same = |bound: &Datum| std::mem::discriminant(bound) == std::mem::discriminant(datum);
    match predicate {
        Predicate::In(values) => values.iter().any(|value| value == datum),
        Predicate::Less(bound) => same(bound) && datum < bound,
        Predicate::LessOrEqual(bound) => same(bound) && datum <= bound,
        Predicate::Greater(bound) => same(bound) && datum > bound,
        Predicate::GreaterOrEqual(bound) => same(bound) && datum >= bound,
        Predicate::Prefix(prefix) => {
            matches!(datum, Datum::String(text) if text.starts_with(prefix.as_str()))
        }
        Predicate::Range(_) => unreachable!("the parser creates no ranges"),
    }
}

fn object<'d>(fields: impl Iterator<Item = (&'d crate::Field, &'d Datum)>) -> JsonObject {
    fields
        .map(|(field, datum)| (field.name.clone(), datum.to_json()))
        .collect()
}

fn sort_like_index(definition: &IndexDefinition, rows: &mut [ModelRow]) {
    let spec = definition.spec();
    let by_entry = spec.kind.has_entries();
    rows.sort_by(|a, b| {
        let fields = spec
            .on
            .iter()
            .zip(a.on.iter().zip(&b.on))
            .map(|(field, (a, b))| match field.order {
                SortOrder::Asc => a.cmp(b),
                SortOrder::Desc => b.cmp(a),
            });
        let measure = if by_entry {
            a.measure.cmp(&b.measure)
        } else {
            Ordering::Equal
        };
        fields
            .fold(Ordering::Equal, Ordering::then)
            .then(measure)
            .then(a.key.cmp(&b.key))
    });
}

fn expected_results(store: &Store, query: &Query, reversed: bool) -> Vec<ResultItem> {
    let definition = &store.definition;
    let spec = definition.spec();
    let mut rows: Vec<ModelRow> = store
        .users
        .iter()
        .filter_map(|(key, value)| read(definition, query, key, value))
        .collect();
    rows.retain(|row| {
        query.filter.matches(|one| {
            matches(&one.predicate, value(definition, row, &one.field)) != one.is_negated
        })
    });
    sort_like_index(definition, &mut rows);
    if reversed {
        rows.reverse();
    }
    let is_grouped = !spec.kind.has_entries()
        || query.duplicates
        || query.group_by.is_some()
        || !query.aggregates.is_empty();
    if !is_grouped {
        let entry = |row: &ModelRow| EntryItem {
            key: row.key.clone(),
            fields: object(spec.on.iter().zip(&row.on)),
            measure: row.measure.as_ref().map(Datum::to_json),
            covering: object(spec.covering.iter().zip(&row.covering)),
            lacks_covering: false,
        };
        return rows
            .iter()
            .map(|row| ResultItem::Entry(entry(row)))
            .collect();
    }
    groups(definition, query, &rows)
}

fn groups(definition: &IndexDefinition, query: &Query, rows: &[ModelRow]) -> Vec<ResultItem> {
    let spec = definition.spec();
    let shown = |name: &String| {
        query
            .group_by
            .as_ref()
            .is_none_or(|group_by| group_by.contains(name))
    };
    let mut order: Vec<Vec<Datum>> = Vec::new();
    let mut groups: BTreeMap<Vec<Datum>, Vec<&ModelRow>> = BTreeMap::new();
    for row in rows {
        let fields = spec
            .on
            .iter()
            .zip(&row.on)
            .filter(|(field, _)| shown(&field.name));
        let group: Vec<Datum> = fields.map(|(_, datum)| datum.clone()).collect();
        if !order.contains(&group) {
            order.push(group.clone());
        }
        groups.entry(group).or_default().push(row);
    }
    let default = match spec.kind {
        IndexKind::Sum => vec![Aggregate::Count, Aggregate::Sum],
        IndexKind::Min => vec![Aggregate::Min],
        IndexKind::Max => vec![Aggregate::Max],
        _ => vec![Aggregate::Count],
    };
    let aggregates = if query.aggregates.is_empty() {
        default
    } else {
        query.aggregates.clone()
    };
    let asked = |aggregate| aggregates.contains(&aggregate);
    let item = |group: &Vec<Datum>| {
        let rows = &groups[group];
        let measures = || rows.iter().filter_map(|row| row.measure.as_ref());
        let sum = || {
            measures().fold(FixedDecimal::ZERO, |sum, measure| match measure {
                Datum::Number(number) => sum
                    .checked_add(FixedDecimal::from_number(number).expect("a summand"))
                    .expect("it fits"),
                _ => sum,
            })
        };
        let fields = spec.on.iter().filter(|field| shown(&field.name)).zip(group);
        GroupItem {
            fields: object(fields),
            count: asked(Aggregate::Count).then_some(rows.len() as u64),
            sum: asked(Aggregate::Sum).then(sum),
            min: if asked(Aggregate::Min) {
                measures().min().map(Datum::to_json)
            } else {
                None
            },
            max: if asked(Aggregate::Max) {
                measures().max().map(Datum::to_json)
            } else {
                None
            },
        }
    };
    let is_result = |group: &&Vec<Datum>| {
        !query.duplicates || groups[*group].len() >= 2 && !group.contains(&Datum::Null)
    };
    order
        .iter()
        .filter(is_result)
        .map(|group| ResultItem::Group(item(group)))
        .collect()
}

fn predicate() -> impl Strategy<Value = Predicate> {
    let datum = || {
        proptest::sample::select(vec![
            Value::Null,
            false.into(),
            true.into(),
            0.into(),
            1.into(),
            2.into(),
            2.4.into(),
            "".into(),
            "a".into(),
            "ab".into(),
            "b".into(),
            "x".into(),
            "y".into(),
            "x/1".into(),
            "\0".into(),
        ])
        .prop_map(|value| Datum::from_json(&value).expect("a scalar"))
    };
    prop_oneof![
        3 => datum().prop_map(|datum| Predicate::In(vec![datum])),
        2 => proptest::collection::vec(datum(), 2..5).prop_map(Predicate::one_of),
        1 => datum().prop_map(Predicate::Less),
        1 => datum().prop_map(Predicate::LessOrEqual),
        1 => datum().prop_map(Predicate::Greater),
        1 => datum().prop_map(Predicate::GreaterOrEqual),
        1 => proptest::sample::select(vec!["", "a", "x", "x/", "\0"]).prop_map(|text| Predicate::Prefix(text.into())),
    ]
}

/// Random choices from which [`query`] builds a query for any index.
#[derive(Clone, Debug)]
struct QueryDraft {
    /// Each condition with its field, and the way in which it is joined with those before it.
    conditions: Vec<(Index, Predicate, u8)>,
    /// The order of the results: how many of the first index fields to order by, whether to reverse their
    /// order, and an optional field that takes precedence over them.
    order: (usize, bool, Option<Index>),
    group: Option<usize>,
    aggregates: Vec<Aggregate>,
    duplicates: bool,
    limit: usize,
}

fn draft() -> impl Strategy<Value = QueryDraft> {
    let order = (
        0..4_usize,
        any::<bool>(),
        proptest::option::weighted(0.2, any::<Index>()),
    );
    (
        proptest::collection::vec((any::<Index>(), predicate(), 0..6_u8), 0..4),
        order,
        proptest::option::of(0..4_usize),
        proptest::sample::subsequence(
            vec![
                Aggregate::Count,
                Aggregate::Sum,
                Aggregate::Min,
                Aggregate::Max,
            ],
            0..=2,
        ),
        proptest::bool::weighted(0.2),
        1..5_usize,
    )
        .prop_map(
            |(conditions, order, group, aggregates, duplicates, limit)| QueryDraft {
                conditions,
                order,
                group,
                aggregates,
                duplicates,
                limit,
            },
        )
}

fn filter(fields: &[String], conditions: &[(Index, Predicate, u8)]) -> FilterExpr {
    conditions
        .iter()
        .fold(FilterExpr::default(), |filter, (at, predicate, join)| {
            let condition = FilterExpr::condition(at.get(fields).clone(), predicate.clone());
            match join {
                0 | 1 if !filter.is_empty() => FilterExpr::any([filter, condition]),
                2 => FilterExpr::all([filter, condition]).negated(),
                _ => FilterExpr::all([filter, condition]),
            }
        })
}

/// Builds a query that the index may be able to serve. Groups and aggregates are left out if indexes of this
/// kind don't support them.
fn query(definition: &IndexDefinition, draft: &QueryDraft) -> Query {
    let spec = definition.spec();
    let allowed: &[Aggregate] = match spec.kind {
        IndexKind::Value | IndexKind::Text => &[],
        IndexKind::Unique | IndexKind::Count => &[Aggregate::Count],
        IndexKind::Sum => &[Aggregate::Count, Aggregate::Sum],
        IndexKind::Min | IndexKind::Max => &[Aggregate::Min, Aggregate::Max],
    };
    let duplicates = draft.duplicates && matches!(spec.kind, IndexKind::Value | IndexKind::Unique);
    let is_grouping = !allowed.is_empty() && !duplicates;
    let aggregates: Vec<_> = draft
        .aggregates
        .iter()
        .copied()
        .filter(|aggregate| allowed.contains(aggregate) && is_grouping)
        .collect();
    let names: Vec<String> = spec.on.iter().map(|field| field.name.clone()).collect();
    let group_by = match draft.group {
        Some(group) if is_grouping => Some(names[..group.min(names.len())].to_vec()),
        _ => None,
    };
    let mut fields = names.clone();
    if spec.kind.has_entries() {
        fields.extend(
            spec.measure
                .iter()
                .chain(&spec.covering)
                .map(|field| field.name.clone()),
        );
    }
    let filter = filter(&fields, &draft.conditions);
    let (length, is_reversed, other) = draft.order;
    let ordered = group_by.as_ref().map_or(names.len(), Vec::len).min(length);
    let mut order: Vec<OrderBy> = spec.on[..ordered]
        .iter()
        .map(|field| OrderBy {
            field: field.name.clone(),
            order: if is_reversed {
                field.order.reversed()
            } else {
                field.order
            },
        })
        .collect();
    if let Some(other) = other {
        order.insert(
            0,
            OrderBy {
                field: other.get(&names).clone(),
                order: SortOrder::Asc,
            },
        );
    }
    Query {
        after: None,
        search: String::new(),
        weights: String::new(),
        highlight_words: 0,
        filter,
        order,
        group_by,
        aggregates,
        duplicates,
        limit: draft.limit,
        page_token: None,
        with_rows: false,
    }
}

fn is_in_order(items: &[ResultItem], query: &Query) -> bool {
    let fields = |item: &ResultItem| match item {
        ResultItem::Entry(entry) => entry.fields.clone(),
        ResultItem::Group(group) => group.fields.clone(),
    };
    let key = |item: &ResultItem, name: &str| {
        Datum::from_json(&fields(item).get(name)?.decode().expect("JSON"))
    };
    items.windows(2).all(|pair| {
        let compared = query.order.iter().map(|by| {
            let ordering = key(&pair[0], &by.field).cmp(&key(&pair[1], &by.field));
            if by.order == SortOrder::Asc {
                ordering
            } else {
                ordering.reverse()
            }
        });
        compared.fold(Ordering::Equal, Ordering::then) != Ordering::Greater
    })
}

fn filled(definition: IndexDefinition, rows: Vec<(Bytes, Bytes)>) -> Store {
    let mut store = Store::new(definition);
    for (key, value) in rows {
        let mut batch = CombinedDeltas::default();
        // With the policy `halt`, the store rejects a row that can't be indexed.
        if store.write(&key, Some(value), &mut batch).is_ok() {
            store.apply(batch).expect("a valid batch");
        }
    }
    store
}

/// Reads all pages of a query, and allows them to be incomplete. Each page ends after at most `max_rows` index rows.
fn all_pages(store: &Store, query: &Query, max_rows: usize) -> Vec<ResultItem> {
    let mut query = query.clone();
    let mut items = Vec::new();
    for page_number in 0..1000 {
        let mut plan = plan(&store.definition, &query).expect("every page can be planned");
        plan.allow_incomplete();
        assert_eq!(
            plan.snapshot(),
            (page_number > 0).then_some((READ_TS, WATERMARK))
        );
        let page = store.read(plan, max_rows);
        assert!(page.items.len() <= query.limit);
        items.extend(page.items);
        match page.token {
            Some(token) => query.page_token = Some(token),
            None => return items,
        }
    }
    panic!("there are more than 1000 pages");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(3000)))]

    #[test]
    fn queries_return_the_results_of_the_model(
        definition in definition(),
        rows in proptest::collection::vec((row_key(), row_value()), 0..25),
        draft in draft(),
    ) {
        compare_with_model(&filled(definition, rows), &draft)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(600)))]

    /// The rows contain every value that a condition mentions, and values between them.
    #[test]
    fn a_partial_index_answers_for_all_rows_or_refuses(
        definition in partial_definition(),
        draft in draft(),
    ) {
        let values = r#"null false true -1 0 0.5 1 2 2.4 3 "" "\u0000" "a" "aa" "ab" "b" "x" "x/1" "x/2" "y" "z""#;
        let pairs = values.split(' ').cartesian_product(values.split(' '));
        let row = |(n, (a, b))| (Bytes::from(format!("p/{n}")), Bytes::from(format!(r#"{{"a":{a},"b":{b}}}"#)));
        let draft = QueryDraft { limit: 200, ..draft };
        compare_with_model(&filled(definition, pairs.enumerate().map(row).collect()), &draft)?;
    }
}

/// Generates an index on the fields `a` and `b` with a filter on them. `alias` is another name for `a`.
fn partial_definition() -> impl Strategy<Value = IndexDefinition> {
    let conditions = proptest::collection::vec((any::<Index>(), predicate(), 0..6_u8), 1..3);
    (definition(), conditions).prop_filter_map("an invalid filter", |(plain, conditions)| {
        let field = |text: &str| text.parse().expect("a field");
        let spec = crate::ParsedIndexSpec {
            kind: IndexKind::Value,
            on: vec![field("$.a"), field("$.b desc")],
            measure: None,
            covering: vec![field("alias=$.a")],
            filter: filter(&["a".into(), "b".into()], &conditions).to_string(),
            ..plain.spec().clone()
        };
        IndexDefinition::new(1, 1, spec).ok()
    })
}

fn compare_with_model(store: &Store, draft: &QueryDraft) -> Result<(), TestCaseError> {
    let query = query(&store.definition, draft);
    let planned = match plan(&store.definition, &query) {
        Ok(planned) => planned,
        Err(error) => {
            prop_assert_eq!(error.kind, ErrorKind::Invalid);
            return Ok(());
        }
    };
    prop_assert_eq!(
        &query
            .filter
            .to_string()
            .parse::<FilterExpr>()
            .expect("a formatted filter"),
        &query.filter
    );
    let reversed = planned.direction() == kvorum_types::Direction::Reverse;
    let expected = expected_results(store, &query, reversed);
    prop_assert!(is_in_order(&expected, &query), "{:?}", expected);
    prop_assert_eq!(&all_pages(store, &query, usize::MAX), &expected);
    let single_page = Query {
        limit: 1000,
        ..query.clone()
    };
    prop_assert_eq!(&all_pages(store, &single_page, usize::MAX), &expected);
    if planned
        .explain()
        .iter()
        .all(|line| !line.starts_with("groups"))
    {
        prop_assert_eq!(&all_pages(store, &query, 1 + draft.limit / 2), &expected);
    }
    Ok(())
}

/// The test `queries_return_the_results_of_the_model` skips random queries that the index can't serve. This
/// test checks that enough queries remain.
#[test]
fn many_random_queries_can_be_planned() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut planned = 0;
    for _ in 0..500 {
        let drawn = (definition(), draft())
            .new_tree(&mut runner)
            .expect("a value")
            .current();
        let query = query(&drawn.0, &drawn.1);
        planned += usize::from(plan(&drawn.0, &query).is_ok());
    }
    assert!(
        planned > 200,
        "only {planned} of 500 queries can be planned"
    );
}

#[test]
fn an_incomplete_group_is_read_again_on_the_next_page() {
    use crate::{ParsedIndexSpec, RowErrorPolicy};
    let spec = ParsedIndexSpec {
        name: "x".into(),
        filter: String::new(),
        prefix: Bytes::from_static(b"p/"),
        kind: IndexKind::Count,
        on: vec![
            "$.a".parse().expect("a field"),
            "whole=key".parse().expect("a field"),
        ],
        measure: None,
        covering: Vec::new(),
        prefix_is_tuple: false,
        stemming: None,
        missing: MissingFieldPolicy::Skip,
        on_error: RowErrorPolicy::Halt,
    };
    let definition = IndexDefinition::new(1, 1, spec).expect("a definition");
    let rows = (0..6).map(|n| {
        (
            Bytes::from(format!("p/{n}")),
            Bytes::from(format!("{{\"a\":{}}}", n / 3)),
        )
    });
    let store = filled(definition, rows.collect());
    for order in [SortOrder::Asc, SortOrder::Desc] {
        let query = Query {
            group_by: Some(vec!["a".into()]),
            order: vec![OrderBy {
                field: "a".into(),
                order,
            }],
            limit: 10,
            ..Query::default()
        };
        // The first four rows contain one complete group and the start of the next group.
        let page = store.read(plan(&store.definition, &query).expect("a plan"), 4);
        assert_eq!(page.items.len(), 1);
        assert_eq!(
            all_pages(&store, &query, 4),
            expected_results(&store, &query, order == SortOrder::Desc)
        );
    }
}
