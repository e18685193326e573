//! Serves gRPC and JSON on one port.
//!
//! A JSON request is converted to a gRPC call, takes the same path as any other call, and its reply is converted back.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use serde::Serialize;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderValue, Response, StatusCode, Uri, header};

use super::request::to_protobuf;
use super::response::response_json;
use super::routes::{JsonRoute, message_type};
use kvorum_gateway::{
    CallHead, FRAME_HEADER_BYTES, GatewayNode, GrpcApi, GrpcReplies, JsonScan, PortHandler, frame,
    http_status, run_work,
};
use kvorum_memory::{CallMemory, Purpose, Reservation};
use kvorum_temporal_workflow::limits::MAX_REQUEST_BYTES;
use kvorum_types::Error;

/// The data of a payload exists as a value, as text, in Base64, decoded, and in the frame.
const PARSING_COPIES: usize = 6;
/// Many tiny values need far more memory and time than their size suggests.
const MAX_PARSING_BYTES: usize = 128 * 1024 * 1024;
/// Each byte of a URL can begin a parameter.
const URL_EXPANSION: usize = 64;
/// JSON is up to this many times larger than protobuf, except for unusual messages.
const JSON_EXPANSION: usize = 8;

/// The handler for the port of Temporal's API.
pub struct TemporalPort(pub(crate) Arc<GrpcApi>);

impl PortHandler for TemporalPort {
    fn node(&self, _: &CallHead) -> Option<&Arc<dyn GatewayNode>> {
        Some(&self.0.node)
    }

    fn handle(
        self: Arc<Self>,
        head: Box<CallHead>,
        body: Body,
    ) -> BoxFuture<'static, Response<Body>> {
        // Browsers send the header `Origin`. Such a call takes the JSON path, which refuses it.
        if head.is_grpc() && !head.http.headers.contains_key(header::ORIGIN) {
            return self.0.clone().handle(head, body);
        }

        Box::pin(async move {
            let style = JsonStyle::of(&head);
            let served = self.serve_json(head, body, style).await;
            self.0.count(served.as_ref().err());
            let (code, json) = match served {
                Ok(json) => (StatusCode::OK, json),
                Err(status) => (http_status(status.code()), style.error(&status)),
            };
            let mut response = Response::new(Body::new(Full::new(json)));
            *response.status_mut() = code;
            response.headers_mut().insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            );
            response
        })
    }
}

impl TemporalPort {
    async fn serve_json(
        &self,
        mut head: Box<CallHead>,
        body: Body,
        style: JsonStyle,
    ) -> Result<Bytes, Status> {
        self.refuse_web_pages(&head)?;
        let route = JsonRoute::find(head.http.method.as_str(), head.path())?;
        let url = std::mem::replace(&mut head.http.uri, Uri::from_static(route.grpc_path));

        // The gateway reads this stream after it has admitted the call.
        let request = futures::stream::once(read_request(route, url, body).map_ok(Frame::data));
        let grpc_body = Body::new(StreamBody::new(request));
        let GrpcReplies::One(reply) = self.0.call(head, grpc_body).await? else {
            return Err(Status::internal(
                "the call has returned a stream: report this",
            ));
        };

        // Convert the reply to JSON.
        let call = CallMemory::current();
        let output = route.method()?.output();
        let mut text = ReservedText {
            text: Vec::new(),
            memory: call.reservation(Purpose::Responses),
        };
        let converted = run_work(&call, JSON_EXPANSION * reply.len(), move || {
            let message = response_json(output, &reply[FRAME_HEADER_BYTES..], style.has_shorthand);
            style.write(&message, &mut text).map(|()| text)
        });
        let converted = converted
            .await
            .map_err(|error| Status::unavailable(error.message))?;
        let ReservedText { text, memory } = converted.map_err(|error| {
            let message = format!(
                "the call has succeeded, but its response can't be converted to JSON: {error}"
            );
            if error.is_io() {
                Status::resource_exhausted(message)
            } else {
                Status::internal(message)
            }
        })?;
        call.charge_reserved(memory);
        Ok(text.into())
    }

    /// No web page may use a node on the machine of its visitor, not even by pointing its own host name there.
    fn refuse_web_pages(&self, head: &CallHead) -> Result<(), Status> {
        if head.http.headers.contains_key(header::ORIGIN) {
            return Err(Status::permission_denied(
                "web pages may not call this API: omit the header Origin",
            ));
        }

        let names_other_host = head
            .header(header::HOST)
            .is_some_and(|host| !is_localhost_or_ip(host));
        let peer_ip = head.connection.peer.addr().ip();
        let is_from_loopback = peer_ip.to_canonical().is_loopback();
        if is_from_loopback && names_other_host && !self.0.node.uses_tls() {
            return Err(Status::permission_denied(
                "without TLS, a request from the node's own machine must have localhost or an IP address as its host",
            ));
        }
        Ok(())
    }
}

