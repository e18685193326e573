//! `kvorum saga`: define, start, inspect and control sagas.
//!
//! The module `schedule` manages schedules, and `show` formats the output.

mod schedule;
mod show;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::input;
use kvorum_client::{Client, StepResolution};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit, file_error};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells, print_line, stdout};
use kvorum_definitions::saga::limits::MAX_SAGA_DEFINITION_BYTES;
use kvorum_oracle::tuning::CEILING_AHEAD_MS;
use kvorum_protocol::v1::{SagaFilter, SagaStart, SagaView};
use kvorum_types::Error;

const EXAMPLES: &str = "\
Examples:
  kvorum saga define trip.yaml                          docs/guides/sagas.md describes the format
  kvorum saga start trip trip-17 --input '{\"to\":\"Rome\"}' --attribute customer=42 --wait
  kvorum saga list --status paused
  kvorum saga list --limit 10                           the ten most recently started sagas
  kvorum saga list --attribute customer=42
  kvorum saga show trip-17                              the state, attempts and errors of each step
  kvorum saga history trip-17
  kvorum saga signal trip-17 approved '\"by Ada\"'
  kvorum saga signal trip-17 amount -5
  kvorum saga signal trip-17 offer @offer.json          the content of a file
  kvorum saga signal trip-17 contact @@ada              a payload that begins with @
  kvorum saga cancel trip-17 --reason 'customer called'  compensate the completed steps
  kvorum saga retry trip-17                             retry failed steps now
  kvorum saga schedule put nightly --saga report --cron '30 2 * * *' --time-zone Europe/Berlin
  kvorum saga queue set mail --rate 50                  dispatch at most 50 tasks per second

A saga is a process of several steps. If a step fails permanently, the completed steps are compensated \
(undone). If that is not possible, the saga is paused until you use `saga retry` or `saga resolve`. The steps \
run in workers, which are your own programs: see `Sagas::worker` in the Rust library, or `PollTasks` in \
proto/kvorum/v1/saga.proto for other languages.

Exit codes of `saga wait` and `saga start --wait`: 1 if the saga ended without being completed, 3 if it is \
still running at the deadline.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Store a saga definition, or a new version of it. Repeating the command with the same definition has no
    /// effect.
    Define {
        /// A file in YAML or JSON, or `-` for standard input.
        file: PathBuf,
        /// Validate the definition without storing it.
        #[arg(long)]
        check: bool,
    },
    /// List all saga definitions, or show all versions of one definition.
    Definitions {
        /// The name of the definition.
        name: Option<String>,
    },
    /// Start a saga.
    Start(SagaStartArgs),
    /// List sagas.
    List(ListArgs),
    /// Show a saga and the state of its steps.
    Show(IdArgs),
    /// Print the history of a saga.
    History(IdArgs),
    /// Wait until a saga has ended or --deadline has passed.
    Wait(IdArgs),
    /// Send a signal to a saga. The signal is kept until a step waits for it.
    Signal {
        /// The saga's ID.
        id: String,
        /// The name of the signal.
        name: String,
        /// The payload; `-` reads standard input, `@FILE` reads a file, `@@TEXT` is the literal `@TEXT`.
        #[arg(default_value = "", allow_hyphen_values = true)]
        payload: OsString,
    },
    /// Cancel a saga and compensate its completed steps.
    Cancel(ReasonArgs),
    /// End a saga immediately, WITHOUT compensating its completed steps.
    Terminate(ReasonArgs),
    /// Pause a saga, so that no more of its tasks are dispatched.
    Pause(ReasonArgs),
    /// Resume a paused saga.
    Resume(IdArgs),
    /// Immediately retry every step that is waiting for its next attempt, or whose failure blocks the saga.
    Retry {
        /// The saga's ID.
        id: String,
        /// Retry only this step.
        #[arg(long)]
        step: Option<String>,
    },
    /// Unblock a saga: declare with --done or --not-done whether the step that blocks it is done.
    Resolve {
        /// The saga's ID.
        id: String,
        /// The name of the step.
        step: String,
        /// The step took effect, or you have completed its work manually. While the saga is being
        /// compensated, this means the step's compensation.
        #[arg(
            long,
            conflicts_with = "not_done",
            required_unless_present = "not_done"
        )]
        done: bool,
        /// The step did not take effect, so the saga is compensated. Accepted only if the outcome of the step
        /// is unknown; otherwise, use `saga retry`.
        #[arg(long)]
        not_done: bool,
    },
    /// Compensate a step and all steps after it, and run the saga again from that step.
    Reset {
        /// The saga's ID.
        id: String,
        /// The name of the step.
        step: String,
    },
    /// Manage cron schedules that start sagas.
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Manage the rate limits of task queues.
    #[command(subcommand)]
    Queue(QueueCommand),
}

