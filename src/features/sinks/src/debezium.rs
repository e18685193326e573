//! Change events in [Debezium's envelope](https://debezium.io/documentation/reference/stable/connectors/postgresql.html).
//!
//! ```json
//! {"op": "c", "before": null, "after": {"key": "order/7", "value": "pear"}, "ts_ms": 1795081717261,
//!  "source": {"connector": "kvorum", "name": "orders", "snapshot": "false", "ts_ms": 1795081717261,
//!             "commit_ts": 243270112301057, "last_in_transaction": true},
//!  "transaction": {"id": "243270112301057", "total_order": 1, "data_collection_order": 1}}
//! ```
//!
//! Unlike Debezium, kvorum sends no tombstones and no events for the beginning and end of a transaction. `ts_ms` is the
//! time of the commit, so an event is the same in each attempt.

use std::str::FromStr;

use base64::prelude::{BASE64_STANDARD, Engine};
use kvorum_client::ChangeEvent;
use kvorum_client::sink::SinkEvent;
use kvorum_types::{BeforeImage, Change, Changes, Expiry, Timestamp};
use serde_json::{Value, json};

/// The format of an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Envelope {
    /// `debezium`: only the envelope.
    #[default]
    Debezium,
    /// `debezium-schema`: an object with `schema` and `payload`, which Debezium's transformations require.
    DebeziumSchema,
}

impl FromStr for Envelope {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "debezium" => Ok(Self::Debezium),
            "debezium-schema" => Ok(Self::DebeziumSchema),
            _ => Err("expected debezium or debezium-schema"),
        }
    }
}

impl Envelope {
    /// Returns one JSON document for each key of a subscription's event. `name` becomes `source.name`.
    pub fn documents(self, name: &str, event: &ChangeEvent) -> Vec<Value> {
        match event {
            ChangeEvent::Row(row) => {
                vec![self.wrap(snapshot_row(
                    name,
                    row.record.commit_ts,
                    &row.key,
                    Some(&row.record.value),
                    row.record.expiry,
                ))]
            }
            ChangeEvent::Changes(transaction) => self.documents_of_part(name, transaction, 0, true),
            ChangeEvent::Progress(_) => Vec::new(),
        }
    }

    /// Like [`documents`](Self::documents), for a [part](kvorum_client::TransactionPart) of a transaction.
    pub fn documents_of_part(
        self,
        name: &str,
        part: &Changes,
        first_index: u64,
        is_last: bool,
    ) -> Vec<Value> {
        let last_order = first_index + part.changes.len() as u64;
        let document = |(one, order)| {
            let ends_transaction = is_last && order == last_order;
            self.wrap(change(name, part.commit_ts, one, order, ends_transaction))
        };
        part.changes
            .iter()
            .zip(first_index + 1..)
            .map(document)
            .collect()
    }

    /// Returns the message for an event of a sink.
    pub(crate) fn message(self, name: &str, event: &SinkEvent) -> String {
        let Change {
            key,
            value,
            original_ts,
            expiry,
            ..
        } = &event.change;
        let payload = if event.snapshot {
            snapshot_row(
                name,
                original_ts.unwrap_or(event.ts),
                key,
                value.as_deref(),
                *expiry,
            )
        } else {
            change(name, event.ts, &event.change, event.index + 1, event.last)
        };
        self.wrap(payload).to_string()
    }

    /// Returns the message that tells receivers to delete all rows.
    pub(crate) fn truncation(self, name: &str, ts: Timestamp) -> String {
        self.wrap(payload("t", name, ts)).to_string()
    }

    fn wrap(self, payload: Value) -> Value {
        match self {
            Self::Debezium => payload,
            Self::DebeziumSchema => json!({ "schema": schema(), "payload": payload }),
        }
    }
}

/// Returns an event without rows. `op` is `c` (create), `u` (update), `d` (delete), `r` (a row of a snapshot) or `t`
/// (truncate).
fn payload(op: &str, name: &str, ts: Timestamp) -> Value {
    let snapshot = (op == "r").to_string();
    let ts_ms = ts.unix_ms();
    let source = json!({ "connector": "kvorum", "name": name, "snapshot": snapshot, "ts_ms": ts_ms, "commit_ts": ts.0 });
    json!({ "op": op, "before": null, "after": null, "ts_ms": ts_ms, "source": source, "transaction": null })
}

fn snapshot_row(
    name: &str,
    ts: Timestamp,
    key: &[u8],
    value: Option<&[u8]>,
    expiry: Expiry,
) -> Value {
    let mut payload = payload("r", name, ts);
    payload["after"] = row(key, value);
    if let Some(unix_ms) = expiry.unix_ms() {
        payload["after"]["expires_ms"] = unix_ms.into();
    }
    payload
}

