//! Keeps a SQLite table up to date with all rows whose keys have a given prefix. Each change is applied
//! exactly once, because the SQLite transaction that applies it also stores its position in the changelog.
//!
//! ```text
//! run="cargo run --package kvorum-examples --features sqlite --example sqlite_view --"
//! $run view.sqlite 127.0.0.1:7400                  # runs until it is stopped
//! $run view.sqlite --once 127.0.0.1:7400           # stops when it is up to date, and prints the totals
//! $run view.sqlite --until 7961234567890 --prefix order/ 127.0.0.1:7400
//! ```
//!
//! The first run begins with a scan. You can kill the program at any point; the next run resumes from the
//! position in the file. If the changelog no longer contains the changes after this position, the program
//! clears the tables and scans again.
//!
//! Use each file with only one prefix, and in only one process at a time. If a process finds that another
//! process has changed the position in the file, it stops.

use std::time::Duration;

use kvorum::client::{
    ChangeEvent, ChangeStream, Cursor, Delivery, Since, SubscribeOptions, Timestamp,
};
use kvorum::{Client, Error, ErrorKind, Result};
use rusqlite::{Connection, OptionalExtension, Transaction, TransactionBehavior, params};

/// The maximum number of events in a SQLite transaction. Each transaction costs a sync of the disk.
const MAX_BATCH: usize = 500;
/// The delay before a retry after a temporary error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

