//! `kvorum cluster nodes`, `drain`, `decommission` and others: show and change which nodes hold the replicas of
//! the shards.

use std::time::{Duration, Instant, SystemTime};

use itertools::Itertools;
use serde_json::{Value, json};

use crate::admin;
use crate::cluster::copies;
use crate::tuning::{PLACEMENT_POLL_INTERVAL, STOP_OBSTACLE_TIMEOUT, STUCK_TIMEOUT};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells, or_dash, print_line};
use kvorum_command::progress;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::{
    ChangePlacementRequest, GetPlacementReply, GetPlacementRequest, NodeState, PlacedNode,
    PlacementSettings, PlacementStep, SetNodeState,
};
use kvorum_routing::AuthenticatedChannel;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

const NODE_EXAMPLES: &str = "\
Examples:
  kvorum cluster drain 3 --dry-run      show what would happen
  kvorum cluster drain 3                before a restart: other nodes take over the shards that node 3 leads
  kvorum cluster activate 3             after the restart
  kvorum cluster decommission 3         move all replicas to other nodes, and remove node 3 from the cluster
  kvorum cluster mark-lost 3            node 3 is stopped and its data is lost: replace its replicas now

Exit code 1 of drain: a shard would lose its majority if the node stopped now.";

const SETTINGS_EXAMPLES: &str = "\
Examples:
  kvorum cluster settings                     show the settings
  kvorum cluster settings --replicas 5        keep five replicas of each shard
  kvorum cluster settings --grace 15m         replace a node's replicas after 15 minutes of downtime
  kvorum cluster settings --max-moves 0       pause all changes of replicas
  kvorum cluster settings --max-shard-size 256   split shards that are larger than 256 MiB";

#[derive(clap::Args, Debug)]
#[command(after_help = NODE_EXAMPLES)]
pub struct NodeArgs {
    /// The ID of the node. `kvorum cluster nodes` lists all nodes.
    node: u64,
    /// Show the next steps without changing anything.
    #[arg(long)]
    dry_run: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = NODE_EXAMPLES)]
pub struct LeaveArgs {
    #[command(flatten)]
    node: NodeArgs,
    /// Return immediately, instead of waiting until the node has nothing left to hand over.
    #[arg(long)]
    no_wait: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = SETTINGS_EXAMPLES)]
pub struct SettingsArgs {
    /// The number of replicas of each shard, from 1 to 7.
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// How long a node must be down before its replicas are replaced, such as `5m`; at least `5s`.
    #[arg(long, value_name = "TIME", value_parser = kvorum_command::settings::duration)]
    grace: Option<Duration>,
    /// The maximum number of shards whose replicas are moved or replaced at the same time. 0 pauses
    /// these changes, automatic splits and merges, and the balancing of leaders.
    #[arg(long, value_name = "N")]
    max_moves: Option<u32>,
    /// The size at which a shard is split in two, in MiB. Older versions of the keys are not counted.
    #[arg(long, value_name = "MIB")]
    max_shard_size: Option<u64>,
    /// Only show what the new settings would lead to.
    #[arg(long)]
    dry_run: bool,
}

pub async fn nodes(context: &CliContext) -> Result<Exit, CliError> {
    let placement = get(context).await?;
    let json = json!({
        "nodes": placement.nodes.iter().map(node_json).collect::<Vec<_>>(),
        "next": placement.next.iter().map(step_json).collect::<Vec<_>>(),
        "moving": placement.moving,
        "copies": placement.copies.iter().map(copies::to_json).collect::<Vec<_>>(),
        "cluster_version": placement.cluster_version,
    });
    context.finish(nodes_text(&placement), json)
}

pub async fn events(context: &CliContext) -> Result<Exit, CliError> {
    let placement = get(context).await?;
    let mut table = output::table(&["TIME", "SHARD", "DECISION", "REASON"]);
    for event in &placement.events {
        let step = event.step.clone().unwrap_or_default();
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(Timestamp(event.ts).unix_ms());
        let time = humantime::format_rfc3339_seconds(time).to_string();
        match context.output {
            OutputFormat::Text => table.add_row(cells![time, step.shard, step.action, step.reason]),
            OutputFormat::Json => print_line(step_json(&step).with("time", time))?,
        }
    }
    if context.output == OutputFormat::Text {
        print_line(table)?;
    }
    Ok(Exit::Success)
}

