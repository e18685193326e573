//! Serves the calls whose responses are streams.
//!
//! tonic's generated servers keep one buffer for all messages of a stream, which never shrinks. A stream that had once
//! carried 16 MiB would keep them until it ends. So these calls bypass them, and each message gets its own buffer.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderValue, header};
use tonic::{Request, Response, Status};

use super::wire::{decode, encode};
use super::{ChangelogService, ClusterService, IndexService, KvService, SagaService, session};
use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::responses;
use kvorum_node::caller::Caller;
use kvorum_rpc::v1::changelog_server::Changelog;
use kvorum_rpc::v1::cluster_server::Cluster;
use kvorum_rpc::v1::index_server::Index;
use kvorum_rpc::v1::kv_server::Kv;
use kvorum_rpc::v1::saga_server::Saga;

type ResponseFuture<'a> = BoxFuture<'a, Result<http::Response<Body>, Status>>;

pub struct StreamingCalls {
    kv: KvService,
    changelog: ChangelogService,
    index: IndexService,
    saga: SagaService,
    cluster: ClusterService,
}

impl StreamingCalls {
    pub fn new(core: Arc<NodeCore>) -> Self {
        Self {
            kv: KvService(core.clone()),
            changelog: ChangelogService::new(core.clone()),
            index: IndexService(core.clone()),
            saga: SagaService(core.clone()),
            cluster: ClusterService(core),
        }
    }

    /// Starts a call with the request in `frame`. Returns `None` if its response is not a stream.
    pub fn call(&self, path: &str, frame: &Bytes) -> Option<ResponseFuture<'_>> {
        Some(match path {
            "/kvorum.v1.Kv/Scan" => start(frame, |request| self.kv.scan(request)),
            "/kvorum.v1.Changelog/Subscribe" => start(frame, |request| self.changelog.subscribe(request)),
            "/kvorum.v1.Index/ListDeadLetters" => {
                start(frame, |request| self.index.list_dead_letters(request))
            }
            "/kvorum.v1.Saga/History" => start(frame, |request| self.saga.history(request)),
            "/kvorum.v1.Saga/List" => start(frame, |request| self.saga.list(request)),
            "/kvorum.v1.Saga/ListSchedules" => start(frame, |request| self.saga.list_schedules(request)),
            "/kvorum.v1.Cluster/ReplicaScan" => start(frame, |request| self.cluster.replica_scan(request)),
            _ => return None,
        })
    }

    /// Starts a session.
    pub fn session(&self, caller: Caller, requests: Body) -> http::Response<Body> {
        respond(session::serve(self.kv.0.clone(), caller, requests))
    }
}

fn start<'a, Q: Message + Default + 'a, R: Message, S: Stream<Item = Result<R, Status>> + Send + 'static>(
    frame: &Bytes,
    handler: impl FnOnce(Request<Q>) -> BoxFuture<'a, Result<Response<S>, Status>> + Send + 'a,
) -> ResponseFuture<'a> {
    let request = decode(frame.clone());
    Box::pin(async move {
        let messages = handler(Request::new(request?)).await?.into_inner();
        Ok(respond(messages.map(|message| encode(&message?))))
    })
}

/// Sends encoded messages up to the first error.
fn respond(messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> http::Response<Body> {
    let mut messages = messages.boxed();
    let frames = async_stream::stream! {
        let status = loop {
            match messages.next().await {
                Some(Ok(message)) => yield Ok::<_, Infallible>(Frame::data(message)),
                Some(Err(status)) => break status,
                None => break Status::ok(""),
            }
        };
        yield Ok(responses::trailers(status));
    };
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}
