//! `kvorum import`: write the records of a file concurrently, with bounded memory.
//!
//! ```text
//! reading thread ── chunks of records ──> InFlightWindow ──> Batcher ──> one request for each batch
//!                                           ^                               |
//!                                           +─────── written records ───────+
//! ```
//!
//! [`InFlightWindow`] determines the order of the writes. [`Batcher`] combines records, because one request for many
//! records needs much less CPU time than one request for each record.
//!
//! Each batch is written by a single client call, which retries until its deadline. All attempts have the
//! same request ID, so the batch is written only once (rule R8 in docs/architecture/rules.md). With different IDs,
//! a delayed attempt could overwrite a later record with the same key.

mod batcher;
#[cfg(feature = "etcd")]
mod etcd;
mod permissions;
mod sources;
mod window;

use std::time::{Duration, Instant};

use clap::ValueEnum;
use indicatif::ProgressBar;
use itertools::Itertools;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle, JoinSet};

use crate::records::{BadLine, FileFormat, InputRecord, ParsedRecord, RecordReader, SourceArgs};
use crate::tuning;
use batcher::Batcher;
use kvorum_client::{Batch, BatchResult, Client};
use kvorum_command::context::{self, CliContext};
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::{output, progress};
use kvorum_routing::calls::index_pacer::IndexPacer;
use kvorum_types::{Error, ErrorKind, Result, ShardId, Timestamp};
use sources::FeatureSource;
use window::InFlightWindow;

const EXAMPLES: &str = "\
Examples:
  kvorum import users.ndjson --key id --prefix user/
  kvorum import users.ndjson --key id --prefix '(\"user\")'
  kvorum import cities.csv --key code --prefix city/
  kvorum import cities.csv --key code --column population:number
  kvorum import /usr/share/dict/words --format lines --prefix word/
  kvorum export | kvorum --endpoints other:7400 import -
  kvorum import --from-etcd 10.0.0.1:2379,10.0.0.2:2379
  kvorum import --from-etcd-snapshot snapshot.db
  kvorum import --from-temporal 10.0.0.1:7233 --check
  kvorum import --from-temporal 10.0.0.1:7233 --namespace orders

A JSON object is stored exactly as it is in the file. A CSV row is stored as a JSON object whose fields are \
strings, unless --column gives them a type. A number that is used as a key keeps its digits: 1.50 and 1.5 are different keys. The number 1 and \
the string \"1\" are the same key.

If several records have the same key, the last one in the file wins. Importing a file again gives the same \
rows. Exported rows keep their expiries, and those that have expired are skipped. Empty lines are skipped.

A file can be in UTF-8, or in UTF-16 with a byte order mark, and can have any line ends. The header of a CSV file is \
the first row that has the column of --key, in upper or lower case. Titles above it are skipped. If a line above it \
can be a record, the import stops: correct --key, or set --header-line.

With --from-etcd, the command copies all keys and leases of a running etcd, and then follows its changes. To switch \
over, stop the programs that write to etcd, and press Ctrl-C: the command applies the remaining changes, and exits.

With --from-temporal, the command copies namespaces, schedules, closed runs and running workflows. Stop Temporal's \
workers and clients first. After a finished import, it only compares Temporal with the copies, unless you add --again.

An import from etcd or Temporal checks everything first. If it is interrupted, repeat the command.

Exit code 1: some lines were skipped (with --on-error skip), or something in Temporal can't be moved.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
#[command(mut_arg("file", sources::optional_with_other_sources))]
pub struct Args {
    #[command(flatten)]
    source: SourceArgs,
    #[cfg(feature = "etcd")]
    #[command(flatten)]
    etcd: etcd::EtcdSourceArgs,
    /// What to do with a line without a valid record: stop the import, or report and skip the line.
    #[arg(long, value_name = "WHAT", default_value = "stop")]
    on_error: BadLinePolicy,
    /// The maximum number of concurrent requests. Each request writes up to 256 records.
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: u32,
    /// How long to retry a write while the cluster is unavailable. The maximum is 5m.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = context::deadline)]
    retry_timeout: Duration,
    #[command(flatten)]
    feature: FeatureSource,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum BadLinePolicy {
    Stop,
    Skip,
}

#[derive(Clone, Copy, Default, Debug)]
struct ImportStats {
    acknowledged: u64,
    /// The number of records that replaced an existing value. The value may be from an earlier record of the
    /// same file.
    replaced: u64,
    /// The number of records that were skipped, because they had expired before the import.
    expired: u64,
    bytes: u64,
    bad_lines: u64,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    #[cfg(feature = "etcd")]
    if !args.etcd.from_etcd.is_empty() || args.etcd.from_etcd_snapshot.is_some() {
        return etcd::run(context, args.etcd, &args.source.prefix, args.retry_timeout).await;
    }
    if let FeatureSource::Selected(source, matches) = args.feature {
        return (source.run)(context, matches, args.retry_timeout).await;
    }

