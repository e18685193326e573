//! The connections to the nodes.

mod burst;
pub mod credentials;
pub mod link;
pub mod session;
pub mod wrong_port;
