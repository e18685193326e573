//! `kvorum txn`: run a script as one transaction.

mod report;
mod script;

use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::input;
use crate::txn::report::{FailedExpectation, StatementResult};
use kvorum_client::Txn;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_types::limits::MAX_TXN_BYTES;
use kvorum_types::{Error, Record, Result};
use script::{Command, Statement};

/// The maximum size of a script. It is large enough for a transaction of the maximum size, even in
/// hexadecimal.
const MAX_SCRIPT_BYTES: usize = 3 * MAX_TXN_BYTES;
/// The maximum total size of the keys and values that a script's `get` and `scan` commands return. These
/// results are kept in memory and printed after the commit.
const MAX_RESULT_BYTES: usize = 64 * 1024 * 1024;

const EXAMPLES: &str = "\
Examples:
  kvorum txn transfer.txt
  printf 'add stock/apples -1\\nadd sold/apples 1\\n' | kvorum txn -
  echo 'take --prefix job/' | kvorum txn -     take the next job from a queue
  kvorum txn --read-only audit.txt             read a consistent snapshot, without conflicts

A script has one command per line:
  get KEY                        print a value
  put KEY VALUE                  write a value
  put-with-ttl KEY VALUE TIME    write a value that is deleted after a time, such as 30m
  delete KEY                     delete a key
  delete-prefix PREFIX           delete all keys with a prefix, atomically and without reading them
  delete-range START END         delete all keys from START, inclusive, to END, exclusive
  add KEY [N]                    add N to a counter; the default is 1
  add-with-ttl KEY N TIME        add N, and let the counter expire unless it already has an expiry
  add-within KEY N MIN MAX       add N, but fail unless the sum is from MIN to MAX; - means no bound
  scan [--prefix P] [--start K] [--end K] [--limit ROWS] [--reverse] [--keys-only]
  take [OPTIONS OF SCAN]         print and delete the first rows that no other transaction has locked;
                                 the limit is 1 by default, and at most 256
  lookup INDEX VALUE...          print the row with this unique value, if there is one
  expect KEY VALUE               abort the transaction unless the key has this value
  expect-absent KEY              abort the transaction if the key exists

Words are separated by spaces, and # starts a comment. A JSON object or array needs no quotes:
  put user/1 {\"name\": \"Ada\"}
Quote all other values with spaces, quotes or backslashes, as in a shell:
  put note 'two words'
  put note \"it's new\"
  put note ''                    an empty value
A word with quotes in the middle is an error, because it is unclear whether they belong to the value. So is \
an unquoted no-break space, or another invisible character. A script is text: for binary data, use --hex.

Commands see the writes of the lines before them. The transaction is atomic: either all of its writes take \
effect at one timestamp, or none does. If it conflicts with another transaction, the script is run again, \
until --deadline. Results are printed after the commit.

Exit code 1: an expectation was not met, and nothing was written.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The script, or `-` for standard input.
    #[arg(value_name = "FILE", default_value = "-")]
    file: PathBuf,
    /// Only read, from a consistent snapshot. Such a transaction never conflicts. Scripts with writes are
    /// rejected.
    #[arg(long)]
    read_only: bool,
    /// The maximum number of attempts.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: Option<u32>,
    /// A name for the transaction, shown in errors, in the nodes' logs and by `kvorum locks`.
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
}

#[derive(derive_more::From)]
enum ScriptError {
    Error(Error),
    FailedExpectation(FailedExpectation),
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let statements = script::parse(&read(&args.file)?, context.hex)?;
    let first_write = statements
        .iter()
        .find(|statement| statement.command.writes());
    if args.read_only
        && let Some(write) = first_write
    {
        return Err(Error::invalid(format!(
            "line {} writes, but the transaction is read-only: remove the line or --read-only",
            write.line
        ))
        .into());
    }

    let client = context.client().await?;
    let mut transaction = client.transaction();
    if args.read_only {
        transaction = transaction.read_only();
    }
    if let Some(attempts) = args.max_attempts {
        transaction = transaction.max_attempts(attempts);
    }
    if let Some(label) = args.label {
        transaction = transaction.label(label);
    }

