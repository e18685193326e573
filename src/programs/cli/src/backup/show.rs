//! The output of `kvorum backup`.

use std::time::Instant;

use indicatif::{HumanDuration, ProgressBar};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::tuning::PROGRESS_LINE_INTERVAL;
use kvorum_backup_tool::{
    BackupEntry, BackupKind, BackupProblem, BackupState, CreatedBackup, Manifest, PruneReport,
    RestoreOptions, RestoreReport, UNKNOWN_CONSUMERS,
};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, Text, cells, or_dash};
use kvorum_command::progress::{self, Unit};
use kvorum_types::Timestamp;

/// Returns a function that shows one progress bar for each phase. Dropping it clears the last bar.
pub fn progress_bars() -> impl Fn(&'static str, u64, Option<u64>) {
    let current = Mutex::new(None::<ProgressBar>);
    let last_line = Mutex::new(Instant::now());
    move |phase, done_bytes, total_bytes| {
        let mut current = current.lock();

        // Start a new bar for a new phase, or if the work has started again.
        current.take_if(|bar| bar.message() != phase || bar.position() > done_bytes);
        let bar = current.get_or_insert_with(|| {
            let bar = progress::bar(total_bytes, Unit::Bytes).with_position(done_bytes);
            progress::set_message(&bar, phase);
            // The work before an interruption must not count for the rate.
            bar.tick();
            bar.reset_eta();
            bar
        });
        bar.set_position(done_bytes);

        let Some(total_bytes) = total_bytes else {
            return;
        };
        bar.set_length(total_bytes);

        // Without a terminal, print a line from time to time.
        let mut last_line = last_line.lock();
        if bar.is_hidden() && last_line.elapsed().min(bar.elapsed()) >= PROGRESS_LINE_INTERVAL {
            *last_line = Instant::now();
            let [done, total] = [done_bytes, total_bytes].map(output::mebibytes);
            output::note(format!(
                "{phase}: {done} of about {total}, {} left",
                HumanDuration(bar.eta())
            ));
        }
    }
}

/// Returns a line for each time that can't be restored.
pub fn gap_lines(entries: &[BackupEntry]) -> Text {
    let mut lines = Text::default();
    for gap in kvorum_backup_tool::gaps(entries) {
        let (after, before) = (time(gap.after), time(gap.before));
        let period = if after == before {
            format!(
                "less than a millisecond at {after}, between the timestamps {} and {},",
                gap.after, gap.before
            )
        } else {
            format!("the time between {after} and {before}")
        };
        lines.push(format!("gap: {period} can't be restored"));
    }
    lines
}

pub fn gap_objects(entries: &[BackupEntry]) -> Value {
    let gaps = kvorum_backup_tool::gaps(entries).into_iter();
    gaps.map(|gap| json!({ "after_ts": gap.after.0, "before_ts": gap.before.0 }))
        .collect()
}

fn time(ts: Timestamp) -> String {
    output::time(ts.unix_ms())
}

pub fn created(context: &CliContext, created: &CreatedBackup) -> Result<(), CliError> {
    const FINISHED: &str = "finished the interrupted";
    let CreatedBackup {
        manifest,
        was_resumed,
        finished,
    } = created;
    let mut text = Text::from_iter(
        finished
            .iter()
            .map(|earlier| backup_line(FINISHED, earlier)),
    );
    if *was_resumed && finished.is_none() {
        text.push(backup_line(FINISHED, manifest));
    } else {
        text.push(backup_line("created", manifest));
    }
    let object = json!({
        "id": manifest.id(), "ts": manifest.ts.0, "rows": manifest.rows(), "size_bytes": manifest.size_bytes(),
        "resumed": was_resumed, "finished": finished.as_ref().map(Manifest::id),
    });
    context.print(text, object)
}

