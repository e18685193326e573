//! Builds the methods of kvorum's own gRPC services from typed handlers.
//!
//! `GrpcService` wraps each handler: it decodes the request, encodes the replies, and ends a stream whose caller is no
//! longer admitted. The module also has the errors of kvorum's API (`KVORUM_DIALECT`), and helpers for request ids.

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use derive_more::Deref;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use prost::Message;
use tonic::Status;

use crate::call::AdmittedCall;
use crate::grpc::{GrpcMethod, GrpcReplies, HandlerFuture, MethodHandler};
use crate::messages::{GrpcDialect, MessageReader, MessageStream, encode_frame};
use crate::overload::CallClass;
use crate::route::{CallRoute, Rejection};
use kvorum_client::Client;
use kvorum_memory::DecodeCosts;
use kvorum_protocol::{DESCRIPTORS, convert, v1, validate};
use kvorum_types::limits::MAX_MESSAGE_BYTES;
use kvorum_types::{Error, RequestId, Result};

/// The assumed memory for each byte of a request whose method is not declared in `proto/kvorum`.
const UNDECLARED_EXPANSION: usize = 256;

pub const KVORUM_DIALECT: GrpcDialect = GrpcDialect {
    refused: Rejection::into_status,
    too_large: |size_bytes, max_bytes| {
        Status::out_of_range(format!(
            "the message has {size_bytes} bytes, but the limit is {max_bytes}. Nothing was done: send fewer keys or \
             smaller values at once"
        ))
    },
    unknown_method: |_| Status::unimplemented("this node has no such method"),
    decoded_bytes,
    expiry_ends_calls: true,
    metric: None,
};

/// Estimates the memory for the structs of a decoded request, from the protobuf descriptors of its method.
fn decoded_bytes(path: &str, request: &[u8]) -> Result<usize> {
    static COSTS: LazyLock<Result<DecodeCosts>> = LazyLock::new(|| DecodeCosts::new(DESCRIPTORS));
    let declared = COSTS
        .as_ref()
        .map_err(Error::clone)?
        .decoded_bytes(path, request)?;
    Ok(declared.unwrap_or(UNDECLARED_EXPANSION * request.len()))
}

/// The first argument of a handler.
#[derive(Deref)]
pub struct ServiceCall<S = ()> {
    /// The value that was passed to [`GrpcService::new`].
    pub state: S,
    #[deref(forward)]
    call: Arc<AdmittedCall>,
}

impl AdmittedCall {
    /// Validates the header of a request, and returns a client with the caller's permissions and deadline.
    pub fn client_for(&self, header: Option<v1::Header>) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move {
            let header = validate::header(header.as_ref())?;
            header.check_cluster(self.node.cluster()?)?;
            Ok(self.client().await?.with_deadline(header.deadline))
        })
    }
}

/// Returns the id with which the caller wants retries of a request to be recognised.
pub fn request_id(header: Option<&v1::Header>) -> Result<Option<RequestId>> {
    Ok(validate::header(header)?.id)
}

/// Uses the request id of the header if a request has no id of its own.
pub fn default_to_header_id(id: &mut Bytes, header: Option<&v1::Header>) -> Result<()> {
    if id.is_empty()
        && let Some(of_header) = request_id(header)?
    {
        *id = Bytes::copy_from_slice(&of_header.unique.to_be_bytes());
    }
    Ok(())
}

/// Rejects a request id for a call whose retry would have a second effect. `advice` says what to do instead.
pub fn refuse_request_id(header: Option<&v1::Header>, advice: &str) -> Result<()> {
    if request_id(header)?.is_none() {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "this call can't recognise a retry by its `request_id`. Nothing was done: omit the id, and {advice}"
    )))
}

/// Returns a field of a request that must be set.
pub fn required<T>(field: Option<T>, name: &str) -> Result<T> {
    field.ok_or_else(|| Error::invalid(format!("the request is incomplete: set `{name}`")))
}

/// Collects the methods of a service. In their signatures, `Q` is the type of the request, and `R` that of a reply.
pub struct GrpcService<S> {
    name: &'static str,
    state: S,
    route: CallRoute,
    max_request_bytes: usize,
    methods: Vec<GrpcMethod>,
}