    // Open the file first, so that its errors are reported even if the cluster is unreachable.
    let records = RecordReader::open(&args.source, context.hex)?;
    let client = context.client().await?;
    permissions::check(&client, &args, context.hex).await?;

    let started = Instant::now();
    let (lines, reader) = read_on_thread(records);
    let mut import = Import::new(&client, args).await?;
    let mut result = import.write_all(lines).await;
    import.progress.finish_and_clear();
    if result.is_ok() {
        // All records that were read have been written. Check whether the reading thread has failed.
        result = match reader.await {
            Ok(read) => read.map_err(CliError::from),
            Err(error) => {
                Err(Error::unavailable(format!("the reading thread failed: {error}")).into())
            }
        };
    }

    // Show the statistics after an error, too: they say how much was written.
    report(context, &import.stats, started.elapsed(), result.is_ok())?;
    result?;
    let all_good = import.stats.bad_lines == 0;
    Ok(if all_good {
        Exit::Success
    } else {
        Exit::Negative
    })
}

/// Reads records on a separate thread, and sends them in chunks. An incomplete chunk is sent before the
/// thread waits for more input.
fn read_on_thread(
    mut records: RecordReader,
) -> (mpsc::Receiver<Vec<ParsedRecord>>, JoinHandle<Result<()>>) {
    let (sender, receiver) = mpsc::channel(tuning::READ_AHEAD_CHUNKS);
    let reader = tokio::task::spawn_blocking(move || {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        let result = loop {
            match records.next() {
                None => break Ok(()),
                Some(Err(error)) => break Err(error),
                Some(Ok(next)) => {
                    bytes += next.as_ref().map_or(0, |record| record.size_bytes());
                    chunk.push(next);
                }
            }
            let is_full =
                chunk.len() >= tuning::MAX_CHUNK_RECORDS || bytes >= tuning::MAX_CHUNK_BYTES;
            if is_full || !records.has_buffered_line() {
                bytes = 0;
                if sender.blocking_send(std::mem::take(&mut chunk)).is_err() {
                    return Ok(());
                }
            }
        };
        // An error means that the import has stopped.
        let _ = sender.blocking_send(chunk);
        result
    });
    (receiver, reader)
}

struct Import {
    client: Client,
    started_at: Timestamp,
    file: String,
    on_error: BadLinePolicy,
    max_requests: usize,
    window: InFlightWindow,
    batcher: Batcher,
    pacer: IndexPacer,
    writes: JoinSet<BatchWriteResult>,
    stats: ImportStats,
    progress: ProgressBar,
}

/// The phases of [`Import::write_all`]. An import never returns to an earlier one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImportPhase {
    /// Reads records and writes them.
    Reading,
    /// The input has ended, or has an invalid line. Writes the records that were read before.
    Flushing,
    /// A write has failed. Only waits for the requests that have been sent.
    Failed,
}

/// The result of writing a batch of records.
struct BatchWriteResult {
    shard: Option<ShardId>,
    /// The records that were written, each with the number of its version.
    written: Vec<(InputRecord, u64)>,
    /// The timestamp of the last write.
    commit_ts: Timestamp,
    failed: Option<FailedLines>,
}

/// The lines that could not be written.
struct FailedLines {
    /// Such as `lines 3 to 7`.
    lines: String,
    error: Error,
}