struct Options {
    file: String,
    prefix: String,
    once: bool,
    until: Option<Timestamp>,
    endpoints: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = options()?;
    let client = if options.endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(options.endpoints.clone()).await?
    };
    let until = if options.once {
        Some(client.timestamp().await?)
    } else {
        options.until
    };
    let mut database = open(&options.file).map_err(sqlite_error)?;
    loop {
        match consume(&client, &mut database, &options.prefix, until).await {
            Ok(()) => break,
            Err(error) if error.kind == ErrorKind::TooOld => {
                eprintln!("{error}: starting over with a scan");
                clear(&mut database).map_err(sqlite_error)?;
            }
            Err(error) if error.kind == ErrorKind::Unavailable => {
                eprintln!("{error}: retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error),
        }
    }
    println!("{}", totals(&database).map_err(sqlite_error)?);
    Ok(())
}

/// Applies changes, beginning at the position in the file. Returns when the file contains all changes up to
/// the timestamp `until`. If `until` is `None`, continues until an error occurs.
async fn consume(
    client: &Client,
    database: &mut Connection,
    prefix: &str,
    until: Option<Timestamp>,
) -> Result<()> {
    let mut position = stored_position(database).map_err(sqlite_error)?;
    let since = match &position {
        Some(cursor) => Since::Cursor(Cursor::decode(cursor)?),
        None => Since::Scan,
    };
    let mut is_scanning = since == Since::Scan;
    println!(
        "{}",
        if is_scanning {
            "starting with a scan"
        } else {
            "resuming from the stored position"
        }
    );
    let mut changes = client.subscribe(SubscribeOptions::prefix(prefix).since(since))?;
    if let Some(until) = until {
        changes.request_progress(until);
    }
    loop {
        let deliveries = next_batch(&mut changes).await?;
        if !apply(database, &mut position, &deliveries).map_err(sqlite_error)? {
            return Err(Error::denied(
                "another process uses this file: stop one of the two",
            ));
        }
        if is_scanning
            && deliveries
                .iter()
                .any(|delivery| matches!(delivery.event, ChangeEvent::Progress(_)))
        {
            is_scanning = false;
            println!(
                "the scan is complete: {}",
                totals(database).map_err(sqlite_error)?
            );
        }
        let reaches_end = |delivery: &Delivery| matches!(delivery.event, ChangeEvent::Progress(ts) if Some(ts) >= until);
        if until.is_some() && deliveries.iter().any(reaches_end) {
            return Ok(());
        }
    }
}

/// Waits for an event, and returns it together with all other events that have already arrived. If the stream
/// has failed, returns only the error. The events that arrived before the error are delivered again later,
/// because the stored position is still before them.
async fn next_batch(changes: &mut ChangeStream) -> Result<Vec<Delivery>> {
    let mut deliveries = vec![changes.recv().await?];
    while deliveries.len() < MAX_BATCH {
        match changes.try_recv() {
            Some(delivery) => deliveries.push(delivery?),
            None => break,
        }
    }
    Ok(deliveries)
}

fn open(file: &str) -> rusqlite::Result<Connection> {
    let database = Connection::open(file)?;
    database.busy_timeout(Duration::from_secs(5))?;
    database.execute_batch(
        "CREATE TABLE IF NOT EXISTS position (id INTEGER PRIMARY KEY CHECK (id = 1), cursor BLOB NOT NULL);
         CREATE TABLE IF NOT EXISTS rows (key BLOB PRIMARY KEY, value BLOB NOT NULL, commit_ts INTEGER NOT NULL);",
    )?;
    Ok(database)
}

fn stored_position(database: &Connection) -> rusqlite::Result<Option<Vec<u8>>> {
    database
        .query_row("SELECT cursor FROM position", [], |row| row.get(0))
        .optional()
}

/// Applies events in one transaction, which also stores the position of the last event. If another process
/// has changed the stored position, changes nothing and returns `false`.
fn apply(
    database: &mut Connection,
    position: &mut Option<Vec<u8>>,
    deliveries: &[Delivery],
) -> rusqlite::Result<bool> {
    let Some(last) = deliveries.last() else {
        return Ok(true);
    };
    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if stored_position(&transaction)? != *position {
        return Ok(false);
    }
    for delivery in deliveries {
        match &delivery.event {
            ChangeEvent::Row(row) => put(
                &transaction,
                &row.key,
                &row.record.value,
                row.record.commit_ts,
            )?,
            ChangeEvent::Changes(changes) => {
                for change in &changes.changes {
                    match &change.value {
                        Some(value) => put(&transaction, &change.key, value, changes.commit_ts)?,
                        None => {
                            transaction.execute(
                                "DELETE FROM rows WHERE key = ?1",
                                params![&change.key[..]],
                            )?;
                        }
                    }
                }
            }
            ChangeEvent::Progress(_) => {}
        }
    }
    let cursor = last.cursor().encode().to_vec();
    transaction.execute(
        "INSERT OR REPLACE INTO position VALUES (1, ?1)",
        params![cursor],
    )?;
    transaction.commit()?;
    *position = Some(cursor);
    Ok(true)
}

fn put(transaction: &Transaction, key: &[u8], value: &[u8], ts: Timestamp) -> rusqlite::Result<()> {
    // Timestamps stay below 2^53, so they fit into SQLite's signed integers.
    transaction.execute(
        "INSERT OR REPLACE INTO rows VALUES (?1, ?2, ?3)",
        params![key, value, ts.0.cast_signed()],
    )?;
    Ok(())
}

/// Deletes the rows and the position. This is necessary before a new scan, because a scan doesn't report keys
/// that have been deleted.
fn clear(database: &mut Connection) -> rusqlite::Result<()> {
    let transaction = database.transaction_with_behavior(TransactionBehavior::Immediate)?;
    transaction.execute_batch("DELETE FROM rows; DELETE FROM position;")?;
    transaction.commit()
}

fn totals(database: &Connection) -> rusqlite::Result<String> {
    let totals = "SELECT count(*), coalesce(sum(length(key) + length(value)), 0) FROM rows";
    let (rows, bytes): (i64, i64) =
        database.query_row(totals, [], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(format!("{rows} rows, {bytes} bytes"))
}

fn sqlite_error(error: rusqlite::Error) -> Error {
    Error::new(
        ErrorKind::Denied,
        format!("can't use the SQLite file: {error}; make sure that no other process uses it"),
    )
}

fn options() -> Result<Options> {
    let mut arguments = std::env::args().skip(1);
    let usage =
        "usage: sqlite_view FILE [--prefix PREFIX] [--once | --until TIMESTAMP] [ENDPOINT]...";
    let file = arguments.next().ok_or_else(|| Error::invalid(usage))?;
    let prefix = String::new();
    let once = false;
    let until = None;
    let endpoints = Vec::new();
    let mut options = Options {
        file,
        prefix,
        once,
        until,
        endpoints,
    };
    while let Some(argument) = arguments.next() {
        let mut value = || {
            arguments
                .next()
                .ok_or_else(|| Error::invalid(format!("{argument} needs a value; {usage}")))
        };
        match argument.as_str() {
            "--prefix" => options.prefix = value()?,
            "--once" => options.once = true,
            "--until" => options.until = Some(value()?.parse()?),
            option if option.starts_with('-') => {
                return Err(Error::invalid(format!("unknown option {option}; {usage}")));
            }
            _ => options.endpoints.push(argument),
        }
    }
    Ok(options)
}
