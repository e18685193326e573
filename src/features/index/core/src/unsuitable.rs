//! Filters on values that their fields don't allow.
//!
//! Such a value has *readings*: the suitable values that its writer may have meant. A condition is *in doubt* if a
//! reading passes its test. Otherwise, the value fails the test, like any value of another type.
//!
//! | Field | Value | Readings |
//! | --- | --- | --- |
//! | `$.who` | `{"id": 7}` | none |
//! | `$.who` | `["ada", "bob"]` | `"ada"`, `"bob"` |
//! | `$.who` | in a row that is plain text | null |
//! | `$.amount:number` | `"12.50"` | 12.5 |
//! | `$.amount:number` | `"much"`, or in a row of malformed JSON | all values |

use super::{Datum, DatumType, Field, FilterCondition, Number};
use kvorum_definitions::index::limits::MAX_INDEX_COVERING_BYTES;
use kvorum_types::json::JsonValue;

/// Returns whether a field meets a condition, or `None` if that is in doubt. `datum` is its [comparable](Field::comparable)
/// value.
pub(super) fn meets(field: &Field, condition: &FilterCondition, datum: &Datum) -> Option<bool> {
    let passes = |datum: &Datum| condition.matches(datum) != condition.is_negated;
    if passes(datum) {
        return Some(!condition.is_negated);
    }
    let may_pass = |json| readings(field, json).is_none_or(|readings| readings.iter().any(passes));
    let mut unsuitable = datum.elements().iter().filter_map(Datum::unsuitable_json);
    (!unsuitable.any(may_pass)).then_some(condition.is_negated)
}

/// Returns the comparable readings of an unsuitable value, or `None` if it could mean any value.
pub(super) fn readings(field: &Field, json: &str) -> Option<Vec<Datum>> {
    let mut readings = Vec::new();
    if is_object(json) {
        return Some(readings);
    }
    if json.len() > MAX_INDEX_COVERING_BYTES {
        return None;
    }
    add_readings(field, json.parse().ok()?, &mut readings)?;
    Some(readings)
}

/// Returns a short value that behaves like all objects, and sorts after all suitable values.
pub(super) fn any_object() -> Datum {
    Datum::Unsuitable("{}".into())
}

pub(super) fn is_object(json: &str) -> bool {
    json.starts_with('{')
}

/// Replaces each element of `datum` that `is_unsuitable` selects by an unsuitable value.
pub(super) fn mark(datum: &mut Datum, is_unsuitable: &impl Fn(&Datum) -> bool) {
    if let Datum::List(elements) = datum {
        for element in elements {
            mark(element, is_unsuitable);
        }
    } else if is_unsuitable(datum) {
        *datum = Datum::Unsuitable(datum.to_string());
    }
}

fn add_readings(field: &Field, value: JsonValue, readings: &mut Vec<Datum>) -> Option<()> {
    let scalar = match value {
        JsonValue::Object(_) => return Some(()),
        JsonValue::Array(items) if !items.is_empty() => {
            let mut items = items.into_iter();
            return items.try_for_each(|item| add_readings(field, item, readings));
        }
        JsonValue::Array(_) | JsonValue::Null => Datum::Null,
        JsonValue::Bool(value) => Datum::Bool(value),
        JsonValue::Number(number) => Datum::Number(Number::parse(&number.to_string())?),
        JsonValue::String(text) => Datum::String(text),
    };
    let converted = match field.datum_type {
        Some(wanted) if !scalar.fits(wanted) => convert(&scalar, wanted)?,
        _ => scalar,
    };
    readings.push(field.comparable(&converted).into_owned());
    Some(())
}

/// Converts a value to another type, if both have the same text.
fn convert(scalar: &Datum, wanted: DatumType) -> Option<Datum> {
    match (scalar, wanted) {
        (Datum::String(text), DatumType::Number) => Number::parse(text).map(Datum::Number),
        (Datum::String(text), DatumType::Bool) => text.parse().ok().map(Datum::Bool),
        (_, DatumType::String) => Some(Datum::String(scalar.to_string())),
        _ => None,
    }
}
