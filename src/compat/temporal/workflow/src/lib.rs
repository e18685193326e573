//! Temporal's workflows as pure state machines: no clock, no randomness, no I/O.
//!
//! docs/guides/temporal.md describes the behaviour. The texts of errors are Temporal's, because programs match them.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod api;
mod proto;
pub mod time;

#[macro_use]
mod error;
pub mod keys;
mod tuning;

pub mod limits;
pub mod nexus;
pub mod observation;

pub mod attributes;
pub mod calendar;
pub mod checks;
pub mod deployment;
pub mod queue_settings;

pub mod namespace;

pub mod summary;
pub mod token;

pub mod machine;

pub use error::{ApiCode, ApiError, ApiResult, ignore_not_found};
pub use keys::{ExecutionKind, ObjectName};
pub use proto::{Proto, unwrapped};
