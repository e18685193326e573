//! `kvorum backup schedule`: create and prune backups regularly. The only state is the backups themselves, so the
//! process can be restarted at any time.

use std::time::Duration;

use super::location::{DEFAULT_FILE_MIB, LocationArgs};
use super::show;
use crate::context::CliContext;
use crate::exit::CliError;
use crate::serve::stop_on_signals;
use kvorum_backup::{BackupKind, BackupLocation, BackupOptions, BackupSource};
use kvorum_server::ChangelogRetention;
use kvorum_types::{Error, ErrorKind, Timestamp};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(30);

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    location: LocationArgs,
    /// The time between two backups. It must be well below the changelog retention of the nodes.
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = humantime::parse_duration)]
    every: Duration,
    /// The time between two full backups. All other backups are incremental.
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = humantime::parse_duration)]
    full_every: Duration,
    /// Keep what is needed to restore any state of this period, and delete older backups. [default: keep all]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    keep: Option<Duration>,
    /// Continue even if an import or the restore of a prefix is unfinished, so that some of its keys are missing.
    #[arg(long)]
    allow_unfinished: bool,
}

pub async fn run(context: &CliContext, args: &Args) -> Result<(), CliError> {
    if args.every < MIN_INTERVAL {
        let every = humantime::format_duration(args.every);
        return Err(Error::invalid(format!("--every is {every}, but the minimum is 1s")).into());
    }
    if args.every >= ChangelogRetention::default().time {
        tracing::warn!(
            "incremental backups at this interval need a longer --changelog-retention than the default"
        );
    }
    let location = args.location.open(true)?;
    let stop = stop_on_signals()?;
    let repeat = async {
        loop {
            let began = tokio::time::Instant::now();
            let pause = match back_up(context, &location, args).await {
                Ok(()) => args.every.saturating_sub(began.elapsed()),
                // Exit after errors that need an operator, so that the supervisor of this process reports them.
                Err(CliError::Error(error))
                    if !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied) =>
                {
                    tracing::error!(%error, "the backup has failed; retrying");
                    args.every.min(MAX_RETRY_PAUSE)
                }
                Err(error) => return Err(error),
            };
            tokio::time::sleep(pause).await;
        }
    };
    stop.run_until_cancelled(repeat).await.unwrap_or(Ok(()))
}

async fn back_up(context: &CliContext, location: &BackupLocation, args: &Args) -> Result<(), CliError> {
    let entries = kvorum_backup::list(location).await?;
    let client = context.client().await?;
    // Backups have the cluster's time, which may differ from this machine's.
    let now = client.timestamp().await?;
    let timestamp_before = |period: Duration| {
        Timestamp::from_ms(now.ms().saturating_sub(period.as_millis().try_into().unwrap_or(u64::MAX)))
    };
    let last_full = entries.iter().rfind(|entry| entry.kind == BackupKind::Full && entry.manifest().is_ok());
    let mut needs_full = last_full.is_none_or(|full| full.ts <= timestamp_before(args.full_every));
    let create = async |kind| {
        let options = BackupOptions {
            kind,
            at: Some(now),
            file_bytes: usize::from(DEFAULT_FILE_MIB) << 20,
            allow_unfinished: args.allow_unfinished,
        };
        kvorum_backup::create(BackupSource::Cluster(&client), location, options, &|_, _, _| {}).await
    };
    // Even if a full backup is due, first create an incremental one at the same timestamp. Otherwise, no backup would
    // cover the time just before the full one.
    let mut needs_incremental = last_full.is_some();
    while std::mem::take(&mut needs_incremental) {
        match create(BackupKind::Incremental).await {
            Ok(created) => {
                show::created(context, &created)?;
                // An interrupted backup keeps its earlier timestamp.
                needs_incremental = created.was_resumed;
            }
            Err(error) if error.kind == ErrorKind::TooOld => {
                tracing::warn!(%error, "creating a full backup instead; the time since the last backup is not covered");
                needs_full = true;
            }
            Err(error) => return Err(error.into()),
        }
    }
    if needs_full {
        show::created(context, &create(BackupKind::Full).await?)?;
    }
    if let Some(keep) = args.keep {
        let ids = kvorum_backup::prune(location, timestamp_before(keep), false).await?;
        if !ids.is_empty() {
            show::pruned(context, &ids, false)?;
        }
    }
    Ok(())
}
