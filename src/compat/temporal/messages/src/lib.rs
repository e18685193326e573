//! The protobuf messages of Temporal's API.
//!
//! `scripts/fix` generates them from the `.proto` files in the crate `temporalio-protos`. These files also document the
//! fields. Their licence is in `generated/LICENSE`.

#![allow(missing_docs, deprecated, clippy::all)] // Generated code.

use crate::temporal::api::common::v1::{Payload, Payloads};

include!("../generated/modules.rs");
include!("../generated/event_types.rs");

/// The encoded `FileDescriptorSet` of the API.
pub static DESCRIPTORS: &[u8] = include_bytes!("../generated/descriptors.bin");

impl From<Payload> for Payloads {
    fn from(payload: Payload) -> Payloads {
        Payloads {
            payloads: vec![payload],
        }
    }
}
