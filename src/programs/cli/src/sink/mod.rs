//! `kvorum sink`: copy keys to another system, and keep them up to date.

mod follow;
mod target_args;

use std::ffi::OsString;
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Value, json};

use crate::tuning::SINK_REFRESH_INTERVAL;
use crate::{input, signals};
use kvorum_client::sink::{ClusterTarget, Difference, SinkBuilder, Target};
use kvorum_client::{Client, Credentials, SubscribeOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt};
use kvorum_command::output::Text;
use kvorum_command::{output, progress};
use kvorum_types::{Error, KeyRange, Result};
use target_args::TargetArgs;

const EXAMPLES: &str = "\
Examples:
  kvorum sink run orders --prefix order/ --to postgres://ada@db/shop --column total:numeric
  kvorum sink verify orders --prefix order/ --to postgres://ada@db/shop --column total:numeric
  kvorum sink run standby --to kvorum://10.1.0.1:7400,10.1.0.2:7400
  kvorum sink run events --prefix order/ --to nats://bus:4222 --dead-letters refused/
  kvorum consumer list                  show the state, lag and last error of each sink
  kvorum consumer drop orders           forget a sink, but keep the target's rows

A second process with the same name waits, and takes over when the first one stops. Exit code 6 means that the \
sink can't continue without --rebuild.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Copy the existing rows to a target, and then every change.
    #[command(after_help = EXAMPLES)]
    Run(Box<RunArgs>),
    /// Compare the rows in PostgreSQL or in another cluster with the source. The exit code is 1 if they differ.
    Verify(Box<SinkArgs>),
}

#[derive(clap::Args, Debug)]
pub struct SinkArgs {
    /// The sink's name: 1 to 64 of the characters a-z, 0-9, _ and -.
    name: String,
    /// Only keys with this prefix. Repeat the option for several prefixes. [default: all keys]
    #[arg(long)]
    prefix: Vec<OsString>,
    /// Leave this field out of all JSON values, such as `password` or `login.hash`. Repeat the option for several fields.
    #[arg(long, value_name = "FIELD")]
    omit: Vec<String>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(clap::Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    sink: SinkArgs,
    /// Exit when this process has copied all changes that were committed before its start.
    #[arg(long)]
    once: bool,
    /// Confirm that a webhook has no rows yet. Its first start needs this.
    #[arg(long, requires = "once", conflicts_with = "rebuild")]
    first_run: bool,
    /// Take over at once, delete the sink's rows in the target, and copy them again. Refused if this would lose rows that
    /// others have written to PostgreSQL or to another cluster.
    #[arg(long)]
    rebuild: bool,
    /// Rebuild even if the source has, or may have, fewer than half as many keys as the target.
    #[arg(long, requires = "rebuild")]
    allow_empty_source: bool,
    /// Don't stop at rows that the target refuses, but list them in the source cluster, under this prefix.
    #[arg(long, value_name = "PREFIX")]
    dead_letters: Option<OsString>,
    /// How long another process waits after this one has stopped responding, from 1s to 5m.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = kvorum_command::settings::duration)]
    takeover_after: Duration,
}

impl SinkArgs {
    fn ranges(&self, hex: bool) -> Result<Vec<KeyRange>> {
        let ranges = self
            .prefix
            .iter()
            .map(|prefix| input::prefix_range(prefix, hex))
            .collect::<Result<_>>()?;
        SubscribeOptions::ranges(ranges).key_ranges()
    }

