//! kvorum's own gRPC API, and the connection between the gateway and the node.

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod relay;
mod services;

mod grpc;
mod host;
mod tuning;

pub use grpc::serve;
pub use host::GatewayHost;
pub use services::standard::health;
