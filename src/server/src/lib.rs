//! A kvorum node. The state machines in `kvorum-core` make all decisions; this crate runs them, and provides
//! the clocks, tasks, network connections and storage.

pub mod gateway;
pub mod node;
mod request_kind;
mod socket;
pub mod testing;

pub use node::Embedded;