impl Import {
    async fn new(client: &Client, args: Args) -> Result<Self> {
        let max_requests = args.in_flight as usize;
        // While the largest possible batches are being written, there is still room to collect more records.
        let max_records = max_requests * tuning::MAX_BATCH_RECORDS + tuning::RUN_RECORDS;
        let client = client.with_deadline(args.retry_timeout);
        Ok(Self {
            started_at: client.timestamp().await?,
            pacer: IndexPacer::new(client.connection()),
            client,
            file: args.source.name(),
            on_error: args.on_error,
            max_requests,
            window: InFlightWindow::new(max_records, tuning::MAX_IMPORT_WINDOW_BYTES),
            batcher: Batcher::default(),
            writes: JoinSet::new(),
            stats: ImportStats::default(),
            progress: progress_bar(&args.source),
        })
    }

    /// Writes all records up to the first error. After an invalid line, still writes all records before this
    /// line. After a failed write, starts no more writes, but waits for those that have been sent, so that
    /// the statistics include them.
    async fn write_all(
        &mut self,
        mut chunks: mpsc::Receiver<Vec<ParsedRecord>>,
    ) -> Result<(), CliError> {
        let mut phase = ImportPhase::Reading;
        // `Result::and` keeps the first error.
        let mut result = Ok(());
        while phase == ImportPhase::Reading || !self.writes.is_empty() {
            tokio::select! {
                next = chunks.recv(), if phase == ImportPhase::Reading && self.window.has_capacity() => match next {
                    Some(chunk) => {
                        let added = self.add(chunk);
                        if added.is_err() {
                            phase = ImportPhase::Flushing;
                        }
                        result = result.and(added);
                    }
                    None => phase = ImportPhase::Flushing,
                },
                Some(joined) = self.writes.join_next(), if !self.writes.is_empty() => {
                    let completed = self.complete(joined);
                    if completed.is_err() {
                        phase = ImportPhase::Failed;
                    }
                    result = result.and(completed);
                }
            }
            if phase != ImportPhase::Failed {
                self.pacer.wait().await;
                self.write_batches();
            }
        }
        result
    }

    fn add(&mut self, chunk: Vec<ParsedRecord>) -> Result<(), CliError> {
        for next in chunk {
            match next {
                // Writing this record would only delete the key's current value.
                Ok(record) if record.expiry.has_passed(self.started_at) => self.stats.expired += 1,
                Ok(record) => {
                    let ready = self.window.add(record);
                    self.add_to_batch(ready);
                }
                Err(bad) => self.bad_line(&bad)?,
            }
        }
        Ok(())
    }

    /// Passes on a record that the window has released for writing, if there is one.
    fn add_to_batch(&mut self, record: Option<InputRecord>) {
        if let Some(record) = record {
            self.batcher
                .add(self.client.connection().cached_shard(&record.key), record);
        }
    }

    fn write_batches(&mut self) {
        while self.writes.len() < self.max_requests
            && let Some((shard, records)) = self.batcher.next()
        {
            self.writes
                .spawn(write_batch(self.client.clone(), shard, records));
        }
    }

    /// Handles the result of a request. The next records with the same keys can then be written.
    fn complete(&mut self, joined: Result<BatchWriteResult, JoinError>) -> Result<(), CliError> {
        let batch = joined
            .map_err(|error| Error::unavailable(format!("a writing task failed: {error}")))?;
        self.batcher.written(batch.shard);
        for (record, version) in batch.written {
            self.pacer.record(&record.key, batch.commit_ts);
            self.stats.bytes += record.size_bytes() as u64;
            self.stats.acknowledged += 1;
            self.stats.replaced += u64::from(version > 1);
            let next = self.window.complete(&record);
            self.add_to_batch(next);
        }
        self.progress.set_position(self.stats.bytes);
        progress::set_message(
            &self.progress,
            format!("{} records", self.stats.acknowledged),
        );

        let Some(FailedLines { lines, error }) = batch.failed else {
            return Ok(());
        };
        let message = format!(
            "{lines} of {}: {}. The import has stopped, and other records may be missing as well: import the \
             whole file again",
            self.file,
            of_one_request(&error.message)
        );
        Err(Error { message, ..error }.into())
    }

    fn bad_line(&mut self, bad: &BadLine) -> Result<(), CliError> {
        let line = bad.line;
        let file = &self.file;
        let reason = &bad.reason;
        match self.on_error {
            BadLinePolicy::Stop => Err(Error::invalid(format!(
                "line {line} of {file}: {reason}. Nothing after this line was imported. Correct the line, or \
                 skip invalid lines with --on-error skip"
            ))
            .into()),
            BadLinePolicy::Skip => {
                self.stats.bad_lines += 1;
                let text = format!("skipped line {line} of {file}: {reason}");
                self.progress.suspend(|| output::note(text));
                Ok(())
            }
        }
    }
}

