//! The connections to the nodes.

pub mod credentials;
pub mod dialer;
pub mod link;
mod routes;
mod session;
mod session_link;
pub mod wrong_port;
