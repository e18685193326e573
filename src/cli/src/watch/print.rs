//! Formats the events of `kvorum watch`.

use std::io::Write;

use serde_json::{Map, Value, json};

use crate::exit::CliError;
use crate::output::{self, OutputFormat};
use crate::watch::consumer::AckToken;
use kvorum_client::{BeforeImage, Change, ChangeEvent, Changes, Delivery, Row};

pub struct Printer {
    pub format: OutputFormat,
    /// Whether keys and values are printed in hexadecimal.
    pub hex: bool,
    /// Whether progress events are printed.
    pub progress: bool,
}

/// The tokens that are printed in the first column of an event's lines. When a line has been handled, pass
/// its token to `kvorum consumer ack`. An event is acknowledged only by the token of its last line.
pub struct AckTokens {
    /// Acknowledges all events before this one. All lines of the event except the last have this token.
    pub before: AckToken,
    /// Acknowledges this event and all events before it. Only the last line of the event has this token.
    pub after: AckToken,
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
    ) -> Result<(), CliError> {
        if !self.prints(&delivery.event) {
            return Ok(());
        }
        match self.format {
            OutputFormat::Json => {
                let mut object = self.json(&delivery.event);
                object["cursor"] = delivery.cursor().to_string().into();
                if let Some(tokens) = tokens {
                    object["ack"] = tokens.after.to_string().into();
                }
                writeln!(out, "{object}")?;
                Ok(())
            }
            OutputFormat::Text => self.text(out, &delivery.event, tokens),
        }
    }

    fn text(
        &self,
        out: &mut impl Write,
        event: &ChangeEvent,
        tokens: Option<&AckTokens>,
    ) -> Result<(), CliError> {
        let bytes = |bytes: &[u8]| output::line_bytes(bytes, self.hex);
        let first_column = |is_last: bool| match tokens {
            None => String::new(),
            Some(tokens) if is_last => format!("{}\t", tokens.after),
            Some(tokens) => format!("{}\t", tokens.before),
        };
        match event {
            ChangeEvent::Row(row) => {
                let (ack, ts) = (first_column(true), row.record.commit_ts);
                writeln!(out, "{ack}{ts}\trow\t{}\t{}", bytes(&row.key), bytes(&row.record.value))?;
            }
            ChangeEvent::Progress(ts) => writeln!(out, "{}{ts}\tprogress", first_column(true))?,
            ChangeEvent::Changes(changes) => {
                for (position, change) in changes.changes.iter().enumerate() {
                    let ack = first_column(position + 1 == changes.changes.len());
                    let (ts, key) = (changes.commit_ts, bytes(&change.key));
                    let before = self.text_before(&change.before);
                    match &change.value {
                        Some(value) => writeln!(out, "{ack}{ts}\tput\t{key}\t{}{before}", bytes(value))?,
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
            BeforeImage::Value(value) => format!("\tbefore: {}", output::line_bytes(value, self.hex)),
            BeforeImage::TooLarge => "\tbefore: (too large)".to_owned(),
        }
    }

    fn json(&self, event: &ChangeEvent) -> Value {
        match event {
            ChangeEvent::Progress(ts) => json!({ "event": "progress", "ts": ts.0 }),
            ChangeEvent::Row(row) => {
                let mut object = row_object(row, self.hex);
                object.insert("event".to_owned(), "row".into());
                object.into()
            }
            ChangeEvent::Changes(changes) => self.json_changes(changes),
        }
    }

    fn json_changes(&self, changes: &Changes) -> Value {
        let list: Vec<Value> =
            changes.changes.iter().map(|change| change_object(change, self.hex).into()).collect();
        json!({ "event": "changes", "commit_ts": changes.commit_ts.0, "changes": list })
    }
}

pub fn row_object(row: &Row, hex: bool) -> Map<String, Value> {
    let mut object = Map::new();
    output::put_bytes(&mut object, "key", &row.key, hex);
    output::put_record(&mut object, &row.record, hex);
    object
}

/// Formats a change as a JSON object, without its commit timestamp.
pub fn change_object(change: &Change, hex: bool) -> Map<String, Value> {
    let mut object = Map::new();
    output::put_bytes(&mut object, "key", &change.key, hex);
    match &change.value {
        Some(value) => {
            object.insert("change".to_owned(), "put".into());
            output::put_bytes(&mut object, "value", value, hex);
            object.insert("create_ts".to_owned(), change.create_ts.0.into());
            object.insert("version".to_owned(), change.version.into());
            object.extend(change.original_ts.map(|ts| ("original_ts".to_owned(), ts.0.into())));
        }
        None => {
            object.insert("change".to_owned(), "delete".into());
        }
    }
    match &change.before {
        BeforeImage::NotRequested => {}
        BeforeImage::Absent => {
            object.insert("before".to_owned(), Value::Null);
        }
        BeforeImage::Value(value) => output::put_bytes(&mut object, "before", value, hex),
        BeforeImage::TooLarge => {
            object.insert("before_too_large".to_owned(), true.into());
        }
    }
    object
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
            cursor: Cursor::new(ClusterId(7), &[], CursorState::Streaming { after: Timestamp(after) }),
        };
        let tokens = AckTokens { before: token(1), after: token(2) };
        let change = |key: &'static str| Change {
            key: key.into(),
            value: Some("v".into()),
            create_ts: Timestamp(2),
            version: 1,
            before: BeforeImage::NotRequested,
            lease: 0,
            replaced: None,
            original_ts: None,
        };
        let changes =
            Changes { commit_ts: Timestamp(2), changes: vec![change("a"), change("b"), change("c")] };
        let printer = Printer { format: OutputFormat::Text, hex: false, progress: false };
        let mut out = Vec::new();
        printer.text(&mut out, &ChangeEvent::Changes(changes), Some(&tokens)).expect("printed");
        let (before, after) = (&tokens.before, &tokens.after);
        assert_eq!(
            String::from_utf8(out).expect("text"),
            format!("{before}\t2\tput\ta\tv\n{before}\t2\tput\tb\tv\n{after}\t2\tput\tc\tv\n")
        );
    }
}
