//! `kvorum wait`: wait until one key changes.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::input;
use kvorum_client::{Client, KeyWait};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output;
use kvorum_types::{Error, Result, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum wait config --timeout 30s             wait for the next change
  kvorum wait job/7/result --exists            wait until the key exists
  seen=$(kvorum --output json get config | jq .commit_ts)
  kvorum wait config --seen $seen              also notice a change since that read

Prints the key and its new value, or that it was deleted. Versions that are quickly replaced can be skipped: to \
receive every change, use `kvorum watch`.

Exit code 1: no change was seen before the timeout. If the cluster was unavailable, the key may still have changed.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key.
    key: OsString,
    /// Wait until the key no longer has the version with this commit timestamp. [default: its current version]
    #[arg(long, value_name = "TIMESTAMP")]
    seen: Option<Timestamp>,
    /// Wait until the key exists. If it already does, print it at once.
    #[arg(long, conflicts_with = "seen")]
    exists: bool,
    /// Stop after this time, even while the cluster is unavailable. [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    timeout: Option<Duration>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let hex = context.hex;
    let key = input::key(&args.key, hex)?;
    let timeout = args.timeout.unwrap_or(Duration::MAX);
    let started = Instant::now();

    let prepare = async {
        let client = context.client().await?;
        let seen = seen_version(&client, &key, &args).await?;
        Ok::<_, Error>((client, seen))
    };
    let Ok(prepared) = tokio::time::timeout(timeout, prepare).await else {
        return Err(Error::unavailable(format!(
            "the cluster didn't reply within the timeout of {}: see `kvorum status`, or raise --timeout",
            humantime::format_duration(timeout)
        ))
        .into());
    };
    let (client, seen) = prepared?;

    let remaining = timeout.saturating_sub(started.elapsed());
    match client.wait_for_change(&key, seen, remaining).await? {
        KeyWait::Changed(Some(record)) => context.finish(
            output::row_line(&key, &record, false, hex),
            objects::row(&key, &record, false, hex).and(json!({ "changed": true, "found": true })),
        ),
        KeyWait::Changed(None) => context.finish(
            format!("key deleted: {}", output::key(&key, hex)),
            objects::key(&key, hex).and(json!({ "changed": true, "found": false })),
        ),
        KeyWait::TimedOut => context.answer(
            false,
            format!(
                "timed out: no change of {} was seen",
                output::key(&key, hex)
            ),
            objects::key(&key, hex).with("changed", false),
        ),
    }
}

/// Returns the commit timestamp of the version that must change, or `None` to wait until the key exists.
async fn seen_version(client: &Client, key: &[u8], args: &Args) -> Result<Option<Timestamp>> {
    if args.exists || args.seen.is_some() {
        return Ok(args.seen);
    }
    Ok(client.get(key).await?.map(|record| record.commit_ts))
}
