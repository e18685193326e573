//! Sends prepared bytes to any port, and reads a reply only as far as the test asks.

use std::pin::Pin;

use bytes::Bytes;
use futures::{StreamExt, stream};
use kvorum_protocol::convert;
use prost_reflect::DynamicMessage;
use tonic::codegen::{Body, Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::calls::{Call, Encoding};
use super::template::Scope;

/// The size above which a request may still be on its way when the node refuses it.
const SOCKET_BUFFER_BYTES: usize = 16 * 1024;

#[derive(Clone)]
pub struct HostileRequest {
    pub call: &'static Call,
    /// The body, or the query of a GET request.
    parts: Vec<Bytes>,
    /// Whether the stream of requests stays open after the last message.
    stays_open: bool,
}

impl HostileRequest {
    pub fn from_template(call: &'static Call, template: &str, scope: &Scope) -> Self {
        let message = match &call.method {
            None => scope.text(template),
            Some(method) if call.encoding == Encoding::Grpc => {
                scope.message(&method.input(), template)
            }
            Some(method) => {
                let message = DynamicMessage::decode(
                    method.input(),
                    &scope.message(&method.input(), template)[..],
                );
                serde_json::to_vec(&message.expect("a valid message")).expect("JSON")
            }
        };
        Self::from_parts(call, vec![message.into()])
    }

    /// Creates a request with one message.
    pub fn from_parts(call: &'static Call, mut parts: Vec<Bytes>) -> Self {
        if call.encoding == Encoding::Grpc {
            let length = u32::try_from(parts.iter().map(Bytes::len).sum::<usize>())
                .expect("a short message");
            parts.insert(0, [&[0], &length.to_be_bytes()[..]].concat().into());
        }
        parts.retain(|part| !part.is_empty());
        Self {
            call,
            parts,
            stays_open: false,
        }
    }

    /// Sends the message `count` times in one stream.
    pub fn repeated(self, count: usize) -> Self {
        if count == 1 {
            self
        } else {
            Self {
                parts: vec![self.parts.concat().repeat(count).into()],
                ..self
            }
        }
    }

    /// Keeps the stream of requests open, if the call has one.
    pub fn left_open(self) -> Self {
        Self {
            stays_open: self
                .call
                .method
                .as_ref()
                .is_some_and(|method| method.is_client_streaming()),
            ..self
        }
    }

    pub fn size_bytes(&self) -> usize {
        self.parts.iter().map(Bytes::len).sum()
    }

    fn path_and_query(&self) -> String {
        match self.call.encoding {
            Encoding::Query => {
                format!(
                    "{}?{}",
                    self.call.path,
                    String::from_utf8_lossy(&self.parts.concat()).replace('"', "%22")
                )
            }
            _ => self.call.path.clone(),
        }
    }
}

#[derive(Clone, Debug)]
pub enum Failure {
    /// The node has replied with an error that a client can act on.
    Refused { code: Code, message: String },
    /// The node has not replied, or its reply reveals a bug.
    Broken(String),
}

impl Failure {
    fn from_status(status: &Status) -> Self {
        let code = status.code();
        let error = convert::error_from_status(status);
        // etcd's errors have fixed texts, and the details in the metadata.
        let details = status
            .metadata()
            .get(convert::ERROR_METADATA)
            .and_then(|value| value.to_str().ok());
        let message = format!("{} ({})", status.message(), details.unwrap_or_default());
        if error.overloaded && error.retry_after_ms == 0 {
            return Self::Broken(format!("an overload error has no retry hint: {message}"));
        }
        Self::new(code, &message)
    }

    fn new(code: Code, message: &str) -> Self {
        let message: String = message.chars().take(300).collect();
        match code {
            Code::Internal | Code::DataLoss => Self::Broken(format!("{code:?}: {message}")),
            _ => Self::Refused { code, message },
        }
    }

    fn from_transport(error: impl std::fmt::Debug) -> Self {
        Self::Broken(
            format!("the connection has failed: {error:?}")
                .chars()
                .take(300)
                .collect(),
        )
    }

    /// Returns whether the node has refused the request only for now.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Refused {
                code: Code::Unavailable | Code::ResourceExhausted,
                ..
            }
        )
    }

    pub fn contains(&self, text: &str) -> bool {
        matches!(self, Self::Refused { message, .. } if message.contains(text))
    }
}

#[derive(Clone)]
pub enum Connection {
    Http2(Channel),
    /// Opens a connection for each request.
    Http1 {
        client: reqwest::Client,
        address: String,
        token: String,
    },
}