pub async fn drain(context: &CliContext, args: LeaveArgs) -> Result<Exit, CliError> {
    let node = args.node.node;
    if let Some(obstacle) = stop_obstacle(context, node).await? {
        return refuse_stop(context, node, &obstacle, "Nothing was changed");
    }
    set_state(context, &args.node, NodeState::Draining).await?;
    if args.node.dry_run || args.no_wait {
        return Ok(Exit::Success);
    }
    wait(context, node, Handover::Leadership).await?;
    if let Some(obstacle) = stop_obstacle(context, node).await? {
        return refuse_stop(context, node, &obstacle, "The node stays drained");
    }
    let done = format!("node {node} leads no shards: it can be stopped");
    context.finish(done, json!({ "node": node, "state": "drained" }))
}

/// Returns why a node can't be stopped. Asks for up to [`STOP_OBSTACLE_TIMEOUT`], because each election is a brief obstacle.
async fn stop_obstacle(context: &CliContext, id: u64) -> Result<Option<String>> {
    let began = Instant::now();
    loop {
        let obstacle = find_node(&get(context).await?, id)
            .map(|node| node.stop_obstacle.clone())
            .filter(|obstacle| !obstacle.is_empty());
        if obstacle.is_none() || began.elapsed() >= STOP_OBSTACLE_TIMEOUT {
            return Ok(obstacle);
        }
        tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
    }
}

pub(crate) fn find_node(placement: &GetPlacementReply, id: u64) -> Option<&PlacedNode> {
    placement
        .nodes
        .iter()
        .find(|placed| placed.node.as_ref().is_some_and(|node| node.id == id))
}

fn refuse_stop(
    context: &CliContext,
    node: u64,
    obstacle: &str,
    effect: &str,
) -> Result<Exit, CliError> {
    let text =
        format!("don't stop node {node} now: {obstacle}. {effect}; repeat the command later");
    context.answer(
        false,
        text,
        json!({ "node": node, "state": "needed", "stop_obstacle": obstacle }),
    )
}

pub async fn decommission(context: &CliContext, args: LeaveArgs) -> Result<Exit, CliError> {
    let node = args.node.node;
    set_state(context, &args.node, NodeState::Decommissioning).await?;
    if args.node.dry_run || args.no_wait {
        return Ok(Exit::Success);
    }
    wait(context, node, Handover::Replicas).await?;
    let done = format!(
        "node {node} was removed from the cluster: its /readyz shows whether its data can be deleted"
    );
    context.finish(done, json!({ "node": node, "state": "decommissioned" }))
}

pub async fn settings(context: &CliContext, args: SettingsArgs) -> Result<Exit, CliError> {
    let wanted = PlacementSettings {
        replicas: args.replicas,
        grace_ms: args
            .grace
            .map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX)),
        max_moves: args.max_moves,
        max_shard_bytes: args.max_shard_size.map(|mib| mib.saturating_mul(1 << 20)),
    };
    if wanted == PlacementSettings::default() {
        let settings = get(context).await?.settings.unwrap_or_default();
        return print_settings(context, &settings);
    }
    let next = change(context, What::Settings(wanted), args.dry_run).await?;
    print_steps(context, &next, args.dry_run)
}

pub async fn set_state(
    context: &CliContext,
    args: &NodeArgs,
    state: NodeState,
) -> Result<Exit, CliError> {
    let wanted = SetNodeState {
        node: args.node,
        state: state.into(),
    };
    let next = change(context, What::NodeState(wanted), args.dry_run).await?;
    print_steps(context, &next, args.dry_run)
}

/// What a node passes to other nodes before it stops.
#[derive(Clone, Copy)]
enum Handover {
    /// A draining node gives up the leadership of its shards.
    Leadership,
    /// A node that is being decommissioned gives up its replicas. The cluster then removes it.
    Replicas,
}

impl Handover {
    fn node_state(self) -> NodeState {
        match self {
            Self::Leadership => NodeState::Draining,
            Self::Replicas => NodeState::Decommissioning,
        }
    }

