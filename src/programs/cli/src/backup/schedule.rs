//! `kvorum backup schedule`: create and prune backups regularly. All state is in the backups and in the
//! cluster, so the process can be restarted at any time.

use std::time::Duration;

use super::location::{LocationArgs, ParallelArgs};
use super::show;
use crate::signals::stop_on_signals;
use crate::tuning::MAX_BACKUP_RETRY_PAUSE;
use kvorum_backup_tool::{BackupKind, BackupLocation, ScheduleOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::CliError;
use kvorum_types::{Error, ErrorKind, Timestamp};

const MIN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    location: LocationArgs,
    /// The time between two backups. The cluster keeps the changes since the last one, whatever its retention is.
    #[arg(long, value_name = "TIME", default_value = "15m", value_parser = kvorum_command::settings::duration)]
    every: Duration,
    /// The time between two full backups. All other backups are incremental.
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = kvorum_command::settings::duration)]
    full_every: Duration,
    /// Keep what is needed to restore any state of this period, and delete older backups. [default: keep all]
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    keep: Option<Duration>,
    /// If this process stops, how long the cluster still keeps the changes after the next backup was due.
    #[arg(long, value_name = "TIME", default_value = "3d", value_parser = kvorum_command::settings::duration)]
    protect_for: Duration,
    /// Create and prune backups once, and exit. Use this with cron, and set --every to the interval of the job.
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    ranges: ParallelArgs,
    /// Continue even if an import or the restore of a prefix is unfinished. Its keys can't be restored to that time.
    #[arg(long)]
    allow_unfinished: bool,
}

pub async fn run(context: &CliContext, args: &Args) -> Result<(), CliError> {
    if args.every < MIN_INTERVAL {
        let every = humantime::format_duration(args.every);
        return Err(Error::invalid(format!("--every is {every}, but the minimum is 1s")).into());
    }
    let location = args.location.open(true)?;
    if args.once {
        let round = back_up(context, &location, args).await?;
        return prune(context, &location, args, round.began).await;
    }
    let stop = stop_on_signals()?;
    let repeat = async {
        let mut is_pruning_blocked = false;
        loop {
            let began = tokio::time::Instant::now();
            let result = back_up_and_prune(context, &location, args, &mut is_pruning_blocked);
            let pause = match result.await {
                Ok(()) => args.every.saturating_sub(began.elapsed()),
                Err(CliError::Error(error))
                    if !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied) =>
                {
                    tracing::error!(%error, "the backup has failed; retrying");
                    args.every.min(MAX_BACKUP_RETRY_PAUSE)
                }
                // Exit after errors that need an operator, so that the supervisor of this process reports them.
                Err(error) => return Err(error),
            };
            tokio::time::sleep(pause).await;
        }
    };
    stop.run_until_cancelled(repeat).await.unwrap_or(Ok(()))
}

/// A failure of pruning is only logged, because a retry of the round would create another backup. After one that needs an
/// operator or the end of a retention period, prunes only with the next full backup, because each attempt reads all backups.
async fn back_up_and_prune(
    context: &CliContext,
    location: &BackupLocation,
    args: &Args,
    is_pruning_blocked: &mut bool,
) -> Result<(), CliError> {
    let round = back_up(context, location, args).await?;
    if *is_pruning_blocked && !round.has_full_backup {
        return Ok(());
    }
    *is_pruning_blocked = false;
    match prune(context, location, args, round.began).await {
        Err(CliError::Error(error)) => {
            *is_pruning_blocked = error.kind != ErrorKind::Unavailable;
            if *is_pruning_blocked {
                tracing::error!(%error, "can't delete old backups; retrying after the next full backup");
            } else {
                tracing::error!(%error, "can't delete old backups; retrying after the next backup");
            }
            Ok(())
        }
        pruned => pruned,
    }
}

struct Round {
    /// Backups have the cluster's time, which may differ from this machine's.
    began: Timestamp,
    has_full_backup: bool,
}

async fn back_up(
    context: &CliContext,
    location: &BackupLocation,
    args: &Args,
) -> Result<Round, CliError> {
    let client = context.client().await?;
    let options = ScheduleOptions {
        full_every: args.full_every,
        protect_for: args.every.saturating_add(args.protect_for),
        parallelism: args.ranges.parallel,
        allow_unfinished: args.allow_unfinished,
    };
    let mut round = Round {
        began: client.timestamp().await?,
        has_full_backup: false,
    };
    let backups =
        kvorum_backup_tool::create_scheduled(&client, location, options, &show::progress_bars())
            .await?;
    for created in backups {
        round.has_full_backup |= created
            .manifests()
            .any(|manifest| manifest.kind() == BackupKind::Full);
        show::created(context, &created)?;
    }
    Ok(round)
}

async fn prune(
    context: &CliContext,
    location: &BackupLocation,
    args: &Args,
    now: Timestamp,
) -> Result<(), CliError> {
    let Some(keep) = args.keep else {
        return Ok(());
    };
    let keep_ms = keep.as_millis().try_into().unwrap_or(u64::MAX);
    let oldest = Timestamp::from_ms(now.ms().saturating_sub(keep_ms));
    if !kvorum_backup_tool::may_prune(location, oldest).await? {
        return Ok(());
    }
    let report = kvorum_backup_tool::prune(location, oldest, false, &show::progress_bars()).await?;
    for problem in &report.unreadable {
        tracing::error!(backup = problem.backup, error = %problem.error, "a backup is unreadable, and is never deleted");
    }
    if !report.deleted.is_empty() {
        show::pruned(context, &report, false)?;
    }
    match report.refused.into_iter().next() {
        Some(refused) => Err(refused.error.into()),
        None => Ok(()),
    }
}
