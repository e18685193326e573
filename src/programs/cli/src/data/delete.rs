//! `kvorum delete`: delete a key, or all keys with a prefix.

use std::ffi::OsString;

use serde_json::json;

use crate::{confirm, input};
use kvorum_client::{Client, ScanOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::fields;
use kvorum_command::{output, progress};
use kvorum_types::{Error, KeyRange, Result, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum delete greeting
  kvorum delete --prefix user/                 delete all keys with this prefix, after you confirm
  kvorum delete --prefix user/ --yes           don't ask for confirmation, for scripts
  kvorum delete --all                          delete every key in the store

Deleting a prefix is not atomic: readers see some of the keys deleted before others. All keys that exist \
when you confirm are deleted. Keys that are created later are kept. After an error, repeat the command to \
delete the rest. Unless you may write all possible keys with the prefix, nothing is deleted.

Exit code 1: no key was deleted, because none existed or you did not confirm.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The key.
    #[arg(required_unless_present_any = ["prefix", "all"], conflicts_with_all = ["prefix", "all"])]
    key: Option<OsString>,
    /// Delete all keys with this prefix.
    #[arg(long, value_name = "PREFIX", conflicts_with = "all")]
    prefix: Option<OsString>,
    /// Delete every key in the store.
    #[arg(long)]
    all: bool,
    /// Don't ask for confirmation.
    #[arg(long, short)]
    yes: bool,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    if let Some(key) = &args.key {
        let key = input::key(key, context.hex)?;
        let deleted = context.client().await?.delete(key).await?;
        let result = if deleted.existed {
            "ok: deleted, committed"
        } else {
            "key not found"
        };
        let text = format!("{result} at {}", deleted.commit_ts);
        return context.answer(
            deleted.existed,
            text,
            fields!(deleted => existed, commit_ts),
        );
    }
    let range = input::prefix_range(&args.prefix.unwrap_or_default(), context.hex)?;
    if range.start.is_empty() && !args.all {
        return Err(Error::invalid(
            "an empty prefix would delete every key in the store. Nothing was deleted. To delete all keys, \
             use --all",
        )
        .into());
    }
    delete_prefix(context, range, args.yes).await
}

async fn delete_prefix(
    context: &CliContext,
    range: KeyRange,
    skip_confirmation: bool,
) -> Result<Exit, CliError> {
    let client = context.client().await?;
    // Count the keys only if the confirmation or the progress bar needs their number.
    let total = if skip_confirmation && !output::stderr_is_terminal() {
        None
    } else {
        Some(count(&client, &range).await?)
    };
    if !skip_confirmation && let Some(total) = total {
        // Don't delete keys that were created after the count, because nobody has confirmed that.
        if total == 0 {
            return report(context, 0, client.timestamp().await?);
        }
        let which = match range.start[..] {
            [] => format!("all {total} keys in the store"),
            _ => format!(
                "all {total} keys with the prefix {}",
                output::key(&range.start, context.hex)
            ),
        };
        if !confirm::deletion(&which)? {
            output::note("nothing was deleted");
            return Ok(Exit::Negative);
        }
    }
    let bar = progress::bar(total, progress::Unit::Keys);
    let kvorum_client::Written {
        value: deleted,
        commit_ts,
        ..
    } = client
        .delete_range(range, |deleted| bar.set_position(deleted))
        .await?;
    bar.finish_and_clear();
    report(context, deleted, commit_ts)
}

fn report(context: &CliContext, deleted: u64, commit_ts: Timestamp) -> Result<Exit, CliError> {
    context.answer(
        deleted > 0,
        format!("deleted {deleted} keys"),
        json!({ "deleted": deleted, "commit_ts": commit_ts.0 }),
    )
}

async fn count(client: &Client, range: &KeyRange) -> Result<u64> {
    let bar = progress::bar(None, progress::Unit::Keys);
    let mut rows = client.scan(ScanOptions::within(range.clone()).keys_only());
    let mut total = 0;
    while let Some(row) = rows.next().await {
        row?;
        total += 1;
        bar.set_position(total);
    }
    Ok(total)
}
