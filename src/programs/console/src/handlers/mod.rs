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

pub mod problems;

pub mod overview;
