//! `kvorum index`: create, inspect, rebuild and drop secondary indexes.
//!
//! The module `show` formats indexes, and `verify` checks an index against the indexed rows.

mod empty;
pub mod lookup;
pub mod query;
mod show;
mod verify;

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use serde_json::json;
use tokio::time::sleep;

use crate::input;
use crate::tuning::INDEX_POLL_INTERVAL;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::ObjectExt;
use kvorum_command::output::{self, OutputFormat, Text};
use kvorum_command::progress::{self, Unit};
use kvorum_types::KeyPrefix;
use kvorum_types::{Error, ErrorKind, Result};

use kvorum_client::Client;
use kvorum_protocol::v1::{IndexProgress, IndexRecord, IndexSpec, IndexStatus};
use kvorum_routing::calls::ensure::{EnsureStatus, build_halted_error, describe_build};

const EXAMPLES: &str = "\
Examples:
  kvorum index create by_team --prefix user/ --kind value --on '$.team' --on '$.name' \\
    --covering '$.mail'
  kvorum index create per_team --prefix user/ --kind count --on '$.team' --wait
  kvorum index create per_team --prefix user/ --kind count --on '$.team' --on '$.site' --if-changed --wait
  kvorum index create by_tag --prefix post/ --kind value --on '$.tags[*]' --on '$.date desc'
  kvorum index create by_mail --prefix user/ --kind unique --on '$.mail nocase' --where 'deleted_at = null'
  kvorum index create spent --prefix order/ --kind sum --on '$.customer' --measure '$.amount'
  kvorum index create by_part --prefix log/ --kind value --on 'day=key-part:0' --on '$.level desc'
  kvorum index create items --prefix item/ --kind text --on '$.name' --on '$.about' --covering '$.price'
  kvorum index list
  kvorum index status by_team
  kvorum query by_team --where 'team = \"blue\"'

A field has the form `[NAME=]SOURCE[:TYPE][ nocase][ asc| desc]`. The source is a JSON path in the value \
(`$.address.city`), the whole key after the prefix (`key`), or one part of that key. `key-part:0` splits the \
key at / and selects the first part; `key-part:0(-)` splits it at - instead. `commit-ts` is the row's commit timestamp. With a type (string, number \
or bool), only values of this type can be indexed. Quote field names with characters other than letters, digits \
and _: --on '$[\"first-name\"]'.

`$.tags[*]` indexes each element of a list. With `nocase`, strings that differ only in case are equal.

A field that a row lacks counts as null, unless you specify `--missing skip`. If a row has a field that \
can't be indexed, the queries that it could change fail; see --on-error.

In scripts that run repeatedly, use `create --if-changed --wait`.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// Create an index. It is built in the background from the existing rows.
    Create {
        /// The name of the index: 1 to 64 characters from a-z, 0-9, _ and -.
        name: String,
        /// The kind of index.
        #[arg(long)]
        kind: KindArg,
        #[command(flatten)]
        definition: DefinitionArgs,
        /// If the index exists with another definition, rebuild it. If it exists with this definition, do
        /// nothing.
        #[arg(long)]
        if_changed: bool,
        /// Wait until the index is built.
        #[arg(long)]
        wait: bool,
    },
    /// List the indexes.
    List,
    /// Show the definition, the progress and the lag of an index.
    Status(NameArgs),
    /// Drop an index.
    Drop {
        /// The name of the index.
        name: String,
        /// Wait until the index's data is deleted and its name can be used again.
        #[arg(long)]
        wait: bool,
    },
    /// Rebuild an index, optionally with a changed definition. Queries use the old version until the new one
    /// is built.
    #[command(
        after_help = "Parts of the definition that you don't specify stay the same. To add a field, repeat \
        --on or --covering for all fields, because the new list replaces the old one."
    )]
    Rebuild(RebuildArgs),
    /// Switch queries to the new version of an index that was rebuilt with --hold.
    Swap(NameArgs),
    /// Cancel a rebuild.
    Cancel(NameArgs),
    /// Resume an index that has halted at a row that can't be indexed.
    Resume {
        /// The name of the index.
        name: String,
        /// Skip the row, and record it as a dead letter.
        #[arg(long)]
        skip_row: bool,
    },
    /// List the rows that could not be indexed.
    DeadLetters(NameArgs),
    /// Check an index: compute its entries again from the rows, and compare them byte by byte.
    Verify(NameArgs),
    /// Retry indexing the rows that could not be indexed.
    Replay(NameArgs),
}

