//! Search attributes: the built-in names, and the values that payloads contain.

use std::cmp::Ordering;

use chrono::{DateTime, SecondsFormat};
use serde_json::Value;

use crate::api::common::Payload;
use crate::api::enums::IndexedValueType::{
    self, Bool, Datetime, Double, Int, Keyword, KeywordList, Text,
};
use crate::api::json_payload;
use kvorum_types::json::parse_json;

pub const SCHEDULED_BY_ID: &str = "TemporalScheduledById";
pub const SCHEDULED_START_TIME: &str = "TemporalScheduledStartTime";
pub const SCHEDULE_PAUSED: &str = "TemporalSchedulePaused";

/// The attributes that are fields of a run. Requests can't set them.
pub const SYSTEM_ATTRIBUTES: [(&str, IndexedValueType); 16] = [
    ("CloseTime", Datetime),
    ("ExecutionDuration", Int),
    ("ExecutionStatus", Keyword),
    ("ExecutionTime", Datetime),
    ("HistoryLength", Int),
    ("HistorySizeBytes", Int),
    ("ParentRunId", Keyword),
    ("ParentWorkflowId", Keyword),
    ("RootRunId", Keyword),
    ("RootWorkflowId", Keyword),
    ("RunId", Keyword),
    ("StartTime", Datetime),
    ("StateTransitionCount", Int),
    ("TaskQueue", Keyword),
    ("WorkflowId", Keyword),
    ("WorkflowType", Keyword),
];

/// The attributes that are stored like custom ones, but exist in every namespace.
pub const PREDEFINED_ATTRIBUTES: [(&str, IndexedValueType); 17] = [
    ("BatcherNamespace", Keyword),
    ("BatcherUser", Keyword),
    ("BinaryChecksums", KeywordList),
    ("BuildIds", KeywordList),
    ("TemporalChangeVersion", KeywordList),
    ("TemporalExternalPayloadCount", Int),
    ("TemporalExternalPayloadSizeBytes", Int),
    ("TemporalNamespaceDivision", Keyword),
    ("TemporalPauseInfo", KeywordList),
    ("TemporalReportedProblems", KeywordList),
    (SCHEDULE_PAUSED, Bool),
    (SCHEDULED_BY_ID, Keyword),
    (SCHEDULED_START_TIME, Datetime),
    ("TemporalUsedWorkerDeploymentVersions", KeywordList),
    ("TemporalWorkerDeployment", Keyword),
    ("TemporalWorkerDeploymentVersion", Keyword),
    ("TemporalWorkflowVersioningBehavior", Keyword),
];

/// Returns the names and types of the system attributes and the predefined attributes.
pub fn built_in_attributes() -> impl Iterator<Item = (&'static str, IndexedValueType)> {
    SYSTEM_ATTRIBUTES.into_iter().chain(PREDEFINED_ATTRIBUTES)
}

/// Returns the name of a type in error messages and in the metadata of payloads.
pub fn type_name(value_type: IndexedValueType) -> &'static str {
    match value_type {
        IndexedValueType::Unspecified => "Unspecified",
        Text => "Text",
        Keyword => "Keyword",
        Int => "Int",
        Double => "Double",
        Bool => "Bool",
        Datetime => "Datetime",
        KeywordList => "KeywordList",
    }
}

/// Returns the payload for the value of a search attribute.
pub fn attribute_payload(value_type: IndexedValueType, value: impl Into<Value>) -> Payload {
    let mut payload = json_payload(value);
    payload
        .metadata
        .insert("type".to_owned(), type_name(value_type).into());
    payload
}

/// Formats a time as in `2026-12-17T19:24:30Z`, without fractions of a second.
pub fn format_second(unix_ms: u64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms.cast_signed()).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// One value of a search attribute. An attribute of the type `KeywordList` has several values.
#[derive(Clone, PartialEq, Debug)]
pub enum AttributeValue {
    String(String),
    /// Also represents times and durations, in nanoseconds.
    Integer(i128),
    Float(f64),
    Boolean(bool),
}

impl AttributeValue {
    /// Parses a time in the format of RFC 3339.
    pub fn parse_time(text: &str) -> Option<Self> {
        let time = DateTime::parse_from_rfc3339(text).ok()?;
        Some(Self::nanoseconds(
            time.timestamp(),
            time.timestamp_subsec_nanos().cast_signed(),
        ))
    }

    pub fn nanoseconds(seconds: i64, nanos: i32) -> Self {
        Self::Integer(i128::from(seconds) * 1_000_000_000 + i128::from(nanos))
    }

    /// Returns the values in a payload, or `None` if they don't have the given type. A payload without values
    /// deletes its attribute.
    pub fn decode(payload: &Payload, value_type: IndexedValueType) -> Option<Vec<Self>> {
        if payload.data.is_empty() {
            return Some(Vec::new());
        }
        let values = match parse_json(&payload.data).ok()? {
            Value::Null => Vec::new(),
            // Older SDKs wrap single values in a list.
            Value::Array(values) if value_type == KeywordList || values.len() <= 1 => values,
            _ if value_type == KeywordList => return None,
            value => vec![value],
        };
        values
            .iter()
            .map(|value| Self::from_json(value, value_type))
            .collect()
    }

    fn from_json(value: &Value, value_type: IndexedValueType) -> Option<Self> {
        match value_type {
            Text | Keyword | KeywordList => {
                value.as_str().map(|text| Self::String(text.to_owned()))
            }
            Int => value.as_i64().map(|number| Self::Integer(number.into())),
            Double => value.as_f64().map(Self::Float),
            Bool => value.as_bool().map(Self::Boolean),
            Datetime => Self::parse_time(value.as_str()?),
            IndexedValueType::Unspecified => None,
        }
    }

    /// Returns `None` if the types can't be compared.
    pub fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::String(left), Self::String(right)) => Some(left.cmp(right)),
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(right)),
            (Self::Boolean(left), Self::Boolean(right)) => Some(left.cmp(right)),
            (Self::Float(left), Self::Float(right)) => left.partial_cmp(right),
            (Self::Integer(left), Self::Float(right)) => (*left as f64).partial_cmp(right),
            (Self::Float(left), Self::Integer(right)) => left.partial_cmp(&(*right as f64)),
            _ => None,
        }
    }
}
