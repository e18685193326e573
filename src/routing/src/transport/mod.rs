//! The connections to the nodes.

pub mod credentials;
pub mod link;
pub mod session;
pub mod wrong_port;