#[derive(clap::Args, Debug)]
pub struct SagaStartArgs {
    /// The name of the definition.
    name: String,
    /// A unique ID for the saga. Repeating the command with the same ID has no effect. [default: a random
    /// ID]
    id: Option<String>,
    /// The input, which workers receive with each task; `-` reads standard input, `@FILE` reads a file,
    /// `@@TEXT` is the literal `@TEXT`.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    input: OsString,
    /// An attribute by which `saga list` can find the saga. Repeat the option for several attributes.
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = input::pair)]
    attributes: Vec<(String, String)>,
    /// The version of the definition; 0 selects the latest.
    #[arg(long, default_value_t = 0)]
    version: u32,
    /// The priority, from 0 to 9. Tasks with a higher priority are dispatched first.
    #[arg(long, default_value_t = 0)]
    priority: u32,
    /// Wait until the saga has ended or --deadline has passed.
    #[arg(long)]
    wait: bool,
}

#[derive(clap::Args, Debug)]
pub struct IdArgs {
    /// The saga's ID.
    id: String,
}

#[derive(clap::Args, Debug)]
pub struct ReasonArgs {
    /// The saga's ID.
    id: String,
    /// The reason, shown by `saga show` and `saga history`.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    reason: String,
}

#[derive(clap::Args, Debug)]
pub struct ListArgs {
    /// Only sagas with this status: running, paused, compensating, completed, compensated, cancelled or
    /// terminated. `open` selects all sagas that have not ended, and `closed` all that have ended.
    #[arg(long)]
    status: Option<String>,
    /// Only sagas with this definition.
    #[arg(long)]
    name: Option<String>,
    /// Only sagas that are currently at this step, whether it is ready, running or waiting.
    #[arg(long, value_name = "STEP")]
    at: Option<String>,
    /// Only sagas with this attribute. Repeat the option for several attributes.
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = input::pair)]
    attributes: Vec<(String, String)>,
    /// Only sagas that were started within the last TIME, such as 10m, 2h or 30d.
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    since: Option<std::time::Duration>,
    /// The maximum number of sagas. Lists the most recently started sagas, newest first. Without this option,
    /// the order is undefined.
    #[arg(long, value_name = "ROWS")]
    limit: Option<usize>,
}

#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    /// Set the maximum rate at which the cluster dispatches tasks of a queue.
    Set {
        /// The name of the queue.
        name: String,
        /// Tasks per second; 0 removes the limit.
        #[arg(long)]
        rate: f64,
    },
    /// List the queues with a rate limit.
    List,
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    // `define --check` needs no cluster, so this command connects by itself.
    if let Command::Define { file, check } = &command {
        return define(context, file, *check).await;
    }
    let client = context.client().await?;
    match command {
        // Handled above.
        Command::Define { .. } => Ok(Exit::Success),
        Command::Definitions { name } => definitions(context, &client, name).await,
        Command::Start(args) => start_saga(context, &client, args).await,
        Command::List(list_args) => list(context, &client, list_args).await,
        Command::Show(IdArgs { id }) => print_saga(context, &client.connection().saga(&id).await?),
        Command::Wait(IdArgs { id }) => {
            print_ended(context, &client.connection().wait_for_saga(&id).await?)
        }
        Command::History(IdArgs { id }) => history(context, &client, &id).await,
        Command::Signal {
            id,
            name,
            payload: argument,
        } => {
            client
                .sagas()
                .signal(&id, &name, input::value(&argument, context.hex)?)
                .await?;
            print_update(
                context,
                &id,
                true,
                &format!("sent signal {name} to saga {id}"),
            )
        }
        Command::Cancel(args) => {
            let changed = client.sagas().cancel(&args.id, &args.reason).await?;
            let text = format!(
                "cancelled saga {}: its completed steps will be compensated, unless its pivot has already taken effect",
                args.id
            );
            print_update(context, &args.id, changed, &text)
        }
        Command::Terminate(args) => {
            let changed = client.sagas().terminate(&args.id, &args.reason).await?;
            // The last entry of the history records the saga's end, including the steps that were not compensated.
            let status = last_history_detail(&client, &args.id).await?;
            let text = format!("saga {} is {status}", args.id);
            print_update(context, &args.id, changed, &text)
        }
        Command::Pause(args) => {
            let changed = client.sagas().pause(&args.id, &args.reason).await?;
            print_update(
                context,
                &args.id,
                changed,
                &format!("saga {} is paused", args.id),
            )
        }
        Command::Resume(IdArgs { id }) => {
            let changed = client.sagas().resume(&id).await?;
            print_update(context, &id, changed, &format!("saga {id} is running"))
        }
        Command::Retry { id, step } => {
            client.sagas().retry(&id, step.as_deref()).await?;
            print_update(context, &id, true, &format!("saga {id} is being retried"))
        }
        Command::Resolve { id, step, done, .. } => {
            let resolution = if done {
                StepResolution::Done
            } else {
                StepResolution::NotDone
            };
            client.sagas().resolve(&id, &step, resolution).await?;
            let outcome = if done { "done" } else { "not done" };
            print_update(
                context,
                &id,
                true,
                &format!("step {step} of saga {id} is resolved as {outcome}"),
            )
        }
        Command::Reset { id, step } => {
            client.sagas().reset(&id, &step).await?;
            print_update(
                context,
                &id,
                true,
                &format!("saga {id} is being reset to step {step}"),
            )
        }
        Command::Schedule(command) => schedule::run(context, &client, command).await,
        Command::Queue(command) => queue(context, &client, command).await,
    }
}

