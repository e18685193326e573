//! `kvorum watch`: subscribe to changes, and print them or run a command for each.
//!
//! With `--consumer`, the cluster stores a position. There are three ways in which it advances:
//!
//! - With `--exec`, `watch` acknowledges an event as soon as the command has succeeded for it.
//! - With `--ack printed`, `watch` periodically acknowledges the events that it has printed.
//! - With `--ack manual`, the user acknowledges the printed events. But if the subscribed keys don't change, the user
//!   has nothing to acknowledge, and the changelog would eventually be truncated past the position. So `watch` makes an
//!   *idle advance*: if the user has acknowledged all printed events, it acknowledges the newest progress event.

pub mod consumer;
mod exec;
mod manual_acks;
mod print;

use std::ffi::OsString;
use std::str::FromStr;

use clap::ValueEnum;
use futures::FutureExt;
use rustix::fs::FileType;
use tokio::io::Interest;
use tokio::net::unix::pipe;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::tuning::{ACK_INTERVAL, IDLE_ADVANCE_INTERVAL};
use crate::{input, signals};
use exec::Exec;
use kvorum_client::{
    ChangeEvent, ChangeStream, Client, Consumer, Cursor, Delivery, Oversized, Since,
    SubscribeOptions, TransactionParts,
};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output;
use kvorum_command::output::BufferedOutput;
use kvorum_protocol::convert;
use kvorum_sinks::Envelope;
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp, limits};
use manual_acks::ManualAcks;
use print::{AckTokens, Printer};

const EXAMPLES: &str = "\
Examples:
  kvorum watch --prefix order/                        new changes
  kvorum watch --prefix order/ --since scan           the existing rows, then all later changes
  ts=$(kvorum timestamp)
  kvorum watch --since $ts                            all changes after that timestamp
  kvorum --output json watch --before-images | jq .   one JSON object per event, with its cursor
  kvorum watch --since 01d1f...                       all changes after the event with this cursor
  kvorum watch --envelope debezium                    one JSON object per change, in Debezium's envelope

Transactions are printed in commit order. Each line is a change: commit timestamp, put or delete, key, \
value.

With --consumer and --exec, `watch` runs a command at least once for each change. After a restart, it \
continues where it stopped:
  kvorum watch --consumer mail --prefix order/ --exec './send-mail \"$KVORUM_KEY\"'

The command receives the change as JSON on standard input:
  {\"change\":\"put\",\"commit_ts\":...,\"create_ts\":...,\"key\":\"order/7\",\"value\":\"pear\",\"version\":1}
The environment variables KVORUM_KEY, KVORUM_COMMIT_TS and KVORUM_CHANGE are also set. KVORUM_CHANGE is put, \
delete, or row (an existing row, with --since scan). A transaction is acknowledged when the command has \
succeeded for all of its changes. A command that fails is retried after a delay. After --max-attempts \
failures, `watch` stops with an error, and the next run starts with the same transaction.

Alternatively, read the changes from a pipe, and acknowledge them when they are handled:
  kvorum watch --consumer mail --prefix order/ --ack manual |
    while IFS=$(printf '\\t') read -r ack ts change key value; do
      ./send-mail \"$key\" </dev/null && kvorum consumer ack mail \"$ack\" || break
    done

Exit code 6: the changelog no longer has all changes since the requested position. Start over with `--since \
scan`; for a named consumer, also add `--restart`.";

/// When the printed events of a consumer are acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum AckMode {
    /// Events are acknowledged when you run `kvorum consumer ack`. No event is lost if you run it after the
    /// event is handled.
    Manual,
    /// Events are acknowledged as soon as they are printed. If the reader stops, the events that it has not
    /// handled are lost.
    Printed,
}

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Only keys with this prefix. Repeat the option for several prefixes.
    #[arg(long, value_name = "KEY")]
    prefix: Vec<OsString>,
    /// The start of the range of keys, inclusive.
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// The end of the range of keys, exclusive.
    #[arg(long, value_name = "KEY")]
    end: Option<OsString>,
    /// Where to start: now, oldest, scan (the existing rows first), a timestamp, or a cursor. An existing
    /// consumer ignores this and continues where it stopped. [default: now]
    #[arg(long, value_name = "POSITION", value_parser = position)]
    since: Option<Since>,
    /// Also print the previous value of each changed key.
    #[arg(long)]
    before_images: bool,
    /// Also print progress events: the timestamp up to which all changes have been printed.
    #[arg(long)]
    progress: bool,
    /// Print each change as a JSON object in Debezium's envelope: debezium, or debezium-schema to include its schema.
    #[arg(long, value_name = "FORMAT", conflicts_with_all = ["exec", "progress"])]
    envelope: Option<Envelope>,
    /// Use a named consumer. The cluster stores its position, so `watch` continues after the last
    /// acknowledged event. If standard output is a pipe, --exec or --ack is also required.
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Run this shell command for each change, and acknowledge the change when the command succeeds (see
    /// below).
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["ack", "progress"])]
    exec: Option<OsString>,
    /// The maximum number of attempts to run the command for a change. The delay between attempts grows from
    /// 1s to 1m.
    #[arg(long, value_name = "COUNT", requires = "exec", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    max_attempts: u32,
    /// When to acknowledge printed events. [default: printed; no default if standard output is a pipe]
    #[arg(long, value_name = "WHEN", requires = "consumer")]
    ack: Option<AckMode>,
    /// Reset the position of the consumer to --since. To also change the keys that it subscribes to, add
    /// --prefix, --start or --end.
    #[arg(long, requires = "consumer", requires = "since")]
    restart: bool,
    /// Stop after this number of events. Each transaction is one event, and so is each existing row.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Stop when all changes up to this timestamp have been printed.
    #[arg(long, value_name = "TIMESTAMP")]
    until: Option<Timestamp>,
}