#[derive(clap::Args, Debug)]
pub struct RebuildArgs {
    /// The name of the index.
    name: String,
    #[command(flatten)]
    definition: DefinitionArgs,
    /// Keep using the old version until `index swap`.
    #[arg(long)]
    hold: bool,
    /// Wait until the new version is built.
    #[arg(long)]
    wait: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum KindArg {
    /// Finds rows by their fields.
    Value,
    /// Works like `value`, and also rejects writes that would create duplicates.
    Unique,
    /// Counts the rows of each group.
    Count,
    /// Counts the rows of each group, and sums up their measure.
    Sum,
    /// Finds the smallest measure of each group.
    Min,
    /// Finds the largest measure of each group.
    Max,
    /// Finds rows by the words in their fields, with `kvorum query --search`.
    Text,
}

impl KindArg {
    fn name(self) -> String {
        match self.to_possible_value() {
            Some(value) => value.get_name().to_owned(),
            None => String::new(),
        }
    }
}

#[derive(clap::Args, Debug)]
pub struct NameArgs {
    /// The name of the index.
    name: String,
}

#[derive(clap::Args, Debug, Default, PartialEq)]
pub struct DefinitionArgs {
    /// Index only rows whose keys have this prefix.
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// Index only rows that match this filter, such as 'deleted_at = null'. It can use the index's fields, other
    /// top-level members of the value, and JSON paths. '' removes the filter.
    #[arg(long = "where", value_name = "FILTER")]
    filter: Option<String>,
    /// A field to index or group by. Repeat the option for up to 8 fields.
    #[arg(long, value_name = "FIELD")]
    on: Vec<String>,
    /// The field to aggregate, for the kinds sum, min and max.
    #[arg(long, value_name = "FIELD")]
    measure: Option<String>,
    /// An additional field to store in the index, so that queries can return it. Repeat the option for up to
    /// 16 fields.
    #[arg(long, value_name = "FIELD")]
    covering: Vec<String>,
    /// Reduce the words of a text index to their stems, in a language such as english. '' turns stemming off.
    #[arg(long, value_name = "LANGUAGE")]
    stemming: Option<String>,
    /// What to do with rows that lack a field: skip (leave them out) or null (index the field as null).
    /// [default: null; index rebuild keeps the current rule]
    #[arg(long, value_name = "RULE")]
    missing: Option<String>,
    /// What to do with a row that can't be indexed: dead-letter (record it, and fail only the queries that it
    /// could change) or halt (stop updating the index).
    /// [default: dead-letter; index rebuild keeps the current rule]
    #[arg(long, value_name = "RULE")]
    on_error: Option<String>,
}

impl DefinitionArgs {
    fn apply_to(self, old: IndexSpec, hex: bool) -> Result<IndexSpec> {
        let prefix = match &self.prefix {
            Some(argument) => input::prefix(argument, hex)?,
            None => KeyPrefix {
                bytes: old.prefix,
                is_tuple: old.prefix_is_tuple,
            },
        };
        Ok(IndexSpec {
            prefix: prefix.bytes,
            prefix_is_tuple: prefix.is_tuple,
            on: if self.on.is_empty() { old.on } else { self.on },
            filter: self.filter.unwrap_or(old.filter),
            measure: self.measure.unwrap_or(old.measure),
            covering: if self.covering.is_empty() {
                old.covering
            } else {
                self.covering
            },
            stemming: self.stemming.unwrap_or(old.stemming),
            missing: self.missing.unwrap_or(old.missing),
            on_error: self.on_error.unwrap_or(old.on_error),
            ..old
        })
    }
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    let client = context.client().await?;
    match command {
        Command::Create {
            name,
            kind,
            definition,
            if_changed,
            wait,
        } => {
            let spec = IndexSpec {
                name: name.clone(),
                kind: kind.name(),
                ..IndexSpec::default()
            };
            let spec = definition.apply_to(spec, context.hex)?;
            let (record, is_built) = if if_changed {
                ensure(&client, &spec, wait).await?
            } else {
                create(&client, spec, wait).await?
            };
            let state = if is_built {
                "is ready"
            } else {
                "is being built"
            };
            context.print(format!("index {name} {state}"), show::record(&record))?;
        }
        Command::List => list(context, &client).await?,
        Command::Status(NameArgs { name }) => match client.connection().index(&name).await? {
            Some(status) => context.print(show::status(&status), show::status_json(&status))?,
            None => {
                let text = format!("index {name} does not exist");
                return context.answer(false, text, json!({ "existed": false }));
            }
        },
        Command::Drop { name, wait } => return drop(context, &client, &name, wait).await,
        Command::Rebuild(args) => rebuild(context, &client, args).await?,
        Command::Swap(NameArgs { name }) => {
            let record = client.connection().swap_index(&name).await?;
            let number = record.active.as_ref().map_or(0, |active| active.number);
            context.print(
                format!("index {name} now uses version {number}"),
                show::record(&record),
            )?;
        }
        Command::Cancel(NameArgs { name }) => {
            let record = client.connection().cancel_index_build(&name).await?;
            context.print(
                format!("cancelled the rebuild of index {name}"),
                show::record(&record),
            )?;
        }
        Command::Resume { name, skip_row } => {
            let progress = client.connection().resume_index(&name, skip_row).await?;
            context.print(show::line(&name, &progress), show::progress(&progress))?;
        }
        Command::Verify(NameArgs { name }) => return verify::run(context, &client, &name).await,
        Command::DeadLetters(NameArgs { name }) => dead_letters(context, &client, &name).await?,
        Command::Replay(NameArgs { name }) => {
            let progress = client.connection().replay_dead_letters(&name).await?;
            let text = format!("{} rows still can't be indexed", progress.dead_letters);
            context.print(text, show::progress(&progress))?;
        }
    }
    Ok(Exit::Success)
}

async fn list(context: &CliContext, client: &Client) -> Result<(), CliError> {
    let indexes = client.connection().indexes().await?;
    let states = indexes.iter().map(|record| state(client, record));
    let states = futures::future::try_join_all(states).await?;
    let objects = indexes.iter().zip(&states);
    let objects = objects.map(|(record, state)| show::record(record).with("state", *state));
    let json = json!({ "indexes": objects.collect::<Vec<_>>() });
    context.print(show::table(&indexes, &states), json)
}

/// Returns the state of an index in one word.
async fn state(client: &Client, record: &IndexRecord) -> Result<&'static str> {
    if record.dropped {
        return Ok("dropped");
    }
    let mut is_usable = false;
    for version in record.active.iter().chain(&record.building) {
        let progress = client
            .connection()
            .index_progress(record.id, version.number);
        match progress.await {
            Ok(progress) if progress.state == "halted" => return Ok("halted"),
            Ok(progress) if record.active.as_ref() == Some(version) => {
                is_usable = progress.state != "building";
            }
            Ok(_) => {}
            Err(error) if error.kind == ErrorKind::Corrupt => return Err(error),
            // The user may not read the indexed keys, or the version's shard is unavailable.
            Err(_) => return Ok("unknown"),
        }
    }
    Ok(match record.building {
        _ if !is_usable => "building",
        Some(_) if record.is_built => "held",
        Some(_) => "rebuilding",
        None => "ready",
    })
}

