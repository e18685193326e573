//! The output of `kvorum backup`.

use serde_json::json;

use crate::context::CliContext;
use crate::exit::CliError;
use crate::objects::{ObjectExt, fields};
use crate::output::{self, cells, or_dash};
use kvorum_backup::{BackupEntry, BackupKind, BackupState, CreatedBackup, RestoreReport};
use kvorum_types::Timestamp;

fn time(ts: Timestamp) -> String {
    output::time(ts.unix_ms())
}

pub fn created(
    context: &CliContext,
    CreatedBackup { manifest, was_resumed }: &CreatedBackup,
) -> Result<(), CliError> {
    let (id, rows, size_bytes) = (manifest.id(), manifest.rows(), manifest.size_bytes());
    let text = format!(
        "{} backup {id} at {}: {rows} {}{}, {}",
        if *was_resumed { "finished the interrupted" } else { "created" },
        time(manifest.ts),
        if manifest.kind() == BackupKind::Full { "key" } else { "change" },
        if rows == 1 { "" } else { "s" },
        output::mebibytes(size_bytes)
    );
    context.print(
        text,
        json!({ "id": id, "ts": manifest.ts.0, "rows": rows, "size_bytes": size_bytes, "resumed": was_resumed }),
    )
}

pub fn list(context: &CliContext, entries: &[BackupEntry]) -> Result<(), CliError> {
    let mut table = output::table(&["BACKUP", "FROM", "TO", "ROWS", "SIZE", "STATE"]);
    let mut objects = Vec::new();
    for entry in entries {
        let (state, error) = match &entry.state {
            BackupState::Complete(_) => ("complete", None),
            BackupState::Incomplete(_) => ("incomplete", None),
            BackupState::Unreadable(error) => ("unreadable", Some(&error.message)),
        };
        let manifest = entry.manifest().ok();
        let from = manifest.and_then(|manifest| manifest.previous_ts());
        let (rows, size_bytes) = manifest.map(|manifest| (manifest.rows(), manifest.size_bytes())).unzip();
        let (first, size) = (or_dash(from.map(time)), or_dash(size_bytes.map(output::mebibytes)));
        let described = error.map_or(state.to_owned(), |error| format!("{state}: {error}"));
        table.add_row(cells![entry.id, first, time(entry.ts), or_dash(rows), size, described]);
        objects.push(json!({
            "id": entry.id, "kind": entry.kind.name(), "state": state, "error": error, "after_ts": from.map(|ts| ts.0),
            "ts": entry.ts.0, "time": time(entry.ts), "rows": rows, "size_bytes": size_bytes,
        }));
    }
    context.print(table.trim_fmt(), json!({ "backups": objects }))
}

pub fn restored(context: &CliContext, report: &RestoreReport) -> Result<(), CliError> {
    let mut text = format!("restored the state at {} (timestamp {})", time(report.at), report.at);
    if report.writes == 0 && !report.was_resumed {
        text += "\nthe backup contains no matching keys";
    }
    if !report.indexes.is_empty() {
        text += &format!("\nthese indexes are being built: {}", report.indexes.join(", "));
    }
    if report.may_lack_keys {
        text += "\nwarning: keys may be missing, because an import or the restore of a prefix was unfinished during the \
                 backup. Repeat that import or restore";
    }
    for warning in &report.index_warnings {
        text += &format!("\n{warning}");
    }
    let RestoreReport { collisions, advanced_ms, .. } = report;
    if !collisions.kept_users.is_empty() {
        text += &format!(
            "\nthese users already existed, and were not changed: {}",
            collisions.kept_users.join(", ")
        );
    }
    for (old, new) in &collisions.renamed_roles {
        text +=
            &format!("\nthe role {old} was restored as {new}, because it already existed with other grants");
    }
    if *advanced_ms > 0 {
        let time = output::duration(*advanced_ms);
        text += &format!("\nthe cluster's time was behind the backups, and was moved ahead by {time}");
    }
    let object = fields!(report => backups, writes, indexes, index_warnings, advanced_ms, may_lack_keys)
        .and(fields!(collisions => kept_users, renamed_roles))
        .and(json!({ "ts": report.at.0, "resumed": report.was_resumed }));
    context.print(text, object)
}

pub fn pruned(context: &CliContext, ids: &[String], dry_run: bool) -> Result<(), CliError> {
    let lines: Vec<String> =
        ids.iter().map(|id| format!("{} {id}", if dry_run { "would delete" } else { "deleted" })).collect();
    let text = if ids.is_empty() { "all backups are still needed".to_owned() } else { lines.join("\n") };
    context.print(text, json!({ "deleted": ids, "dry_run": dry_run }))
}
