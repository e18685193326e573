//! The help texts of metrics, and the series that exist from the start. A feature can register further ones.

use metrics::Label;

use kvorum_requests::request_kind::RequestKind;
use kvorum_types::{ReadLevel, ReplicaRole};

/// Registers the help texts with the installed metrics recorder, and creates all counters and histograms. Prometheus
/// can't see the increase from a missing series to its first value, so `rate()` would miss the first error.
pub fn register() {
    describe_gauges();
    for &(name, help) in COUNTERS {
        metrics::describe_counter!(name, help);
        for labels in label_sets(name) {
            metrics::counter!(name, labels).increment(0);
        }
    }
    for kind in RequestKind::all().map(RequestKind::name) {
        drop(metrics::histogram!("kvorum_request_duration_seconds", "kind" => kind));
    }
    drop(metrics::histogram!("kvorum_read_index_wait_seconds"));
    drop(metrics::histogram!("kvorum_log_sync_duration_seconds"));
    drop(metrics::histogram!("kvorum_store_read_duration_seconds"));
    metrics::describe_histogram!(
        "kvorum_log_sync_duration_seconds",
        "Time for a write to the Raft log with its sync."
    );
    metrics::describe_histogram!(
        "kvorum_store_read_duration_seconds",
        "Time for the reads that may need the disk: pages of scans and changes, and groups of gets that were not in memory."
    );
    metrics::describe_histogram!(
        "kvorum_peer_round_trip_seconds",
        "Time for a heartbeat to another node and its reply."
    );
    metrics::gauge!("kvorum_etcd_watchers").increment(0);
    metrics::describe_histogram!(
        "kvorum_request_duration_seconds",
        "Time that the node needed for requests, by kind, except those with the outcome moved or overloaded."
    );
    metrics::describe_histogram!(
        "kvorum_read_index_wait_seconds",
        "Time that reads on followers waited to get the leader's read index and to apply the log up to it."
    );
}

pub fn describe_gauges() {
    for &(name, help) in GAUGES {
        metrics::describe_gauge!(name, help);
    }
}

/// Returns all combinations of labels that a counter can have.
fn label_sets(counter: &str) -> Vec<Vec<Label>> {
    let mut sets = Vec::new();
    match counter {
        "kvorum_requests_total" => {
            for kind in RequestKind::all() {
                for outcome in RequestKind::outcomes() {
                    sets.push(vec![
                        Label::new("kind", kind.name()),
                        Label::new("outcome", outcome),
                    ]);
                }
            }
        }
        "kvorum_slow_requests_total" => {
            for kind in RequestKind::all() {
                sets.push(vec![Label::new("kind", kind.name())]);
            }
        }
        "kvorum_reads_total" => {
            for level in ReadLevel::ALL {
                for role in ReplicaRole::ALL {
                    sets.push(vec![
                        Label::new("level", level.name()),
                        Label::new("role", role.name()),
                    ]);
                }
            }
        }
        "kvorum_etcd_calls_total" => {
            let last_code = tonic::Code::Unauthenticated as i32;
            for number in 0..=last_code {
                let code = tonic::Code::from_i32(number);
                sets.push(vec![Label::new("code", format!("{code:?}"))]);
            }
        }
        _ => sets.push(Vec::new()),
    }
    sets
}