fn backup_line(verb: &str, manifest: &Manifest) -> String {
    let noun = if manifest.kind() == BackupKind::Full {
        "key"
    } else {
        "change"
    };
    let rows = manifest.rows();
    let plural = if rows == 1 { "" } else { "s" };
    let size = output::mebibytes(manifest.size_bytes());
    format!(
        "{verb} backup {} at {}: {rows} {noun}{plural}, {size}",
        manifest.id(),
        time(manifest.ts)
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
            BackupState::Archived(_) => ("archived", None),
        };
        let manifest = entry.manifest().ok();
        let from = manifest.and_then(|manifest| manifest.previous_ts());
        let rows = manifest.map(|manifest| manifest.rows());
        let size_bytes = manifest.map(|manifest| manifest.size_bytes());

        let first = or_dash(from.map(time));
        let size = or_dash(size_bytes.map(output::mebibytes));
        let state_text = match error {
            Some(error) => format!("{state}: {error}"),
            None => state.to_owned(),
        };
        table.add_row(cells![
            entry.id,
            first,
            time(entry.ts),
            or_dash(rows),
            size,
            state_text
        ]);
        objects.push(json!({
            "id": entry.id, "kind": entry.kind.name(), "state": state, "error": error, "after_ts": from.map(|ts| ts.0),
            "ts": entry.ts.0, "time": time(entry.ts), "rows": rows, "size_bytes": size_bytes,
        }));
    }
    context.print(
        table.trim_fmt().and(gap_lines(entries)),
        json!({ "backups": objects, "gaps": gap_objects(entries) }),
    )
}

pub fn restored(
    context: &CliContext,
    options: &RestoreOptions,
    report: &RestoreReport,
) -> Result<(), CliError> {
    let (verb, was, were) = if options.dry_run {
        ("would restore", "would be", "would not be")
    } else {
        ("restored", "was", "were not")
    };
    let mut text = Text::from(format!(
        "{verb} the state at {} (timestamp {})",
        time(report.at),
        report.at
    ));
    let destination = options.as_prefix.as_ref().or(options.prefix.as_ref());
    if let Some(size) = report.size {
        let place = match destination {
            Some(prefix) if context.hex => {
                format!("under the prefix {}", hex::encode(&prefix.bytes))
            }
            Some(prefix) => format!(
                "under the prefix {}",
                kvorum_types::quoted_key(&prefix.bytes)
            ),
            None => "in the whole cluster".to_owned(),
        };
        let plural = if size.keys == 1 { "" } else { "s" };
        text.push(format!(
            "{} key{plural}, {} bytes, {place}",
            size.keys, size.size_bytes
        ));
        if options.as_prefix.is_some() && size.leased_keys > 0 {
            let result = if options.without_expiry {
                "never expire"
            } else {
                "expire one time to live after the restored time"
            };
            text.push(format!(
                "keys that lose their lease, and {result}: {}",
                size.leased_keys
            ));
        }
    }
    if let Some(count @ 1..) = report.expired_keys {
        text.push(format!(
            "keys that {were} restored, because they have expired since that time: {count}. To get permanent copies, \
             use --as-prefix with --without-expiry"
        ));
    }
    if let Some(backup) = &report.replaced_backup {
        text.push(format!(
            "the interrupted restore of backup {backup} is outdated, so its data {was} replaced"
        ));
    }
    if !report.offline_indexes.is_empty() {
        text.push(format!(
            "these indexes would refuse all queries during the restore, and then include its keys: {}",
            report.offline_indexes.join(", ")
        ));
    }
    if options.dry_run && !report.partly_checked_indexes.is_empty() {
        text.push(format!(
            "these unique indexes may still reject keys, because there are too many values to check: {}",
            report.partly_checked_indexes.join(", ")
        ));
    }
    if !report.indexes.is_empty() {
        text.push(format!(
            "these indexes are being built: {}",
            report.indexes.join(", ")
        ));
    }
    if report.may_lack_keys {
        text.push("keys are missing if an import or the restore of a prefix was unfinished at that time: repeat it");
    }
    if report.has_inferred_definitions {
        text.push("backups of version 1 lack the definitions that were both created and deleted between two backups");
    }
    if !report.consumers.is_empty() {
        text.push(format!(
            "these consumers may have missed changes, and must start again with `--restart --since scan`: {}",
            report.consumers.join(", ")
        ));
    }
    if report.refuses_missing_consumers {
        text.push(format!(
            "the backup doesn't record its consumers, so each consumer must start with `--since scan` or `--restart`, \
             until you run `kvorum consumer drop {UNKNOWN_CONSUMERS}`"
        ));
    } else if report.has_unknown_consumers {
        text.push(
            "the backup doesn't record its consumers. Start those of the restored keys with `--since scan`, or they will \
             skip their backlog",
        );
    }
    for warning in &report.index_warnings {
        text.push(warning);
    }

    let RestoreReport {
        collisions,
        revoked,
        advanced_ms,
        ..
    } = report;
    if !collisions.kept_users.is_empty() {
        text.push(format!(
            "these users {were} restored, because the cluster already has them or has dropped them: {}",
            collisions.kept_users.join(", ")
        ));
    }
    for (names, what) in [
        (
            &revoked.dropped_users,
            format!("these users {were} restored, because they were dropped later"),
        ),
        (
            &revoked.users_without_password,
            format!(
                "the passwords of these users {were} restored, because they were changed later"
            ),
        ),
        (
            &revoked.restricted_users,
            "these users lack the roles, certificates or quotas that they lost later".to_owned(),
        ),
        (
            &revoked.restricted_roles,
            "these roles were dropped later, or lack the grants that they lost later".to_owned(),
        ),
    ] {
        if !names.is_empty() {
            text.push(format!("{what}: {}", itertools::join(names, ", ")));
        }
    }
    if !report.unreadable_backups.is_empty() {
        text.push(format!(
            "check the users, because these later backups can't be read, and may have revoked their access: {}",
            report.unreadable_backups.join(", ")
        ));
    }
    for (old, new) in &collisions.renamed_roles {
        text.push(format!(
            "the role {old} {was} restored as {new}, because it already existed with other grants"
        ));
    }
    if *advanced_ms > 0 {
        let time = output::duration(*advanced_ms);
        text.push(format!(
            "the cluster's time was behind the backups, and {was} moved ahead by {time}"
        ));
    }
    if options.dry_run {
        text.push("the backup is intact, and nothing was written");
    }

    let mut object =
        fields!(report => backups, writes, indexes, index_warnings, advanced_ms, may_lack_keys, has_inferred_definitions)
            .and(fields!(report => consumers, has_unknown_consumers, unreadable_backups))
            .and(fields!(revoked => dropped_users, users_without_password, restricted_users, restricted_roles))
            .and(fields!(collisions => kept_users, renamed_roles))
            .and(fields!(report => offline_indexes, partly_checked_indexes, replaced_backup, expired_keys))
            .and(json!({ "ts": report.at.0, "time": time(report.at), "resumed": report.was_resumed, "dry_run": options.dry_run }));
    if let Some(size) = report.size {
        object = object.and(fields!(size => keys, size_bytes, leased_keys));
    }
    if let Some(prefix) = destination {
        object = object.with_key("destination", &prefix.bytes, context.hex);
    }
    context.print(text, object)
}

