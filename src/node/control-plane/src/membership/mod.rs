//! How a node founds, finds and joins its cluster.

pub mod addresses;
pub mod bootstrap;
pub mod foreign_cluster;
mod initial_shards;
pub mod own_record;
pub mod rebuild;
pub mod registration;
pub(crate) mod standalone;