    async fn connect(&self, context: &CliContext) -> Result<(Client, SinkBuilder)> {
        let ranges = self.ranges(context.hex)?;
        let options = self.target.options(context.hex)?;
        let url = self.target.url()?;
        let target = match url.strip_prefix("kvorum://") {
            Some(address) => cluster_target(address, options, context.deadline)?,
            None => kvorum_sinks::open(&url, options)?,
        };

        let client = context.client().await?;
        let mut builder = client.sink(&self.name, target);
        for range in ranges {
            builder = builder.range(range);
        }
        for field in &self.omit {
            builder = builder.omit(field);
        }
        Ok((client, builder))
    }
}

/// Parses `[USER@]HOST:PORT,...`. The secret is the user's password or, without a user, a token.
fn cluster_target(
    address: &str,
    options: kvorum_sinks::Options,
    deadline: Duration,
) -> Result<Box<dyn Target>> {
    options.check("kvorum")?;
    let address = address.trim_end_matches('/');
    let (user, endpoints) = address.rsplit_once('@').unwrap_or(("", address));

    let mut builder = Client::builder().endpoints([endpoints]).deadline(deadline);
    builder = match (user, options.secret) {
        ("", None) => builder,
        ("", Some(token)) => builder.credentials(Credentials::Token(token)),
        (_, Some(password)) if !user.contains(':') => builder.credentials(Credentials::Password {
            user: user.to_owned(),
            password,
        }),
        _ => {
            return Err(Error::invalid(
                "give the password of the target's user in --to-secret-file or KVORUM_TO_SECRET, and not in the URL",
            ));
        }
    };

    // Check the endpoints only now, so that no error shows a password from the URL.
    for endpoint in endpoints.split(',') {
        kvorum_command::context::check_address(endpoint, "--to")?;
    }
    if let Some(files) = options.tls {
        builder = builder.tls(files);
    }
    Ok(Box::new(ClusterTarget::new(builder)))
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    match command {
        Command::Run(args) => run_sink(context, &args).await,
        Command::Verify(args) => verify(context, &args).await,
    }
}

async fn run_sink(context: &CliContext, args: &RunArgs) -> Result<Exit, CliError> {
    let (client, mut builder) = args.sink.connect(context).await?;
    if args.first_run {
        builder = builder.first_run();
    }
    if args.rebuild {
        builder = builder.rebuild();
    }
    if args.allow_empty_source {
        builder = builder.allow_empty_source();
    }
    if let Some(prefix) = &args.dead_letters {
        input::check_plain_prefix("--dead-letters", prefix.as_encoded_bytes())?;
        builder = builder.dead_letters(input::bound(prefix, context.hex)?);
    }

    // Run until the sink fails, until a signal arrives, or with --once, until it has reached `started`.
    let ranges = args.sink.ranges(context.hex)?;
    let started = client.timestamp().await?;
    let stop = signals::stop_on_signals()?;
    let sink = builder.takeover_after(args.takeover_after).start()?;
    // A signal is the normal way to end a continuous sink. With --once, it means that the sink was interrupted before it
    // had copied everything, so the exit code is 1.
    let is_complete = tokio::select! {
        error = sink.ended() => return Err(error.into()),
        never = follow::show_progress(&sink, &client, &ranges) => match never {},
        reached = sink.wait_for(started, Duration::MAX), if args.once => reached.map(|_| true)?,
        () = stop.cancelled() => !args.once,
    };
    let status = sink.status();
    sink.stop().await;

    let watermark = match status.watermark.0 {
        0 => None,
        ts => Some(ts),
    };
    let position = watermark.map(|ts| format!(" at {ts}")).unwrap_or_default();
    let text = format!(
        "sink {} has stopped{position}; dead letters: {}",
        args.sink.name, status.dead_letters
    );
    let json = objects::fields!(status => snapshot_rows, dead_letters).with("watermark", watermark);
    context.answer(is_complete, text, json)
}

async fn verify(context: &CliContext, args: &SinkArgs) -> Result<Exit, CliError> {
    let (_, builder) = args.connect(context).await?;
    let spinner = progress::spinner("comparing".to_owned());
    spinner.enable_steady_tick(SINK_REFRESH_INTERVAL);
    let result = builder.verify().await?;
    drop(spinner);

    let mut text = Text::default();
    let mut examples = Vec::<Value>::new();
    for (key, difference) in &result.examples {
        text.push(Text::columns([
            difference.name(),
            &output::key(key, context.hex),
        ]));
        examples.push(objects::key(key, context.hex).with("difference", difference.name()));
    }
    text.push(format!(
        "keys at {}: {} equal, {} different",
        result.ts, result.equal, result.differences
    ));
    let is_missing = |(_, difference): &(_, Difference)| *difference == Difference::Missing;
    if !result.examples.iter().all(is_missing) {
        text.push("Others may have written the extra or changed rows, and the target may be their only copy: see \
                 docs/guides/sinks.md#rows-of-others.");
    } else if result.differences > 0 {
        text.push("To copy all rows again, run the sink with --rebuild.");
    }
    let json = json!({ "ts": result.ts.0, "examples": examples })
        .and(objects::fields!(result => equal, differences));
    context.answer(result.differences == 0, text, json)
}