/// Names the first and the last of a list of backups, which can have thousands.
pub fn some_of(ids: &[String]) -> Option<String> {
    match ids {
        [] => None,
        [only] => Some(only.clone()),
        [first, .., last] => Some(format!("{} backups from {first} to {last}", ids.len())),
    }
}

pub fn pruned(context: &CliContext, report: &PruneReport, dry_run: bool) -> Result<Exit, CliError> {
    let verb = if dry_run { "would delete" } else { "deleted" };
    let mut lines = Vec::from_iter(report.deleted.iter().map(|id| format!("{verb} {id}")));
    for BackupProblem { backup, error } in &report.unreadable {
        lines.push(format!(
            "kept {backup}, which can't be restored: {error}. If it is damaged, create a full backup, and delete its directory"
        ));
    }
    for BackupProblem { backup, error } in &report.refused {
        lines.push(format!(
            "kept {backup}, and the backups that it needs: {error}"
        ));
    }
    if let Some(archived) = some_of(&report.archived) {
        lines.push(format!(
            "kept the archived backups, which only a lifecycle rule of the storage can delete: {archived}"
        ));
    }
    if lines.is_empty() {
        lines.push("all backups are still needed".to_owned());
    }

    let objects = |problems: &[BackupProblem]| -> Value {
        let object =
            |one: &BackupProblem| json!({ "backup": one.backup, "error": one.error.message });
        problems.iter().map(object).collect()
    };
    let json = json!({
        "deleted": report.deleted, "unreadable": objects(&report.unreadable), "refused": objects(&report.refused),
        "archived": report.archived, "dry_run": dry_run,
    });
    let is_success = report.unreadable.is_empty() && report.refused.is_empty();
    context.answer(is_success, Text::from_iter(lines), json)
}
