//! The connections to the nodes.

pub mod credentials;
pub mod dialer;
pub mod link;
mod routes;
mod session;
pub mod wrong_port;
