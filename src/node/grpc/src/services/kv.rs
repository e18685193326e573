//! The public key-value service.
//!
//! All calls except `session` go through the node's internal client, so every node can serve all keys.
//! Requests in sessions are not forwarded: if another node must handle a request, the client receives a
//! `moved` error.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use prost::Message;

use super::session;
use crate::tuning::{MAX_MESSAGE_ROWS, MAX_ROWS_MESSAGE_BYTES};
use kvorum_client::ScanOptions;
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_gateway::{CallRoute, GrpcMethod, GrpcService, ServiceCall, count_fitting};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::{Error, ReadAt, Result, Timestamp};

type KvCall = ServiceCall<Arc<NodeLifecycle>>;

/// Returns the handler of a method such as `Put`. It wraps the request in the session request of the same name, lets the
/// internal client send that to the right node, and unwraps the reply. A reply of another kind is a bug in that node.
macro_rules! forward {
    ($kind:ident) => {
        |call, request| async move {
            match forward(&call, Request::$kind(request)).await? {
                Reply::$kind(reply) => Ok(reply),
                other => Err(Error::undetermined(format!(
                    "the node returned a reply of the wrong type: {other:?}"
                ))),
            }
        }
    };
}

pub fn methods(core: Arc<NodeLifecycle>) -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Kv", CallRoute::DATA, core)
        .unary("Put", forward!(Put))
        .unary("Get", forward!(Get))
        .unary("Delete", forward!(Delete))
        .unary("CompareAndSwap", forward!(CompareAndSwap))
        .unary("Add", forward!(Add))
        .unary("Batch", forward!(Batch))
        .unary("Commit", forward!(Commit))
        .unary("GetMany", get_many)
        .unary("Timestamp", timestamp)
        .stream("Scan", scan)
        .route(CallRoute::ROUTING)
        .duplex("Session", |call, requests| async move {
            Ok(session::serve(call.state.clone(), call.caller.clone(), requests).boxed())
        })
        .finish()
}

async fn forward(call: &KvCall, request: Request) -> Result<Reply> {
    let header = convert::header_of(&request)?;
    header.check_cluster(call.node.cluster()?)?;
    let client = call.client().await?.with_deadline(header.deadline);
    client.connection().forward(request, header.id).await
}

async fn timestamp(call: KvCall, request: v1::TimestampRequest) -> Result<v1::TimestampReply> {
    let client = call.client_for(request.header).await?;
    let ts = client.timestamp().await?;
    Ok(v1::TimestampReply { ts: ts.0 })
}

async fn get_many(call: KvCall, request: v1::GetManyRequest) -> Result<v1::GetManyReply> {
    validate::keys(&request.keys)?;
    validate::limit("limit_bytes", request.limit_bytes)?;
    let at = validate::read_at(request.at_ts, request.max_staleness_ms)?;
    let client = call.client_for(request.header).await?;
    let values = match at {
        ReadAt::Latest => client.get_many(&request.keys).await?,
        ReadAt::Snapshot(at) => client.get_many_at(&request.keys, at).await?,
        ReadAt::Bounded { max_staleness_ms } => {
            client
                .bounded(Duration::from_millis(max_staleness_ms))
                .get_many(&request.keys)
                .await?
        }
    };

    let read_infos = values
        .read_info
        .into_iter()
        .map(convert::read_info_to_proto)
        .collect();
    let mut reply = convert::get_many_reply(values.records, values.at_ts, read_infos);
    if let Some(limit_bytes) = request.limit_bytes {
        let fits = count_fitting(reply.records.iter().map(Message::encoded_len), limit_bytes);
        reply.records.truncate(fits);
    }
    Ok(reply)
}

async fn scan(
    call: KvCall,
    request: v1::ScanRequest,
) -> Result<impl Stream<Item = Result<v1::ScanReply>>> {
    validate::scan(&request)?;
    let client = call.client_for(request.header).await?;
    let mut options = ScanOptions::all();
    options.start = request.start;
    options.end = request.end;
    options.prefix = request.prefix;
    options.reverse = request.reverse;
    options.keys_only = request.keys_only;
    options.limit_rows = request.limit_rows;
    options.limit_bytes = request.limit_bytes;
    if request.at_ts != 0 {
        options.at = Some(Timestamp(request.at_ts));
    }

    let scan = match request.max_staleness_ms {
        None => client.scan(options),
        Some(max_ms) => client
            .bounded(Duration::from_millis(max_ms.into()))
            .scan(options),
    };
    Ok(reply_stream(scan))
}

/// Returns the rows of a scan, combined into messages. Only one message is prepared at a time, so that rows
/// don't pile up in memory if the client reads slowly.
fn reply_stream(mut scan: kvorum_client::Scan) -> impl Stream<Item = Result<v1::ScanReply>> + Send {
    async_stream::try_stream! {
        let mut rows = Vec::new();
        let mut size_bytes = 0;
        while let Some(row) = scan.next().await {
            let row = row?;
            size_bytes += row.key.len() + row.record.value.len();
            rows.push(v1::Row { key: row.key, record: Some(convert::record_to_proto(row.record)) });
            if rows.len() >= MAX_MESSAGE_ROWS || size_bytes >= MAX_ROWS_MESSAGE_BYTES {
                size_bytes = 0;
                let at_ts = scan.at_ts().unwrap_or_default().0;
                let read_info = scan.read_info().map(convert::read_info_to_proto);
                yield v1::ScanReply { rows: std::mem::take(&mut rows), at_ts, more: false, read_info };
            }
        }
        let at_ts = scan.at_ts().unwrap_or_default().0;
        let read_info = scan.read_info().map(convert::read_info_to_proto);
        yield v1::ScanReply { rows, at_ts, more: scan.more(), read_info };
    }
}
