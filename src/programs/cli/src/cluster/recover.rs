//! `kvorum cluster recover`: create a working cluster from the data directories of surviving nodes.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};

use super::bounds;
use crate::confirm;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output;
use kvorum_command::output::Text;
use kvorum_command::progress::{self, Unit};
use kvorum_server::{RangeSource, SurvivingData};
use kvorum_types::{Error, KeyRange, NodeId, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum cluster recover --data /var/lib/kvorum --dry-run            show what may be lost
  kvorum cluster recover --data /var/lib/kvorum --into /srv/kvorum
  kvorum cluster recover --data node-4 --data node-5 --into new      use the newest replica of each shard

Stop the surviving nodes first. Their directories are not changed. The result is a single-node cluster with a new ID: \
start it with `kvorum serve --join ADDRESSES`, and let empty nodes join it. If the command is interrupted, run it again. \
docs/runbooks/majority-lost.md describes all steps.";

const CONSEQUENCES: [&str; 2] = [
    "Writes after LAST WRITE are lost, even if they were acknowledged. A transaction over several shards can then be incomplete.",
    "Old versions and the changelog are dropped: consumers and watches must start again, and indexes are rebuilt.",
];

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The data directory of a stopped node, or a copy of it. Repeat this option for each surviving node.
    #[arg(long, value_name = "DIR", required = true)]
    data: Vec<PathBuf>,
    /// The data directory to create. It needs space for one copy of all keys.
    #[arg(long, value_name = "DIR", required_unless_present = "dry_run")]
    into: Option<PathBuf>,
    /// Continue even if some keys have no intact replica in these directories.
    #[arg(long)]
    allow_missing: bool,
    /// Take the shards whose replicas differ without a majority from the node with this ID.
    #[arg(long, value_name = "NODE")]
    trust: Option<u64>,
    /// Only show what may be lost.
    #[arg(long)]
    dry_run: bool,
    /// Don't ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub fn run(context: &CliContext, args: &Args) -> Result<Exit, CliError> {
    if let Some(target) = &args.into {
        SurvivingData::check_target(target)?;
    }
    let data = read_trusting(context, &args.data, args.trust.map(NodeId))?;

    // Never recover unless the operator has seen what may be lost.
    let shown = output::try_print_line(context.format(plan_text(&data), plan_json(&data)));
    if args.dry_run {
        shown?;
        return Ok(Exit::Success);
    }
    shown.map_err(|_| Error::unavailable("can't write the output. Nothing was done"))?;

    let target = args
        .into
        .as_ref()
        .expect("clap requires --into or --dry-run");
    check_undisputed(&data)?;
    if !args.allow_missing {
        check_complete(&data)?;
    }
    let question = "Are the other nodes gone for good, and do you accept these losses?";
    let refusal = "a recovery can lose writes. Nothing was done. To recover without a confirmation, add --yes";
    if !args.yes && !confirm::ask(question, refusal)? {
        return Ok(Exit::Negative);
    }

    let bar = progress::bar(None, Unit::Bytes);
    progress::set_message(&bar, "copying");
    let cluster = data.recover_into(target, &|bytes| bar.inc(bytes));
    bar.finish_and_clear();

    let cluster = cluster?.to_string();
    let target = target.display().to_string();
    let tls = if data.requires_tls {
        " and the TLS options"
    } else {
        ""
    };
    let text = format!(
        "recovered as cluster {cluster}: start it with `kvorum serve --data {target} --join ADDRESSES`{tls}, and let empty nodes join it"
    );
    context.finish(
        Text::from("").and(text),
        json!({ "cluster_id": cluster, "data": target }),
    )
}

/// Reads the data directories of stopped nodes.
pub fn read(context: &CliContext, directories: &[PathBuf]) -> Result<SurvivingData, Error> {
    read_trusting(context, directories, None)
}

fn read_trusting(
    context: &CliContext,
    directories: &[PathBuf],
    trusted: Option<NodeId>,
) -> Result<SurvivingData, Error> {
    let spinner = progress::spinner("reading the Raft logs and all rows".to_owned());
    spinner.enable_steady_tick(Duration::from_millis(100));
    let data = SurvivingData::read(directories, trusted)?;
    if let Some(expected) = context.cluster_id
        && expected != data.cluster
    {
        return Err(Error::denied(format!(
            "the data belongs to cluster {}, but --cluster-id is {expected}. Nothing was done",
            data.cluster
        )));
    }
    Ok(data)
}

