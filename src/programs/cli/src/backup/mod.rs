//! `kvorum backup`: create, verify and restore backups.

mod location;
mod restore;
mod schedule;
mod show;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Subcommand;
use itertools::Itertools;
use serde_json::json;

use crate::backup::location::{LocationArgs, ParallelArgs};
use crate::backup::show::progress_bars;
use crate::cluster::recover;
use kvorum_backup_tool::{
    BackupKind, BackupLocation, BackupOptions, BackupSource, EncryptionKey, VerifyReport,
};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_command::output::Text;
use kvorum_types::{Error, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum backup create /mnt/backups
  kvorum backup create /mnt/backups --incremental
  kvorum backup create /mnt/rescue --data /var/lib/kvorum  read the directory of a stopped node
  kvorum backup list /mnt/backups
  kvorum backup verify /mnt/backups
  kvorum backup restore /mnt/backups                       restore the newest backup into a new cluster
  kvorum backup restore /mnt/backups --prefix order/ --at 2026-12-24T18:00:00Z
  kvorum backup restore /mnt/backups --prefix order/ --as-prefix restored/order/ --dry-run
  kvorum backup restore snapshot.db                        restore a file from `etcdctl snapshot save`
  kvorum backup abandon-restore                            delete the data of an unfinished restore
  kvorum backup create-key backup.key
  kvorum backup schedule s3://bucket/kvorum --key-file backup.key --every 15m --full-every 1d --keep 7d

If `create` or `restore` is interrupted, run the same command again to continue. docs/guides/backups.md describes what \
backups contain, and the settings for object storage.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Back up the whole cluster at one timestamp, while clients continue to write.
    ///
    /// A protected timestamp keeps the data for the backup while it runs, and for a day after an interruption. The next
    /// command then finishes the interrupted backup, and adds the later writes as an incremental backup.
    Create {
        #[command(flatten)]
        location: LocationArgs,
        /// Store only the changes since the previous backup. That backup must be within the changelog retention
        /// period, unless a schedule protects the changes since then. Fails if a file that it needs is missing or damaged.
        #[arg(long)]
        incremental: bool,
        /// The maximum size of each file before compression, in MiB.
        #[arg(long, value_name = "MIB", default_value_t = BackupOptions::DEFAULT_FILE_MIB, value_parser = clap::value_parser!(u16).range(1..=256))]
        file_mib: u16,
        #[command(flatten)]
        ranges: ParallelArgs,
        /// Read the data directory of a stopped node instead of the cluster. Repeat this option for several nodes. The
        /// location must have no other backups.
        #[arg(long, value_name = "DIR", conflicts_with = "incremental")]
        data: Vec<PathBuf>,
        /// With --data: continue even if some keys have no intact replica in these directories.
        #[arg(long, requires = "data")]
        allow_missing: bool,
        /// Continue even if an import or the restore of a prefix is unfinished. Its keys can't be restored to that time.
        #[arg(long)]
        allow_unfinished: bool,
    },
    /// List the backups, and the times that they cover.
    List(LocationArgs),
    /// Read all backups, and name those that are damaged or incomplete. The exit code is 1 if there are any.
    /// Also show the times between the backups that can't be restored.
    Verify(LocationArgs),
    /// Restore a backup into a new cluster, or restore the keys with a prefix.
    ///
    /// Clients can neither read nor write the restored data until it is complete.
    Restore(restore::Args),
    /// Give up an unfinished restore or import, delete its data, and let clients use its keys again.
    AbandonRestore {
        /// The prefix of the restore, if it has one, or its --as-prefix. Only the keys with this prefix are deleted.
        #[arg(long, value_name = "PREFIX")]
        prefix: Option<String>,
        /// Don't ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Delete the backups that are only needed to restore older states.
    ///
    /// First verifies the backups that remain. If one of them is damaged, nothing is deleted. A backup with an unreadable
    /// manifest is never deleted; the exit code is then 1.
    Prune {
        #[command(flatten)]
        location: LocationArgs,
        /// Keep what is needed to restore any state of this period, such as 7d. The newest full backup is always kept.
        #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
        keep: Duration,
        /// Only show what would be deleted.
        #[arg(long)]
        dry_run: bool,
    },
    /// Create and prune backups regularly, until this process is stopped.
    ///
    /// A protected timestamp keeps the changes since the last backup, so every moment since the first one can be restored.
    /// If a file that the next backup would need is missing or damaged, creates a full backup, and reports the gap.
    Schedule(schedule::Args),
    /// Write a new encryption key to a file. Without this file, encrypted backups can't be restored.
    CreateKey {
        /// The file. It must not exist.
        file: PathBuf,
    },
}

/// Parses a timestamp of the cluster, or a time in UTC.
fn timestamp(text: &str) -> Result<Timestamp, String> {
    if let Ok(number) = text.parse() {
        return Ok(Timestamp(number));
    }
    match humantime::parse_rfc3339_weak(text) {
        Ok(time) if timestamp_at(time) == Timestamp::ZERO => Err(format!(
            "no backup covers this time, because timestamps begin after {}: see `kvorum backup list`",
            kvorum_command::output::time(Timestamp::UNIX_OFFSET_MS)
        )),
        Ok(time) => Ok(timestamp_at(time)),
        Err(error) => Err(format!(
            "{error}; give a timestamp from `kvorum timestamp`, or a time in UTC, such as 2026-12-24T18:00:00Z"
        )),
    }
}

fn timestamp_at(time: SystemTime) -> Timestamp {
    let unix_ms = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    let cluster_ms = unix_ms.saturating_sub(Timestamp::UNIX_OFFSET_MS);
    Timestamp::from_ms(cluster_ms.min(Timestamp::MAX.ms()))
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    match command {
        Command::Create {
            location,
            incremental,
            file_mib,
            ranges,
            data,
            allow_missing,
            allow_unfinished,
        } => {
            let kind = if incremental {
                BackupKind::Incremental
            } else {
                BackupKind::Full
            };
            let options = BackupOptions {
                kind,
                at: None,
                file_bytes: usize::from(file_mib) << 20,
                parallelism: ranges.parallel,
                allow_unfinished,
            };
            let created = if data.is_empty() {
                let client = context.client().await?;
                // The argument of `open` says whether to create a missing directory. An incremental backup needs an
                // earlier backup, so its directory must exist.
                let location = location.open(!incremental)?;
                let source = BackupSource::Cluster(&client);
                kvorum_backup_tool::create(source, &location, options, &progress_bars()).await?
            } else {
                let data = recover::read(context, &data)?;
                if !allow_missing {
                    recover::check_complete(&data)?;
                }
                for warning in recover::warnings(&data) {
                    tracing::warn!("{warning}");
                }
                let cluster = data.backup_cluster_id();
                let ts = data.last_write_ts();
                let source = BackupSource::Fixed {
                    cluster,
                    version: data.version,
                    ts,
                    page: &|range| data.backup_page(range),
                };
                kvorum_backup_tool::create(source, &location.open(true)?, options, &progress_bars())
                    .await?
            };
            show::created(context, &created)?;
        }
        Command::List(location) => {
            let entries = kvorum_backup_tool::list(&location.open(false)?).await?;
            show::list(context, &entries)?;
        }
        Command::Verify(location) => return verify(context, &location.open(false)?).await,
        Command::Restore(args) => restore::run(context, args).await?,
        Command::AbandonRestore { prefix, yes } => {
            return abandon_restore(context, prefix, yes).await;
        }
        Command::Prune {
            location,
            keep,
            dry_run,
        } => {
            let oldest = SystemTime::now()
                .checked_sub(keep)
                .map_or(Timestamp::ZERO, timestamp_at);
            let location = location.open(false)?;
            let report =
                kvorum_backup_tool::prune(&location, oldest, dry_run, &progress_bars()).await?;
            return show::pruned(context, &report, dry_run);
        }
        Command::Schedule(args) => schedule::run(context, &args).await?,
        Command::CreateKey { file } => create_key(context, &file)?,
    }
    Ok(Exit::Success)
}

async fn abandon_restore(
    context: &CliContext,
    prefix: Option<String>,
    is_confirmed: bool,
) -> Result<Exit, CliError> {
    let which = match &prefix {
        Some(prefix) => format!("all keys with the prefix {prefix}"),
        None => "all keys, sagas, workflows, indexes and leases".to_owned(),
    };
    let prefix = prefix
        .map(|prefix| crate::input::prefix(prefix.as_ref(), context.hex))
        .transpose()?;
    let client = context.client().await?;

    // Ask for the confirmation only if there is a restore to abandon.
    let backup = kvorum_backup_tool::unfinished_restore(&client, prefix.as_ref()).await?;
    if !is_confirmed && !crate::confirm::deletion(&which)? {
        return Ok(Exit::Negative);
    }

    let has_deleted =
        kvorum_backup_tool::abandon_restore(&client, prefix.as_ref(), &progress_bars()).await?;
    let which = if has_deleted {
        &which
    } else {
        "nothing, because it had written nothing"
    };
    let text = format!("abandoned the restore of backup {backup}, and deleted {which}");
    context.finish(text, json!({ "abandoned": backup }))
}

async fn verify(context: &CliContext, location: &BackupLocation) -> Result<Exit, CliError> {
    let entries = kvorum_backup_tool::list(location).await?;
    if entries.is_empty() {
        return Err(Error::invalid("the location contains no backups").into());
    }
    let VerifyReport { problems, archived } =
        kvorum_backup_tool::verify(location, &entries, &progress_bars()).await?;

    let mut text: Text = problems
        .iter()
        .map(|problem| format!("{}: {}", problem.backup, problem.error))
        .collect();
    if problems.is_empty() {
        let which = if archived.is_empty() {
            "all"
        } else {
            "all readable"
        };
        let checked = entries.len() - archived.len();
        text.push(format!(
            "{which} backups are complete and intact ({checked} checked)"
        ));
    }
    if let Some(archived) = show::some_of(&archived) {
        text.push(format!(
            "not checked, because files are archived: {archived}"
        ));
    }
    let objects = problems
        .iter()
        .map(|one| json!({ "backup": one.backup, "error": one.error.message }));
    let json = json!({ "backups": entries.len(), "problems": objects.collect_vec(), "archived": archived, "gaps": show::gap_objects(&entries) });
    context.answer(
        problems.is_empty(),
        text.and(show::gap_lines(&entries)),
        json,
    )
}

fn create_key(context: &CliContext, path: &Path) -> Result<(), CliError> {
    let write = || {
        let mut file = kvorum_platform::private::file()
            .write(true)
            .create_new(true)
            .open(path)?;
        writeln!(file, "{}", EncryptionKey::generate())?;
        file.sync_all()?;

        // Make the file's name durable, too. Without the key, the backups can't be read.
        let absolute = path.canonicalize()?;
        let directory = absolute.parent().unwrap_or(path);
        std::fs::File::open(directory)?.sync_all()
    };
    write().map_err(|error| file_error(path, "create", &error))?;
    let text = format!(
        "created {}: keep a copy in a safe place, separate from the backups",
        path.display()
    );
    context.print(text, json!({ "key_file": path.display().to_string() }))
}