/// Returns the detail of the last entry in a saga's history, or an empty text if there is no entry.
async fn last_history_detail(client: &Client, id: &str) -> Result<String, Error> {
    let mut detail = String::new();
    let mut next_page = Some(0);
    while let Some(from) = next_page {
        let (mut entries, next) = client.connection().saga_history(id, from).await?;
        if let Some(last) = entries.pop() {
            detail = last.detail;
        }
        next_page = next;
    }
    Ok(detail)
}

/// Prints the state of a saga after a command. `changed` is false if the command had no effect, because the
/// saga was already in this state.
fn print_update(
    context: &CliContext,
    id: &str,
    changed: bool,
    state: &str,
) -> Result<Exit, CliError> {
    let prefix = if changed { "" } else { "no change: " };
    context.finish(
        format!("{prefix}{state}"),
        json!({ "id": id, "changed": changed }),
    )
}

async fn define(
    context: &CliContext,
    file: &std::path::Path,
    check_only: bool,
) -> Result<Exit, CliError> {
    let text = input::read_text(file, MAX_SAGA_DEFINITION_BYTES).map_err(|error| match error.kind() {
        std::io::ErrorKind::FileTooLarge => Error::invalid(format!(
            "the definition has more than {MAX_SAGA_DEFINITION_BYTES} bytes: move some of its steps to child sagas"
        )),
        _ => file_error(file, "read", &error),
    })?;
    let definition = kvorum_input_formats::yaml::parse(&text)?;
    if !check_only {
        context.client().await?.sagas().define(&definition).await?;
    }
    print_line(match context.output {
        OutputFormat::Text => {
            let result = if check_only { "is valid" } else { "is stored" };
            let name = definition.name();
            let version = definition.version();
            Text::from(format!("definition {name} version {version} {result}"))
                .and(show::outline(&definition))
        }
        OutputFormat::Json => definition.to_json().into(),
    })?;
    Ok(Exit::Success)
}

async fn definitions(
    context: &CliContext,
    client: &Client,
    name: Option<String>,
) -> Result<Exit, CliError> {
    let found = client
        .connection()
        .saga_definitions(name.as_deref().unwrap_or_default())
        .await?;
    match (context.output, &name) {
        (OutputFormat::Json, _) => {
            let all: Vec<_> = found.iter().map(show::definition_json).collect();
            print_line(json!({ "definitions": all }))?;
        }
        (OutputFormat::Text, Some(_)) => {
            for one in &found {
                let definition = kvorum_definitions::saga::Definition::from_json(&one.json)?;
                let title = format!("{} version {}", one.name, one.version);
                print_line(Text::from(title).and(show::outline(&definition)))?;
            }
        }
        (OutputFormat::Text, None) => print_line(show::definitions_table(&found))?,
    }
    Ok(if found.is_empty() && name.is_some() {
        Exit::Negative
    } else {
        Exit::Success
    })
}

