//! The protobuf messages of Temporal's API.
//!
//! `scripts/fix` generates them from the `.proto` files in the crate `temporalio-protos`. These files also document the
//! fields. Their licence is in `generated/LICENSE`.

#![allow(missing_docs, deprecated, clippy::all)] // Generated code.

include!("../generated/modules.rs");
include!("../generated/event_types.rs");

/// The encoded `FileDescriptorSet` of the API.
pub static DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");
