//! The output of `kvorum backup`.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::context::CliContext;
use crate::exit::CliError;
use crate::output::{self, OutputFormat, print_line};
use kvorum_backup::{BackupEntry, BackupKind, BackupProblem, BackupState, CreatedBackup, RestoreReport};
use kvorum_types::Timestamp;

fn time(ts: Timestamp) -> String {
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(ts.unix_ms())).to_string()
}

fn print(context: &CliContext, text: String, object: Value) -> Result<(), CliError> {
    print_line(match context.output {
        OutputFormat::Text => text,
        OutputFormat::Json => object.to_string(),
    })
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
    print(
        context,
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
        let cells = [
            from.map(time),
            Some(time(entry.ts)),
            rows.map(|rows| rows.to_string()),
            size_bytes.map(output::mebibytes),
        ];
        let described = error.map_or(state.to_owned(), |error| format!("{state}: {error}"));
        table.add_row(
            [entry.id.clone()]
                .into_iter()
                .chain(cells.map(|cell| cell.unwrap_or("-".into())))
                .chain([described]),
        );
        objects.push(json!({
            "id": entry.id, "kind": entry.kind.name(), "state": state, "error": error, "after_ts": from.map(|ts| ts.0),
            "ts": entry.ts.0, "time": time(entry.ts), "rows": rows, "size_bytes": size_bytes,
        }));
    }
    print(context, table.trim_fmt(), json!({ "backups": objects }))
}

pub fn verified(context: &CliContext, backups: usize, problems: &[BackupProblem]) -> Result<(), CliError> {
    let lines: Vec<String> =
        problems.iter().map(|problem| format!("{}: {}", problem.backup, problem.error)).collect();
    let text = if lines.is_empty() {
        format!("all backups are complete and intact ({backups} checked)")
    } else {
        lines.join("\n")
    };
    let problems: Vec<Value> =
        problems.iter().map(|one| json!({ "backup": one.backup, "error": one.error.message })).collect();
    print(context, text, json!({ "backups": backups, "problems": problems }))
}

pub fn restored(context: &CliContext, report: &RestoreReport) -> Result<(), CliError> {
    let mut text = format!("restored the state at {} (timestamp {})", time(report.at), report.at);
    if report.writes == 0 && !report.was_resumed {
        text += "\nthe backup contains no matching keys";
    }
    if !report.indexes.is_empty() {
        text += &format!("\nthese indexes are being built: {}", report.indexes.join(", "));
    }
    let RestoreReport {
        at,
        backups,
        writes,
        was_resumed,
        indexes,
        collisions,
        advanced_ms,
        has_new_versions,
    } = report;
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
        let time = humantime::format_duration(Duration::from_millis(*advanced_ms));
        text += &format!("\nthe cluster's time was behind the backups, and was moved ahead by {time}");
    }
    if *has_new_versions {
        text += "\nthis backup lacks the revisions of keys, so locks and elections have lost their order: restart \
                 their clients";
    }
    let object = json!({
        "ts": at.0, "backups": backups, "writes": writes, "resumed": was_resumed, "indexes": indexes,
        "kept_users": collisions.kept_users, "renamed_roles": collisions.renamed_roles, "advanced_ms": advanced_ms,
        "new_versions": has_new_versions,
    });
    print(context, text, object)
}

pub fn abandoned(context: &CliContext, backup: &str, deleted: &str) -> Result<(), CliError> {
    print(
        context,
        format!("abandoned the restore of backup {backup}, and deleted {deleted}"),
        json!({ "abandoned": backup }),
    )
}

pub fn pruned(context: &CliContext, ids: &[String], dry_run: bool) -> Result<(), CliError> {
    let lines: Vec<String> =
        ids.iter().map(|id| format!("{} {id}", if dry_run { "would delete" } else { "deleted" })).collect();
    let text = if ids.is_empty() { "all backups are still needed".to_owned() } else { lines.join("\n") };
    print(context, text, json!({ "deleted": ids, "dry_run": dry_run }))
}