fn position(text: &str) -> Result<Since, String> {
    let is_timestamp =
        (1..=16).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    match text {
        "now" => Ok(Since::Now),
        "oldest" => Ok(Since::Oldest),
        "scan" => Ok(Since::Scan),
        _ if is_timestamp => Timestamp::from_str(text).map(Since::Timestamp).map_err(|error| error.to_string()),
        _ => Cursor::from_str(text).map(Since::Cursor).map_err(|error| {
            format!("expected now, oldest, scan, a timestamp, or a cursor from the output of `watch` ({error})")
        }),
    }
}

impl Args {
    fn options(&self, hex: bool) -> Result<SubscribeOptions> {
        let mut options = SubscribeOptions::all().since(self.since.clone().unwrap_or_default());
        options.before_images = self.before_images;
        for prefix in &self.prefix {
            options = options.and_range(input::prefix_range(prefix, hex)?);
        }
        if self.start.is_none() && self.end.is_none() {
            return Ok(options);
        }

        let start = input::optional_bound(self.start.as_deref(), hex)?;
        let end = input::optional_bound(self.end.as_deref(), hex)?;
        let range = KeyRange::new(start.unwrap_or_default(), end);
        if range.is_empty() {
            return Err(Error::invalid(
                "the range is empty: --end must be greater than --start",
            ));
        }
        if options.ranges.is_empty() {
            return Ok(options.and_range(range));
        }

        // A key must have one of the prefixes, and also be in the range.
        options.ranges = options
            .ranges
            .iter()
            .filter_map(|prefix| prefix.intersect(&range))
            .collect();
        if options.ranges.is_empty() {
            return Err(Error::invalid(
                "no key with a --prefix can be in the range from --start to --end",
            ));
        }
        Ok(options)
    }

