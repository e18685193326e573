//! The steps at which a crash can interrupt a procedure. Nodes report each step with `kvorum_platform::reached`.

use kvorum_jepsen::nemesis::Nemesis;

pub struct CrashProcedure {
    pub name: &'static str,
    /// The fault that makes the nodes run the procedure, if the workload doesn't.
    pub trigger: Option<Nemesis>,
    pub steps: &'static [&'static str],
}

/// The procedure for which `crash-at-step` creates backups.
pub const PROTECTION: &str = "protected timestamp";

/// The steps of the commit protocol.
pub const COMMIT_STEPS: &[&str] = &[
    "batch_evaluated",
    "batch_proposed",
    "entries_applied",
    "commit",
    "prepare",
    "commit-primary",
    "acknowledge",
    "decide",
    "abort",
    "write-marker",
    "resolve-locks",
    "forget",
    "cleanup_deferred",
    "list_item_returned",
    "txn_expedited",
    "ended",
    "recovery_from_lock",
    "recovery_from_record",
];

/// The steps of the commit protocol that need an earlier crash, a conflict, an unusual transaction or a heavy load. Each
/// `crash-in-commit` waits for some of them.
pub const RARE_COMMIT_STEPS: [&str; 7] = [
    "commit-primary",
    "decide",
    "abort",
    "write-marker",
    "cleanup_deferred",
    "recovery_from_lock",
    "recovery_from_record",
];

pub const PROCEDURES: &[CrashProcedure] = &[
    CrashProcedure {
        name: "commit",
        trigger: None,
        steps: COMMIT_STEPS,
    },
    CrashProcedure {
        name: "split",
        trigger: Some(Nemesis::Split),
        steps: &[
            "split_key_found",
            "shard_id_allocated",
            "split_applied",
            "new_shard_opened",
            "shard_split",
        ],
    },
    CrashProcedure {
        name: "merge",
        trigger: Some(Nemesis::Merge),
        steps: &[
            "freeze_prepared",
            "shard_frozen",
            "freeze_synced",
            "freeze_confirmed",
            "merge_applying",
            "merge_applied",
            "shard_absorbed",
            "merge_synced",
            "absorbed_log_deleted",
            "merge_refused",
            "merge_abandoned",
            "leftover_removing",
        ],
    },
    CrashProcedure {
        name: "replica change",
        trigger: Some(Nemesis::MoveReplicas),
        steps: &[
            "move_stored",
            "empty_replica_stored",
            "replica_created",
            "learner_added",
            "voters_changing",
            "joint_voters_applied",
            "joint_voters_resumed",
            "replica_removed",
            "removal_recorded",
            "removed_ranges_deleted",
            "removed_rows_deleted",
        ],
    },
    CrashProcedure {
        name: "snapshot",
        trigger: Some(Nemesis::MoveReplicas),
        steps: &[
            "snapshot_offered",
            "snapshot_range_compared",
            "snapshot_base_opened",
            "snapshot_rows_kept",
            "snapshot_chunk_sent",
            "snapshot_chunk_staged",
            "snapshot_range_staged",
            "snapshot_range_sent",
            "snapshot_resumed",
            "snapshot_range_kept",
            "snapshot_range_discarded",
            "snapshot_staged",
            "install_recorded",
            "install_histories_deleted",
            "install_rows_deleted",
            "install_rows_kept",
            "install_range_ingested",
            "install_rows_replaced",
            "install_finished",
            "install_resumed",
            "install_merges_shards",
        ],
    },
    CrashProcedure {
        name: PROTECTION,
        trigger: None,
        steps: &[
            "protection_stored",
            "protections_read",
            "protection_revoked",
        ],
    },
    CrashProcedure {
        name: "write-back",
        trigger: None,
        steps: &[
            "write_back_frozen",
            "write_back_written",
            "write_back_flushed",
            "sync_began",
            "rows_synced",
            "log_purged",
        ],
    },
    CrashProcedure {
        name: "Raft log",
        trigger: None,
        steps: &[
            "log_appended",
            "log_synced",
            "segment_trimmed",
            "segment_written",
            "segment_renamed",
            "segment_recycled",
            "segment_copied",
            "segment_removed",
        ],
    },
];

/// The steps that nodes reach only after an earlier fault. Each `crash-at-step` also waits for some of them.
pub const RECOVERY_STEPS: [&str; 16] = [
    "abort",
    "write-marker",
    "recovery_from_lock",
    "merge_refused",
    "merge_abandoned",
    "leftover_removing",
    "joint_voters_resumed",
    "snapshot_resumed",
    "snapshot_range_kept",
    "snapshot_range_discarded",
    "snapshot_range_compared",
    "snapshot_base_opened",
    "snapshot_rows_kept",
    "install_rows_kept",
    "install_resumed",
    "install_merges_shards",
];

/// Returns the procedure that the fault `crash-at-step` with this seed interrupts.
pub fn procedure_of(seed: u64) -> &'static CrashProcedure {
    &PROCEDURES[(seed % PROCEDURES.len() as u64) as usize]
}
