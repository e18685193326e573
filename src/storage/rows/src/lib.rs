//! Storage layer of kvorum: the engine interface, an in-memory engine, and multi-version storage of keys
//! (MVCC).
//!
//! This crate has no dependency on RocksDB and uses no clocks, random numbers or threads.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod changelog_row;
pub mod engine;
pub mod expiry_queue;
pub mod mvcc;
pub mod pending_operations;
pub mod shard_history;
mod tuning;
mod varint;