async fn start_saga(
    context: &CliContext,
    client: &Client,
    args: SagaStartArgs,
) -> Result<Exit, CliError> {
    let SagaStartArgs {
        name,
        id,
        input,
        attributes,
        version,
        priority,
        wait,
    } = args;
    let id = id.unwrap_or_else(|| format!("{name}-{:016x}", kvorum_platform::random::<u64>()));
    let input = input::value(&input, context.hex)?;
    let attributes = attributes.into_iter().collect();
    let start = SagaStart {
        id: id.clone(),
        name,
        version,
        input,
        attributes,
        priority,
    };
    let started = client.connection().start_saga(start).await?;
    if wait {
        return print_ended(context, &client.connection().wait_for_saga(&id).await?);
    }
    let text = if started.already_started {
        format!(
            "no change: saga {id} was already started (version {})",
            started.version
        )
    } else {
        format!("started saga {id} (version {})", started.version)
    };
    context.finish(
        text,
        fields!(started => version, already_started).with("id", id),
    )
}

fn print_saga(context: &CliContext, saga: &SagaView) -> Result<Exit, CliError> {
    context.finish(show::diagram(saga), show::saga_json(saga, context.hex))
}

/// Prints a saga after waiting for its end. The command succeeds only if the saga is completed.
///
/// # Errors
/// `Unavailable` if the saga has not ended before the deadline.
fn print_ended(context: &CliContext, saga: &SagaView) -> Result<Exit, CliError> {
    print_saga(context, saga)?;
    if saga.closed_unix_ms == 0 {
        return Err(Error::unavailable(format!(
            "saga {} did not end before the deadline and is still {}: to wait longer, set --deadline",
            saga.id, saga.status
        ))
        .into());
    }
    Ok(if saga.status == "completed" {
        Exit::Success
    } else {
        Exit::Negative
    })
}

async fn history(context: &CliContext, client: &Client, id: &str) -> Result<Exit, CliError> {
    let mut out = stdout();
    let mut next_page = Some(0);
    while let Some(from) = next_page {
        let (records, next) = client.connection().saga_history(id, from).await?;
        for record in records {
            match context.output {
                OutputFormat::Text => out.print(show::record_line(&record))?,
                OutputFormat::Json => out.print(show::record_json(&record))?,
            }
        }
        next_page = next;
    }
    out.flush()?;
    Ok(Exit::Success)
}

async fn list(context: &CliContext, client: &Client, args: ListArgs) -> Result<Exit, CliError> {
    let from_unix_ms = match args.since {
        None => 0,
        Some(since) => {
            // Estimate the time of the clocks that have recorded the start times of sagas. A new timestamp is an upper
            // bound, but after an election, it can be up to `CEILING_AHEAD_MS` ahead of these clocks. So use the local
            // clock, and correct it only if it is outside that interval.
            let latest_ms = client.timestamp().await?.unix_ms();
            let local_ms = kvorum_platform::unix_time().as_millis() as u64;
            let now_ms = local_ms.clamp(latest_ms - CEILING_AHEAD_MS, latest_ms);
            now_ms.saturating_sub(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
        }
    };
    let filter = SagaFilter {
        status: args.status.unwrap_or_default(),
        name: args.name.unwrap_or_default(),
        active_step: args.at.unwrap_or_default(),
        attributes: args.attributes.into_iter().collect(),
        from_unix_ms,
        ..SagaFilter::default()
    };
    let mut sagas = client.connection().sagas(filter);
    let mut out = stdout();
    if matches!(context.output, OutputFormat::Text) {
        out.print(show::LIST_HEADER)?;
    }
    let mut print = |saga: &SagaView| match context.output {
        OutputFormat::Text => out.print(show::list_line(saga)),
        OutputFormat::Json => out.print(show::saga_json(saga, context.hex)),
    };
    if let Some(limit) = args.limit {
        sagas.newest(limit).await?.iter().try_for_each(print)?;
    } else {
        // There may be many sagas, so print them while reading.
        while let Some(saga) = sagas.next().await? {
            print(&saga)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

async fn queue(
    context: &CliContext,
    client: &Client,
    command: QueueCommand,
) -> Result<Exit, CliError> {
    match command {
        QueueCommand::Set { name, rate } => {
            client.connection().set_saga_queue(&name, rate).await?;
            let text = if rate > 0.0 {
                format!("queue {name} dispatches at most {rate} tasks per second")
            } else {
                format!("queue {name} has no rate limit")
            };
            context.finish(text, json!({ "name": name, "rate_per_s": rate }))
        }
        QueueCommand::List => {
            let mut table = output::table(&["QUEUE", "TASKS/S"]);
            let mut objects = Vec::new();
            for queue in client.connection().saga_queues().await? {
                table.add_row(cells![queue.name, queue.rate_per_s]);
                objects.push(fields!(queue => name, rate_per_s));
            }
            context.finish(table, json!({ "queues": objects }))
        }
    }
}
