//! `kvorum cluster compact`: free the disk space of expired data now.

use serde_json::json;

use crate::admin;
use crate::tuning::MIN_COMPACTION_TIMEOUT;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output::{self, Text, cells, or_dash};
use kvorum_command::progress::{self, Unit};
use kvorum_protocol::v1::{CompactReply, CompactRequest, GetMapReply, Node};
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum cluster compact             compact all nodes, one after the other
  kvorum cluster compact --node 2    compact only node 2

Nodes free large amounts of expired data by themselves. This command also frees small amounts, but rewrites all keys \
and values. Reads and writes continue, and it is safe to interrupt the command.

Deleted data expires after the nodes' --changelog-retention, and no sooner than after ten minutes.

If a node fails, the command continues with the others, and then exits with the first error.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Compact only the node with this ID.
    #[arg(long, value_name = "ID")]
    node: Option<u64>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let map = admin::get_map(context).await?;
    let nodes: Vec<&Node> = map
        .nodes
        .iter()
        .filter(|node| args.node.is_none_or(|id| id == node.id))
        .collect();
    if let Some(id) = args.node
        && nodes.is_empty()
    {
        let message =
            format!("the cluster has no node {id}. Nothing was done: see `kvorum cluster nodes`");
        return Err(Error::invalid(message).into());
    }
    let mut results = Vec::new();
    for (number, node) in nodes.iter().enumerate() {
        let title = format!("node {} ({} of {})", node.id, number + 1, nodes.len());
        results.push((node.id, compact_node(context, &map, node, title).await));
    }
    report(context, &results)?;
    for (_, result) in results {
        result?;
    }
    Ok(Exit::Success)
}

/// Compacts a node in several steps: first everything but the current keys of its shards, such as old versions and the
/// Raft log, and then the keys of each shard. Returns the node's size before the first step and after the last one.
async fn compact_node(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
    title: String,
) -> Result<CompactReply> {
    let shards: Vec<_> = map
        .shards
        .iter()
        .filter_map(|placement| placement.shard.as_ref())
        .filter(|shard| shard.replicas.contains(&node.id))
        .collect();
    let bar = progress::bar(Some(shards.len() as u64), Unit::Shards);
    progress::set_message(&bar, title);
    // This fails quickly if the node hangs, or if another node has its address.
    let status = admin::checked_status(context, map, node).await?;
    let timeout = MIN_COMPACTION_TIMEOUT
        .max(context.deadline)
        .max(admin::time_for_all_data(&status));
    let mut client = admin::connect_to(context, map, node, timeout).await?;
    // The request without a shard is the first step.
    let reply = client.compact(CompactRequest { shard: None }).await;
    let mut sizes = admin::read_reply(context, &node.grpc_addr, reply).await?;
    for shard in shards {
        let request = CompactRequest {
            shard: Some(shard.id),
        };
        let reply = client.compact(request).await;
        let step = admin::read_reply(context, &node.grpc_addr, reply).await?;
        sizes.after_bytes = step.after_bytes;
        bar.inc(1);
    }
    Ok(sizes)
}

fn report(context: &CliContext, results: &[(u64, Result<CompactReply>)]) -> Result<(), CliError> {
    let mut table = output::table(&["NODE", "BEFORE", "AFTER", "RESULT"]);
    let mut nodes = Vec::new();
    for (node, result) in results {
        let before_bytes = result.as_ref().ok().map(|sizes| sizes.before_bytes);
        let after_bytes = result.as_ref().ok().map(|sizes| sizes.after_bytes);
        let error = result.as_ref().err().map(ToString::to_string);
        nodes.push(
            json!({"node": node, "before_bytes": before_bytes, "after_bytes": after_bytes, "error": error}),
        );
        let [before, after] =
            [before_bytes, after_bytes].map(|bytes| or_dash(bytes.map(output::mebibytes)));
        table.add_row(cells![
            node,
            before,
            after,
            error.as_deref().unwrap_or("ok")
        ]);
    }
    let mut text = Text::from(table);
    text.paragraph("Deleted data keeps its space until its retention has passed.");
    context.print(text, json!({ "nodes": nodes }))
}
