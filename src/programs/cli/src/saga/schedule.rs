//! `kvorum saga schedule`: manage schedules, which start sagas at the times of a cron expression.

use std::ffi::OsString;

use clap::Subcommand;
use clap::builder::PossibleValuesParser;
use serde_json::{Value, json};

use crate::input::{self, pair};
use kvorum_client::Client;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, cells};
use kvorum_protocol::v1::{SagaSchedule, SagaStart};
use kvorum_saga_core::OverlapPolicy;

const EXAMPLES: &str = "\
Examples:
  kvorum saga schedule put nightly --saga report --cron '30 2 * * *' --time-zone Europe/Berlin
  kvorum saga schedule put office --saga sync --cron '*/15 8-17 * * MON-FRI' --overlap wait
  kvorum saga schedule put friday-13 --saga report --cron '0 9 13 * +FRI'   every Friday the 13th

If an expression restricts both the day of the month and the day of the week, a day has to match only one of \
them. With + before the day of the week, it has to match both.";

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create or replace a schedule.
    #[command(after_help = EXAMPLES)]
    Put(PutArgs),
    /// List the schedules.
    List,
    /// Delete a schedule. Sagas that it has started continue.
    Drop {
        /// The name of the schedule.
        name: String,
    },
    /// Start a run now, in addition to the scheduled runs.
    Trigger {
        /// The name of the schedule.
        name: String,
    },
}

#[derive(clap::Args, Debug)]
pub struct PutArgs {
    /// The name of the schedule. The IDs of its sagas consist of this name and the scheduled time.
    name: String,
    /// The name of the saga definition to start.
    #[arg(long)]
    saga: String,
    /// The minute, hour, day of the month, month and day of the week, optionally preceded by seconds. If the
    /// clocks go forward, a run whose time is skipped starts right after the change. If they go back, a run
    /// whose time occurs twice starts only the first time. Expressions that run in every hour, such as
    /// `*/15 * * * *`, keep their interval.
    #[arg(long, value_name = "EXPRESSION")]
    cron: String,
    /// The IANA time zone of the cron expression, such as Europe/Berlin. [default: UTC]
    #[arg(
        long,
        value_name = "ZONE",
        default_value = "",
        hide_default_value = true
    )]
    time_zone: String,
    /// What to do if the previous run has not ended: skip the new run, wait for the previous run (at most one
    /// run waits), allow both to run, or cancel the previous run.
    #[arg(long, default_value = OverlapPolicy::Skip.name(), value_parser = PossibleValuesParser::new(OverlapPolicy::ALL.map(OverlapPolicy::name)))]
    overlap: String,
    /// The input, which workers receive with each task; `-` reads standard input, `@FILE` reads a file,
    /// `@@TEXT` is the literal `@TEXT`.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    input: OsString,
    /// An attribute by which `saga list` can find the sagas. Repeat the option for several attributes.
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = pair)]
    attributes: Vec<(String, String)>,
    /// The version of the definition; 0 selects the latest one at the time of each run.
    #[arg(long, default_value_t = 0)]
    version: u32,
    /// Create the schedule paused. To activate it, repeat the command without this option.
    #[arg(long)]
    paused: bool,
}

pub async fn run(
    context: &CliContext,
    client: &Client,
    command: Command,
) -> Result<Exit, CliError> {
    match command {
        Command::Put(args) => {
            let schedule = SagaSchedule {
                name: args.name,
                cron: args.cron,
                time_zone: args.time_zone,
                start: Some(SagaStart {
                    name: args.saga,
                    version: args.version,
                    input: input::value(&args.input, context.hex)?,
                    attributes: args.attributes.into_iter().collect(),
                    ..SagaStart::default()
                }),
                overlap: args.overlap,
                paused: args.paused,
                ..SagaSchedule::default()
            };
            let put = client.connection().put_saga_schedule(schedule).await?;
            context.finish(
                format!("schedule {}: next run {}", put.name, next_run(&put)),
                as_json(&put),
            )
        }
        Command::List => {
            let schedules = client.connection().saga_schedules().await?;
            let json = json!({ "schedules": schedules.iter().map(as_json).collect::<Vec<_>>() });
            context.finish(table(&schedules), json)
        }
        Command::Drop { name } => context.finish_drop(
            &format!("schedule {name}"),
            client.connection().drop_saga_schedule(&name).await?,
        ),
        Command::Trigger { name } => {
            client.sagas().trigger_schedule(&name).await?;
            context.finish(
                format!("started a run of schedule {name}"),
                json!({ "name": name }),
            )
        }
    }
}

fn next_run(schedule: &SagaSchedule) -> String {
    match schedule.next_unix_ms {
        0 => "never".to_owned(),
        at_ms => output::time(at_ms),
    }
}

fn table(schedules: &[SagaSchedule]) -> output::Text {
    let mut table = output::table(&[
        "SCHEDULE", "CRON", "ZONE", "SAGA", "NEXT", "RUNS", "SKIPPED", "LAST",
    ]);
    for schedule in schedules {
        let zone = if schedule.time_zone.is_empty() {
            "UTC"
        } else {
            schedule.time_zone.as_str()
        };
        let saga = schedule.start.as_ref().map_or("", |start| &start.name);
        let next = if schedule.paused {
            "PAUSED".to_owned()
        } else {
            next_run(schedule)
        };
        table.add_row(cells![
            schedule.name,
            schedule.cron,
            zone,
            saga,
            next,
            schedule.runs,
            schedule.skipped,
            schedule.last_id
        ]);
    }
    table.into()
}

fn as_json(schedule: &SagaSchedule) -> Value {
    let start = schedule.start.clone().unwrap_or_default();
    fields!(schedule => name, cron, time_zone, overlap, paused, next_unix_ms, last_id, runs, skipped)
        .with("saga", start.name)
        .with("version", start.version)
}
