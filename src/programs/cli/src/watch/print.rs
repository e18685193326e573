//! Formats the events of `kvorum watch`.

use std::io;

use serde_json::{Value, json};

use crate::objects::{self, ObjectExt, fields};
use crate::output::{self, BufferedOutput, OutputFormat, Text, cells};
use crate::watch::consumer::AckToken;
use kvorum_client::{BeforeImage, Change, ChangeEvent, Changes, Delivery, Row};
use kvorum_sinks::Envelope;

pub struct Printer {
    pub format: OutputFormat,
    /// Whether keys and values are printed in hexadecimal.
    pub hex: bool,
    /// Whether progress events are printed.
    pub progress: bool,
    /// An envelope that replaces `format`, and the name of the events' source.
    pub envelope: Option<(Envelope, String)>,
}

/// The tokens that are printed in the first column of an event's lines. When a line has been handled, pass
/// its token to `kvorum consumer ack`. An event is acknowledged only by the token of its last line.
pub struct AckTokens {
    /// Acknowledges all events before this one. All lines of the event except the last have this token.
    pub before: AckToken,
    /// Acknowledges this event and all events before it. Only the last line of the event has this token.
    pub after: AckToken,
}

impl AckTokens {
    fn for_line(&self, is_last: bool) -> String {
        if is_last {
            self.after.to_string()
        } else {
            self.before.to_string()
        }
    }
}

impl Printer {
    /// Whether the event is printed. Progress events are printed only with `--progress`.
    pub fn prints(&self, event: &ChangeEvent) -> bool {
        self.progress || !matches!(event, ChangeEvent::Progress(_))
    }

    /// Prints an event if [`prints`](Self::prints) returns true for it.
    pub fn print(
        &self,
        out: &mut BufferedOutput,
        delivery: &Delivery,
        tokens: Option<&AckTokens>,
    ) -> io::Result<()> {
        if !self.prints(&delivery.event) {
            return Ok(());
        }

        if let Some((envelope, name)) = &self.envelope {
            let documents = envelope.documents(name, &delivery.event);
            let count = documents.len();
            for (position, document) in documents.into_iter().enumerate() {
                let is_last = position + 1 == count;
                let ack = tokens.map(|tokens| tokens.for_line(is_last));
                out.print(document.with_some("ack", ack))?;
            }
            return Ok(());
        }

        match self.format {
            OutputFormat::Json => {
                let ack = tokens.map(|tokens| tokens.after.to_string());
                let object = self
                    .json(&delivery.event)
                    .with("cursor", delivery.cursor().to_string())
                    .with_some("ack", ack);
                out.print(object)
            }
            OutputFormat::Text => out.print(self.text(&delivery.event, tokens)),
        }
    }

    fn text(&self, event: &ChangeEvent, tokens: Option<&AckTokens>) -> Text {
        let line = |is_last, columns: &[String]| {
            let ack = tokens.map(|tokens| tokens.for_line(is_last));
            Text::columns(ack.iter().chain(columns))
        };
        match event {
            ChangeEvent::Row(Row { key, record }) => {
                let key = output::key(key, self.hex);
                let value = output::line_bytes(&record.value, self.hex);
                line(true, &cells![record.commit_ts, "row", key, value])
            }
            ChangeEvent::Progress(ts) => line(true, &cells![ts, "progress"]),
            ChangeEvent::Changes(Changes { commit_ts, changes }) => {
                let mut text = Text::default();
                for (position, change) in changes.iter().enumerate() {
                    let kind = if change.value.is_some() {
                        "put"
                    } else {
                        "delete"
                    };
                    let key = output::key(&change.key, self.hex);
                    let mut columns = vec![commit_ts.to_string(), kind.to_owned(), key];
                    columns.extend(
                        change
                            .value
                            .iter()
                            .map(|value| output::line_bytes(value, self.hex)),
                    );
                    columns.extend(self.text_before(&change.before));
                    text.push(line(position + 1 == changes.len(), &columns));
                }
                text
            }
        }
    }

    fn text_before(&self, before: &BeforeImage) -> Option<String> {
        let value = match before {
            BeforeImage::NotRequested => return None,
            BeforeImage::Absent => "absent".to_owned(),
            BeforeImage::Value(value) => output::line_bytes(value, self.hex),
            BeforeImage::TooLarge => "(too large)".to_owned(),
        };
        Some(format!("before: {value}"))
    }

    fn json(&self, event: &ChangeEvent) -> Value {
        match event {
            ChangeEvent::Progress(ts) => json!({ "event": "progress", "ts": ts.0 }),
            ChangeEvent::Row(row) => row_object(row, self.hex).with("event", "row"),
            ChangeEvent::Changes(Changes { commit_ts, changes }) => {
                let list: Value = changes
                    .iter()
                    .map(|change| change_object(change, self.hex))
                    .collect();
                json!({ "event": "changes", "commit_ts": commit_ts.0, "changes": list })
            }
        }
    }
}

pub fn row_object(row: &Row, hex: bool) -> Value {
    objects::row(&row.key, &row.record, false, hex)
}

/// Formats a change as a JSON object, without its commit timestamp.
pub fn change_object(change: &Change, hex: bool) -> Value {
    let details = match &change.value {
        Some(value) => fields!(change => create_ts, version)
            .and(objects::lifetime(change.lease, change.expiry))
            .with("change", "put")
            .with_bytes("value", value, hex)
            .with_some("original_ts", change.original_ts.map(|ts| ts.0)),
        None if change.is_expiry() => json!({ "change": "delete", "expired": true }),
        None => json!({ "change": "delete" }),
    };
    let object = objects::key(&change.key, hex).and(details);

    match &change.before {
        BeforeImage::NotRequested => object,
        BeforeImage::Absent => object.with("before", Value::Null),
        BeforeImage::Value(value) => object.with_bytes("before", value, hex),
        BeforeImage::TooLarge => object.with("before_too_large", true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_client::{Cursor, CursorState};
    use kvorum_types::{ClusterId, Timestamp};

    #[test]
    fn only_the_last_line_of_a_transaction_acknowledges_it() {
        let token = |after| AckToken {
            epoch: Some(9),
            cursor: Cursor::new(
                ClusterId(7),
                &[],
                CursorState::Streaming {
                    after: Timestamp(after),
                },
            ),
        };
        let tokens = AckTokens {
            before: token(1),
            after: token(2),
        };
        let change = |key: &'static str| Change {
            key: key.into(),
            value: Some("v".into()),
            create_ts: Timestamp(2),
            version: 1,
            before: BeforeImage::NotRequested,
            lease: 0,
            replaced: None,
            original_ts: None,
            expiry: Default::default(),
        };
        let changes = Changes {
            commit_ts: Timestamp(2),
            changes: vec![change("a"), change("b"), change("c")],
        };
        let printer = Printer {
            format: OutputFormat::Text,
            hex: false,
            progress: false,
            envelope: None,
        };
        let text = printer.text(&ChangeEvent::Changes(changes), Some(&tokens));
        let before = &tokens.before;
        let after = &tokens.after;
        assert_eq!(
            text.lines().join("\n"),
            format!("{before}\t2\tput\ta\tv\n{before}\t2\tput\tb\tv\n{after}\t2\tput\tc\tv")
        );
    }
}
