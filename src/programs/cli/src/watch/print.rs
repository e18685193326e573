//! Formats the events of `kvorum watch`.

use std::io;

use serde_json::{Value, json};

use crate::watch::consumer::AckToken;
use kvorum_client::{BeforeImage, Change, ChangeEvent, Changes, Delivery, Row, TransactionPart};
use kvorum_command::objects::{self, ObjectExt, fields};
use kvorum_command::output::{self, BufferedOutput, OutputFormat, Text, cells};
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
            return print_documents(out, envelope.documents(name, &delivery.event), tokens, true);
        }
        match self.format {
            OutputFormat::Json => out.print(self.json_line(delivery, tokens)),
            OutputFormat::Text => out.print(self.text(&delivery.event, tokens)),
        }
    }

    /// Prints a part of a transaction that `delivery` has omitted. All parts together have the same output as
    /// [`print`](Self::print) has for a whole transaction.
    pub fn print_part(
        &self,
        out: &mut BufferedOutput,
        delivery: &Delivery,
        part: &TransactionPart,
        tokens: Option<&AckTokens>,
    ) -> io::Result<()> {
        if let Some((envelope, name)) = &self.envelope {
            let documents =
                envelope.documents_of_part(name, &part.changes, part.first_index, part.is_last);
            return print_documents(out, documents, tokens, part.is_last);
        }
        if self.format == OutputFormat::Text {
            return out.print(self.changes_text(&part.changes, tokens, part.is_last));
        }

        // The line of an omitted transaction has one list, which is empty. The changes are printed between its brackets.
        let line = self.json_line(delivery, tokens).to_string();
        let (head, tail) = line.split_once("[]").expect("the line has an empty list");
        for (change, index) in part.changes.changes.iter().zip(part.first_index..) {
            let object = change_object(change, self.hex);
            match index {
                0 => out.print_fragment(format_args!("{head}[{object}"))?,
                _ => out.print_fragment(format_args!(",{object}"))?,
            }
        }
        if part.is_last {
            out.print(format_args!("]{tail}"))?;
        }
        Ok(())
    }

    fn json_line(&self, delivery: &Delivery, tokens: Option<&AckTokens>) -> Value {
        self.json(&delivery.event)
            .with("cursor", delivery.cursor().to_string())
            .with_some("ack", tokens.map(|tokens| tokens.after.to_string()))
    }

    fn text(&self, event: &ChangeEvent, tokens: Option<&AckTokens>) -> Text {
        match event {
            ChangeEvent::Row(Row { key, record }) => {
                let key = output::key(key, self.hex);
                let value = output::line_bytes(&record.value, self.hex);
                text_line(tokens, true, &cells![record.commit_ts, "row", key, value])
            }
            ChangeEvent::Progress(ts) => text_line(tokens, true, &cells![ts, "progress"]),
            ChangeEvent::Changes(changes) => self.changes_text(changes, tokens, true),
        }
    }

    fn changes_text(
        &self,
        Changes { commit_ts, changes }: &Changes,
        tokens: Option<&AckTokens>,
        ends_event: bool,
    ) -> Text {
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
            let is_last = ends_event && position + 1 == changes.len();
            text.push(text_line(tokens, is_last, &columns));
        }
        text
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

fn text_line(tokens: Option<&AckTokens>, is_last: bool, columns: &[String]) -> Text {
    let ack = tokens.map(|tokens| tokens.for_line(is_last));
    Text::columns(ack.iter().chain(columns))
}

fn print_documents(
    out: &mut BufferedOutput,
    documents: Vec<Value>,
    tokens: Option<&AckTokens>,
    ends_event: bool,
) -> io::Result<()> {
    let count = documents.len();
    for (position, document) in documents.into_iter().enumerate() {
        let is_last = ends_event && position + 1 == count;
        let ack = tokens.map(|tokens| tokens.for_line(is_last));
        out.print(document.with_some("ack", ack))?;
    }
    Ok(())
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