    fn shards_left(self, node: &PlacedNode) -> u32 {
        match self {
            Self::Leadership => node.leaders,
            Self::Replicas => node.replicas,
        }
    }

    /// Whether the handover is complete for a node that is still a member of the cluster.
    fn is_complete(self, node: &PlacedNode) -> bool {
        match self {
            // A node that doesn't reply may lead shards without our knowledge.
            Self::Leadership => node.leaders == 0 && node.down_ms.is_none(),
            // Even without replicas, the node must wait for its removal.
            Self::Replicas => false,
        }
    }
}

/// Waits until a handover is complete, or until the node was removed from the cluster. On a terminal, shows the number
/// of shards that are left.
///
/// # Errors
///
/// `Conflict` if another command has changed the state of the node. `Unavailable` if no
/// moves are planned or in progress for [`STUCK_TIMEOUT`].
async fn wait(context: &CliContext, id: u64, handover: Handover) -> Result<()> {
    let bar = progress::bar(None, progress::Unit::Shards);
    let mut last_progress = Instant::now();
    loop {
        let placement = match get_once(context).await {
            Ok(placement) => placement,
            // The leader of the system shard may be changing, so try again.
            Err(error) => {
                last_progress = Instant::now();
                progress::set_message(&bar, error.message);
                tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
                continue;
            }
        };

        let Some(node) = find_node(&placement, id) else {
            return Ok(());
        };
        if node.state() != handover.node_state() {
            let now = state_name(node);
            let message = format!("node {id} is {now} now: another command has changed its state");
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        if handover.is_complete(node) {
            return Ok(());
        }

        if !placement.next.is_empty() || !placement.moving.is_empty() {
            last_progress = Instant::now();
        }
        if last_progress.elapsed() >= STUCK_TIMEOUT {
            return Err(Error::unavailable(format!(
                "node {id} is still {}, but no shards can be moved away from it at the moment. Check with `kvorum \
                 cluster nodes` whether enough other nodes are running, and with `kvorum cluster settings` \
                 whether changes are paused. The cluster retries automatically, so you don't have to repeat \
                 the command",
                state_name(node)
            )));
        }

        // Don't show 0 while the command still waits.
        bar.set_position(handover.shards_left(node).max(1).into());
        progress::set_message(&bar, Text::from("").and(copies::lines(&placement.copies)));
        tokio::time::sleep(PLACEMENT_POLL_INTERVAL).await;
    }
}

/// Returns the placement. Waits for up to `--deadline` if the system shard has no leader.
pub(crate) async fn get(context: &CliContext) -> Result<GetPlacementReply> {
    Ok(reach_driver(context, context.deadline).await?.1)
}

/// Like [`get`], but asks each endpoint only once.
pub(crate) async fn get_once(context: &CliContext) -> Result<GetPlacementReply> {
    Ok(reach_driver(context, Duration::ZERO).await?.1)
}

/// Returns a connection to a node that reaches the placement driver, and the driver's reply.
async fn reach_driver(
    context: &CliContext,
    retry_timeout: Duration,
) -> Result<(ClusterClient<AuthenticatedChannel>, GetPlacementReply)> {
    admin::try_each_for(context, retry_timeout, async |endpoint| {
        let mut node = admin::connect(context, endpoint, context.deadline).await?;
        let reply = node.get_placement(GetPlacementRequest {}).await;
        Ok((node, admin::read_reply(context, endpoint, reply).await?))
    })
    .await
}

/// Sends a change to the placement driver. Returns its next steps.
pub(crate) async fn change(
    context: &CliContext,
    what: What,
    dry_run: bool,
) -> Result<Vec<PlacementStep>> {
    // During an election, requests fail and must be retried. But a change such as a split must not be sent twice. So retry
    // a read until it reaches the driver, and then send the change once, over the same connection.
    let (mut node, _) = reach_driver(context, context.deadline).await?;
    let reply = node
        .change_placement(ChangePlacementRequest {
            what: Some(what),
            dry_run,
        })
        .await;
    Ok(admin::message(reply)?.next)
}

pub fn print_steps(
    context: &CliContext,
    next: &[PlacementStep],
    dry_run: bool,
) -> Result<Exit, CliError> {
    let title = match (dry_run, next.is_empty()) {
        (true, true) => "nothing would change",
        (true, false) => "the next steps would be:",
        (false, true) => "accepted: nothing is moved now",
        (false, false) => "the next steps are:",
    };
    let mut text = Text::from(title);
    for step in next {
        text.push(step_text(step));
    }
    context.finish(
        text,
        json!({ "dry_run": dry_run, "next": next.iter().map(step_json).collect::<Value>() }),
    )
}

pub(crate) fn step_text(step: &PlacementStep) -> String {
    format!("  shard {}: {} ({})", step.shard, step.action, step.reason)
}

pub(crate) fn step_json(step: &PlacementStep) -> Value {
    json!({ "shard": step.shard, "action": step.action, "reason": step.reason })
}

fn nodes_text(placement: &GetPlacementReply) -> Text {
    let mut table = output::table(&[
        "NODE",
        "ADDRESS",
        "ZONE",
        "STATE",
        "REPLICAS",
        "LEADS",
        "ON DISK",
        "CAPACITY",
        "DOWN FOR",
        "SAFE TO STOP",
    ]);
    for placed in &placement.nodes {
        let node = placed.node.clone().unwrap_or_default();
        table.add_row(cells![
            node.id,
            node.grpc_addr,
            output::dash(&node.zone),
            state_name(placed),
            placed.replicas,
            placed.leaders,
            output::mebibytes(placed.store_bytes),
            or_dash(placed.capacity_bytes.map(output::mebibytes)),
            or_dash(placed.down_ms.map(|ms| output::duration(ms - ms % 1000))),
            if placed.stop_obstacle.is_empty() {
                "yes"
            } else {
                "no"
            }
        ]);
    }
    let mut text = Text::from(table);
    text.paragraph(upgrade_text(placement));
    if !placement.moving.is_empty() {
        text.paragraph(format!(
            "moving now: replicas or leaders of shards {}",
            placement.moving.iter().join(", ")
        ));
    }
    if !placement.copies.is_empty() {
        text.paragraph("copies:");
        text.push(copies::lines(&placement.copies));
    }
    if !placement.next.is_empty() {
        text.paragraph("next steps:");
        text.push(placement.next.iter().map(step_text).collect::<Text>());
    }
    text
}

/// Describes an unfinished upgrade. Returns an empty text if the cluster already has the newest version that any
/// of its nodes supports.
fn upgrade_text(placement: &GetPlacementReply) -> Text {
    let current = placement.cluster_version;
    let versions = placement
        .nodes
        .iter()
        .filter_map(|node| node.max_cluster_version);
    let newest = versions.max().unwrap_or(current);
    if newest <= current {
        return Text::default();
    }
    let behind = placement
        .nodes
        .iter()
        .filter(|placed| placed.max_cluster_version != Some(newest))
        .filter_map(|placed| Some(placed.node.as_ref()?.id))
        .join(", ");
    let condition = if behind.is_empty() {
        "in a moment".to_owned()
    } else {
        format!("when these nodes are upgraded and running: {behind}")
    };
    format!("the cluster version is {current}, and will rise to {newest} {condition}").into()
}

fn state_name(node: &PlacedNode) -> &'static str {
    match node.state() {
        NodeState::Unspecified | NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Decommissioning => "decommissioning",
        NodeState::Lost => "lost",
    }
}

fn node_json(placed: &PlacedNode) -> Value {
    let node = placed.node.clone().unwrap_or_default();
    fields!(placed => replicas, leaders, store_bytes, capacity_bytes, down_ms, max_cluster_version)
        .and(json!({ "id": node.id, "grpc": node.grpc_addr, "zone": node.zone, "state": state_name(placed) }))
        .with("stop_obstacle", (!placed.stop_obstacle.is_empty()).then_some(&*placed.stop_obstacle))
}

fn print_settings(context: &CliContext, settings: &PlacementSettings) -> Result<Exit, CliError> {
    let text = Text::from_iter([
        format!("replicas        {}", settings.replicas()),
        format!("grace           {}", output::duration(settings.grace_ms())),
        format!("max-moves       {}", settings.max_moves()),
        format!("max-shard-size  {} MiB", settings.max_shard_bytes() >> 20),
    ]);
    context.finish(
        text,
        fields!(settings => replicas, grace_ms, max_moves, max_shard_bytes),
    )
}
