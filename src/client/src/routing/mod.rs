//! Finds the node for a request, sends the request, and retries it.

pub mod endpoints;
pub mod observed_timestamp;
pub mod replicas;
pub mod request;
pub mod retry;
pub mod router;
pub mod shard_map;
