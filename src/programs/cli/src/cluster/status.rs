//! `kvorum status`: show the nodes, the shards and their leaders.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::time::Duration;

use itertools::Itertools;
use serde_json::{Value, json};

use crate::admin;
use crate::cluster::{placement, problems};
use crate::context::CliContext;
use crate::exit::{self, CliError, Exit};
use crate::objects::{ObjectExt, fields};
use crate::output::{self, OutputFormat, cells, or_dash};
use kvorum_health::ProblemKind;
use kvorum_protocol::v1::{
    GetMapReply, GetPlacementReply, GetStatusReply, Placement, ReplicaStatus,
};
use kvorum_server::http::status_json;
use kvorum_types::{Error, ErrorKind, Result};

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

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the top left corner of the terminal, and clears the terminal.
const CLEAR: &str = "\x1b[H\x1b[2J";

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    if !args.watch {
        let (is_healthy, text, json) = report(context).await?;
        return context.answer(is_healthy, text, json);
    }
    let is_screen = context.output == OutputFormat::Text && std::io::stdout().is_terminal();
    let clear = if is_screen { CLEAR } else { "" };
    let mut last = Exit::Success;
    let watching = async {
        loop {
            // The cluster may be unreachable for a moment, so continue after an error.
            let (is_healthy, text, json) = report(context).await.unwrap_or_else(|error| {
                (
                    false,
                    error.message.clone(),
                    json!({ "error": exit::to_json(&error) }),
                )
            });
            last = if is_healthy {
                Exit::Success
            } else {
                Exit::Negative
            };
            output::try_print_line(context.format(format!("{clear}{text}"), json))?;
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::select! {
        ended = watching => ended,
        _ = tokio::signal::ctrl_c() => Ok(last),
    }
}

/// Returns whether the cluster is healthy, and its status as text and as JSON.
async fn report(context: &CliContext) -> Result<(bool, String, Value)> {
    let mut map = match admin::get_map(context).await {
        Ok(map) => map,
        Err(error) if error.kind == ErrorKind::Denied => return Err(error),
        Err(error) => return report_without_map(context, error).await,
    };
    let statuses = admin::status_of_all(context, &map).await;
    check_permitted(&statuses)?;
    confirm_leaders(&mut map, &statuses);
    let all_ready = statuses
        .iter()
        .all(|status| matches!(status, Ok(status) if status.is_ready()));
    let all_have_leaders = map.shards.iter().all(|placement| placement.leader != 0);
    let problems = problems::summary(&problems::of_nodes(&map.nodes, &statuses));
    let (summary, details) = replication(&map, &statuses, placement::get_once(context).await.ok());
    let backup_age_ms = statuses
        .iter()
        .flatten()
        .filter_map(|status| status.backup_age_ms)
        .min();
    let backup = backup_age_ms.map(|ms| {
        format!(
            "\nage of the last backup: {}",
            output::duration(ms - ms % 1000)
        )
    });
    let text = format!(
        "{}{problems}{summary}{}",
        text(&map, &statuses),
        backup.unwrap_or_default()
    );
    let json = json(&map, &statuses)
        .with("replication", details)
        .with("backup_age_ms", backup_age_ms);
    Ok((all_ready && all_have_leaders, text, json))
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

/// Returns how many shards have the wanted number of running replicas, as text and as JSON. Without `placement`,
/// the wanted number is unknown.
fn replication(
    map: &GetMapReply,
    statuses: &[Result<GetStatusReply>],
    placement: Option<GetPlacementReply>,
) -> (String, Value) {
    let running: BTreeSet<(u64, u64)> = serving(statuses)
        .map(|(node, shard, _)| (node, shard))
        .collect();
    let wanted = placement
        .as_ref()
        .and_then(|placement| wanted_replicas(map, placement));
    let shards = map
        .shards
        .iter()
        .filter_map(|placement| placement.shard.as_ref());
    let counts = shards.map(|shard| {
        (
            shard.replicas.len(),
            shard
                .replicas
                .iter()
                .filter(|node| running.contains(&(**node, shard.id)))
                .count(),
        )
    });
    let complete = counts
        .clone()
        .filter(|(_, serving)| wanted.is_some_and(|wanted| *serving >= wanted))
        .count();
    let tolerated = counts
        .map(|(voters, serving)| kvorum_placement::tolerated_failures(voters, serving))
        .min();
    let changing = placement.map_or(0, |placement| placement.moving.len());
    let mut text = String::new();
    if let Some(wanted) = wanted {
        let replicas = if wanted == 1 {
            "a running replica"
        } else {
            &format!("{wanted} running replicas")
        };
        text = format!(
            "\n\n{complete} of {} shards have {replicas}",
            map.shards.len()
        );
        match changing {
            0 => {}
            1 => text += "; 1 shard is being changed",
            _ => text += &format!("; {changing} shards are being changed"),
        }
    }
    text += &match tolerated {
        None => "\nit is unknown how many node failures the cluster tolerates".to_owned(),
        Some(1) => "\nthe cluster now tolerates 1 node failure".to_owned(),
        Some(count) => format!("\nthe cluster now tolerates {count} node failures"),
    };
    let counts =
        json!({ "wanted": wanted, "complete_shards": complete, "changing_shards": changing });
    (text, counts.with("tolerated_failures", tolerated))
}

/// Returns the number of replicas that each shard should have.
pub(crate) fn wanted_replicas(map: &GetMapReply, placement: &GetPlacementReply) -> Option<usize> {
    let configured = placement.settings.as_ref()?.replicas?;
    Some(kvorum_placement::wanted_replicas(
        configured as usize,
        map.nodes.len(),
    ))
}

/// Returns the replicas that serve requests, with the IDs of their nodes and shards.
fn serving(
    statuses: &[Result<GetStatusReply>],
) -> impl Iterator<Item = (u64, u64, &ReplicaStatus)> {
    statuses.iter().flatten().flat_map(|status| {
        let replicas = status.replicas.iter().filter(|replica| replica.serving);
        replicas.filter_map(|replica| {
            Some((
                status.node.as_ref()?.id,
                replica.shard.as_ref()?.id,
                replica,
            ))
        })
    })
}

/// Replaces the leaders in the map, which one node remembers, with those that serving replicas follow now.
pub(crate) fn confirm_leaders(map: &mut GetMapReply, statuses: &[Result<GetStatusReply>]) {
    let leaders =
        serving(statuses).map(|(_, shard, replica)| (shard, (replica.term, replica.leader)));
    let newest = leaders.into_grouping_map().max();
    for placement in &mut map.shards {
        let known = placement
            .shard
            .as_ref()
            .and_then(|shard| newest.get(&shard.id));
        placement.leader = known.map_or(0, |(_, leader)| *leader);
    }
}

/// Reports the state of the nodes at `--endpoints` if at least one of them is not bootstrapped yet, or is in the wrong
/// cluster. Otherwise, returns `map_error`, which says why the cluster map can't be read.
async fn report_without_map(
    context: &CliContext,
    map_error: Error,
) -> Result<(bool, String, Value)> {
    let mut table = output::table(&["NODE", "STATE"]);
    let mut nodes = Vec::new();
    let mut is_uninitialized = false;
    let mut foreign = None;
    for endpoint in &context.endpoints {
        let status = admin::status_of(context, endpoint, context.deadline).await;
        is_uninitialized |= matches!(&status, Ok(status) if status.cluster_id.is_empty());
        let state = status
            .as_ref()
            .map_or_else(|error| error.message.clone(), |status| status.state.clone());
        table.add_row([endpoint.as_str(), &state]);
        let mut problems = status.iter().flat_map(|status| &status.problems);
        if let Some(problem) =
            problems.find(|problem| problem.kind == ProblemKind::ForeignCluster.name())
        {
            foreign = Some(format!(
                "error ({}, reported by {endpoint}): {}",
                problem.kind, problem.message
            ));
        }
        nodes.push(json!({ "grpc": endpoint, "reachable": status.is_ok(), "state": state }));
    }
    let reason = match foreign {
        Some(problem) => problem,
        None if is_uninitialized => {
            "the cluster is not bootstrapped yet: run `kvorum cluster init`".to_owned()
        }
        None => return Err(map_error),
    };
    let json = json!({ "cluster_id": null, "nodes": nodes, "shards": [], "reason": reason });
    Ok((false, format!("{reason}\n\n{table}"), json))
}

fn text(map: &GetMapReply, statuses: &[Result<GetStatusReply>]) -> String {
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
    let mut shards = output::table(&["SHARD", "FROM", "TO", "LEADER", "REPLICAS"]);
    for placement in &map.shards {
        let shard = placement.shard.clone().unwrap_or_default();
        let [from, to, leader] =
            output::shard_cells(&shard.start, shard.end.as_deref(), placement.leader);
        shards.add_row(cells![
            shard.id,
            from,
            to,
            leader,
            shard.replicas.iter().join(",")
        ]);
    }
    format!("cluster {}\n\n{nodes}\n\n{shards}", map.cluster_id)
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
