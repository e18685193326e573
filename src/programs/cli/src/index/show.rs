//! Formats indexes as text and as JSON.

use itertools::Itertools;
use serde_json::{Value, json};

use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, Text, cells, or_dash};
use kvorum_protocol::v1::{
    DeadLetter, IndexProgress, IndexRecord, IndexSpec, IndexStatus, IndexVersion,
};

pub(super) fn record(record: &IndexRecord) -> Value {
    let version = |version: &IndexVersion| {
        version
            .spec
            .as_ref()
            .map_or(json!({}), spec)
            .with("version", version.number)
    };
    fields!(record => name, id, created_ts, swap_when_built, is_built, deleting_versions, dropped, restart_reason)
        .with("active", record.active.as_ref().map(version))
        .with("building", record.building.as_ref().map(version))
}

fn spec(spec: &IndexSpec) -> Value {
    fields!(spec => kind, on, measure, covering, stemming, filter, missing, on_error).with_key(
        "prefix",
        &spec.prefix,
        false,
    )
}

pub(super) fn progress(progress: &IndexProgress) -> Value {
    let first = progress
        .first_dead_letter
        .as_ref()
        .map(|letter| dead_letter_json(letter, false));
    let object = fields!(progress => version, watermark, scanned_rows, changed_rows, dead_letters)
        .and(fields!(progress => lag_ms, lag_entries, failing, shards))
        .with("state", state(progress))
        .with("first_dead_letter", first);
    if progress.state != "halted" {
        return object;
    }
    object
        .and(fields!(progress => halted_ts, halted_reason))
        .with_key("halted_key", &progress.halted_key, false)
}

pub(super) fn status_json(status: &IndexStatus) -> Value {
    let object = status.record.as_ref().map(record).unwrap_or_default();
    object.with(
        "progress",
        status.progress.iter().map(progress).collect_vec(),
    )
}

pub(super) fn dead_letter_json(letter: &DeadLetter, hex: bool) -> Value {
    fields!(letter => commit_ts, reason).with_key("key", &letter.key, hex)
}

/// Returns a warning about the rows that are missing from an index because they can't be indexed. The warning
/// contains their number, the first of these rows, and what to do.
pub(crate) fn dead_letters_text(name: &str, count: u64, first: Option<&DeadLetter>) -> String {
    let rows = if count == 1 {
        "1 row is".to_owned()
    } else {
        format!("{count} rows are")
    };
    let first = match first {
        Some(letter) => {
            let which = if count == 1 { "" } else { "the first is " };
            let key = kvorum_types::quoted_key(&letter.key);
            format!(": {which}{key}: {}", letter.reason)
        }
        None => String::new(),
    };
    format!(
        "{rows} missing from index {name}{first}. To list and correct them, run `kvorum index dead-letters \
         {name}`"
    )
}

fn state(progress: &IndexProgress) -> &str {
    match &*progress.state {
        "" => "waiting",
        state => state,
    }
}

/// Formats the progress of a version in one line, followed by lines for problems.
pub(super) fn line(name: &str, progress: &IndexProgress) -> Text {
    let mut line = format!("version {}: {}", progress.version, state(progress));
    match progress.watermark {
        0 => line.push_str(&format!(", {} rows read", progress.scanned_rows)),
        watermark => {
            line.push_str(&format!(", up to {watermark}"));
            if let Some(ms) = progress.lag_ms {
                line.push_str(&format!(", lag {:.1} s", ms as f64 / 1000.0));
            }
            if let Some(entries) = progress.lag_entries {
                line.push_str(&format!(" ({entries} changes)"));
            }
        }
    }
    let mut text = Text::from(line);
    if progress.dead_letters > 0 {
        let first = progress.first_dead_letter.as_ref();
        text.push(format!(
            "  {}",
            dead_letters_text(name, progress.dead_letters, first)
        ));
    }
    if progress.state == "halted" {
        text.push(halted_text(name, progress));
    }
    if !progress.failing.is_empty() {
        text.push(format!("  not making progress: {}", progress.failing));
    }
    text
}

/// Explains why a version has halted. If a row is the cause, also says how to continue.
fn halted_text(name: &str, progress: &IndexProgress) -> Text {
    if progress.halted_key.is_empty() {
        return format!("  {}", progress.halted_reason).into();
    }

    // A watermark of 0 means that the version is still being built. Until it is built, `index rebuild` is rejected.
    let skip_all = if progress.watermark == 0 {
        format!(
            "cancel this version with `kvorum index cancel {name}`, or drop the index if it has no other \
             version, and build it again with `--on-error dead-letter`"
        )
    } else {
        format!("run `kvorum index rebuild {name} --on-error dead-letter`")
    };
    let key = kvorum_types::quoted_key(&progress.halted_key);
    Text::from_iter([
        format!("  halted at the row {key}: {}", progress.halted_reason),
        format!(
            "  To skip this row, run `kvorum index resume {name} --skip-row`. To skip all such rows, {skip_all}"
        ),
    ])
}

pub(super) fn status(status: &IndexStatus) -> Text {
    let Some(record) = &status.record else {
        return Text::default();
    };
    let mut lines = Text::from(format!(
        "index {}, created at {}",
        record.name, record.created_ts
    ));
    let new_state = if record.is_built {
        "ready, waiting for `index swap`"
    } else {
        "building"
    };
    for (state, version) in [("active", &record.active), (new_state, &record.building)] {
        let Some(IndexVersion {
            number,
            spec: Some(spec),
        }) = version
        else {
            continue;
        };
        lines.push(format!("version {number} ({state}): {}", definition(spec)));
    }
    for progress in &status.progress {
        lines.push(line(&record.name, progress));
    }
    for progress in &status.progress {
        if progress.shards.len() > 1 {
            let shards = progress.shards.iter().join(", ");
            lines.push(format!(
                "version {} is stored in shards {shards}",
                progress.version
            ));
        }
    }

    if !record.restart_reason.is_empty() {
        lines.push(format!("rebuilt automatically: {}", record.restart_reason));
    }
    if record.dropped {
        lines.push("dropped; its data is being deleted");
    }
    lines
}

fn definition(spec: &IndexSpec) -> String {
    let mut text = format!("{} on {}", spec.kind, spec.on.join(", "));
    if !spec.prefix.is_empty() {
        text.push_str(&format!(
            ", prefix {}",
            kvorum_types::quoted_key(&spec.prefix)
        ));
    }
    if !spec.filter.is_empty() {
        text.push_str(&format!(", where {}", spec.filter));
    }
    if !spec.measure.is_empty() {
        text.push_str(&format!(", measure {}", spec.measure));
    }
    if !spec.stemming.is_empty() {
        text.push_str(&format!(", stemming {}", spec.stemming));
    }
    if !spec.covering.is_empty() {
        text.push_str(&format!(", covering {}", spec.covering.join(", ")));
    }
    text
}

pub(super) fn table(indexes: &[IndexRecord], states: &[&str]) -> Text {
    let mut table = output::table(&["INDEX", "VERSION", "STATE", "DEFINITION"]);
    for (record, state) in indexes.iter().zip(states) {
        let version = record.active.as_ref().or(record.building.as_ref());
        let definition = version
            .and_then(|version| version.spec.as_ref())
            .map(definition)
            .unwrap_or_default();
        table.add_row(cells![
            record.name,
            or_dash(version.map(|version| version.number)),
            state,
            definition
        ]);
    }
    table.into()
}
