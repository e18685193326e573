//! The `kvorum` command. Each subcommand has its own module, except for those that features
//! have registered. [`kvorum_command`] has the global options, the output and the exit codes.

mod access;
mod activity;
mod admin;
mod backup;
mod bench;
mod cluster;
mod completion;
mod confirm;
mod data;
mod doctor;
mod help;
mod import;
mod index;
mod input;
mod kubernetes;
mod logging;
mod manual;
mod reads;
mod records;
#[cfg(test)]
#[cfg(feature = "etcd")]
mod reference;
mod registered;
mod saga;
mod serve;
mod signals;
mod sink;
mod tuning;
mod txn;
mod version;
mod watch;

pub use version::BuildInfo;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind as UsageKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tracing::{Instrument, Span};

use crate::tuning::CLOSE_TIMEOUT;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output::{self, OutputFormat, Text};
use kvorum_command::settings;
use kvorum_protocol::trace::TRACE_TARGET;
use kvorum_types::{Error, escape_controls};
use logging::traces::TraceExporter;
use registered::RegisteredCommand;

const EXAMPLES: &str = "\
Examples:
  kvorum serve                                          run a single-node store in ./kvorum-data
  kvorum cluster local --nodes 3 --dir dev              run a three-node cluster on this machine
  kvorum put user/1 '{\"name\":\"Ada\"}'
  kvorum get user/1
  kvorum scan --prefix user/ --limit 10
  printf 'add a -5\\nadd b 5\\n' | kvorum txn -           run an atomic transaction, across shards
  kvorum watch --prefix user/ --since scan              print the existing rows, then every change
  kvorum index create by_team --prefix user/ --kind value --on '$.team'
  kvorum query by_team --where 'team = \"blue\"'
  kvorum saga start trip trip-17 --input '{\"to\":\"Rome\"}' --wait
  kvorum --endpoints 10.0.0.1:7400,10.0.0.2:7400 status";

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  key not found, condition not met, or check failed
  2  invalid: correct the command
  3  unavailable: nothing was done; retry later
  4  conflict: nothing was done; retry, or read the current data first
  5  undetermined: the command may have taken effect; read the data before you repeat it
  6  too old: use a newer timestamp
  7  denied: for example, the credentials are wrong, a permission is missing, or the cluster is another one
  8  corrupt: stored data failed a check; see the node's log
  9  moved: no node with the data was found before the deadline; retry";

