//! Temporal's schedules and batch operations as pure state machines: no clock, no randomness, no I/O.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod batch;
pub mod schedule;
mod tuning;
