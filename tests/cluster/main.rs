//! Tests with clusters of real processes, which are killed, paused, disconnected and restarted.
//!
//! The nodes of a cluster need much of the machine's CPU time. So at most three clusters run at a time.

mod availability;
mod backpressure;
mod backups;
mod bad_commits;
mod bad_input;
mod changes;
mod comparison;
mod console;
mod crash;
mod documents;
mod etcd;
mod evaluation;
mod examples;
mod faults;
mod gateway;
mod hibernation;
mod hostile;
mod incidents;
mod indexes;
mod large_data;
mod leases;
mod ledger;
mod merges;
mod observability;
mod old_store;
mod operators;
mod placement;
mod raw;
mod reads;
mod reclaim;
mod restart;
mod sagas;
mod security;
mod services;
mod shared_keys;
mod splits;
mod support;
mod temporal;
mod transactions;
mod upgrades;
mod workflows;
mod writers;
mod zones;
