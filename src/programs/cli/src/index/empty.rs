//! Explains a query that has no results because it compares a field with a value of another type.

use crate::tuning::MAX_EXAMINED_CONDITIONS;
use kvorum_client::{Freshness, IndexQuery};
use kvorum_definitions::index::{Datum, DatumType, FilterCondition, FilterExpr, Predicate};
use kvorum_protocol::v1;
use kvorum_types::{ErrorKind, Result};

/// Looks for a value in the index that a condition can't match because of its type, and describes it.
pub async fn explain(query: &IndexQuery, request: &v1::IndexQuery) -> Result<Option<String>> {
    let filter: FilterExpr = request.filter.parse()?;
    for condition in filter
        .conditions()
        .into_iter()
        .take(MAX_EXAMINED_CONDITIONS)
    {
        let field = &condition.field;
        let (compared, stored, filter, advice) = match compared_type(condition) {
            None => continue,
            Some(DatumType::String) => (
                "string",
                "numbers",
                format!("{field} < 0 or {field} >= 0"),
                "write the number without quotes".to_owned(),
            ),
            Some(other) => (
                other.name(),
                "strings",
                format!("{field} >= \"\""),
                format!(
                    "compare it with a string in quotes, or import the CSV file again with --column {field}:{}",
                    other.name()
                ),
            ),
        };
        let probe = v1::IndexQuery {
            filter,
            search: request.search.clone(),
            allow_incomplete: true,
            ..Default::default()
        };
        let probe = query
            .clone()
            .with_message(probe)
            .freshness(Freshness::Stale);
        match probe.limit(1).page().await {
            Ok(page) if page.items.is_empty() => {}
            Ok(_) => {
                return Ok(Some(format!(
                    "{field} is compared with a {compared}, but the index has {stored} in this field, which never match: {advice}"
                )));
            }
            // The field has a declared type, or the index can't be searched by this field alone.
            Err(error) if error.kind == ErrorKind::Invalid => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the only type that can meet a condition.
fn compared_type(condition: &FilterCondition) -> Option<DatumType> {
    match &condition.predicate {
        _ if condition.is_negated => None,
        Predicate::In(values) => {
            let mut types = values.iter().filter_map(Datum::datum_type);
            types
                .next()
                .filter(|first| types.all(|other| other == *first))
        }
        Predicate::Less(bound)
        | Predicate::LessOrEqual(bound)
        | Predicate::Greater(bound)
        | Predicate::GreaterOrEqual(bound) => bound.datum_type(),
        Predicate::Prefix(_) => Some(DatumType::String),
        Predicate::Range(_) => None,
    }
}