/// A Raft-replicated, sharded, strictly serializable key-value store.
#[derive(Parser, Debug)]
#[command(name = "kvorum", version, after_help = EXAMPLES, max_term_width = 110)]
#[command(after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"))]
struct Cli {
    #[command(flatten)]
    context: CliContext,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a node.
    Serve(Box<serve::options::Args>),
    /// Bootstrap a cluster, add and remove nodes, or run a local cluster for development.
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Show the nodes, the shards and their leaders.
    Status(cluster::status::Args),
    /// Find the problems of a cluster or of a stopped node, and show how to fix them.
    Doctor(doctor::Args),
    /// Show who holds locks and who waits for them, or cancel a transaction.
    Locks(activity::locks::Args),
    /// Show the keys with the most reads, writes and conflicts.
    HotKeys(activity::hot_keys::Args),
    /// Estimate the number and the size of all keys, or of those with a prefix.
    Size(activity::size::Args),
    /// Write a value.
    Put(data::put::Args),
    /// Read a value, and write its raw bytes to standard output.
    Get(data::get::Args),
    /// Delete a key, or all keys with a prefix.
    Delete(data::delete::Args),
    /// Read a range of rows in key order.
    Scan(data::scan::Args),
    /// Compare and swap: write a key only if it has the expected value or version.
    Cas(data::cas::Args),
    /// Add to a counter.
    Add(data::add::Args),
    /// Grant, renew and revoke leases, which let keys expire.
    #[command(subcommand)]
    Lease(data::lease::Command),
    /// Subscribe to changes: committed transactions, in commit order.
    Watch(watch::Args),
    /// Wait until one key changes, and print its new value.
    Wait(data::wait::Args),
    /// List and manage the named consumers of the changelog.
    #[command(subcommand)]
    Consumer(watch::consumer::Command),
    /// Copy keys and their changes to PostgreSQL, another cluster, NATS or a webhook.
    #[command(subcommand)]
    Sink(sink::Command),
    /// Create, inspect, rebuild and drop secondary indexes.
    #[command(subcommand)]
    Index(index::Command),
    /// Query a secondary index.
    Query(index::query::Args),
    /// Find the row that has a value in a unique index.
    Lookup(index::lookup::Args),
    /// Define, start, inspect and control sagas.
    #[command(subcommand)]
    Saga(saga::Command),
    /// Run a script as one transaction, over any keys and shards.
    Txn(txn::Args),
    /// Print a new timestamp, for consistent reads of several keys or ranges.
    #[command(after_help = data::timestamp::EXAMPLES)]
    Timestamp,
    /// Import the records of a file, the keys of an etcd, or the workflows of Temporal.
    Import(import::Args),
    /// Write all rows, or only rows with a prefix, to standard output.
    Export(data::export::Args),
    /// Measure throughput and latency.
    Bench(bench::Args),
    /// Compare the checksums of all replicas.
    Checksum(cluster::checksum::Args),
    /// Check that every replica has the records of an imported file.
    Verify(data::verify::Args),
    /// Create, verify and restore backups.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Create certificates for TLS.
    Cert(access::cert::Args),
    /// Manage users, their passwords and their quotas.
    #[command(subcommand)]
    User(access::user::Command),
    /// Manage roles and their permissions.
    #[command(subcommand)]
    Role(access::role::Command),
    /// Exchange a password for a token.
    Login(access::login::Args),
    /// Revoke the token in KVORUM_TOKEN.
    Logout(access::logout::Args),
    /// Run a step of the Helm chart inside a pod.
    #[command(subcommand)]
    Kubernetes(kubernetes::Command),
    /// Print a completion script for a shell.
    Completion(completion::Args),
    /// Write a manual page for each command.
    Manual(manual::Args),
    #[command(flatten)]
    Registered(RegisteredCommand),
}

/// Runs the command in the process's arguments, and returns its exit code.
pub fn main(build: BuildInfo) -> ExitCode {
    logging::escaping::escape_panics();
    let matches = help::lay_out(settings::apply(Cli::command()))
        .version(&*build.describe().leak())
        .try_get_matches();
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return usage_error(&error),
    };
    let output = cli.context.output;
    match start(cli, build) {
        Ok(exit) => ExitCode::from(exit as u8),
        Err(error) => error.report(output),
    }
}

/// Starts the runtime and the log, and runs the command.
fn start(cli: Cli, build: BuildInfo) -> Result<Exit, CliError> {
    let context = cli.context.validate()?;
    let serves = matches!(cli.command, Command::Serve(_));
    if let Command::Serve(args) = &cli.command {
        serve::allocator::restart_with_settings(serve::options::memory_mib(args));
    }

    let runtime = build_runtime(serves)?;
    let done = runtime.block_on(async {
        let traces = context
            .otlp_endpoint
            .as_deref()
            .map(|url| TraceExporter::start(url, serves))
            .transpose()?;
        logging::init(context.log_format, traces.as_ref(), serves);
        // A node has a trace for each request. Other commands have one trace.
        let span = if serves {
            Span::none()
        } else {
            tracing::info_span!(target: TRACE_TARGET, "kvorum", otel.kind = "client")
        };
        let done = run(cli.command, &context, build).instrument(span).await;
        if let Some(traces) = traces {
            traces.flush().await;
        }
        done
    });

    if serves {
        // The last task that uses the store closes it. That must happen before the process exits: RocksDB
        // aborts if it is closed while the program's static objects are being destroyed.
        runtime.shutdown_timeout(CLOSE_TIMEOUT);
        logging::background_writer::flush();
    } else {
        // Don't wait for a thread that is blocked on standard input.
        runtime.shutdown_background();
    }
    done
}

