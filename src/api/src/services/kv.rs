//! The public key-value service.
//!
//! All calls except `session` go through the node's internal client, so every node can serve all keys.
//! Requests in sessions are not forwarded: if another node must handle a request, the client receives a
//! `moved` error.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use prost::Message;
use tonic::{Request, Response, Status, Streaming};

use kvorum_client::{Client, ScanOptions};
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_rpc::v1::kv_server::Kv;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request as Call;
use kvorum_rpc::{convert, v1, validate};
use kvorum_types::{Error, ReadAt, Result, Timestamp};

const MAX_MESSAGE_ROWS: usize = 1000;
/// A message is sent as soon as its rows reach this size.
const MAX_MESSAGE_BYTES: usize = 256 * 1024;

pub struct KvService(pub Arc<NodeCore>);

impl KvService {
    /// Validates the header, and returns a client with the caller's permissions and deadline.
    async fn client(&self, header: Option<&v1::Header>) -> Result<Client> {
        let header = validate::header(header)?;
        header.check_cluster(self.0.member()?.cluster())?;
        Ok(self.0.client_for_caller().await?.with_deadline(header.deadline))
    }

    async fn forward(&self, call: Call) -> Result<Reply, Status> {
        let forwarded = async {
            let header = convert::header_of(&call)?;
            header.check_cluster(self.0.member()?.cluster())?;
            let client = self.0.client_for_caller().await?.with_deadline(header.deadline);
            client.forward(call, header.id).await
        };
        forwarded.await.map_err(|error| convert::error_to_status(&error))
    }
}

/// Returns the reply if it has the expected type. Any other type is a bug in the node that sent the reply.
macro_rules! expect_reply {
    ($reply:expr, $kind:ident) => {
        match $reply {
            Reply::$kind(reply) => Ok(Response::new(reply)),
            other => Err(Status::internal(format!("the node returned a reply of the wrong type: {other:?}"))),
        }
    };
}

type ScanReplyStream = Pin<Box<dyn Stream<Item = Result<v1::ScanReply, Status>> + Send>>;

#[tonic::async_trait]
impl Kv for KvService {
    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutReply>, Status> {
        expect_reply!(self.forward(Call::Put(request.into_inner())).await?, Put)
    }

    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetReply>, Status> {
        expect_reply!(self.forward(Call::Get(request.into_inner())).await?, Get)
    }

    async fn get_many(
        &self,
        request: Request<v1::GetManyRequest>,
    ) -> Result<Response<v1::GetManyReply>, Status> {
        let request = request.into_inner();
        let read = async {
            validate::keys(&request.keys)?;
            validate::limit("limit_bytes", request.limit_bytes)?;
            let at = validate::read_at(request.at_ts, request.max_staleness_ms)?;
            let client = self.client(request.header.as_ref()).await?;
            let values = match at {
                ReadAt::Latest => client.get_many(&request.keys).await?,
                ReadAt::Snapshot(at) => client.get_many_at(&request.keys, at).await?,
                ReadAt::Bounded { max_staleness_ms } => {
                    client.bounded(Duration::from_millis(max_staleness_ms)).get_many(&request.keys).await?
                }
            };
            let served = values.read_info.into_iter().map(convert::read_info_to_proto).collect();
            let mut reply = convert::get_many_reply(values.records, values.at_ts, served);
            if let Some(limit_bytes) = request.limit_bytes {
                let fits = super::count_fitting(reply.records.iter().map(Message::encoded_len), limit_bytes);
                reply.records.truncate(fits);
            }
            Ok(reply)
        };
        read.await.map(Response::new).map_err(|error: Error| convert::error_to_status(&error))
    }

    async fn delete(&self, request: Request<v1::DeleteRequest>) -> Result<Response<v1::DeleteReply>, Status> {
        expect_reply!(self.forward(Call::Delete(request.into_inner())).await?, Delete)
    }

