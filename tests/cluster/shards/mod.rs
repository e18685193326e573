//! Tests of shards that split, merge, move and hibernate, and of their replicas.

mod comparison;
mod copies;
pub mod hibernation;
mod merges;
mod operators;
pub mod placement;
mod reclaim;
pub mod splits;
