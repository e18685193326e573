//! Scenarios with real nodes and clients on simulated machines. Their times are simulated, and therefore repeat exactly.

mod backups;
mod cancellation;
mod commit_costs;
mod contention;
mod copies;
mod cut_links;
mod deadlines;
mod etcd_watches;
mod fairness;
mod full_followers;
mod growth;
mod idle_subscribers;
mod large_writes;
mod load_splits;
mod memory;
mod narrow_links;
mod operation_costs;
mod paused_leader;
mod progress;
mod protected_history;
mod read_costs;
mod readiness;
mod shard_reads;
mod sick_disks;
mod support;
mod transaction_rules;
