//! `kvorum cluster init`: bootstrap a cluster.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use crate::cluster::split_keys;
use crate::records::{CsvArgs, FileFormat, RecordReader, SourceArgs};
use crate::tuning::MAX_SAMPLE_KEYS;
use crate::{admin, input};
use kvorum_command::context::{CliContext, check_address};
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::output::Text;
use kvorum_protocol::v1::{InitReply, InitRequest};
use kvorum_types::limits::MAX_SHARDS;
use kvorum_types::{Error, Result, tuple};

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
    /// Divides your keys into N shards. Without --sample-keys, text keys and tuples are each divided into N
    /// ranges by their first two characters, which gives 2N - 1 shards. With more than one shard, the cluster also creates shards for its own
    /// records, for indexes and for sagas. [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "split_key", value_parser = clap::value_parser!(u32).range(1..=MAX_SHARDS as i64))]
    shards: Option<u32>,
    /// The first key of an additional shard. Repeat the option for more shards, in ascending key order.
    #[arg(long, value_name = "KEY")]
    split_key: Vec<OsString>,
    /// A file with sample keys or tuples, one per line. Each shard gets about the same number of them.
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

/// Returns a request for `--shards` and `--sample-keys`, in which the other fields have their defaults.
pub fn request_for_shards(shards: u32, sample_file: Option<PathBuf>) -> Result<InitRequest> {
    let mut request = InitRequest::default();
    if let Some(file) = sample_file {
        request.sample_keys = sample_keys(file)?;
    }
    if request.sample_keys.is_empty() {
        request.split_keys = split_keys::for_tuples_and_text(shards as usize)?;
    } else {
        request.shards = shards;
    }
    Ok(request)
}

/// Reads at most [`MAX_SAMPLE_KEYS`] sample keys from a file. If the file has more keys, they are taken at
/// regular intervals.
fn sample_keys(file: PathBuf) -> Result<Vec<Bytes>> {
    let format = Some(FileFormat::Lines);
    let source = SourceArgs {
        file,
        format,
        key: None,
        key_type: None,
        prefix: OsString::new(),
        csv: CsvArgs::default(),
    };

    let invalid_line = |line: u64, reason: &str| {
        Error::invalid(format!(
            "line {line} of {}: {reason}",
            source.file.display()
        ))
    };

    let mut keys: Vec<Bytes> = Vec::new();
    let mut keep_every = 1;
    for (position, next) in RecordReader::open(&source, false)?.enumerate() {
        let record = next?.map_err(|bad| invalid_line(bad.line, &bad.reason))?;
        if position % keep_every == 0 {
            let packed = tuple::parse(str::from_utf8(&record.key).unwrap_or_default())
                .map_err(|error| invalid_line(record.line, &error.message))?;
            keys.push(packed.unwrap_or(record.key));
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

    let mut request = request_for_shards(args.shards.unwrap_or(1), args.sample_keys)?;
    // --split-key can't be combined with --shards, so the request has no split keys yet.
    for key in &args.split_key {
        request.split_keys.push(input::key(key, context.hex)?);
    }

    // The node replaces 0 with its default.
    Ok(InitRequest {
        nodes,
        replicas: args.replicas.unwrap_or(0),
        max_moves: args.max_moves,
        ..request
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_keys_can_be_tuples() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let request = |content: &str| {
            std::fs::write(file.path(), content).expect("written");
            request_for_shards(2, Some(file.path().into()))
        };

        let sampled = request("(\"a\", 1)\nplain\n").expect("valid");
        assert_eq!(sampled.sample_keys, [&b"\x02a\0\x15\x01"[..], b"plain"]);
        assert_eq!((sampled.shards, sampled.split_keys.len()), (2, 0));

        let error = request("plain\n(\"a\", \n").expect_err("a malformed tuple");
        assert!(error.message.starts_with("line 2 of"), "{error}");
    }
}