async fn drop(
    context: &CliContext,
    client: &Client,
    name: &str,
    wait: bool,
) -> Result<Exit, CliError> {
    let connection = client.connection();
    let dropped_id = connection.find_index(name).await?.map(|record| record.id);
    if !connection.drop_index(name).await? {
        return context.finish_drop(&format!("index {name}"), false);
    }

    if wait {
        // Compare the id, because a new index may take the name.
        while let Some(record) = connection.find_index(name).await?
            && Some(record.id) == dropped_id
        {
            sleep(INDEX_POLL_INTERVAL).await;
        }
    }
    let suffix = if wait {
        ""
    } else {
        "; its data is being deleted"
    };
    context.finish(
        format!("dropped index {name}{suffix}"),
        json!({ "existed": true }),
    )
}

async fn rebuild(context: &CliContext, client: &Client, args: RebuildArgs) -> Result<(), CliError> {
    let RebuildArgs {
        name,
        definition,
        hold,
        wait,
    } = args;
    let spec = if definition == DefinitionArgs::default() {
        None
    } else {
        let active = client
            .connection()
            .find_index(&name)
            .await?
            .and_then(|record| record.active?.spec);
        let active = active.ok_or_else(|| {
            Error::invalid(format!("index {name} does not exist or is not built yet"))
        })?;
        Some(definition.apply_to(active, context.hex)?)
    };
    let mut record = client.connection().rebuild_index(&name, spec, hold).await?;
    let number = newest(&record);
    if wait {
        record = wait_until_built(client, &name, number).await?;
    }
    let state = if wait { "is ready" } else { "is being built" };
    context.print(
        format!("version {number} of index {name} {state}"),
        show::record(&record),
    )
}