const GAUGES: &[(&str, &str)] = &[
    (
        "kvorum_block_cache_bytes",
        "Size of the blocks in the cache of the store.",
    ),
    (
        "kvorum_log_backlog_bytes",
        "Size of the entries that the Raft log keeps for replicas that are down or behind.",
    ),
    (
        "kvorum_compactions_running",
        "Number of compactions of the store that are in progress.",
    ),
    (
        "kvorum_compaction_pending_bytes",
        "Estimated size of the files that compactions have yet to rewrite.",
    ),
    (
        "kvorum_level_zero_files",
        "Largest number of files in level 0 of a table. Above 16, large writes are slowed down.",
    ),
    (
        "kvorum_expiry_lag_seconds",
        "Time by which the oldest expired key on the node was overdue when the last search began.",
    ),
    (
        "kvorum_leases",
        "Number of leases. Only the leader of the system shard reports them.",
    ),
    (
        "kvorum_clock_offset_seconds",
        "How far the node's clock is ahead of the median of all reachable nodes.",
    ),
    (
        "kvorum_etcd_watchers",
        "Number of watchers of the etcd API.",
    ),
    (
        "kvorum_certificate_expiry_timestamp_seconds",
        "Unix time at which the certificate of the node expires.",
    ),
    (
        "kvorum_backup_age_seconds",
        "Age of the data in the newest complete backup. Absent if the node knows of none.",
    ),
    (
        "kvorum_safe_to_stop",
        "1 if every shard would keep its majority without this node, otherwise 0. Absent if unknown.",
    ),
    (
        "kvorum_tolerated_failures",
        "How many more nodes can fail before some shard loses its majority. Absent if unknown.",
    ),
    (
        "kvorum_ready",
        "1 if the node can serve requests, otherwise 0.",
    ),
    (
        "kvorum_problems",
        "Number of problems that the node reports, by kind.",
    ),
    (
        "kvorum_ca_expiry_timestamp_seconds",
        "Unix time at which the first certificate of a trusted or intermediate CA expires.",
    ),
    (
        "kvorum_disk_free_bytes",
        "Free disk space, plus the node's reserve, minus the space for unapplied log entries.",
    ),
    (
        "kvorum_disk_size_bytes",
        "Size of the file system that contains the data directory.",
    ),
    (
        "kvorum_rebuild_timestamp_seconds",
        "Unix time at which this process began to rebuild the node, by kind of problem. Missing without a rebuild.",
    ),
    ("kvorum_uptime_seconds", "Time since the node started."),
    ("kvorum_memory_limit_bytes", "Memory limit of the node."),
    (
        "kvorum_memory_budget_bytes",
        "Size of each part of the memory limit.",
    ),
    (
        "kvorum_memory_used_bytes",
        "Memory that calls, connections and cached sagas and workflows have reserved, by purpose.",
    ),
    (
        "kvorum_store_bytes",
        "Size of the node's table files and Raft log.",
    ),
    (
        "kvorum_async_tasks",
        "Number of asynchronous tasks in the node's process.",
    ),
    ("kvorum_replicas", "Number of replicas on this node."),
    (
        "kvorum_shards_led",
        "Number of shards that this node leads.",
    ),
    (
        "kvorum_replicas_hibernating",
        "Number of replicas that hibernate, because no client uses their shards.",
    ),
    (
        "kvorum_replica_is_leader",
        "1 if the replica leads its shard, otherwise 0.",
    ),
    (
        "kvorum_replica_stopped",
        "1 if the replica has stopped because of a fault, otherwise 0.",
    ),
    ("kvorum_replica_term", "Current Raft term."),
    (
        "kvorum_replica_first_log_index",
        "Index of the first entry in the Raft log.",
    ),
    (
        "kvorum_replica_last_log_index",
        "Index of the last entry in the Raft log.",
    ),
    (
        "kvorum_replica_applied_index",
        "Index of the last applied log entry.",
    ),
    (
        "kvorum_replica_closed_timestamp",
        "Newest timestamp at which the replica can be read without the leader.",
    ),
    (
        "kvorum_replica_safe_point_timestamp",
        "Oldest timestamp at which the replica can be read.",
    ),
    (
        "kvorum_replica_locks",
        "Number of locks held by commits and, on the leader, by locking reads.",
    ),
    (
        "kvorum_replica_lock_waiters",
        "Number of requests that wait for a lock on the leader. `kvorum locks` lists them.",
    ),
    (
        "kvorum_replica_closed_timestamp_age_seconds",
        "Maximum age of the data at the closed timestamp.",
    ),
    (
        "kvorum_protected_history_seconds",
        "Age of the oldest active protected timestamp, or 0.",
    ),
    (
        "kvorum_protected_history_bytes",
        "Approximate size of the node's history since the oldest active protected timestamp.",
    ),
    (
        "kvorum_consumer_lag_seconds",
        "Time by which the consumer's position is behind the current time.",
    ),
    (
        "kvorum_consumer_lag_entries",
        "Approximate number of changes to the consumer's keys after its position.",
    ),
    (
        "kvorum_sink_up",
        "1 if a process runs the sink without errors, otherwise 0.",
    ),
    (
        "kvorum_sink_error_code",
        "Exit code for the kind of the sink's last error, or 0 after a success.",
    ),
    (
        "kvorum_sink_dead_letters",
        "Number of refused events in the sink's dead-letter list.",
    ),
    (
        "kvorum_index_lag_seconds",
        "Time by which the index's watermark is behind the current time.",
    ),
    (
        "kvorum_index_lag_entries",
        "Approximate number of changes to the indexed keys after the index's watermark.",
    ),
    ("kvorum_sagas_in_memory", "Number of sagas in memory."),
    (
        "kvorum_saga_timers",
        "Number of timers of sagas and schedules in memory. More may be on disk.",
    ),
    (
        "kvorum_saga_tasks_ready",
        "Number of ready saga tasks in memory. More may be on disk.",
    ),
];

