//! The parts of the benchmark. Each starts its own clusters.

pub mod compare;
pub mod failover;
pub mod growth;
pub mod overview;
pub mod resize;
pub mod run;
pub mod scale;
pub mod tpcc;
pub mod transactions;
pub mod wide;
