//! The handlers of the HTTP API.

pub mod activity;
pub mod changes;
pub mod consumers;
pub mod indexes;
pub mod keys;
pub mod sagas;
pub mod session;
pub mod shards;
mod states;
#[cfg(feature = "temporal")]
pub mod workflow_events;

pub mod problems;
#[cfg(feature = "temporal")]
pub mod workflows;

pub mod overview;