/// Checks that the operator has chosen a replica of each shard whose replicas differ.
fn check_undisputed(data: &SurvivingData) -> Result<(), Error> {
    let mut sources = data.ranges.iter().filter_map(|(_, source)| source.as_ref());
    match sources.find(|source| source.is_disputed) {
        None => Ok(()),
        Some(source) => Err(Error::invalid(format!(
            "the replicas of shard {} differ, and no majority has the same data. Nothing was done: give the directory \
             of the node with the right replica with --data, and its ID with --trust",
            source.shard
        ))),
    }
}

/// Checks that all keys have an intact replica.
pub fn check_complete(data: &SurvivingData) -> Result<(), Error> {
    if let Some(range) = data.unreadable.first() {
        return Err(Error::invalid(format!(
            "{}. Nothing was done: use the directory of another node instead, or accept the loss with --allow-missing",
            unreadable(range)
        )));
    }

    let mut missing = data
        .ranges
        .iter()
        .filter(|(_, source)| source.as_ref().is_none_or(|source| source.has_diverged));
    let Some((first, _)) = missing.next() else {
        return Ok(());
    };
    let [start, end] = bounds(first);
    Err(Error::invalid(format!(
        "{} of {} key ranges have no intact replica in these directories; the first is from {start} to {end}. Nothing \
         was done: add the directories of other nodes with --data, or accept the loss with --allow-missing",
        missing.count() + 1,
        data.ranges.len()
    )))
}

fn unreadable(range: &KeyRange) -> String {
    let [start, end] = bounds(range);
    format!("the keys from {start} to {end} are missing, because a table file is damaged")
}

/// Says what may be missing because of damaged files.
pub fn warnings(data: &SurvivingData) -> Vec<String> {
    let sources = data.ranges.iter().filter_map(|(_, source)| source.as_ref());
    let intact_ts = sources
        .map(|source| source.last_write_ts)
        .min()
        .unwrap_or_default();
    let intact_until = output::time(intact_ts.unix_ms());

    let mut warnings = Vec::new();
    for (path, damage) in data.damaged_directories() {
        let path = path.display();
        warnings.push(format!(
            "{path}: {damage}. Writes after {intact_until} may be missing"
        ));
    }
    warnings.extend(data.unreadable.iter().map(unreadable));
    warnings
}

/// Returns the start and the end of a range, as text.
fn bounds(range: &KeyRange) -> [String; 2] {
    let end = match &range.end {
        Some(end) => bounds::shard_bound(end, false),
        None => "(end)".to_owned(),
    };
    [bounds::shard_bound(&range.start, false), end]
}

fn plan_text(data: &SurvivingData) -> Text {
    let mut table = output::table(&[
        "START",
        "END",
        "SHARD",
        "FROM NODE",
        "REPLICAS",
        "LAST WRITE",
        "MAY BE LOST",
    ]);
    for (range, source) in &data.ranges {
        let cells = match source {
            Some(source) => source_cells(source),
            None => ["-", "-", "0", "-", "all keys"].map(str::to_owned),
        };
        table.add_row(bounds(range).into_iter().chain(cells));
    }

    let SurvivingData {
        cluster,
        committed_txns,
        rolled_back_txns,
        ..
    } = data;
    let warnings: Text = warnings(data)
        .iter()
        .map(|warning| format!("warning: {warning}"))
        .collect();
    let mut text = Text::from(format!("cluster {cluster}"));
    text.paragraph(table);
    text.paragraph(warnings.and(format!(
        "Open transactions: {committed_txns} to complete, {rolled_back_txns} to roll back."
    )));
    text.and(Text::from_iter(CONSEQUENCES))
}

fn source_cells(source: &RangeSource) -> [String; 5] {
    let last_write = match source.last_write_ts {
        Timestamp::ZERO => "none".to_owned(),
        ts => output::time(ts.unix_ms()),
    };
    let loss = if source.is_disputed {
        "any key: the replicas differ"
    } else if source.has_diverged {
        "any key: the replica is damaged"
    } else {
        "later writes"
    };
    let replicas = format!("{} of {}", source.surviving_replicas, source.replicas);
    [
        source.shard.to_string(),
        source.node.to_string(),
        replicas,
        last_write,
        loss.to_owned(),
    ]
}

fn plan_json(data: &SurvivingData) -> Value {
    let range = |(range, source): &(KeyRange, Option<RangeSource>)| {
        let source = source.as_ref().map(|source| {
            fields!(source => shard, node, replicas, surviving_replicas, last_write_ts)
                .with("diverged", source.has_diverged)
        });
        let [start, end] = bounds(range);
        json!({ "start": start, "end": end, "source": source })
    };
    json!({
        "old_cluster_id": data.cluster.to_string(),
        "ranges": data.ranges.iter().map(range).collect::<Vec<_>>(),
        "warnings": warnings(data),
        "completed_transactions": data.committed_txns,
        "rolled_back_transactions": data.rolled_back_txns,
    })
}
