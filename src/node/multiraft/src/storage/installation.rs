//! Replaces the rows of a replica with those of a received snapshot, in steps that can be repeated after a crash.
//!
//! Each range of the snapshot is either *staged* next to the store, or *kept*: the replica already has its rows.
//!
//! ```text
//! 1. the state machine writes the "installing" record            synced
//! 2. delete the rows outside of the kept ranges, and note this   synced
//! 3. move the staged ranges into the store
//! 4. update the applied record, and delete "installing"          synced
//! ```
//!
//! A crash leaves either the old replica or the new one: if the "installing" record exists when the group is
//! opened, the installation continues.

use super::bootstrap::groups_with;
use super::kept_ranges::KeptKeys;
use super::records::{self, InstallingRecord, SnapshotRecord};
use super::{row_deletion, staged_ranges};
use crate::keys::{self, RecordKind};
use kvorum_platform::reached;
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Direction, Result, ShardId};

/// Installs the snapshot named by a group's "installing" record, if there is one. It is safe to repeat this
/// after a crash.
pub(crate) fn finish_install(engine: &dyn Engine, group: ShardId) -> Result<()> {
    let Some(record) = records::read::<InstallingRecord>(engine, group, RecordKind::Installing)?
    else {
        return Ok(());
    };
    tracing::info!(%group, last_log_id = ?record.applied.last_log_id, "installing a snapshot");

    if !record.is_cleared || bugs::on(Bug::InstallDeletesRowsTwice) {
        clear_replica(engine, group, &record)?;
    }
    engine.ingest(&record.staged)?;
    reached("install_rows_replaced");

    // This write makes the snapshot the state of the replica.
    let mut batch = WriteBatch::new();
    record.applied.put(&mut batch);
    let snapshot = SnapshotRecord(record.applied.last_log_id);
    records::put(&mut batch, group, RecordKind::Snapshot, &snapshot);
    batch.delete(Family::Group, keys::record(group, RecordKind::Installing));
    batch.delete(Family::Group, keys::record(group, RecordKind::Diverged));
    engine.write(batch, Durability::Synced)?;
    reached("install_finished");

    for name in &record.staged {
        engine.discard_staged(name)?;
    }
    Ok(())
}

/// Completes the snapshot installations that a crash has interrupted. Must run before any group is opened.
pub fn recover(engine: &dyn Engine) -> Result<()> {
    for group in groups_with(engine, RecordKind::Installing)? {
        reached("install_resumed");
        finish_install(engine, group)?;
    }
    staged_ranges::discard_unlabelled(engine)
}

/// Deletes the rows that a snapshot replaces. This must not be repeated once a range has been moved into the store.
fn clear_replica(engine: &dyn Engine, group: ShardId, record: &InstallingRecord) -> Result<()> {
    let is_cancelled = || false;
    row_deletion::delete_mixed_rows(engine, &record.replaced, &is_cancelled)?;
    reached("install_histories_deleted");

    let mut batch = WriteBatch::new();
    for (family, replaced) in row_deletion::ranges_by_key(&record.replaced) {
        for range in replaced.without(record.kept.of(family)) {
            // Even the deletion of an empty range would make compactions rewrite all new rows.
            let view = engine.view();
            let has_rows = view
                .scan(family, &range, Direction::Forward)
                .next()
                .is_some();
            if has_rows {
                batch.delete_range(family, range);
            }
        }
    }

    // The same write notes the deletion, so that it is not repeated after a crash.
    let cleared = InstallingRecord {
        is_cleared: true,
        ..record.clone()
    };
    records::put(&mut batch, group, RecordKind::Installing, &cleared);
    engine.write(batch, Durability::Synced)?;
    reached("install_rows_deleted");
    if record.kept != KeptKeys::default() {
        reached("install_rows_kept");
    }
    Ok(())
}
