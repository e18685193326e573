//! The loads that need more than a single kind of request.

pub mod consumers;
pub mod import;
pub mod ycsb;
