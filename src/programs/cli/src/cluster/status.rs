//! `kvorum status`: show the nodes, the shards and their leaders.

use std::collections::BTreeSet;

use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use super::bounds;
use crate::admin;
use crate::cluster::{placement, problems, restores};
use crate::tuning::STATUS_WATCH_INTERVAL;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{self, CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells, or_dash};
use kvorum_health::ProblemKind;
use kvorum_placement::tolerated_failures;
use kvorum_protocol::v1::{GetMapReply, GetPlacementReply, GetStatusReply, Placement};
use kvorum_server::http::status_json;
use kvorum_types::{Error, ErrorKind, KeyRange, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum status
  kvorum status --watch               update the output every second, for example during repairs
  kvorum --output json status | jq '.nodes[] | select(.reachable | not)'

Exit code 1: a node is unreachable or not ready, or a shard has no leader.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Update the output every second until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

/// The status of a cluster, in both output formats.
struct StatusReport {
    is_healthy: bool,
    text: Text,
    json: Value,
}

impl StatusReport {
    fn of_error(error: &Error) -> Self {
        Self {
            is_healthy: false,
            text: Text::from(&error.message),
            json: json!({ "error": exit::to_json(error) }),
        }
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    if args.watch {
        return watch(context).await;
    }
    let report = report(context).await?;
    context.answer(report.is_healthy, report.text, report.json)
}

/// Prints the status again and again, until Ctrl-C. The exit code is that of the last status.
async fn watch(context: &CliContext) -> Result<Exit, CliError> {
    let is_screen = context.output == OutputFormat::Text && output::stdout_is_terminal();

    let mut last = Exit::Success;
    let watching = async {
        loop {
            // The cluster may be unreachable for a moment, so continue after an error.
            let report = match report(context).await {
                Ok(report) => report,
                Err(error) => StatusReport::of_error(&error),
            };
            last = if report.is_healthy {
                Exit::Success
            } else {
                Exit::Negative
            };

            if is_screen {
                output::clear_screen()?;
            }
            output::try_print_line(context.format(report.text, report.json))?;
            tokio::time::sleep(STATUS_WATCH_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = watching => ended,
        _ = tokio::signal::ctrl_c() => Ok(last),
    }
}

async fn report(context: &CliContext) -> Result<StatusReport> {
    let mut map = match admin::get_map(context).await {
        Ok(map) => map,
        Err(error) if error.kind == ErrorKind::Denied => return Err(error),
        Err(error) => return report_without_map(context, error).await,
    };

    // The map comes from one node, and may be out of date. So also ask each node for its own state.
    let mut statuses = admin::status_of_all(context, &map).await;
    check_permitted(&statuses)?;
    confirm_leaders(&mut map, &statuses);
    // An unconditional read would wake the system shard.
    if restores::is_reported(&statuses) {
        restores::confirm(context, &mut statuses).await;
    }

    let all_ready = statuses
        .iter()
        .all(|status| matches!(status, Ok(status) if status.is_ready()));
    let all_have_leaders = map.shards.iter().all(|placement| placement.leader != 0);
    let placement = placement::get_once(context).await.ok();
    let replication = Replication::count(&map, &statuses, placement.as_ref());
    let backup_age_ms = backup_age_ms(&statuses);

    let mut text = text(&map, &statuses, context.hex);
    text.paragraph(problems::summary(&problems::of_nodes(
        &map.nodes, &statuses,
    )));
    text.paragraph(replication.text(map.shards.len()));
    if let Some(age_ms) = backup_age_ms {
        let age = output::duration(age_ms - age_ms % 1000);
        text.push(format!("age of the last backup: {age}"));
    }

    let json = json(&map, &statuses)
        .with("replication", json!(replication))
        .with("backup_age_ms", backup_age_ms);
    Ok(StatusReport {
        is_healthy: all_ready && all_have_leaders,
        text,
        json,
    })
}

/// Returns the age of the newest backup that any reachable node knows of.
pub(crate) fn backup_age_ms(statuses: &[Result<GetStatusReply>]) -> Option<u64> {
    statuses
        .iter()
        .flatten()
        .filter_map(|status| status.backup_age_ms)
        .min()
}

/// Fails if all nodes have denied the request for their status.
pub(crate) fn check_permitted(statuses: &[Result<GetStatusReply>]) -> Result<()> {
    let is_denied = |status: &Result<_>| {
        status
            .as_ref()
            .is_err_and(|error| error.kind == ErrorKind::Denied)
    };
    match statuses.first() {
        Some(Err(error)) if statuses.iter().all(is_denied) => Err(error.clone()),
        _ => Ok(()),
    }
}

/// How well the shards are replicated.
#[derive(Serialize)]
struct Replication {
    /// The number of replicas that each shard should have, if it is known.
    wanted: Option<usize>,
    /// The number of shards with at least that many running replicas.
    complete_shards: usize,
    changing_shards: usize,
    /// How many more nodes can fail before some shard loses its majority.
    tolerated_failures: Option<u32>,
}

impl Replication {
    fn count(
        map: &GetMapReply,
        statuses: &[Result<GetStatusReply>],
        placement: Option<&GetPlacementReply>,
    ) -> Self {
        let wanted = placement.and_then(|placement| wanted_replicas(map, placement));
        let running: BTreeSet<_> = serving_replicas(statuses)
            .iter()
            .map(|replica| (replica.node, replica.shard))
            .collect();

        let mut complete_shards = 0;
        let mut tolerated_by_shard = Vec::new();
        for shard in map.shards.iter().filter_map(|placed| placed.shard.as_ref()) {
            let voters = &shard.replicas;
            let running_voters = voters
                .iter()
                .filter(|node| running.contains(&(**node, shard.id)))
                .count();
            if wanted.is_some_and(|wanted| running_voters >= wanted) {
                complete_shards += 1;
            }
            tolerated_by_shard.push(tolerated_failures(voters.len(), running_voters));
        }

        Self {
            wanted,
            complete_shards,
            changing_shards: placement.map_or(0, |placement| placement.moving.len()),
            tolerated_failures: tolerated_by_shard.into_iter().min(),
        }
    }

    /// Returns one or two lines. `shards` is the number of all shards.
    fn text(&self, shards: usize) -> Text {
        let mut text = Text::default();
        if let Some(wanted) = self.wanted {
            let mut line = format!("{} of {shards} shards have ", self.complete_shards);
            match wanted {
                1 => line += "a running replica",
                _ => line += &format!("{wanted} running replicas"),
            }
            match self.changing_shards {
                0 => {}
                1 => line += "; 1 shard is being changed",
                count => line += &format!("; {count} shards are being changed"),
            }
            text.push(line);
        }

        match self.tolerated_failures {
            None => text.and("it is unknown how many node failures the cluster tolerates"),
            Some(1) => text.and("the cluster now tolerates 1 node failure"),
            Some(count) => text.and(format!("the cluster now tolerates {count} node failures")),
        }
    }
}

/// Returns the number of replicas that each shard should have.
pub(crate) fn wanted_replicas(map: &GetMapReply, placement: &GetPlacementReply) -> Option<usize> {
    let configured = placement.settings.as_ref()?.replicas?;
    Some(kvorum_placement::wanted_replicas(
        configured as usize,
        map.nodes.len(),
    ))
}

/// A replica that serves requests.
struct ServingReplica {
    node: u64,
    shard: u64,
    term: u64,
    /// The node that this replica follows, or 0.
    leader: u64,
}

fn serving_replicas(statuses: &[Result<GetStatusReply>]) -> Vec<ServingReplica> {
    let mut serving = Vec::new();
    for status in statuses.iter().flatten() {
        let Some(node) = &status.node else { continue };
        for replica in &status.replicas {
            if replica.serving
                && let Some(shard) = &replica.shard
            {
                serving.push(ServingReplica {
                    node: node.id,
                    shard: shard.id,
                    term: replica.term,
                    leader: replica.leader,
                });
            }
        }
    }
    serving
}

/// Replaces the leaders in the map, which one node remembers, with those that serving replicas follow now.
pub(crate) fn confirm_leaders(map: &mut GetMapReply, statuses: &[Result<GetStatusReply>]) {
    // Believe the replica with the highest term. Within a term, prefer one that knows the leader.
    let newest = serving_replicas(statuses)
        .into_iter()
        .into_grouping_map_by(|replica| replica.shard)
        .max_by_key(|_, replica| (replica.term, replica.leader));

    for placement in &mut map.shards {
        let replica = placement
            .shard
            .as_ref()
            .and_then(|shard| newest.get(&shard.id));
        placement.leader = replica.map_or(0, |replica| replica.leader);
    }
}

/// Reports the state of the nodes at `--endpoints` if at least one of them is not bootstrapped yet, or is in the wrong
/// cluster. Otherwise, returns `map_error`, which says why the cluster map can't be read.
async fn report_without_map(context: &CliContext, map_error: Error) -> Result<StatusReport> {
    let mut table = output::table(&["NODE", "STATE"]);
    let mut nodes = Vec::new();
    let mut is_uninitialized = false;
    let mut foreign = None;
    for endpoint in &context.endpoints {
        let status = admin::status_of(context, endpoint, context.deadline).await;
        let state = match &status {
            Ok(status) => &status.state,
            Err(error) => &error.message,
        };
        table.add_row([endpoint, state]);
        nodes.push(json!({ "grpc": endpoint, "reachable": status.is_ok(), "state": state }));

        let Ok(status) = status else { continue };
        is_uninitialized |= status.cluster_id.is_empty();
        let foreign_kind = ProblemKind::ForeignCluster.name();
        if let Some(problem) = status
            .problems
            .iter()
            .find(|problem| problem.kind == foreign_kind)
        {
            foreign = Some(format!(
                "error ({foreign_kind}, reported by {endpoint}): {}",
                problem.message
            ));
        }
    }

    let reason = match foreign {
        Some(problem) => problem,
        None if is_uninitialized => {
            "the cluster is not bootstrapped yet: run `kvorum cluster init`".to_owned()
        }
        None => return Err(map_error),
    };
    let json = json!({ "cluster_id": null, "nodes": nodes, "shards": [], "reason": reason });
    Ok(StatusReport {
        is_healthy: false,
        text: Text::from(reason).and("").and(table),
        json,
    })
}

fn text(map: &GetMapReply, statuses: &[Result<GetStatusReply>], hex: bool) -> Text {
    let mut nodes = output::table(&[
        "NODE", "ADDRESS", "HTTP", "ZONE", "VERSION", "STATE", "LEADS", "UPTIME", "ON DISK",
    ]);
    for (node, status) in map.nodes.iter().zip(statuses) {
        let leads = map
            .shards
            .iter()
            .filter(|placement| placement.leader == node.id)
            .count();
        let status = status.as_ref().ok();
        let state = status.map_or("unreachable", |status| &status.state);
        let uptime =
            or_dash(status.map(|status| output::duration(status.uptime_s.saturating_mul(1000))));
        let size = or_dash(status.map(|status| output::mebibytes(status.store_bytes)));
        let http = output::dash(&node.http_addr);
        let zone = output::dash(&node.zone);
        nodes.add_row(cells![
            node.id,
            node.grpc_addr,
            http,
            zone,
            node.version,
            state,
            leads,
            uptime,
            size
        ]);
    }

    let mut shards = output::table(&["SHARD", "FROM", "TO", "KEYSPACE", "LEADER", "REPLICAS"]);
    for placement in &map.shards {
        let shard = placement.shard.clone().unwrap_or_default();
        let range = KeyRange::new(shard.start, shard.end);
        let [from, to, keyspace, leader] = bounds::shard_cells(&range, placement.leader, hex);
        shards.add_row(cells![
            shard.id,
            from,
            to,
            keyspace,
            leader,
            shard.replicas.iter().join(",")
        ]);
    }

    let mut text = Text::from(format!("cluster {}", map.cluster_id));
    text.paragraph(nodes);
    text.paragraph(shards);
    text
}

fn json(map: &GetMapReply, statuses: &[Result<GetStatusReply>]) -> Value {
    let nodes = map.nodes.iter().zip(statuses).map(|(node, status)| {
        fields!(node => id, zone, version)
            .and(json!({ "grpc": node.grpc_addr, "http": node.http_addr, "reachable": status.is_ok() }))
            .with_some("status", status.as_ref().ok().map(status_json))
            .with_some("error", status.as_ref().err().map(|error| &*error.message))
    });
    let shards: Vec<Value> = map.shards.iter().map(placement_json).collect();
    json!({ "cluster_id": map.cluster_id, "nodes": nodes.collect::<Value>(), "shards": shards })
}

fn placement_json(placement: &Placement) -> Value {
    let shard = placement.shard.clone().unwrap_or_default();
    json!({
        "id": shard.id,
        "start_hex": hex::encode(&shard.start),
        "end_hex": shard.end.as_deref().map(hex::encode),
        "epoch": shard.epoch,
        "leader": (placement.leader != 0).then_some(placement.leader),
        "replicas": shard.replicas,
    })
}
