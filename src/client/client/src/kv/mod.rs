//! Reads and writes of keys outside of interactive transactions.

pub mod batch;
pub mod batch_txn;
pub mod bounded;
mod bounded_add;
pub mod delete_prefix;
pub mod reads;
pub mod scan;
pub mod snapshot;
pub mod writes;
