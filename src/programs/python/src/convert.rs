//! Conversions between the types of the client library and plain Python values.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvorum::client::{Expiry, JsonValue, Record, Row, SagaStart, ScanOptions};
use kvorum::types::KeyRange;
use kvorum::{Error, ErrorKind};
use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

/// A result that a task can hand over to Python.
pub trait ToPython: for<'py> IntoPyObject<'py> + Send + 'static {}

impl<T: for<'py> IntoPyObject<'py> + Send + 'static> ToPython for T {}

type PythonConversion = dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send;

/// A value of any type, which becomes a Python object when a Python thread takes it.
pub struct DeferredObject(Box<PythonConversion>);

impl DeferredObject {
    pub fn new(value: impl ToPython) -> Self {
        Self(Box::new(move |py: Python<'_>| value.into_py_any(py)))
    }
}

impl<'py> IntoPyObject<'py> for DeferredObject {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Ok((self.0)(py)?.into_bound(py))
    }
}

/// Returns the exception for an error. Only Python's threads may call this.
pub fn exception(error: Error) -> PyErr {
    let created = Python::attach(|py| -> PyResult<PyErr> {
        let attributes = PyDict::new(py);
        if let Some(oldest) = error.oldest {
            attributes.set_item("oldest", oldest.0)?;
        }
        if (error.kind == ErrorKind::Conflict || error.is_out_of_bounds())
            && let Some(conflict) = &error.conflict
        {
            attributes.set_item("key", conflict.key.clone())?;
            attributes.set_item("reason", conflict.reason.name())?;
        }
        if error.is_duplicate() {
            attributes.set_item(
                "other_key",
                error
                    .conflict
                    .as_ref()
                    .and_then(|conflict| conflict.key.clone()),
            )?;
        }
        if let Some(duplicate) = &error.duplicate {
            attributes.set_item("index", &duplicate.index)?;
            attributes.set_item("value", duplicate.value.as_ref().map(ToString::to_string))?;
        }
        let arguments = (error.kind.name(), error.message.as_str(), attributes);
        Ok(PyErr::from_value(
            py.import("kvorum.errors")?
                .call_method1("_from_native", arguments)?,
        ))
    });
    created.unwrap_or_else(|failure| failure)
}

/// Parses a JSON array with the parameters of a query or a lookup.
pub fn parameters(json: &str) -> PyResult<Vec<JsonValue>> {
    serde_json::from_str(json)
        .map_err(|error| PyValueError::new_err(format!("a parameter is invalid: {error}")))
}

/// Parses a JSON array with the values of a lookup. A single value is sent without an array, as a Rust program sends it,
/// so that the same values are within the size limit.
pub fn lookup_value(json: &str) -> PyResult<JsonValue> {
    let mut values = parameters(json)?;
    if values.len() == 1 && !matches!(values[0], JsonValue::Array(_)) {
        return Ok(values.remove(0));
    }
    Ok(JsonValue::Array(values))
}

/// Returns the sums that an addition allows, or `None` if it has no bounds.
pub fn counter_bounds(min: Option<i64>, max: Option<i64>) -> Option<RangeInclusive<i64>> {
    if min.is_none() && max.is_none() {
        return None;
    }
    Some(min.unwrap_or(i64::MIN)..=max.unwrap_or(i64::MAX))
}

/// Returns the variant of an enum that has the name `wanted`.
pub fn variant<T: Copy>(wanted: &str, all: &[T], name: fn(T) -> &'static str) -> PyResult<T> {
    for &variant in all {
        if name(variant) == wanted {
            return Ok(variant);
        }
    }
    let names: Vec<&str> = all.iter().copied().map(name).collect();
    Err(PyValueError::new_err(format!(
        "unknown option {wanted:?}; expected one of: {}",
        names.join(", ")
    )))
}

/// The expiry of a record that is returned to Python. It becomes a `timedelta` or a `datetime`.
#[derive(IntoPyObject)]
pub enum PythonExpiry {
    After(Duration),
    At(SystemTime),
}

impl PythonExpiry {
    pub fn of(expiry: Expiry) -> Option<Self> {
        match expiry {
            Expiry::Never => None,
            Expiry::After { ttl_ms } => Some(Self::After(Duration::from_millis(ttl_ms))),
            Expiry::At { unix_ms } => Some(Self::At(
                SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms),
            )),
        }
    }
}

/// An expiry as the Python half passes it in:
///
/// - `None`: the key never expires.
/// - `Some((false, ttl_ms))`: it expires after this time.
/// - `Some((true, unix_ms))`: it expires at this time.
pub type ExpiryTuple = Option<(bool, u64)>;

pub fn expiry(expiry: ExpiryTuple) -> Expiry {
    match expiry {
        None => Expiry::Never,
        Some((false, ttl_ms)) => Expiry::After { ttl_ms },
        Some((true, unix_ms)) => Expiry::At { unix_ms },
    }
}

/// The fields of Python's `Record`: key, value, commit timestamp, creation timestamp, version, lease, and expiry.
pub type RecordTuple = (
    Bytes,
    Bytes,
    u64,
    u64,
    u64,
    Option<u64>,
    Option<PythonExpiry>,
);

pub fn record(key: impl Into<Bytes>, record: Record) -> RecordTuple {
    let lease = (record.lease != 0).then_some(record.lease);
    (
        key.into(),
        record.value,
        record.commit_ts.0,
        record.create_ts.0,
        record.version,
        lease,
        PythonExpiry::of(record.expiry),
    )
}

pub fn records(keys: Vec<Vec<u8>>, records: Vec<Option<Record>>) -> Vec<Option<RecordTuple>> {
    keys.into_iter()
        .zip(records)
        .map(|(key, found)| found.map(|found| record(key, found)))
        .collect()
}

pub fn row(row: Row) -> RecordTuple {
    record(row.key, row.record)
}

/// A prefix, a start and an end. It selects the keys that have the prefix and are between the bounds. The end is exclusive,
/// and `None` if there is none.
pub type RangeTuple = (Vec<u8>, Vec<u8>, Option<Vec<u8>>);

/// Returns the selected keys as one range, which can be empty. Reversed bounds are passed on unchanged.
pub fn key_range((prefix, start, end): RangeTuple) -> KeyRange {
    let bounds = KeyRange::new(start, end.map(Bytes::from));
    if bounds.is_empty() {
        return bounds;
    }
    let selected = bounds.intersect(&KeyRange::prefix(prefix));
    selected.unwrap_or_else(|| KeyRange::new(bounds.start.clone(), Some(bounds.start)))
}

pub fn scan_options(
    (prefix, start, end): RangeTuple,
    reverse: bool,
    limit: Option<u64>,
) -> ScanOptions {
    let mut options = ScanOptions::prefix(prefix);
    options.start = start.into();
    options.end = end.map(Bytes::from);
    options.reverse = reverse;
    options.limit_rows = limit;
    options
}

/// The name of a definition, and the id, input and attributes of a saga.
pub type SagaStartTuple = (
    String,
    String,
    Vec<u8>,
    std::collections::BTreeMap<String, String>,
);

pub fn saga_start((name, id, input, attributes): SagaStartTuple) -> SagaStart {
    let mut start = SagaStart::new(name, id).input(input);
    start.attributes = attributes;
    start
}
