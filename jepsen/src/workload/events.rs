//! Conversion of changelog events to the form recorded in histories.

use kvorum::Error;
use kvorum::client::{BeforeImage, Change, ChangeEvent};

use super::Workload;
use super::outcome::text;
use crate::history::{RecordedChange, RecordedEvent};

/// Converts a changelog event.
///
/// # Errors
///
/// Returns a `Corrupt` error if the event contains a value that no client wrote.
pub fn recorded_event(
    workload: &dyn Workload,
    event: &ChangeEvent,
) -> Result<RecordedEvent, Error> {
    Ok(match event {
        ChangeEvent::Row(row) => RecordedEvent::Row {
            key: text(&row.key),
            value: workload.parse_value(&row.record.value)?,
        },
        ChangeEvent::Changes(changes) => RecordedEvent::Changes {
            at: changes.commit_ts.0,
            changes: changes
                .changes
                .iter()
                .map(|change| recorded_change(workload, change))
                .collect::<Result<_, _>>()?,
        },
        ChangeEvent::Progress(at) => RecordedEvent::Progress { at: at.0 },
    })
}

fn recorded_change(workload: &dyn Workload, change: &Change) -> Result<RecordedChange, Error> {
    let before = match &change.before {
        // `TooLarge` does not occur, because clients write only small values.
        BeforeImage::NotRequested | BeforeImage::TooLarge => None,
        BeforeImage::Absent => Some(None),
        BeforeImage::Value(value) => Some(Some(workload.parse_value(value)?)),
    };
    let value = change
        .value
        .as_deref()
        .map(|value| workload.parse_value(value))
        .transpose()?;
    Ok(RecordedChange {
        key: text(&change.key),
        value,
        before,
    })
}