/// Returns the number of the newest version.
fn newest(record: &IndexRecord) -> u32 {
    record
        .building
        .as_ref()
        .or(record.active.as_ref())
        .map_or(1, |version| version.number)
}

/// Creates an index. If `wait` is true, waits until it is built. Returns the index, and whether it is built.
async fn create(client: &Client, spec: IndexSpec, wait: bool) -> Result<(IndexRecord, bool)> {
    let name = spec.name.clone();
    let record = client.connection().create_index(spec.clone()).await?;
    if !wait {
        return Ok((record, false));
    }
    if record.building.is_none() {
        // The index has existed before, and may have halted.
        return ensure(client, &spec, wait).await;
    }
    let record = wait_until_built(client, &name, newest(&record)).await?;
    Ok((record, true))
}

/// Creates an index, or rebuilds it if its definition has changed. If `wait` is true, waits until it is
/// built. Returns the index, and whether it is built.
async fn ensure(client: &Client, spec: &IndexSpec, wait: bool) -> Result<(IndexRecord, bool)> {
    let bar = progress::bar(None, Unit::Items);
    bar.enable_steady_tick(INDEX_POLL_INTERVAL);
    let mut has_connected = false;
    loop {
        match client.connection().ensure_index_step(spec).await {
            Ok(EnsureStatus::Ready(record)) => return Ok((*record, true)),
            Ok(EnsureStatus::Pending {
                record: Some(record),
                is_building: true,
                ..
            }) if !wait => {
                return Ok((*record, false));
            }
            Ok(EnsureStatus::Pending { status, .. }) => {
                has_connected = true;
                progress::set_message(&bar, status);
            }
            // The build continues in the cluster even if its progress can't be read at the moment.
            Err(error) if error.kind == ErrorKind::Unavailable && has_connected => {
                progress::set_message(&bar, error.message)
            }
            Err(error) => return Err(error),
        }
        sleep(INDEX_POLL_INTERVAL).await;
    }
}

/// Waits until version `number` of an index is built, and shows the progress. If a newer version replaces it
/// in the meantime, waits for the newer version instead.
async fn wait_until_built(client: &Client, name: &str, number: u32) -> Result<IndexRecord> {
    let bar = progress::bar(None, Unit::Items);
    bar.enable_steady_tick(INDEX_POLL_INTERVAL);
    loop {
        let (record, progress) = match client.connection().index(name).await {
            Ok(Some(IndexStatus {
                record: Some(record),
                progress,
            })) => (record, progress),
            Ok(_) => {
                return Err(Error::invalid(format!(
                    "index {name} was dropped in the meantime"
                )));
            }
            // The build continues in the cluster even if its progress can't be read at the moment.
            Err(error) if error.kind == ErrorKind::Unavailable => {
                progress::set_message(&bar, error.message);
                sleep(INDEX_POLL_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        if record.is_built {
            return Ok(record);
        }
        let Some(building) = &record.building else {
            // The build has ended: the version is active now, or it was cancelled.
            if record
                .active
                .as_ref()
                .is_some_and(|active| active.number >= number)
            {
                return Ok(record);
            }
            return Err(Error::invalid(format!(
                "version {number} of index {name} was cancelled in the meantime"
            )));
        };

        let current: Option<&IndexProgress> = progress
            .iter()
            .find(|progress| progress.version == building.number);
        if let Some(halted) = current.filter(|progress| progress.state == "halted") {
            return Err(build_halted_error(name, halted));
        }
        progress::set_message(&bar, current.map(describe_build).unwrap_or_default());
        sleep(INDEX_POLL_INTERVAL).await;
    }
}

async fn dead_letters(context: &CliContext, client: &Client, name: &str) -> Result<(), CliError> {
    let mut out = output::stdout();
    let mut next_from = Some(Bytes::new());
    while let Some(from) = next_from.take() {
        let (letters, next) = client.connection().dead_letters(name, from).await?;
        for letter in letters {
            let key = output::key(&letter.key, context.hex);
            match context.output {
                OutputFormat::Text => out.print(Text::columns([
                    letter.commit_ts.to_string(),
                    key,
                    letter.reason,
                ]))?,
                OutputFormat::Json => out.print(show::dead_letter_json(&letter, context.hex))?,
            }
        }
        next_from = next;
    }
    out.flush()?;
    Ok(())
}
