//! `kvorum backup restore`.

use crate::backup::location::{LocationArgs, ParallelArgs};
use crate::backup::{show, timestamp};
use crate::input;
use kvorum_backup_tool::RestoreOptions;
use kvorum_command::context::CliContext;
use kvorum_command::exit::CliError;
use kvorum_types::Timestamp;

#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    location: LocationArgs,
    /// Restore the state at this timestamp, or at a time in UTC, such as 2026-12-24T18:00:00Z. [default: the
    /// newest backup]
    #[arg(long, value_name = "TIME", value_parser = timestamp)]
    at: Option<Timestamp>,
    /// Restore only the keys with this prefix. Without --as-prefix, the cluster must have no such keys.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Restore the keys under this unused prefix instead. A key with a lease gets an expiry: the lease's time to live
    /// after the restored time. The live keys with --prefix stay online and unchanged.
    #[arg(long, value_name = "PREFIX", requires = "prefix")]
    as_prefix: Option<String>,
    /// Make all keys under --as-prefix permanent, including those that have expired since the restored time.
    #[arg(long, requires = "as_prefix")]
    without_expiry: bool,
    /// Check the backup and the cluster, and show what would be restored, but write nothing.
    #[arg(long)]
    dry_run: bool,
    /// Don't restore sagas, workflows, schedules and namespaces. Needed for a time between two backups that contain any.
    #[arg(long)]
    without_sagas: bool,
    /// Continue even if the cluster will delete some of the restored keys, because their leases are not restored.
    /// This can happen with --prefix, or with --at in backups of version 1.
    #[arg(long)]
    allow_missing_leases: bool,
    /// Continue even if an import or the restore of a prefix was unfinished at the restored time, and leave out
    /// its keys.
    #[arg(long)]
    allow_unfinished: bool,
    /// Continue even if the backup is of a cluster with TLS, and this cluster has none. Everyone who can reach a node
    /// can then read and change the restored data.
    #[arg(long)]
    allow_without_tls: bool,
    /// With --at, also restore the users, passwords, certificates and grants that later backups no longer have.
    #[arg(long, requires = "at")]
    allow_revoked_access: bool,
    /// With --at, continue even if the newest backups can't be read. Access that only they have revoked returns.
    #[arg(long, requires = "at")]
    allow_unreadable_backups: bool,
    #[command(flatten)]
    ranges: ParallelArgs,
}

pub async fn run(context: &CliContext, args: Args) -> Result<(), CliError> {
    let parse = |prefix: Option<String>| {
        prefix
            .map(|prefix| input::prefix(prefix.as_ref(), context.hex))
            .transpose()
    };
    let options = RestoreOptions {
        at: args.at,
        prefix: parse(args.prefix)?,
        as_prefix: parse(args.as_prefix)?,
        without_expiry: args.without_expiry,
        without_sagas: args.without_sagas,
        allow_missing_leases: args.allow_missing_leases,
        allow_unfinished: args.allow_unfinished,
        allow_without_tls: args.allow_without_tls,
        allow_revoked_access: args.allow_revoked_access,
        allow_unreadable_backups: args.allow_unreadable_backups,
        dry_run: args.dry_run,
    };
    let location = args.location.open(false)?;
    let client = context.client().await?;
    let report = kvorum_backup_tool::restore(
        &client,
        &location,
        options.clone(),
        args.ranges.parallel,
        &show::progress_bars(),
    )
    .await?;
    show::restored(context, &options, &report)
}