    /// Fails if standard output is a pipe, and events would be acknowledged before the reader of the pipe has
    /// handled them.
    fn check_ack_mode(&self, is_pipe: bool) -> Result<(), Error> {
        match &self.consumer {
            Some(name) if is_pipe && self.exec.is_none() && self.ack.is_none() => {
                Err(Error::invalid(format!(
                    "standard output is a pipe: if its reader stops, the events that it has not handled \
                     would be lost. Nothing was done. Either run a command for each change with --exec \
                     COMMAND; or use --ack manual, and run `kvorum consumer ack {name} ...` when an event is \
                     handled; or use --ack printed if events may be lost. See `kvorum watch --help`"
                )))
            }
            _ => Ok(()),
        }
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let options = args.options(context.hex)?;
    let output = stdout_type()?;
    let is_pipe = matches!(output, FileType::Fifo | FileType::Socket);
    args.check_ack_mode(is_pipe)?;
    let client = context.client().await?;
    let consumer = match &args.consumer {
        Some(name) => Some(open(&client, name, &args, options.clone()).await?),
        None => None,
    };
    let changes = match &consumer {
        Some(consumer) => consumer.subscribe_bounded(limits::MAX_TXN_KEYS, Oversized::Omit)?,
        None => client.subscribe_bounded(options, limits::MAX_TXN_KEYS, Oversized::Omit)?,
    };
    if let Some(until) = args.until {
        changes.request_progress(until);
    }
    let stop = signals::stop_on_signals()?;
    let exec = args.exec.as_deref();
    let source_name = args.consumer.as_deref().unwrap_or("kvorum");
    let envelope = args
        .envelope
        .map(|envelope| (envelope, source_name.to_owned()));
    let mode = match (exec, args.ack, &consumer) {
        (Some(command), _, _) => DeliveryMode::Exec(Exec {
            context,
            command,
            max_attempts: args.max_attempts,
        }),
        (None, Some(AckMode::Manual), Some(consumer)) => {
            DeliveryMode::PrintWithTokens(Box::new(ManualAcks::new(consumer)))
        }
        (None, _, _) => DeliveryMode::Print,
    };
    let watch = Watcher {
        printer: Printer {
            format: context.output,
            hex: context.hex,
            progress: args.progress,
            envelope,
        },
        mode,
        reader: PipeReader::new(output == FileType::Fifo && exec.is_none())?,
        is_file: output == FileType::RegularFile,
        args: &args,
        client,
        consumer,
        delivered: 0,
        pending_ack: None,
    };
    watch.run(changes, stop).await
}

async fn open(
    client: &Client,
    name: &str,
    args: &Args,
    mut options: SubscribeOptions,
) -> Result<Consumer> {
    // Without options that select keys, an existing consumer keeps its ranges.
    let has_no_keys = args.prefix.is_empty() && args.start.is_none() && args.end.is_none();
    if has_no_keys
        && let Some(record) = client.connection().find_consumer(name).await?
        && !record.ranges.is_empty()
    {
        options.ranges = convert::subscribed_ranges(record.ranges, Vec::new())?;
    }
    if args.restart {
        return client.consumers().reset(name, options).await;
    }
    let consumer = client.consumers().open(name, options).await?;
    // Warn about `--since now` here. The client library warns about all other positions that an existing
    // consumer ignores, but it can't distinguish `now` from the default.
    if consumer.resumed() && args.since == Some(Since::Now) {
        tracing::warn!(
            "ignoring --since now: consumer {name} exists and continues where it stopped; to reset it, add \
             --restart"
        );
    }
    Ok(consumer)
}

fn stdout_type() -> std::io::Result<FileType> {
    let stat = rustix::fs::fstat(output::stdout_file()?);
    Ok(stat.map_or(FileType::Unknown, |stat| {
        FileType::from_raw_mode(stat.st_mode)
    }))
}

/// Detects that the reader of standard output has closed the pipe, even while there is nothing to print.
struct PipeReader(Option<pipe::Sender>);

impl PipeReader {
    fn new(is_pipe: bool) -> Result<Self, CliError> {
        if !is_pipe {
            return Ok(Self(None));
        }
        // `from_owned_fd` would switch standard output to non-blocking mode, and writes could then fail. The
        // unchecked function is sufficient here, because this descriptor is never used to write, only to
        // detect that the pipe is closed.
        let descriptor = output::stdout_file()?.into();
        let sender = pipe::Sender::from_owned_fd_unchecked(descriptor)?;
        Ok(Self(Some(sender)))
    }

    /// Waits until the reader of standard output has closed the pipe. Waits forever if standard output is not
    /// a pipe, or if `--exec` is set.
    async fn closed(&self) {
        if let Some(pipe) = &self.0 {
            while let Ok(ready) = pipe.ready(Interest::ERROR).await {
                if ready.is_error() {
                    return;
                }
            }
        }
        std::future::pending().await
    }
}

/// How events are delivered, and who acknowledges them.
enum DeliveryMode<'a> {
    /// `--exec`: runs a command for each event, and acknowledges the event as soon as the command has succeeded.
    Exec(Exec<'a>),
    /// Prints the events. With a consumer, acknowledges them periodically.
    Print,
    /// `--ack manual`: prints the events with tokens, with which the user acknowledges them.
    PrintWithTokens(Box<ManualAcks>),
}

struct Watcher<'a> {
    args: &'a Args,
    client: Client,
    consumer: Option<Consumer>,
    printer: Printer,
    mode: DeliveryMode<'a>,
    reader: PipeReader,
    is_file: bool,
    /// The number of transactions and rows delivered so far.
    delivered: u64,
    /// The cursor that the next call of `acknowledge` sends, or `None` if there is nothing to send. With
    /// `--ack manual`, this is always the cursor of a progress event that was not printed.
    pending_ack: Option<Cursor>,
}

