//! The parts of the benchmark. Each starts its own clusters.

pub mod compare;
pub mod failover;
pub mod growth;
pub mod overview;
pub mod queue;
pub mod reclaim;
pub mod resize;
pub mod run;
pub mod scale;
pub mod search;
pub mod sink;
pub mod tpcc;
pub mod transactions;
