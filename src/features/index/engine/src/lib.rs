//! Query indexes: projectors that keep them up to date, deletion of old versions, and queries.
//!
//! ```text
//! changelog of the indexed rows --> projector --> rows of the index --> query
//! ```
//!
//! An index can have several shards. The projector runs on the leader of the first one, and shares its work with the
//! leaders of the others. Any replica of the first shard can serve queries.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `feature` | registering with the node, and serving its requests |
//! | `permissions` | the permissions that requests need |
//! | `catalogue` | the list of indexes and their versions, in the system shard |
//! | `projectors` | starting and stopping the projectors of the shards that this node leads |
//! | `feed` | subscriptions to changes, each shared by several projectors |
//! | `stream` | the events for one projector |
//! | `turns` | limiting how many projectors use much memory at a time |
//! | `extraction` | computing index rows on several nodes |
//! | `collect` | combining changes into one batch of a projector |
//! | `projector` | keeping one version of an index up to date |
//! | `repair` | replacing the versions that may have missed range deletions |
//! | `unique` | rejecting duplicates |
//! | `clear` | deleting the rows of a version |
//! | `query` | queries and dumps |
//! | `positions` | which positions in the commit order an index accepts |
//! | `search` | full-text searches |
//! | `store` | access to the rows, and a cache of definitions |
//! | `wire` | conversions to protobuf |

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod catalogue;
mod clear;
mod collect;
mod extraction;
mod feature;
mod feed;
mod injected_bugs;
mod permissions;
mod positions;
mod projector;
mod projectors;
mod query;
mod ranking_cache;
mod repair;
mod search;
mod service;
mod store;
mod stream;
mod tenant;
mod tuning;
mod turns;
mod unique;
mod wire;

pub use feature::IndexFeature;