/// Builds the Tokio runtime. A node gets one worker thread for each core except one. That core is left for
/// the log writer and RocksDB's threads, because every write waits for them. `TOKIO_WORKER_THREADS` overrides
/// this.
fn build_runtime(serves: bool) -> Result<tokio::runtime::Runtime, Error> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = match settings::variable("TOKIO_WORKER_THREADS") {
        Some(text) => text
            .parse()
            .ok()
            .filter(|threads| *threads > 0)
            .ok_or_else(|| {
                Error::invalid(format!(
                    "TOKIO_WORKER_THREADS is {text:?}, but must be a number from 1"
                ))
            })?,
        None if serves => cores.saturating_sub(1).max(1),
        None => cores,
    };
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(threads).enable_all().build();
    runtime
        .map_err(|error| Error::unavailable(format!("can't start the runtime's threads: {error}")))
}

async fn run(command: Command, context: &CliContext, build: BuildInfo) -> Result<Exit, CliError> {
    match command {
        Command::Serve(args) => serve::run(context, *args, build).await,
        Command::Cluster(command) => cluster::run(context, command).await,
        Command::Status(args) => cluster::status::run(context, args).await,
        Command::Doctor(args) => doctor::run(context, args).await,
        Command::Locks(args) => activity::locks::run(context, args).await,
        Command::HotKeys(args) => activity::hot_keys::run(context, args).await,
        Command::Size(args) => activity::size::run(context, args).await,
        Command::Put(args) => data::put::run(context, args).await,
        Command::Get(args) => data::get::run(context, args).await,
        Command::Delete(args) => data::delete::run(context, args).await,
        Command::Scan(args) => data::scan::run(context, args).await,
        Command::Cas(args) => data::cas::run(context, args).await,
        Command::Add(args) => data::add::run(context, args).await,
        Command::Lease(command) => data::lease::run(context, command).await,
        Command::Watch(args) => watch::run(context, args).await,
        Command::Wait(args) => data::wait::run(context, args).await,
        Command::Consumer(command) => watch::consumer::run(context, command).await,
        Command::Sink(command) => sink::run(context, command).await,
        Command::Index(command) => index::run(context, command).await,
        Command::Lookup(args) => index::lookup::run(context, args).await,
        Command::Query(args) => index::query::run(context, args).await,
        Command::Kubernetes(command) => kubernetes::run(context, command).await,
        Command::Saga(command) => saga::run(context, command).await,
        Command::Txn(args) => txn::run(context, args).await,
        Command::Timestamp => data::timestamp::run(context).await,
        Command::Import(args) => import::run(context, args).await,
        Command::Export(args) => data::export::run(context, args).await,
        Command::Bench(args) => bench::run(context, args).await,
        Command::Checksum(args) => cluster::checksum::run(context, args).await,
        Command::Verify(args) => data::verify::run(context, args).await,
        Command::Backup(command) => backup::run(context, command).await,
        Command::Cert(args) => access::cert::run(context, args),
        Command::User(command) => access::user::run(context, command).await,
        Command::Role(command) => access::role::run(context, command).await,
        Command::Login(args) => access::login::run(context, args).await,
        Command::Logout(_) => access::logout::run(context).await,
        Command::Completion(args) => completion::run(&mut Cli::command(), &args),
        Command::Manual(args) => manual::run(context, Cli::command(), &args),
        Command::Registered(command) => (command.entry.run)(context, command.matches).await,
    }
}

/// Prints the help, the version or a usage error. Usage errors have the kind `invalid`. With `--output json`,
/// they are printed as JSON.
fn usage_error(error: &clap::Error) -> ExitCode {
    let is_help = matches!(
        error.kind(),
        UsageKind::DisplayHelp | UsageKind::DisplayVersion
    );
    let arguments: Vec<_> = std::env::args_os().collect();
    let wants_json = arguments
        .windows(2)
        .any(|pair| pair[0] == "--output" && pair[1] == "json")
        || arguments.iter().any(|argument| argument == "--output=json");

    let tip =
        minus_tip(error, &arguments).or_else(|| settings::variable_tip(error, &Cli::command()));
    if wants_json && !is_help {
        return CliError::from(Error::invalid(one_line(&error.render().to_string(), tip)))
            .report(OutputFormat::Json);
    }
    let has_controls = arguments.iter().any(|argument| {
        let argument = argument.to_string_lossy();
        escape_controls(&argument) != argument
    });
    if has_controls && !is_help {
        // clap would quote the argument without escaping it.
        let text = error.render().to_string();
        let message = text.split("\n\n").next().unwrap_or_default();
        return CliError::from(Error::invalid(message.trim_start_matches("error: ")))
            .report(OutputFormat::Text);
    }
    // If printing fails, there is nowhere to report it.
    let _ = error.print();
    if let Some(tip) = tip {
        output::note(Text::from("").and(format!("  tip: {tip}")));
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(2))
}

