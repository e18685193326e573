//! The archive for a bug report.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

use crate::admin;
use kvorum_command::context::CliContext;
use kvorum_protocol::v1::{
    GetDiagnosticsReply, GetDiagnosticsRequest, GetMapReply, GetStatusReply, Node,
};
use kvorum_server::http::status_json;
use kvorum_types::Result;

/// The fields of a replica's status that can contain keys.
const FIELDS_WITH_KEYS: [&str; 3] = ["start_hex", "end_hex", "fault"];

/// The name of a file in the archive, and its text.
pub type ArchivedFile = (String, String);

/// Returns the status, the metrics and the log of a node, or a file that says why they are missing.
pub async fn files_of_node(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
    status: &Result<GetStatusReply>,
) -> Vec<ArchivedFile> {
    let name = |file| {
        format!(
            "node-{}-{}/{file}",
            node.id,
            node.grpc_addr.replace([':', '/'], "-")
        )
    };
    let mut status = match status {
        Ok(status) => status_json(status),
        Err(error) => return vec![(name("error.txt"), error.message.clone())],
    };
    if let Some(replicas) = status["replicas"].as_array_mut() {
        for replica in replicas.iter_mut().filter_map(Value::as_object_mut) {
            replica.retain(|field, _| !FIELDS_WITH_KEYS.contains(&field.as_str()));
        }
    }

    let mut files = vec![(name("status.json"), format!("{status:#}\n"))];
    match diagnostics(context, map, node).await {
        Ok(reply) => files.extend([
            (name("metrics.txt"), reply.metrics),
            (name("log.txt"), reply.log),
        ]),
        Err(error) => files.push((name("error.txt"), error.message)),
    }
    files
}

async fn diagnostics(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
) -> Result<GetDiagnosticsReply> {
    // Without a cluster, the map contains only the endpoints.
    let mut client = if map.cluster_id.is_empty() {
        admin::connect(context, &node.grpc_addr, context.deadline).await?
    } else {
        admin::connect_to(context, map, node, context.deadline).await?
    };
    admin::read_reply(
        context,
        &node.grpc_addr,
        client.get_diagnostics(GetDiagnosticsRequest {}).await,
    )
    .await
}

/// Writes a compressed tar file. Fails if the file exists.
pub fn write(path: &Path, files: &[ArchivedFile]) -> io::Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(
        kvorum_platform::private::file()
            .write(true)
            .create_new(true)
            .open(path)?,
        Compression::default(),
    ));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(
            SystemTime::UNIX_EPOCH
                .elapsed()
                .unwrap_or_default()
                .as_secs(),
        );
        archive.append_data(
            &mut header,
            format!("kvorum-report/{name}"),
            text.as_bytes(),
        )?;
    }
    archive.into_inner()?.finish()?.sync_all()
}
