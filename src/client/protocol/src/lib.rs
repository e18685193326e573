//! Protocol of kvorum: generated protobuf code, conversions to `kvorum-types`, and validation of requests.
//!
//! After you change a `.proto` file, run `scripts/fix` to update the code in `generated/`.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod convert;
pub mod feature;
pub mod lease;
pub mod page_reply;
pub mod relay;
mod secrets;
pub mod trace;
pub mod validate;

/// The public services, generated from `proto/kvorum/v1/`.
#[allow(clippy::all)]
pub mod v1 {
    pub use crate::page_reply::ScanPageReply;

    include!("../generated/kvorum.v1.rs");
}

/// The service between nodes, generated from `proto/kvorum/internal/v1/`.
pub mod internal {
    #[allow(clippy::all)]
    pub mod v1 {
        include!("../generated/kvorum.internal.v1.rs");
    }
}

/// The file descriptors of all protos, for gRPC server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
