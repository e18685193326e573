//! gRPC's standard services for health checks and reflection. tonic implements them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};
use tonic_health::ServingStatus;
use tonic_health::server::{HealthReporter, health_reporter};
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use kvorum_gateway::{
    CallRoute, GatewayNode, GrpcMethod, GrpcService, MessageReader, MessageStream, ServiceCall,
    frame,
};

use crate::tuning::HEALTH_INTERVAL;
use kvorum_platform::{AlignedTimer, task};
use kvorum_protocol::{DESCRIPTORS, convert};
use kvorum_types::{Error, Result};

const MAX_REQUEST_BYTES: usize = 16 * 1024;
/// The reflection service keeps the buffer of its largest response.
const REFLECTION_BYTES: usize = 512 * 1024;

type TonicService = BoxCloneSyncService<Request<Body>, Response<Body>, !>;

/// Returns the methods for the health of the node, and of the services to which `methods` belong.
pub fn health(
    node: Arc<dyn GatewayNode>,
    route: CallRoute,
    methods: &[GrpcMethod],
) -> Vec<GrpcMethod> {
    let (reporter, service) = health_reporter();

    // The empty name stands for the whole node. A path has the form `/SERVICE/METHOD`.
    let mut services = BTreeSet::from([String::new()]);
    for method in methods {
        if let Some(name) = method.path.split('/').nth(1) {
            services.insert(name.to_owned());
        }
    }
    task::spawn(report_health(node, reporter, services));

    let handler = |call: ServiceCall<TonicService>, requests: MessageReader| async move {
        let request = requests.only_message(call.head.path()).await?;
        forward(call, futures::stream::iter([Ok(request)]).boxed()).await
    };
    GrpcService::new("grpc.health.v1.Health", route, TonicService::new(service))
        .max_request_bytes(MAX_REQUEST_BYTES)
        .duplex("Check", handler)
        .duplex("Watch", handler)
        .finish()
}

/// Updates the gRPC health status. It has the same meaning as `/readyz`.
async fn report_health(
    node: Arc<dyn GatewayNode>,
    mut reporter: HealthReporter,
    services: BTreeSet<String>,
) {
    let mut timer = AlignedTimer::new(HEALTH_INTERVAL);
    let stopping = node.stopping();
    while stopping.run_until_cancelled(timer.tick()).await.is_some() {
        let status = if node.is_ready() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for service in &services {
            reporter.set_service_status(service, status).await;
        }
    }

    // The node is stopping.
    for service in &services {
        reporter
            .set_service_status(service, ServingStatus::NotServing)
            .await;
        // Open `Watch` streams would delay the shutdown. Clearing the status ends them. `Check` needs the status again.
        reporter.clear_service_status(service).await;
        reporter
            .set_service_status(service, ServingStatus::NotServing)
            .await;
    }
}

pub fn reflection() -> Result<Vec<GrpcMethod>> {
    let service = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| {
            Error::corrupt(format!("can't start the gRPC reflection service: {error}"))
        })?;

    let methods = GrpcService::new(
        "grpc.reflection.v1.ServerReflection",
        CallRoute::ANY_GRANT,
        TonicService::new(service),
    )
    .max_request_bytes(MAX_REQUEST_BYTES)
    .duplex("ServerReflectionInfo", |call, requests| async move {
        call.keep_stream_buffers(REFLECTION_BYTES)
            .map_err(|error| convert::error_to_status(&error))?;
        let requests = requests.into_stream(&call.head.connection)?;
        forward(call, requests).await
    })
    .finish();
    Ok(methods)
}

/// Passes the requests that the gateway has received to tonic, and returns its replies.
async fn forward(
    call: ServiceCall<TonicService>,
    requests: MessageStream<Bytes>,
) -> Result<MessageStream<Bytes>, Status> {
    let frames = requests.map_ok(|request| Frame::data(frame(&request)));
    let mut request = Request::new(Body::new(StreamBody::new(frames)));
    *request.uri_mut() = call.head.http.uri.clone();
    let Ok(mut response) = call.state.oneshot(request).await;
    check_status(response.headers())?;
    Ok(Box::pin(async_stream::try_stream! {
        while let Some(frame) = response.frame().await {
            match frame?.into_data() {
                Ok(replies) => yield replies,
                Err(frame) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check_status(trailers)?;
                    }
                }
            }
        }
    }))
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => {
            Err(Status::new(status.code(), status.message()))
        }
        _ => Ok(()),
    }
}
