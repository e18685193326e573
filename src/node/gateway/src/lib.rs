//! The server behind all ports of a node. It knows the node only as a [`GatewayNode`].
//!
//! ```text
//! every port   connection -> hyper -> memory -> deadline -> HTTP compression -> PortHandler
//! GrpcApi      find the method -> admit -> reserve -> receive -> decompress -> handler -> compress
//! ```
//!
//! Each API, whether kvorum's own or that of another system, is a list of [`GrpcMethod`]s and a [`GrpcDialect`].
//! [`GrpcService`] builds the methods of kvorum's own services.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod caller;
mod file_budget;
mod hpack;
mod http2;
mod json;
mod overload;
mod responses;
mod work;

pub mod audit;
mod connection_counts;
mod connection_info;
mod connections;
mod gzip;
mod route;
pub mod tuning;

mod call;
mod messages;

mod layers;
mod leases;
mod port;

mod grpc;
mod service;

pub use call::{AdmittedCall, CallHead, GatewayNode, admit, charge_reply};
pub use caller::{
    Caller, Credential, Principal, UserPermissions, VerifiedToken, lacks, machine_of,
};
pub use connections::{CONNECTION_BYTES, ConnectionLimiter};
pub use file_budget::FileBudget;
pub use grpc::{GrpcApi, GrpcMethod, GrpcReplies, MethodHandler};
pub use json::{JsonScan, http_status};
pub use layers::PortHandler;
pub use leases::check_attachment;
pub use messages::{
    FRAME_HEADER_BYTES, GrpcDialect, MessageReader, MessageStream, encode_frame, finish_frame,
    frame,
};
pub use overload::{CallClass, CallLimits, ConcurrencyLimit, QuotaPermit, may_exceed};
pub use port::{PortSettings, serve};
pub use responses::InFlightResponses;
pub use route::{
    AccessPolicy, CallRoute, CredentialProblem, MAX_LOGIN_BYTES, Rejection, RulesFreshness,
    no_grants,
};
pub use service::{
    GrpcService, KVORUM_DIALECT, ServiceCall, count_fitting, decode_request, decode_request_into,
    default_to_header_id, refuse_request_id, request_id, required, status,
};
pub use work::run_work;