const COUNTERS: &[(&str, &str)] = &[
    (
        "kvorum_cache_hits_total",
        "Number of gets that were answered from memory.",
    ),
    (
        "kvorum_cache_misses_total",
        "Number of gets that searched the memory in vain. While nearly all gets miss, only a sample searches it.",
    ),
    (
        "kvorum_write_stall_milliseconds_total",
        "Time for which writes to the store have waited for flushes and compactions.",
    ),
    (
        "kvorum_leaderships_given_up_total",
        "Number of times that a leader gave way, because its disk was slow or full.",
    ),
    (
        "kvorum_expired_keys_total",
        "Keys that the node has deleted because their time to live had ended.",
    ),
    (
        "kvorum_etcd_calls_total",
        "Number of gRPC and HTTP calls on etcd's port, by gRPC code. A stream is counted when it opens.",
    ),
    (
        "kvorum_requests_total",
        "Number of requests by kind and outcome.",
    ),
    (
        "kvorum_slow_requests_total",
        "Number of requests that took longer than the threshold for slow requests, except those of the kind wait.",
    ),
    (
        "kvorum_denied_requests_total",
        "Number of requests with wrong credentials or without a permission.",
    ),
    (
        "kvorum_unread_responses_total",
        "Number of calls that were cancelled because their clients did not read.",
    ),
    (
        "kvorum_commands_total",
        "Number of commands that this node has evaluated. A list of cleanup commands counts once.",
    ),
    (
        "kvorum_command_rows_read_total",
        "Number of stored rows that this node has read to evaluate commands.",
    ),
    (
        "kvorum_deadlocks_total",
        "Number of transactions that were restarted to end a deadlock of locking reads.",
    ),
    (
        "kvorum_command_panics_total",
        "Number of commands that failed because of a bug in their evaluation.",
    ),
    (
        "kvorum_audit_errors_total",
        "Number of failures to write to the audit log.",
    ),
    (
        "kvorum_reads_total",
        "Number of reads by consistency level and role of the replica.",
    ),
    (
        "kvorum_index_helper_rows_total",
        "Number of rows that this node has parsed for projectors on other nodes.",
    ),
    (
        "kvorum_index_swept_values_total",
        "Number of unused values that were removed from unique indexes.",
    ),
    (
        "kvorum_internal_reads_total",
        "Number of reads that the node makes itself, for example for sagas, indexes and leases.",
    ),
    (
        "kvorum_log_syncs_total",
        "Number of writes to the Raft log that were synced.",
    ),
    (
        "kvorum_peer_messages_total",
        "Number of messages sent to other nodes. One message can contain several Raft messages and calls.",
    ),
    (
        "kvorum_read_index_messages_total",
        "Number of messages that request read indexes.",
    ),
    (
        "kvorum_read_index_requests_total",
        "Number of requested read indexes. One message can request several.",
    ),
    (
        "kvorum_snapshot_read_bytes_total",
        "Size of the rows that were read for Raft snapshots, including compared rows and skipped rows of other shards.",
    ),
    (
        "kvorum_snapshot_sent_bytes_total",
        "Size of the rows that were sent in Raft snapshots.",
    ),
    (
        "kvorum_txn_recoveries_total",
        "Number of attempts to recover abandoned transactions.",
    ),
    (
        "kvorum_replica_faults_total",
        "Number of faults after which a replica was restarted.",
    ),
];
