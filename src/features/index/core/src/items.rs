//! The results of a query: user rows, or groups of them with their aggregates.

use bytes::Bytes;

use super::{Datum, Field, FixedDecimal};
use kvorum_types::json::{JsonObject, JsonValue};

/// A result of a query.
#[derive(Clone, PartialEq, Debug)]
pub enum ResultItem {
    /// A user row.
    Entry(EntryItem),
    /// A group of user rows.
    Group(GroupItem),
}

/// A user row in the results, with the fields that the index stores.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EntryItem {
    /// The user key.
    pub key: Bytes,
    /// The fields in [`on`](super::ParsedIndexSpec::on), by name.
    pub fields: JsonObject,
    /// The row's measure, if the index has the kind `min` or `max`.
    pub measure: Option<JsonValue>,
    /// The covering fields, by name.
    pub covering: JsonObject,
    /// Whether the index doesn't store some of the covering fields. The caller must [add them](super::QueryPlan::complete).
    pub lacks_covering: bool,
}

/// A group of user rows with its aggregates. Aggregates that the query does not ask for are `None`.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct GroupItem {
    /// The fields by which the rows are grouped. The keys of this map are the names of the fields.
    pub fields: JsonObject,
    /// The number of rows.
    pub count: Option<u64>,
    /// The sum of the measure.
    pub sum: Option<FixedDecimal>,
    /// The smallest measure.
    pub min: Option<JsonValue>,
    /// The largest measure.
    pub max: Option<JsonValue>,
}

impl EntryItem {
    /// Returns the fields as a JSON object: `{"fields": {…}, "measure": …, "covering": {…}}`. `measure` and
    /// `covering` are left out if the index does not have them.
    pub fn to_json(&self) -> JsonValue {
        let mut json = JsonObject::new();
        json.insert("fields".into(), self.fields.clone().into());
        if let Some(measure) = &self.measure {
            json.insert("measure".into(), measure.clone());
        }
        if !self.covering.is_empty() {
            json.insert("covering".into(), self.covering.clone().into());
        }
        json.into()
    }
}

impl GroupItem {
    /// Returns the group as a JSON object: `{"fields": {…}, "count": …, …}`.
    pub fn to_json(&self) -> JsonValue {
        let mut json = JsonObject::new();
        json.insert("fields".into(), self.fields.clone().into());
        let values = [
            ("count", self.count.map(JsonValue::from)),
            ("sum", self.sum.map(FixedDecimal::to_json)),
            ("min", self.min.clone()),
            ("max", self.max.clone()),
        ];
        for (name, value) in values {
            if let Some(value) = value {
                json.insert(name.into(), value);
            }
        }
        json.into()
    }
}

pub(super) fn named_fields(fields: &[Field], data: &[Datum]) -> JsonObject {
    fields
        .iter()
        .zip(data)
        .map(|(field, datum)| (field.name.clone(), datum.to_json()))
        .collect()
}