/// Returns the event for one change. `order` is the position of the change in its transaction, from 1.
fn change(name: &str, ts: Timestamp, change: &Change, order: u64, is_last: bool) -> Value {
    let op = match (&change.value, &change.before) {
        (None, _) => "d",
        (_, BeforeImage::Absent) => "c",
        (_, BeforeImage::NotRequested) if change.version == 1 => "c",
        _ => "u",
    };
    let mut payload = payload(op, name, ts);
    payload["before"] = match &change.before {
        BeforeImage::Value(value) => row(&change.key, Some(value)),
        // Debezium's `ExtractNewRecordState` drops a deletion whose `before` is null.
        before if op == "d" || *before == BeforeImage::TooLarge => row(&change.key, None),
        _ => Value::Null,
    };
    payload["after"] = change
        .value
        .as_deref()
        .map(|value| row(&change.key, Some(value)))
        .into();
    if change.is_expiry() {
        payload["source"]["expired"] = true.into();
    } else if let Some(unix_ms) = change.expiry.unix_ms() {
        payload["after"]["expires_ms"] = unix_ms.into();
    }
    payload["source"]["last_in_transaction"] = is_last.into();
    payload["transaction"] =
        json!({ "id": ts.0.to_string(), "total_order": order, "data_collection_order": order });
    payload
}

fn row(key: &[u8], value: Option<&[u8]>) -> Value {
    let text = crate::key_text(key);
    let value_text = value.and_then(|value| str::from_utf8(value).ok());
    let mut row = json!({ "key": text, "value": value_text });
    if text.as_bytes() != key {
        row["key_bytes"] = BASE64_STANDARD.encode(key).into();
    }
    if let (Some(value), None) = (value, value_text) {
        row["value_bytes"] = BASE64_STANDARD.encode(value).into();
    }
    row
}

/// Returns the envelope's schema in the format of Kafka Connect's `JsonConverter`.
fn schema() -> Value {
    let field =
        |&(name, kind): &(&str, &str)| json!({ "field": name, "type": kind, "optional": true });
    let structure = |name: &str, schema: &str, fields: &[(&str, &str)]| {
        let fields: Value = fields.iter().map(field).collect();
        json!({ "field": name, "type": "struct", "name": schema, "optional": true, "fields": fields })
    };
    let row = [
        ("key", "string"),
        ("key_bytes", "bytes"),
        ("value", "string"),
        ("value_bytes", "bytes"),
        ("expires_ms", "int64"),
    ];
    let source = [
        ("connector", "string"),
        ("name", "string"),
        ("snapshot", "string"),
        ("ts_ms", "int64"),
        ("commit_ts", "int64"),
        ("last_in_transaction", "boolean"),
        ("expired", "boolean"),
    ];
    let transaction = [
        ("id", "string"),
        ("total_order", "int64"),
        ("data_collection_order", "int64"),
    ];
    let fields = [
        structure("before", "kvorum.Value", &row),
        structure("after", "kvorum.Value", &row),
        structure("source", "kvorum.Source", &source),
        structure("transaction", "event.block", &transaction),
        field(&("op", "string")),
        field(&("ts_ms", "int64")),
    ];
    json!({ "type": "struct", "name": "kvorum.Envelope", "optional": false, "fields": fields })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn event(value: Option<&'static [u8]>, version: u64, before: BeforeImage) -> Value {
        let key = Bytes::from_static(b"k\xff");
        let value = value.map(Bytes::from_static);
        let create_ts = Timestamp(1);
        let one = Change {
            key,
            value,
            create_ts,
            version,
            before,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Default::default(),
        };
        change("shop", Timestamp(7), &one, 1, true)
    }

    #[test]
    fn every_deletion_has_its_key_in_before() {
        for before in [
            BeforeImage::NotRequested,
            BeforeImage::Absent,
            BeforeImage::TooLarge,
            BeforeImage::Value("v".into()),
        ] {
            let event = event(None, 0, before);
            assert_eq!((&event["op"], &event["after"]), (&json!("d"), &Value::Null));
            assert_eq!(event["before"]["key"], "k\\xff");
        }
    }

    #[test]
    fn bytes_are_base64() {
        let expected =
            json!({ "key": "k\\xff", "key_bytes": "a/8=", "value": null, "value_bytes": "/g==" });
        assert_eq!(
            event(Some(b"\xfe"), 1, BeforeImage::NotRequested)["after"],
            expected
        );
    }

    fn check_schema(schema: &Value, value: &Value) {
        match (schema["type"].as_str().unwrap(), value) {
            ("struct", Value::Object(object)) => {
                for (name, value) in object {
                    let mut fields = schema["fields"].as_array().unwrap().iter();
                    check_schema(
                        fields.find(|field| field["field"] == *name).expect(name),
                        value,
                    );
                }
            }
            (_, Value::Null) | ("string" | "bytes", Value::String(_)) => {}
            ("int64", Value::Number(_)) | ("boolean", Value::Bool(_)) => {}
            mismatch => panic!("{mismatch:?}"),
        }
    }

    #[test]
    fn the_schema_is_an_envelope_and_describes_every_field() {
        let update = event(Some(b"\xfe"), 2, BeforeImage::Value("v".into()));
        for payload in [
            update,
            snapshot_row(
                "shop",
                Timestamp(7),
                b"k",
                Some(b"v"),
                Expiry::At { unix_ms: 9 },
            ),
        ] {
            let wrapped = Envelope::DebeziumSchema.wrap(payload);
            assert!(
                wrapped["schema"]["name"]
                    .as_str()
                    .unwrap()
                    .ends_with(".Envelope")
            );
            check_schema(&wrapped["schema"], &wrapped["payload"]);
        }
    }
}
