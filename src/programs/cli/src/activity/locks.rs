//! `kvorum locks`: list the holders of locks and their waiters, or cancel a transaction.

use std::ffi::OsString;

use serde_json::{Value, json};

use super::warn_unreachable;
use crate::input;
use kvorum_client::{LockInfo, LockList};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells, or_dash};
use kvorum_types::Error;

const EXAMPLES: &str = "\
Examples:
  kvorum locks
  kvorum locks --prefix stock/
  kvorum locks cancel 5f3a09c1d2e4             release the locks of this transaction

The oldest locks are listed first, and only for keys that you may read. Only administrators see the user, the client \
and the label of other users' transactions. The states are:
  held          the transaction has the lock of a locking read
  waiting       it waits for the transaction in the column BLOCKED BY
  committing    its commit over several shards is in progress; only its first key in each shard is listed";

const CANCEL_NOTES: &str = "\
The transaction fails with `denied` at its next lock or its commit. A commit that has already been sent is not \
affected. You need permission to write all keys that the transaction has locked.

Exit code 1: no lock was released.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Only keys with this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    /// Release the locks of a transaction, and make it fail.
    #[command(after_help = CANCEL_NOTES)]
    Cancel {
        /// The ID of the transaction, as `kvorum locks` shows it.
        #[arg(value_name = "ID")]
        transaction: String,
    },
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    match (args.command, args.prefix) {
        (None, prefix) => list(context, prefix).await,
        (Some(Command::Cancel { transaction }), None) => cancel(context, &transaction).await,
        (Some(Command::Cancel { .. }), Some(_)) => Err(Error::invalid(
            "`cancel` releases all locks of a transaction, so it can't be used with --prefix. Nothing was done",
        )
        .into()),
    }
}

async fn list(context: &CliContext, prefix: Option<OsString>) -> Result<Exit, CliError> {
    let range = input::prefix_range(&prefix.unwrap_or_default(), context.hex)?;
    let list = context.client().await?.activity().locks(range).await?;

    if context.output == OutputFormat::Text {
        warn_unreachable(&list.unreachable_nodes, "its locks are missing");
        if list.more {
            output::note("warning: only the oldest locks are listed: use --prefix to see others");
        }
    }
    let text = if list.locks.is_empty() {
        Text::from("no locks")
    } else {
        table(&list.locks, context.hex)
    };
    context.finish(text, list_json(&list, context.hex))
}

async fn cancel(context: &CliContext, id: &str) -> Result<Exit, CliError> {
    let released = context.client().await?.activity().cancel(id).await?;

    if context.output == OutputFormat::Text {
        warn_unreachable(&released.unreachable_nodes, "locks may remain there");
        if released.more {
            output::note("warning: only the oldest of the released locks are listed");
        }
    }
    let is_cancelled = !released.locks.is_empty();
    let text = if is_cancelled {
        Text::from(format!("cancelled transaction {id}, and released:"))
            .and(table(&released.locks, context.hex))
    } else {
        Text::from(format!(
            "nothing was released: no locks of transaction {id} were found. It may have ended, or be committing"
        ))
    };
    let json = list_json(&released, context.hex).with("cancelled", is_cancelled);
    context.answer(is_cancelled, text, json)
}

fn table(locks: &[LockInfo], hex: bool) -> Text {
    let mut table = output::table(&[
        "KEY",
        "STATE",
        "AGE",
        "TRANSACTION",
        "USER",
        "CLIENT",
        "LABEL",
        "BLOCKED BY",
    ]);
    for lock in locks {
        table.add_row(cells![
            keys_text(lock, hex),
            lock.state.name(),
            format!("{:.1}s", lock.age.as_secs_f64()),
            lock.transaction,
            or_dash(lock.user.as_ref()),
            or_dash(lock.client.as_ref()),
            or_dash(lock.label.as_ref()),
            or_dash(lock.blocked_by.as_ref()),
        ]);
    }
    table.trim_fmt()
}

fn keys_text(lock: &LockInfo, hex: bool) -> String {
    let key = output::key(&lock.key, hex);
    let Some(range) = &lock.range else {
        return key;
    };
    match &range.end {
        Some(end) => format!("from {key} to {}", output::key(end, hex)),
        None => format!("from {key}"),
    }
}

fn list_json(list: &LockList, hex: bool) -> Value {
    let locks: Value = list.locks.iter().map(|lock| lock_json(lock, hex)).collect();
    fields!(list => more, unreachable_nodes).with("locks", locks)
}

fn lock_json(lock: &LockInfo, hex: bool) -> Value {
    let range = lock.range.as_ref().map(|range| objects::range(range, hex));
    json!({ "state": lock.state.name(), "age_ms": lock.age.as_millis() as u64 })
        .and(fields!(lock => transaction, user, client, label, blocked_by, shard))
        .with_key("key", &lock.key, hex)
        .with_some("range", range)
}