    match transaction.try_run(|txn| execute(txn, &statements)).await {
        Ok(result) => report::print_results(context, &result, first_write.is_some()),
        Err(ScriptError::FailedExpectation(unmet)) => {
            report::print_failed_expectation(context, &unmet)
        }
        Err(ScriptError::Error(error)) => Err(error.into()),
    }
}

fn read(file: &Path) -> Result<String> {
    input::read_text(file, MAX_SCRIPT_BYTES).map_err(|error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => Error::invalid(format!(
            "the script is larger than {MAX_SCRIPT_BYTES} bytes, the limit for a transaction: split it, or \
             use `kvorum import` to write many records without a transaction"
        )),
        _ => file_error(file, "read", &error),
    })
}

async fn execute(txn: Txn, statements: &[Statement]) -> Result<Vec<StatementResult>, ScriptError> {
    let mut results = Vec::new();
    let mut bytes = 0;
    for Statement { line, command } in statements {
        let line = *line;
        match command {
            Command::Get(key) => {
                let record = txn.get(key).await?;
                add_size(&mut bytes, key, record.as_ref(), line)?;
                results.push(StatementResult::Get {
                    line,
                    key: key.clone(),
                    record,
                });
            }
            Command::Put(key, value) => txn.put(key, value.clone())?,
            Command::PutWithTtl(key, value, ttl) => {
                txn.put_with_expiry(key, value.clone(), *ttl)?
            }
            Command::Take(options) => {
                let rows = txn.scan_skip_locked(options.clone()).await?;
                for row in &rows {
                    add_size(&mut bytes, &row.key, Some(&row.record), line)?;
                    txn.delete(&row.key)?;
                }
                results.push(StatementResult::Scan {
                    line,
                    rows,
                    keys_only: options.keys_only,
                });
            }
            Command::Delete(key) => txn.delete(key)?,
            Command::DeleteRange(range) => txn.delete_range(range.clone())?,
            Command::AddWithin(key, delta, bounds) => {
                txn.add_within(key, *delta, bounds.clone())?
            }
            Command::Add(key, delta) => txn.add(key, *delta)?,
            Command::AddWithTtl(key, delta, ttl) => txn.add_with_expiry(key, *delta, *ttl)?,
            Command::Scan(options) => {
                let mut scan = txn.scan(options.clone());
                let mut rows = Vec::new();
                while let Some(row) = scan.next().await.transpose()? {
                    add_size(&mut bytes, &row.key, Some(&row.record), line)?;
                    rows.push(row);
                }
                results.push(StatementResult::Scan {
                    line,
                    rows,
                    keys_only: options.keys_only,
                });
            }
            Command::Lookup(args) => {
                let mut rows = Vec::new();
                if let Some(row) = txn.lookup(&args.name, &args.values).await? {
                    add_size(&mut bytes, &row.key, Some(&row.record), line)?;
                    rows.push(row);
                }
                results.push(StatementResult::Scan {
                    line,
                    rows,
                    keys_only: false,
                });
            }
            Command::Expect(key, expected) => {
                let found = txn.get(key).await?;
                if found.as_ref().map(|record| &record.value) != expected.as_ref() {
                    let key = key.clone();
                    let expected = expected.clone();
                    return Err(FailedExpectation {
                        line,
                        key,
                        expected,
                        found,
                    }
                    .into());
                }
            }
        }
    }
    Ok(results)
}

/// Adds the size of a row to `bytes`. Returns an error if the total exceeds [`MAX_RESULT_BYTES`].
fn add_size(bytes: &mut usize, key: &Bytes, record: Option<&Record>, line: usize) -> Result<()> {
    *bytes += key.len() + record.map_or(0, |record| record.value.len());
    if *bytes > MAX_RESULT_BYTES {
        return Err(Error::invalid(format!(
            "line {line}: the script has read more than {MAX_RESULT_BYTES} bytes, the limit for a script: \
             read less, or use `kvorum scan` or `kvorum export` with --at"
        )));
    }
    Ok(())
}
