//! Builds the objects of `--output json`.

use bytes::Bytes;
use serde_json::{Value, json};

use kvorum_types::json::{JsonObject, JsonValue};
use kvorum_types::{Expiry, KeyRange, Record, Timestamp, tuple};

/// Returns some fields of a struct as an object: `fields!(node => id)` is `json!({ "id": node.id })`.
#[macro_export]
macro_rules! fields {
    ($source:expr => $($field:ident),+) => { serde_json::json!({ $((stringify!($field)): $source.$field),+ }) };
}
pub use fields;

/// Adds fields to a JSON object.
pub trait ObjectExt: Sized {
    fn with(self, name: &str, value: impl Into<Value>) -> Self;

    /// Omits the field if there is no value.
    fn with_some(self, name: &str, value: Option<impl Into<Value>>) -> Self {
        if let Some(value) = value {
            self.with(name, value)
        } else {
            self
        }
    }

    /// Text is stored in the field `name`. If the bytes are not UTF-8, or if `hex` is set, they are stored in
    /// hexadecimal in the field `{name}_hex`.
    fn with_bytes(self, name: &str, bytes: &[u8], hex: bool) -> Self {
        match std::str::from_utf8(bytes) {
            Ok(text) if !hex => self.with(name, text),
            _ => self.with(&format!("{name}_hex"), hex::encode(bytes)),
        }
    }

    fn with_some_bytes(self, name: &str, bytes: &Option<Bytes>, hex: bool) -> Self {
        if let Some(bytes) = bytes {
            self.with_bytes(name, bytes, hex)
        } else {
            self
        }
    }

    /// Like [`with_bytes`](Self::with_bytes). A tuple is also stored as text, in the field `{name}_tuple`.
    fn with_key(self, name: &str, key: &[u8], hex: bool) -> Self {
        self.with_bytes(name, key, hex)
            .with_some(&format!("{name}_tuple"), tuple::display(key))
    }

    /// Adds all fields of another object.
    fn and(self, other: Value) -> Self {
        let Value::Object(fields) = other else {
            return self;
        };
        fields
            .into_iter()
            .fold(self, |object, (name, value)| object.with(&name, value))
    }
}

impl ObjectExt for Value {
    fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self[name] = value.into();
        self
    }
}

/// Adds fields with numbers that a `Value` would round.
pub fn with_exact(object: Value, mut fields: JsonObject) -> JsonValue {
    if let JsonValue::Object(others) = JsonValue::from(object) {
        fields.extend(others);
    }
    fields.into()
}

pub fn key(key: &[u8], hex: bool) -> Value {
    json!({}).with_key("key", key, hex)
}

/// Returns the start of a range and, if it has one, its end.
pub fn range(range: &KeyRange, hex: bool) -> Value {
    let object = json!({}).with_key("start", &range.start, hex);
    match &range.end {
        Some(end) => object.with_key("end", end, hex),
        None => object,
    }
}

/// Returns a record's timestamps, version, lease and expiry and, unless `keys_only` is set, its value.
pub fn record(record: &Record, keys_only: bool, hex: bool) -> Value {
    let object = match record.commit_ts {
        // A transaction has read its own write, which has no version yet.
        Timestamp::ZERO => json!({}),
        _ => fields!(record => commit_ts, create_ts, version),
    };
    let object = object.and(lifetime(record.lease, record.expiry));
    if keys_only {
        object
    } else {
        object.with_bytes("value", &record.value, hex)
    }
}

/// Returns the fields that say when a key is deleted.
pub fn lifetime(lease: u64, expiry: Expiry) -> Value {
    let object = json!({}).with_some("lease", (lease != 0).then_some(lease));
    match expiry {
        Expiry::Never => object,
        Expiry::After { ttl_ms } => object.with("ttl_ms", ttl_ms),
        Expiry::At { unix_ms } => object.with("expires_unix_ms", unix_ms),
    }
}

pub fn row(key: &[u8], record: &Record, keys_only: bool, hex: bool) -> Value {
    self::record(record, keys_only, hex).and(self::key(key, hex))
}