/// Whether the value of the header `Host` names `localhost` or an IP address.
fn is_localhost_or_ip(host: &str) -> bool {
    let Ok(authority) = host.parse::<Authority>() else {
        return false;
    };
    let name = authority.host();
    name == "localhost" || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

fn exhausted(error: Error) -> Status {
    Status::resource_exhausted(error.message)
}

/// Returns the request as a gRPC frame.
async fn read_request(
    route: &'static JsonRoute,
    url: Uri,
    mut body: Body,
) -> Result<Bytes, Status> {
    let call = CallMemory::current();
    let mut json = Vec::new();
    let mut memory = call.reservation(Purpose::Requests);
    while route.verb == "POST"
        && let Some(part) = body.frame().await
    {
        let data = part?.into_data().unwrap_or_default();
        if json.len() + data.len() > MAX_REQUEST_BYTES {
            let message =
                format!("the body has more than {MAX_REQUEST_BYTES} bytes. Nothing was done");
            return Err(Status::invalid_argument(message));
        }
        // The buffer grows by doubling.
        memory.grow(2 * data.len()).map_err(exhausted)?;
        json.extend_from_slice(&data);
    }

    // Reserve the memory for parsing before it begins. The parser adds some for each payload.
    let mut scan = JsonScan::default();
    let structure_bytes = scan.find_end(&json).unwrap_or(scan).structure_bytes;
    let url_bytes = url.path_and_query().map_or(0, |url| url.as_str().len());
    let size_bytes = 2 * structure_bytes + PARSING_COPIES * json.len() + URL_EXPANSION * url_bytes;
    let mut reserve = move |more_bytes: usize| {
        if memory.size_bytes() + more_bytes > MAX_PARSING_BYTES {
            return Err(Status::invalid_argument(format!(
                "the JSON has so many values that parsing it needs more than {MAX_PARSING_BYTES} bytes. Nothing was \
                 done: send fewer payloads, and large ones in Base64"
            )));
        }
        memory.grow(more_bytes).map_err(exhausted)
    };
    reserve(size_bytes)?;

    let convert = move || {
        let parameters = route.parameters(url.path(), url.query().unwrap_or_default())?;
        let input = route.method()?.input();
        to_protobuf(&input, &json, parameters, &mut reserve).map(|request| frame(&request))
    };
    run_work(&call, size_bytes, convert)
        .await
        .map_err(|error| Status::unavailable(error.message))?
}

#[derive(Clone, Copy)]
struct JsonStyle {
    is_pretty: bool,
    /// Whether payloads are written as their plain JSON values, instead of metadata and Base64 data.
    has_shorthand: bool,
}

impl JsonStyle {
    fn of(head: &CallHead) -> Self {
        // A client selects a style with a parameter of the URL, or with a suffix in the header `Accept`.
        let has = |parameter: &str, suffix: &str| {
            let mut parameters = head.http.uri.query().unwrap_or_default().split('&');
            parameters.any(|pair| pair.split('=').next() == Some(parameter))
                || head
                    .header(header::ACCEPT)
                    .is_some_and(|accepted| accepted.contains(suffix))
        };
        Self {
            is_pretty: has("pretty", "+pretty"),
            has_shorthand: !has("noPayloadShorthand", "+no-payload-shorthand"),
        }
    }

    fn write(self, value: &impl Serialize, text: &mut dyn io::Write) -> serde_json::Result<()> {
        if self.is_pretty {
            serde_json::to_writer_pretty(text, value)
        } else {
            serde_json::to_writer(text, value)
        }
    }

    /// Returns the JSON for an error: with its details if it has any, and otherwise only its code and message.
    fn error(self, status: &Status) -> Bytes {
        if !status.details().is_empty()
            && let Some(message) = message_type("google.rpc.Status")
        {
            let json = response_json(message, status.details(), self.has_shorthand);
            let mut text = Vec::new();
            if self.write(&json, &mut text).is_ok() {
                return text.into();
            }
        }

        let json = serde_json::json!({ "code": status.code() as i32, "message": status.message() });
        Bytes::from(if self.is_pretty {
            format!("{json:#}")
        } else {
            json.to_string()
        })
    }
}

/// A buffer that reserves its memory before it grows.
struct ReservedText {
    text: Vec<u8>,
    memory: Reservation,
}

impl io::Write for ReservedText {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.text.len() + data.len() > self.text.capacity() {
            let more_bytes = data.len().max(self.text.len() / 2).max(1024);
            self.memory
                .overdraw(more_bytes)
                .map_err(|_| io::Error::other("the node has too little free memory"))?;
            self.text.reserve_exact(more_bytes);
        }
        self.text.extend_from_slice(data);
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
