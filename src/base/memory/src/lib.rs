//! The memory that the calls of a node share. Memory is reserved before it is allocated.
//!
//! ```text
//! MemoryLimit        one for each node
//!   MemoryAccount    one for each user; without TLS, one for each connection; one for each kind of `OwnWork`
//!     CallMemory     one for each call, in a task-local scope
//!     Reservation    an amount that is returned when the value is dropped
//! ```
//!
//! Handlers of calls use [`charge`] and [`reserve`]. Outside of a call, both succeed and have no effect.
//! [`DecodeCosts`] estimates the memory for decoding a request.
//!
//! A request to kvorum's own API is accounted for on its way, so most handlers reserve nothing:
//!
//! | Memory | Reserved in |
//! | --- | --- |
//! | connections, calls, their messages and their responses | `kvorum-gateway` |
//! | the requests of a session | `session_memory` in `kvorum-grpc` |
//! | the reply to each request | `reply_memory` in `kvorum-requests` |
//!
//! Other code reserves memory only if the request doesn't show the size, or if the data outlives the call.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod account;
mod call;
mod compute;
mod decode;
mod fair_semaphore;
mod own_work;
mod read_steps;
mod reservation;
mod tuning;

pub use account::{MemoryAccount, MemoryLimit, Purpose};
pub use call::{CallMemory, ChargeSavepoint, charge, inherit, reserve};
pub use compute::ComputeLimiter;
pub use decode::{DecodeCosts, REQUEST_COPIES};
pub use fair_semaphore::{FairPermit, FairSemaphore};
pub use own_work::OwnWork;
pub use reservation::Reservation;
