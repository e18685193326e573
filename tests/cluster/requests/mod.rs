//! Tests of reads, writes and transactions, including invalid and expensive ones.

pub mod activity;
mod backpressure;
mod bad_commits;
mod bad_input;
mod bounded_adds;
mod evaluation;
mod export;
mod key_waits;
mod library;
mod library_table;
mod locking_reads;
mod prefixed_tables;
mod range_deletions;
mod reads;
mod services;
mod shared_keys;
mod slow_commits;
mod snapshot_reads;
mod transactions;
