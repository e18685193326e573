//! `kvorum cluster`: bootstrap a cluster, run one on this machine, or change its nodes.

mod bounds;
pub mod checksum;
pub mod compact;
mod copies;
pub mod disable_tls;
pub mod init;
pub mod local;
pub mod placement;
pub mod problems;
pub mod protections;
pub mod recover;
pub mod restores;
pub mod shards;
mod split_keys;
pub mod status;
pub mod supervise;

use clap::Subcommand;

use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_protocol::v1::NodeState;

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Bootstrap a cluster from nodes that were started with `serve --join`.
    Init(init::Args),
    /// Run a development cluster on this machine, one process per node.
    Local(local::Args),
    /// Show the state and the number of replicas of each node, and which replicas will be moved next.
    Nodes,
    /// Show the range, replicas, size and load of each shard. `+` marks a replica that is still receiving its data.
    Shards(shards::ListArgs),
    /// Show the last decisions to move replicas or leaders, and their reasons.
    Events,
    /// Transfer the leaderships of a node to other nodes, for example before a restart.
    Drain(placement::LeaveArgs),
    /// Allow a drained node to lead shards again, or cancel the decommissioning of a node.
    Activate(placement::NodeArgs),
    /// Move all replicas of a node to other nodes, and remove the node from the cluster.
    Decommission(placement::LeaveArgs),
    /// Declare that a stopped node has lost its data, and replace its replicas immediately.
    MarkLost(placement::NodeArgs),
    /// Create a working cluster from the data directories that have survived the loss of a majority.
    Recover(recover::Args),
    /// Allow a stopped node that has run with TLS to start without it, and so without checking users.
    DisableTls(disable_tls::Args),
    /// Move a replica of a shard to another node.
    Move(shards::MoveArgs),
    /// Split a shard in two. Busy shards are split automatically.
    Split(shards::SplitArgs),
    /// Merge a shard with the next one.
    Merge(shards::MergeArgs),
    /// Distribute replicas and leaders evenly over the nodes now.
    Rebalance(shards::RebalanceArgs),
    /// Free the disk space of deleted and overwritten data whose retention has passed.
    Compact(compact::Args),
    /// Show the timestamps whose history is kept for backups, index builds and sinks, or release one.
    Protections(protections::Args),
    /// Show or change the settings for replicas and shards.
    Settings(placement::SettingsArgs),
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    match command {
        Command::Init(args) => init::run(context, args).await,
        Command::Local(args) => local::run(context, args).await,
        Command::Nodes => placement::nodes(context).await,
        Command::Shards(args) => shards::list(context, args).await,
        Command::Events => placement::events(context).await,
        Command::Drain(args) => placement::drain(context, args).await,
        Command::Activate(args) => placement::set_state(context, &args, NodeState::Active).await,
        Command::Decommission(args) => placement::decommission(context, args).await,
        Command::MarkLost(args) => placement::set_state(context, &args, NodeState::Lost).await,
        Command::Recover(args) => recover::run(context, &args),
        Command::DisableTls(args) => disable_tls::run(context, &args),
        Command::Move(args) => shards::move_replica(context, args).await,
        Command::Split(args) => shards::split(context, args).await,
        Command::Merge(args) => shards::merge(context, args).await,
        Command::Rebalance(args) => shards::rebalance(context, args).await,
        Command::Compact(args) => compact::run(context, args).await,
        Command::Protections(args) => protections::run(context, args).await,
        Command::Settings(args) => placement::settings(context, args).await,
    }
}
