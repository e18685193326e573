//! Tests with clusters of real processes, which are killed, paused, disconnected and restarted.
//!
//! The nodes of a cluster need much of the machine's CPU time. So at most three clusters run at a time.

mod availability;
mod backups;
mod changes;
mod commands;
mod console;
mod crash;
mod destructive_commands;
mod documents;
mod escaping;
mod etcd;
mod examples;
mod expiry;
mod faults;
mod gateway;
mod hostile;
mod incidents;
mod indexes;
mod large_data;
mod leases;
mod observability;
mod private_files;
mod python;
mod raw;
mod requests;
mod restart;
mod sagas;
mod saved_input;
mod security;
mod shards;
mod sink_targets;
mod support;
mod temporal;
mod upgrades;
mod workflows;
mod writers;
mod zones;
