//! Runs nodes as child processes: for `kvorum cluster local`, the tests, the benchmark and the examples.
//!
//! To start a cluster, reserve addresses with [`Ports`], describe each node with [`NodeOptions`], start it as a
//! [`Process`], and call [`bootstrap`]. The nodes stop when their parent exits, even if it is killed.
//! A [`Relay`] in front of a node adds the latency of a network.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // The simulation doesn't run this crate.

mod init;
mod options;
mod ports;
mod postgres;
mod process;
mod relay;
mod tuning;

pub use init::{Bootstrap, bootstrap};
pub use options::{NodeOptions, isolated_command};
pub use ports::{Ports, reserve_address};
pub use postgres::Postgres;
pub use process::{Process, log_tail};
pub use relay::{Relay, RelayedBytes};
pub use rustix::process::Signal;
