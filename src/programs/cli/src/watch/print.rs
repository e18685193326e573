//! Formats the events of `kvorum watch`.

use std::io::{self, Write};

use serde_json::{Value, json};

use crate::objects::{self, ObjectExt, fields};
use crate::output::{self, OutputFormat};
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
        out: &mut impl Write,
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
                writeln!(out, "{}", document.with_some("ack", ack))?;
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
                writeln!(out, "{object}")
            }
            OutputFormat::Text => self.text(out, &delivery.event, tokens),
        }
    }

    fn text(
        &self,
        out: &mut impl Write,
        event: &ChangeEvent,
        tokens: Option<&AckTokens>,
    ) -> io::Result<()> {
        let bytes = |bytes: &[u8]| output::line_bytes(bytes, self.hex);
        let first_column = |is_last| match tokens {
            Some(tokens) => tokens.for_line(is_last) + "\t",
            None => String::new(),
        };

        match event {
            ChangeEvent::Row(row) => {
                let line = output::row_line(&row.key, &row.record, false, self.hex);
                writeln!(
                    out,
                    "{}{}\trow\t{line}",
                    first_column(true),
                    row.record.commit_ts
                )?;
            }
            ChangeEvent::Progress(ts) => writeln!(out, "{}{ts}\tprogress", first_column(true))?,
            ChangeEvent::Changes(changes) => {
                for (position, change) in changes.changes.iter().enumerate() {
                    let ack = first_column(position + 1 == changes.changes.len());
                    let ts = changes.commit_ts;
                    let key = output::key(&change.key, self.hex);
                    let before = self.text_before(&change.before);
                    match &change.value {
                        Some(value) => {
                            writeln!(out, "{ack}{ts}\tput\t{key}\t{}{before}", bytes(value))?
                        }
                        None => writeln!(out, "{ack}{ts}\tdelete\t{key}{before}")?,
                    }
                }
            }
        }
        Ok(())
    }

    fn text_before(&self, before: &BeforeImage) -> String {
        match before {
            BeforeImage::NotRequested => String::new(),
            BeforeImage::Absent => "\tbefore: absent".to_owned(),
            BeforeImage::Value(value) => {
                format!("\tbefore: {}", output::line_bytes(value, self.hex))
            }
            BeforeImage::TooLarge => "\tbefore: (too large)".to_owned(),
        }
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
        let mut out = Vec::new();
        printer
            .text(&mut out, &ChangeEvent::Changes(changes), Some(&tokens))
            .expect("printed");
        let before = &tokens.before;
        let after = &tokens.after;
        assert_eq!(
            String::from_utf8(out).expect("text"),
            format!("{before}\t2\tput\ta\tv\n{before}\t2\tput\tb\tv\n{after}\t2\tput\tc\tv\n")
        );
    }
}