/// Limits a remark such as "Nothing was written" to the request, because the import may have written other records.
fn of_one_request(message: &str) -> String {
    let mut message = message.to_owned();
    for (nothing, subject) in [("Nothing", "This request"), ("nothing", "this request")] {
        for verb in ["written", "done", "changed"] {
            let remark = format!("{nothing} was {verb}");
            message = message.replace(&remark, &format!("{subject} had no effect"));
        }
    }
    message
}

/// Writes records of one shard with a single request. If the request is rejected as invalid, writes the
/// records one by one up to the first invalid record, so that the error names its line.
async fn write_batch(
    client: Client,
    shard: Option<ShardId>,
    records: Vec<InputRecord>,
) -> BatchWriteResult {
    let mut result = BatchWriteResult {
        shard,
        written: Vec::with_capacity(records.len()),
        commit_ts: Timestamp::ZERO,
        failed: None,
    };

    if records.len() > 1 {
        let mut batch = Batch::new();
        for record in &records {
            batch = batch.then_put_with_expiry(&record.key, record.value.clone(), record.expiry);
        }
        match client.batch(batch).await {
            Ok(outcome) => {
                let versions = outcome.results.iter().map(|result| match result {
                    BatchResult::Put { version, .. } => *version,
                    _ => 1,
                });
                result.commit_ts = outcome.commit_ts;
                result.written.extend(records.into_iter().zip(versions));
                return result;
            }
            // Find the invalid record below.
            Err(error) if error.kind == ErrorKind::Invalid => {}
            Err(error) => {
                let lines = records.iter().map(|record| record.line);
                let (first, last) = lines.minmax().into_option().unwrap_or_default();
                let lines = format!("lines {first} to {last}");
                result.failed = Some(FailedLines { lines, error });
                return result;
            }
        }
    }

    for record in records {
        let put = client.put_with_expiry(&record.key, record.value.clone(), record.expiry);
        match put.await {
            Ok(written) => {
                result.commit_ts = written.commit_ts;
                result.written.push((record, written.version));
            }
            Err(error) => {
                let lines = format!("line {}", record.line);
                result.failed = Some(FailedLines { lines, error });
                break;
            }
        }
    }
    result
}

/// Returns a progress bar that ends at the size of the file. If records are converted when they are stored,
/// their total size is unknown. In this case, returns a counter instead of a bar.
fn progress_bar(source: &SourceArgs) -> ProgressBar {
    // The total size is known only for JSON objects, which are stored unchanged. CSV rows are converted to
    // JSON, and exported rows are decoded.
    let is_compressed = source
        .file
        .extension()
        .is_some_and(|extension| extension.eq_ignore_ascii_case("gz"));
    let is_exact = source.format() == FileFormat::Ndjson && source.key.is_some() && !is_compressed;
    let total_bytes = match std::fs::metadata(&source.file) {
        Ok(metadata) if is_exact && metadata.is_file() => Some(metadata.len()),
        _ => None,
    };
    progress::bar(total_bytes, progress::Unit::Bytes)
}

fn report(
    context: &CliContext,
    stats: &ImportStats,
    elapsed: Duration,
    complete: bool,
) -> Result<(), CliError> {
    let seconds = elapsed.as_secs_f64();
    let ImportStats {
        acknowledged,
        replaced,
        expired,
        bytes,
        bad_lines,
    } = *stats;
    let rate = acknowledged as f64 / seconds.max(1e-9);
    let text = format!(
        "import {}: {acknowledged} records written, of which {replaced} replaced an existing value; \
         {expired} expired; {bytes} bytes; {bad_lines} invalid lines; {seconds:.1} s; {rate:.0} records/s",
        if complete { "complete" } else { "stopped" }
    );
    let json = fields!(stats => acknowledged, replaced, expired, bytes, bad_lines)
        .and(json!({ "complete": complete, "seconds": seconds, "records_per_s": rate }));
    context.print(text, json)
}

#[cfg(test)]
mod tests;