/// Returns a tip for passing a value that begins with a minus sign, if clap has mistaken the value for an
/// option.
fn minus_tip(error: &clap::Error, arguments: &[OsString]) -> Option<String> {
    let Some(ContextValue::String(invalid)) = error.get(ContextKind::InvalidArg) else {
        return None;
    };
    let mut pairs = arguments
        .windows(2)
        .filter_map(|pair| Some((pair[0].to_str()?, pair[1].to_str()?)));
    // For `-xyz`, clap reports only `-x`.
    let (option, value) = pairs.find(|(_, value)| value.starts_with(invalid.as_str()))?;
    let name = option.strip_prefix("--")?;
    if !value.starts_with('-') || !takes_value(&Cli::command(), name) {
        return None;
    }
    Some(format!(
        "a value that begins with a minus sign needs an equals sign: {option}={value}"
    ))
}

/// Whether a command or one of its subcommands has an option with this name that takes a value.
fn takes_value(command: &clap::Command, name: &str) -> bool {
    let matches = |argument: &clap::Arg| {
        argument.get_long() == Some(name) && argument.get_action().takes_values()
    };
    command.get_arguments().any(matches)
        || command
            .get_subcommands()
            .any(|command| takes_value(command, name))
}

/// Converts a usage error to a single line: the first line of the error, followed by its tips.
fn one_line(text: &str, tip: Option<String>) -> String {
    let first = text.lines().next().unwrap_or_default();
    let mut parts = vec![first.trim_start_matches("error: ")];
    parts.extend(
        text.lines()
            .filter_map(|line| line.trim_start().strip_prefix("tip: ")),
    );
    parts.extend(tip.as_deref());
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clap_accepts_the_command_definition() {
        Cli::command().debug_assert();
        help::lay_out(settings::apply(Cli::command())).debug_assert();
    }

    #[test]
    fn the_default_deadline_is_that_of_the_client_library() {
        let cli = Cli::parse_from(["kvorum", "status"]);
        assert_eq!(
            cli.context.deadline,
            Duration::from_millis(kvorum_types::limits::DEFAULT_DEADLINE_MS)
        );
    }

    #[test]
    fn all_commands_and_arguments_have_help() {
        let cli = Cli::command();
        for name in [
            "backup",
            "consumer",
            "index",
            "lease",
            "role",
            "saga",
            "sink",
            "timestamp",
            "user",
        ] {
            let examples = cli
                .find_subcommand(name)
                .and_then(clap::Command::get_after_help);
            assert!(examples.is_some(), "{name} has no examples");
        }
        let mut commands = vec![&cli];
        while let Some(command) = commands.pop() {
            assert!(
                command.get_about().is_some(),
                "{command} has no description"
            );
            for argument in command
                .get_arguments()
                .filter(|argument| !argument.is_hide_set())
            {
                assert!(
                    argument.get_help().is_some(),
                    "{} of {command} has no help",
                    argument.get_id()
                );
            }
            commands.extend(command.get_subcommands());
        }
    }

    #[test]
    fn errors_explain_how_to_pass_values_that_begin_with_a_minus_sign() {
        let message = |line: &str| {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let error = Cli::try_parse_from(&arguments).expect_err("a usage error");
            one_line(&error.render().to_string(), minus_tip(&error, &arguments))
        };
        assert!(message("kvorum scan --prefix -x").ends_with("equals sign: --prefix=-x"));
        assert!(message("kvorum scan --prefix -xyz").ends_with("equals sign: --prefix=-xyz"));
        assert!(message("kvorum get -x").contains("use '-- -x'"));
        assert!(!message("kvorum scan --prefix").contains("minus"));
        assert!(!message("kvorum scan --keys-only -x").contains("minus"));
        assert!(Cli::try_parse_from(["kvorum", "scan", "--prefix=-x"]).is_ok());
    }
}
