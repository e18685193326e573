//! `kvorum cluster init`: bootstrap a cluster.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use crate::context::{CliContext, check_address};
use crate::exit::{CliError, Exit};
use crate::output::Text;
use crate::records::{CsvArgs, FileFormat, RecordReader, SourceArgs};
use crate::{admin, input};
use kvorum_protocol::v1::{InitReply, InitRequest};
use kvorum_types::limits::MAX_SHARDS;
use kvorum_types::{Error, Result};

/// The maximum number of sample keys that are sent. If the file has more keys, only every n-th key is sent.
const MAX_SAMPLE_KEYS: usize = 8_192;

const EXAMPLES: &str = "\
Examples:
  On each machine, with its own address after --listen, and its certificate in the configuration file:
    kvorum serve --config kvorum.toml --listen 10.0.0.1:7400 --join 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400
  Then once, on any machine:
    kvorum cluster init --nodes 10.0.0.1:7400,10.0.0.2:7400,10.0.0.3:7400 --shards 8

  kvorum cluster init --split-key h --split-key p          three shards: before h, h to p, from p
  kvorum cluster init --shards 8 --sample-keys keys.txt    eight shards with similar numbers of keys

If the command fails, run it again. The error \"this node already belongs to cluster ...\" means that the \
cluster exists: see `kvorum status`.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The gRPC addresses of all nodes. [default: the addresses of --endpoints]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// The number of shards for your keys. The keyspace is divided evenly, or according to --sample-keys.
    /// With more than one shard, the cluster also creates shards for its own records, for indexes and for
    /// sagas. [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_key", value_parser = clap::value_parser!(u32).range(1..=MAX_SHARDS as i64))]
    shards: Option<u32>,
    /// The first key of an additional shard. Repeat the option for more shards, in ascending key order.
    #[arg(long, value_name = "KEY")]
    split_key: Vec<OsString>,
    /// A file with sample keys, one per line. Each shard gets about the same number of them.
    #[arg(long, value_name = "FILE", requires = "shards")]
    sample_keys: Option<PathBuf>,
    /// The number of replicas of each shard, at most 7. [default: 3, or the number of nodes if that is less]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// The maximum number of shards whose replicas are moved at the same time. 0 pauses automatic moves, repairs,
    /// splits and merges until you change this with `kvorum cluster settings`. [default: 2]
    #[arg(long, value_name = "N")]
    max_moves: Option<u32>,
}

/// Reads at most [`MAX_SAMPLE_KEYS`] sample keys from a file. If the file has more keys, they are taken at
/// regular intervals.
pub fn sample_keys(file: PathBuf) -> Result<Vec<Bytes>> {
    let format = Some(FileFormat::Lines);
    let source = SourceArgs {
        file,
        format,
        key: None,
        key_type: None,
        prefix: OsString::new(),
        csv: CsvArgs::default(),
    };

    let mut keys: Vec<Bytes> = Vec::new();
    let mut keep_every = 1;
    for (position, next) in RecordReader::open(&source, false)?.enumerate() {
        let record = next?.map_err(|bad| {
            Error::invalid(format!(
                "line {} of {}: {}",
                bad.line,
                source.file.display(),
                bad.reason
            ))
        })?;
        if position % keep_every == 0 {
            keys.push(record.key);
        }

        // The number of keys is not known in advance. So whenever there are too many, drop every second one.
        if keys.len() > MAX_SAMPLE_KEYS {
            keys = keys.into_iter().step_by(2).collect();
            keep_every *= 2;
        }
    }
    Ok(keys)
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let request = request(context, args)?;
    let reply = init(context, request, context.deadline).await?;
    print_created(context, reply)
}

pub fn request(context: &CliContext, args: Args) -> Result<InitRequest> {
    let nodes = if args.nodes.is_empty() {
        context.endpoints.clone()
    } else {
        args.nodes
    };
    for node in &nodes {
        check_address(node, "--nodes")?;
    }

    let mut split_keys = Vec::new();
    for key in &args.split_key {
        split_keys.push(input::key(key, context.hex)?);
    }
    let sample_keys = match args.sample_keys {
        Some(file) => sample_keys(file)?,
        None => Vec::new(),
    };

    // The node replaces 0 with its default.
    Ok(InitRequest {
        nodes,
        split_keys,
        shards: args.shards.unwrap_or(0),
        sample_keys,
        replicas: args.replicas.unwrap_or(0),
        max_moves: args.max_moves,
    })
}

pub fn print_created(context: &CliContext, reply: InitReply) -> Result<Exit, CliError> {
    let cluster_id = reply.cluster_id;
    let shards = reply.shards.len();
    let mut text = Text::from(format!(
        "created cluster {cluster_id}: {} nodes, {shards} shards",
        reply.nodes.len()
    ));
    let mut nodes = Vec::new();
    for node in reply.nodes {
        text.push(format!("  node {}: {}", node.id, node.grpc_addr));
        nodes.push(json!({ "id": node.id, "grpc": node.grpc_addr, "http": node.http_addr }));
    }
    context.finish(
        text,
        json!({ "cluster_id": cluster_id, "nodes": nodes, "shards": shards }),
    )
}

pub async fn init(
    context: &CliContext,
    request: InitRequest,
    deadline: Duration,
) -> Result<InitReply> {
    let Some(first) = request.nodes.first().cloned() else {
        return Err(Error::invalid(
            "a cluster needs at least one node: give --nodes",
        ));
    };
    let mut client = admin::connect(context, &first, deadline).await?;
    admin::message(client.init(request).await)
}