impl Watcher<'_> {
    async fn run(
        mut self,
        mut changes: ChangeStream,
        stop: CancellationToken,
    ) -> Result<Exit, CliError> {
        let mut out = output::stdout();
        let period = match self.mode {
            DeliveryMode::PrintWithTokens(_) => IDLE_ADVANCE_INTERVAL,
            DeliveryMode::Exec(_) | DeliveryMode::Print => ACK_INTERVAL,
        };
        let mut ack_timer = tokio::time::interval(period);
        ack_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if ack_timer.tick().now_or_never().is_some() {
                self.acknowledge(&mut out).await?;
            }
            // Flush the output only when no more events are available.
            let delivery = match changes.try_recv() {
                Some(delivery) => delivery?,
                None => {
                    out.flush()?;
                    tokio::select! {
                        delivery = changes.recv() => delivery?,
                        _ = ack_timer.tick(), if self.pending_ack.is_some() => {
                            self.acknowledge(&mut out).await?;
                            continue;
                        }
                        () = self.reader.closed() => return Err(CliError::ClosedPipe),
                        () = stop.cancelled() => break,
                    }
                }
            };
            if self.is_past(&delivery.event) {
                break;
            }
            let parts = changes.parts(&delivery.event);
            let is_delivered = self.deliver(&mut out, &delivery, parts, &stop).await?;
            if !is_delivered || self.is_last(&delivery.event) || stop.is_cancelled() {
                break;
            }
        }
        self.acknowledge(&mut out).await?;
        Ok(Exit::Success)
    }

    /// Prints an event, or runs the command for it, and prepares its acknowledgement. `parts` has the changes of a large
    /// transaction. Returns `false` if `stop` was cancelled before the whole event was delivered.
    async fn deliver(
        &mut self,
        out: &mut BufferedOutput,
        delivery: &Delivery,
        parts: Option<TransactionParts>,
        stop: &CancellationToken,
    ) -> Result<bool, CliError> {
        let is_progress = matches!(delivery.event, ChangeEvent::Progress(_));
        let cursor = delivery.cursor();
        let tokens = match &self.mode {
            DeliveryMode::PrintWithTokens(acks) => Some(acks.tokens(&cursor)),
            DeliveryMode::Exec(_) | DeliveryMode::Print => None,
        };
        let is_delivered = match (parts, &self.mode) {
            (Some(parts), _) => {
                self.deliver_parts(out, delivery, parts, tokens.as_ref(), stop)
                    .await?
            }
            (None, DeliveryMode::Exec(exec)) => exec.handle(&delivery.event, stop).await?,
            (None, _) => {
                self.printer.print(out, delivery, tokens.as_ref())?;
                true
            }
        };
        if !is_delivered {
            return Ok(false);
        }

        match &mut self.mode {
            DeliveryMode::Exec(_) if !is_progress => {
                // Acknowledge immediately, so that the command is not run again for this event after a crash.
                self.pending_ack = Some(cursor);
                self.acknowledge(out).await?;
            }
            DeliveryMode::PrintWithTokens(acks) if self.printer.prints(&delivery.event) => {
                acks.record_printed(cursor);
                self.pending_ack = None;
            }
            // With tokens, this is a progress event that the user doesn't see. It becomes the target of the next idle advance.
            _ => self.pending_ack = Some(cursor),
        }
        if !is_progress {
            self.delivered += 1;
        }
        Ok(true)
    }

    /// Prints the parts of a large transaction, or runs the command for them. Returns `false` if `stop` was cancelled before
    /// the last one was delivered.
    async fn deliver_parts(
        &self,
        out: &mut BufferedOutput,
        delivery: &Delivery,
        mut parts: TransactionParts,
        tokens: Option<&AckTokens>,
        stop: &CancellationToken,
    ) -> Result<bool, CliError> {
        while let Some(part) = stop.run_until_cancelled(parts.next()).await {
            let Some(part) = part? else { return Ok(true) };
            let is_last = part.is_last;
            if let DeliveryMode::Exec(exec) = &self.mode {
                if !exec
                    .handle(&ChangeEvent::Changes(part.changes), stop)
                    .await?
                {
                    return Ok(false);
                }
            } else {
                self.printer.print_part(out, delivery, &part, tokens)?;
            }
            if is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Acknowledges the events that were printed, or for which the command succeeded. With `--ack manual`,
    /// acknowledges no events, but moves the position of an idle consumer forward.
    async fn acknowledge(&mut self, out: &mut BufferedOutput) -> Result<(), CliError> {
        out.flush()?;
        let (Some(consumer), Some(cursor)) = (&self.consumer, self.pending_ack.take()) else {
            return Ok(());
        };
        if let DeliveryMode::PrintWithTokens(acks) = &mut self.mode {
            let Some(stored) = acks.position_if_caught_up(&self.client, consumer).await? else {
                return Ok(());
            };
            acks.record_idle_advance(stored, cursor.clone());
        }
        let prints_events = !matches!(self.mode, DeliveryMode::Exec(_));
        if self.is_file && prints_events {
            // Sync the file first. Otherwise, a power failure could lose lines whose events have been
            // acknowledged.
            output::stdout_file()?.sync_data()?;
        }
        match consumer.acknowledge(&cursor).await {
            // Continue: the next acknowledgement also acknowledges these events.
            Err(error)
                if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Undetermined) =>
            {
                tracing::warn!(%error, "can't store the position of the consumer; retrying with the next \
                                        event");
                Ok(())
            }
            acknowledged => Ok(acknowledged?),
        }
    }

    /// Whether the event is a transaction after `--until`.
    fn is_past(&self, event: &ChangeEvent) -> bool {
        let until = self.args.until.unwrap_or(Timestamp::MAX);
        matches!(event, ChangeEvent::Changes(changes) if changes.commit_ts > until)
    }

    /// Whether `--until` or `--limit` is reached with this event.
    fn is_last(&self, event: &ChangeEvent) -> bool {
        if let ChangeEvent::Progress(ts) = event
            && self.args.until.is_some_and(|until| *ts >= until)
        {
            return true;
        }
        self.args.limit.is_some_and(|limit| self.delivered >= limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_a_keyword_a_timestamp_or_a_cursor() {
        assert_eq!(position("now"), Ok(Since::Now));
        assert_eq!(position("42"), Ok(Since::Timestamp(Timestamp(42))));
        assert!(
            position("").is_err()
                && position("4x").is_err()
                && position("99999999999999999999").is_err()
        );
        let cursor = Cursor::new(
            kvorum_types::ClusterId(7),
            &[],
            kvorum_client::CursorState::Streaming {
                after: Timestamp(5),
            },
        );
        assert_eq!(position(&cursor.to_string()), Ok(Since::Cursor(cursor)));
    }

    #[test]
    fn a_consumer_in_a_pipe_needs_an_ack_mode() {
        #[derive(clap::Parser)]
        struct Command {
            #[command(flatten)]
            args: Args,
        }
        let check = |arguments: &[&str], is_pipe| {
            let arguments = ["watch"].iter().chain(arguments);
            <Command as clap::Parser>::try_parse_from(arguments)
                .expect("valid")
                .args
                .check_ack_mode(is_pipe)
        };
        let error = check(&["--consumer", "mail"], true).expect_err("events may be lost");
        for remedy in [
            "--exec",
            "--ack manual",
            "consumer ack mail",
            "--ack printed",
        ] {
            assert!(error.message.contains(remedy), "{error}");
        }
        check(&["--consumer", "mail"], false).expect("a terminal or a file");
        assert!(
            <Command as clap::Parser>::try_parse_from(["watch", "--max-attempts", "2"]).is_err(),
            "no --exec"
        );
        check(&[], true).expect("no consumer");
        for how in [
            ["--exec", "true"],
            ["--ack", "manual"],
            ["--ack", "printed"],
        ] {
            check(&[&["--consumer", "mail"][..], &how].concat(), true)
                .expect("an explicit ack mode");
        }
    }
}