impl Connection {
    /// Sends a request, and waits for the head of the reply.
    pub async fn send(&self, request: &HostileRequest) -> Result<Reply, Failure> {
        let (head, body) = match self {
            Self::Http2(channel) => send_http2(channel.clone(), request).await?,
            Self::Http1 {
                client,
                address,
                token,
            } => send_http1(client, &format!("https://{address}"), token, request).await?,
        }
        .into_parts();
        let mut reply = Reply {
            body,
            expects_status: request.call.encoding == Encoding::Grpc,
        };
        match Status::from_header_map(&head.headers) {
            Some(status) if status.code() != Code::Ok => return Err(Failure::from_status(&status)),
            Some(_) => reply.expects_status = false,
            None => {}
        }
        if head.status.is_success() {
            return Ok(reply);
        }
        reply.expects_status = false;
        let text = reply.next().await?.unwrap_or_default();
        let code = match head.status.as_u16() {
            429 | 503 => Code::Unavailable,
            // Like etcd, a node refuses some invalid requests with this code.
            500 if text.starts_with(br#"{"code":2,"#) => Code::Unknown,
            500 => Code::Internal,
            _ => Code::InvalidArgument,
        };
        Err(Failure::new(
            code,
            &format!("{}: {}", head.status, String::from_utf8_lossy(&text)),
        ))
    }
}

type Response = http::Response<tonic::body::Body>;

async fn send_http2(mut channel: Channel, request: &HostileRequest) -> Result<Response, Failure> {
    let (verb, content_type, parts) = match request.call.encoding {
        Encoding::Grpc => ("POST", "application/grpc", request.parts.clone()),
        Encoding::Json => ("POST", "application/json", request.parts.clone()),
        Encoding::Query => ("GET", "text/plain", Vec::new()),
    };
    let parts = stream::iter(parts).chain(stream::pending().take(request.stays_open.into()));
    let body = tonic::body::Body::new(axum::body::Body::from_stream(parts.map(Ok::<_, !>)));
    let builder = http::Request::builder()
        .method(verb)
        .uri(request.path_and_query());
    let request = builder
        .header("content-type", content_type)
        .header("te", "trailers")
        .body(body);
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .map_err(Failure::from_transport)?;
    channel
        .call(request.expect("a request"))
        .await
        .map_err(Failure::from_transport)
}

async fn send_http1(
    client: &reqwest::Client,
    origin: &str,
    token: &str,
    request: &HostileRequest,
) -> Result<Response, Failure> {
    let url = format!("{origin}{}", request.path_and_query());
    let builder = match request.call.encoding {
        Encoding::Query => client.get(url),
        _ => client
            .post(url)
            .header("content-type", "application/json")
            .body(request.parts[0].clone()),
    };
    match builder
        .bearer_auth(token)
        .header("connection", "close")
        .send()
        .await
    {
        Ok(response) => {
            Ok(http::Response::<reqwest::Body>::from(response).map(tonic::body::Body::new))
        }
        // To refuse a request without reading it, an HTTP/1 server must close the connection. The client may notice this
        // before it reads the reply.
        Err(error) if request.size_bytes() > SOCKET_BUFFER_BYTES && !error.is_connect() => {
            Err(Failure::new(
                Code::Unavailable,
                "the node has closed the connection during the request",
            ))
        }
        Err(error) => Err(Failure::from_transport(error)),
    }
}

/// The unread part of a reply. Dropping it cancels the call.
pub struct Reply {
    body: tonic::body::Body,
    expects_status: bool,
}

impl Reply {
    /// Returns the next bytes, or `None` after a successful end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let frame = match std::future::poll_fn(|context| {
            Pin::new(&mut self.body).poll_frame(context)
        })
        .await
        {
            None if self.expects_status => {
                return Err(Failure::Broken("the reply has no status".into()));
            }
            None => return Ok(None),
            Some(frame) => frame.map_err(Failure::from_transport)?,
        };
        let trailers = match frame.into_data() {
            // In a stream of etcd's JSON API, an error is a line of its own.
            Ok(data) if data.starts_with(br#"{"error":"#) && data.ends_with(b"}\n") => {
                let line: serde_json::Value = serde_json::from_slice(&data).unwrap_or_default();
                let code = line["error"]["code"]
                    .as_i64()
                    .map_or(Code::Internal, |code| (code as i32).into());
                return Err(Failure::new(code, &line.to_string()));
            }
            Ok(data) => return Ok(Some(data)),
            Err(frame) => frame.into_trailers().expect("data or trailers"),
        };
        self.expects_status = false;
        match Status::from_header_map(&trailers).expect("trailers contain a status") {
            status if status.code() == Code::Ok => Ok(None),
            status => Err(Failure::from_status(&status)),
        }
    }

    /// Appends the reply to `data`, until the reply ends or `data` has at least `max_bytes` bytes.
    pub async fn read(&mut self, data: &mut Vec<u8>, max_bytes: usize) -> Result<(), Failure> {
        while data.len() < max_bytes
            && let Some(part) = self.next().await?
        {
            data.extend_from_slice(&part);
        }
        Ok(())
    }
}

/// Returns the complete gRPC messages in a reply.
pub fn messages(mut data: &[u8]) -> Vec<&[u8]> {
    let mut messages = Vec::new();
    while let Some(([_, length @ ..], rest)) = data.split_first_chunk::<5>()
        && let Some((message, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        messages.push(message);
        data = rest;
    }
    messages
}

/// Returns the first error among the replies of a session.
pub fn session_failure(data: &[u8]) -> Option<Failure> {
    use kvorum_protocol::v1::{SessionReplies, session_reply};
    let decode = |message| {
        <SessionReplies as prost::Message>::decode(message)
            .expect("replies")
            .replies
    };
    messages(data)
        .into_iter()
        .flat_map(decode)
        .find_map(|reply| match reply.reply {
            Some(session_reply::Reply::Error(error)) => Some(Failure::from_status(
                &convert::error_to_status(&convert::error_from_proto(error)),
            )),
            _ => None,
        })
}
