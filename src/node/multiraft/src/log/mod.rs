//! The Raft log of each group, on top of the segment files that all groups share.

pub(super) mod cache;
mod catch_up;
mod congestion;
pub(super) mod discarded;
mod placeholders;
pub(super) mod purge;
pub(super) mod purge_steps;
pub(super) mod reader;
pub(super) mod store;
pub(super) mod writer;
