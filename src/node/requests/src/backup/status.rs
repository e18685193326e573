//! Copies what the system shard knows about backups and restores to the [`Member`], for health checks and metrics.

use std::sync::Weak;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::LAST_BACKUP_RECORD;
use crate::protections;
use crate::tuning::BACKUP_CHECK_INTERVAL;
use kvorum_health::{Problem, restore_unfinished};
use kvorum_member::Member;
use kvorum_member::internal_rows::local_rows;
use kvorum_platform::AlignedTimer;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};

/// Keeps [`Member::is_restoring`], [`Member::last_backup`] and [`Member::protections`] up to date. Reads only the local
/// replica, so that the system shard can hibernate.
pub async fn watch_records(member: Weak<Member>) {
    let mut timer = AlignedTimer::new(BACKUP_CHECK_INTERVAL);

    // The version of the system shard at the last successful read.
    let mut copied_version = None;
    loop {
        timer.tick().await;
        let Some(member) = member.upgrade() else {
            return;
        };

        let version = member.replicas().system_version();
        if version == copied_version {
            continue;
        }
        match read_records(&member).await {
            Ok(()) => copied_version = version,
            Err(error) => {
                tracing::debug!(%error, "can't read the records of backups and restores; retrying")
            }
        }
    }
}

/// Copies the records that `watch_records` watches from the local replica to `member`.
async fn read_records(member: &Member) -> Result<()> {
    let restore = first_local_value(member, keyspace::RESTORE_PROGRESS).await?;
    member
        .is_restoring
        .store(restore.is_some(), Ordering::Relaxed);

    let last_backup = match first_local_value(member, keyspace::LAST_BACKUP).await? {
        Some(value) => Some(Timestamp(codec::decode(&value, LAST_BACKUP_RECORD)?)),
        None => None,
    };
    *member.last_backup.lock() = last_backup;

    if let Some(system) = member.replicas().of(ShardId::SYSTEM) {
        let applied = protections::read_applied(&system).await?;
        if *member.protections.applied.borrow() != applied {
            member.protections.applied.send_replace(applied);
        }
    }
    Ok(())
}

/// Returns the first value under `prefix` in this node's replica of the system shard. Without a replica, there is none.
async fn first_local_value(member: &Member, prefix: &'static [u8]) -> Result<Option<Bytes>> {
    let Some(system) = member.replicas().of(ShardId::SYSTEM) else {
        return Ok(None);
    };
    let mut rows = local_rows(&system, KeyRange::prefix(prefix), 1).await?;
    Ok(rows.pop().map(|(_, value)| value))
}

/// Reports an unfinished restore. Only the nodes with a replica of the system shard know about it.
pub fn unfinished_restore(member: &Member) -> Option<Problem> {
    let is_restoring = member.is_restoring.load(Ordering::Relaxed);
    is_restoring.then(restore_unfinished)
}