impl<S: Clone + Send + Sync + 'static> GrpcService<S> {
    /// Begins a service, such as `kvorum.v1.Kv`. Its methods have `route`, and each call gets a clone of `state`.
    pub fn new(name: &'static str, route: CallRoute, state: S) -> Self {
        Self {
            name,
            state,
            route,
            max_request_bytes: MAX_MESSAGE_BYTES,
            methods: Vec::new(),
        }
    }

    /// Sets the route of the following methods.
    pub fn route(self, route: CallRoute) -> Self {
        Self { route, ..self }
    }

    /// Sets the maximum size of a request to the following methods.
    pub fn max_request_bytes(self, max_request_bytes: usize) -> Self {
        Self {
            max_request_bytes,
            ..self
        }
    }

    /// Adds a method with one request and one reply.
    pub fn unary<Q: Message + Default + 'static, R: Message, F>(
        self,
        name: &str,
        handler: fn(ServiceCall<S>, Q) -> F,
    ) -> Self
    where
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let start = move |call, request| {
            let reply = handler(call, decode_request(request)?);
            let encoded = reply.map(|reply| encode_result(reply).map(GrpcReplies::One));
            Ok(encoded.boxed())
        };
        self.single(name, Box::new(start))
    }

    /// Adds a method with one request and a stream of replies.
    pub fn stream<Q: Message + Default + 'static, R: Message + 'static, F, T>(
        self,
        name: &str,
        handler: fn(ServiceCall<S>, Q) -> F,
    ) -> Self
    where
        F: Future<Output = Result<T>> + Send + 'static,
        T: Stream<Item = Result<R>> + Send + 'static,
    {
        let start = move |call, request| {
            let encode = |replies: T| GrpcReplies::Stream(replies.map(encode_result).boxed());
            let opened = handler(call, decode_request(request)?);
            let encoded = opened.map(move |replies| replies.map(encode).map_err(status));
            Ok(encoded.boxed())
        };
        self.single(name, Box::new(start))
    }

    /// Adds a method that reads its requests and encodes its replies itself.
    pub fn duplex<F>(self, name: &str, handler: fn(ServiceCall<S>, MessageReader) -> F) -> Self
    where
        F: Future<Output = Result<MessageStream<Bytes>, Status>> + Send + 'static,
    {
        let state = self.state.clone();
        let handler = MethodHandler::Streaming(Box::new(move |call, requests| {
            let service_call = ServiceCall {
                state: state.clone(),
                call: call.clone(),
            };
            let opened = handler(service_call, requests);
            let replies = opened.map(|replies| replies.map(GrpcReplies::Stream));
            with_access_checks(call, Ok(replies.boxed()))
        }));
        self.with_method(name, handler)
    }

    pub fn finish(self) -> Vec<GrpcMethod> {
        self.methods
    }

    /// Adds a method with one request. `start` decodes the request, and calls the handler.
    fn single(
        self,
        name: &str,
        start: Box<dyn Fn(ServiceCall<S>, Bytes) -> StartedCall + Send + Sync>,
    ) -> Self {
        let state = self.state.clone();
        let handler = MethodHandler::Single(Box::new(move |call, request| {
            let service_call = ServiceCall {
                state: state.clone(),
                call: call.clone(),
            };
            with_access_checks(call, start(service_call, request))
        }));
        self.with_method(name, handler)
    }

    fn with_method(mut self, name: &str, handler: MethodHandler) -> Self {
        let Self {
            route,
            max_request_bytes,
            ..
        } = self;
        let path = format!("/{}/{name}", self.name);
        self.methods.push(GrpcMethod {
            path,
            route,
            max_request_bytes,
            handler,
        });
        self
    }
}

/// The running handler, or the reason why its request could not be decoded.
type StartedCall = Result<HandlerFuture, Status>;

/// Ends the replies as soon as the caller would no longer be admitted.
fn with_access_checks(call: Arc<AdmittedCall>, started: StartedCall) -> HandlerFuture {
    Box::pin(async move {
        let replies = started?.await?;
        // If a change has taken effect, its reply must not be replaced with a denial. So the first reply is checked
        // only for calls that wait for events.
        if call.route.class == CallClass::Waiting {
            call.check_valid().await.map_err(Rejection::into_status)?;
        }

        // Only the rights of a restricted user can change while a stream lasts.
        let mut replies = match replies {
            GrpcReplies::Stream(replies) if call.is_restricted() => replies.enumerate(),
            unchecked => return Ok(unchecked),
        };
        Ok(GrpcReplies::Stream(Box::pin(async_stream::try_stream! {
            while let Some((nth, reply)) = replies.next().await {
                if nth > 0 && reply.is_ok() {
                    call.check_valid().await.map_err(Rejection::into_status)?;
                }
                yield reply?;
            }
        })))
    })
}

/// Converts an error for kvorum's own API.
pub fn status(error: Error) -> Status {
    convert::error_to_status(&error)
}

pub fn decode_request<Q: Message + Default>(request: Bytes) -> Result<Q, Status> {
    decode_request_into(Q::default(), request)
}

/// Like [`decode_request`], but uses the memory that an empty message has allocated.
pub fn decode_request_into<Q: Message>(mut empty: Q, request: Bytes) -> Result<Q, Status> {
    empty
        .merge(request)
        .map_err(|error| Status::invalid_argument(format!("{error}. Nothing was done")))?;
    Ok(empty)
}

fn encode_result<R: Message>(reply: Result<R>) -> Result<Bytes, Status> {
    encode_frame(&reply.map_err(status)?, MAX_MESSAGE_BYTES)
}

/// Returns how many items fit into a message of `limit_bytes`, starting with the first item. The first item
/// always counts as fitting, even if it is too large.
pub fn count_fitting(sizes: impl IntoIterator<Item = usize>, limit_bytes: u64) -> usize {
    let mut count = 0;
    let mut total_bytes = 0;
    for size_bytes in sizes {
        total_bytes += size_bytes as u64;
        if count > 0 && total_bytes > limit_bytes {
            break;
        }
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_fitting_respects_the_limit_but_returns_at_least_one() {
        assert_eq!(count_fitting([3, 3, 3], 9), 3);
        assert_eq!(count_fitting([3, 3, 3], 8), 2);
        assert_eq!(count_fitting([30, 3], 8), 1);
        assert_eq!(count_fitting([], 8), 0);
    }
}