    async fn compare_and_swap(
        &self,
        request: Request<v1::CompareAndSwapRequest>,
    ) -> Result<Response<v1::CompareAndSwapReply>, Status> {
        expect_reply!(self.forward(Call::CompareAndSwap(request.into_inner())).await?, CompareAndSwap)
    }

    async fn add(&self, request: Request<v1::AddRequest>) -> Result<Response<v1::AddReply>, Status> {
        expect_reply!(self.forward(Call::Add(request.into_inner())).await?, Add)
    }

    async fn batch(&self, request: Request<v1::BatchRequest>) -> Result<Response<v1::BatchReply>, Status> {
        expect_reply!(self.forward(Call::Batch(request.into_inner())).await?, Batch)
    }

    async fn timestamp(
        &self,
        request: Request<v1::TimestampRequest>,
    ) -> Result<Response<v1::TimestampReply>, Status> {
        let requested = async { self.client(request.into_inner().header.as_ref()).await?.timestamp().await };
        let ts = requested.await.map_err(|error: Error| convert::error_to_status(&error))?;
        Ok(Response::new(v1::TimestampReply { ts: ts.0 }))
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Result<Response<v1::CommitReply>, Status> {
        expect_reply!(self.forward(Call::Commit(request.into_inner())).await?, Commit)
    }

    type ScanStream = ScanReplyStream;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<ScanReplyStream>, Status> {
        let request = request.into_inner();
        let opened = async {
            validate::scan(&request)?;
            let client = self.client(request.header.as_ref()).await?;
            let options = ScanOptions {
                start: request.start,
                end: request.end,
                prefix: request.prefix,
                reverse: request.reverse,
                keys_only: request.keys_only,
                limit_rows: request.limit_rows,
                limit_bytes: request.limit_bytes,
                at: (request.at_ts != 0).then_some(Timestamp(request.at_ts)),
            };
            Ok(match request.max_staleness_ms {
                None => client.scan(options),
                Some(max_ms) => client.bounded(Duration::from_millis(max_ms.into())).scan(options),
            })
        };
        let scan = opened.await.map_err(|error: Error| convert::error_to_status(&error))?;
        Ok(Response::new(Box::pin(reply_stream(scan))))
    }

    type SessionStream = Pin<Box<dyn Stream<Item = Result<v1::SessionReplies, Status>> + Send>>;

    async fn session(
        &self,
        _: Request<Streaming<v1::SessionRequests>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        Err(Status::internal("sessions are served by `StreamingCalls`, which reserves their memory"))
    }
}

/// Returns the rows of a scan, combined into messages. Only one message is prepared at a time, so that rows
/// don't pile up in memory if the client reads slowly.
fn reply_stream(mut scan: kvorum_client::Scan) -> impl Stream<Item = Result<v1::ScanReply, Status>> + Send {
    async_stream::stream! {
        let mut rows = Vec::new();
        let mut size_bytes = 0;
        while let Some(row) = scan.next().await {
            match row {
                Ok(row) => {
                    size_bytes += row.key.len() + row.record.value.len();
                    rows.push(v1::Row { key: row.key, record: Some(convert::record_to_proto(row.record)) });
                }
                Err(error) => {
                    yield Err(convert::error_to_status(&error));
                    return;
                }
            }
            if rows.len() >= MAX_MESSAGE_ROWS || size_bytes >= MAX_MESSAGE_BYTES {
                size_bytes = 0;
                let at_ts = scan.at_ts().unwrap_or_default().0;
                let read_info = scan.read_info().map(convert::read_info_to_proto);
                yield Ok(v1::ScanReply { rows: std::mem::take(&mut rows), at_ts, more: false, read_info });
            }
        }
        let at_ts = scan.at_ts().unwrap_or_default().0;
        let read_info = scan.read_info().map(convert::read_info_to_proto);
        yield Ok(v1::ScanReply { rows, at_ts, more: scan.more(), read_info });
    }
}
