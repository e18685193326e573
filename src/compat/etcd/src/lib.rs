//! etcd's v3 API, over gRPC and JSON. Each call is translated into calls of kvorum's client library, so every node
//! serves all shards. docs/reference/etcd-api.md lists the differences from etcd.
//!
//! ```text
//! http -> methods -> txn, watch, lease, locks, auth, cluster -> kvorum_client::Client
//!                    |
//!                    semantics: etcd's rules for ranges and transactions, without I/O
//! ```
//!
//! A revision is a timestamp of kvorum.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod pb;

mod errors;
mod keys;

mod node;
mod range_set;

pub mod semantics;

pub mod json;

mod events;
mod gets;
mod leader;

mod call;

mod guard;

mod auth;
mod lease;
mod range;
mod watch;

mod txn;

mod cluster;
mod locks;

mod backup;

mod methods;

mod http;
mod tuning;

pub use http::EtcdPort;
pub use methods::{EtcdMethod, METHODS};
pub use node::{EtcdNode, EtcdRecord, EtcdTxnLocks, ListListener, MemberAlarm, MemberIdentity};
