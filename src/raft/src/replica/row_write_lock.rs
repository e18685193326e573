//! A lock with which garbage collection briefly blocks all writes to this node's rows.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// The maximum time that garbage collection waits for writes in progress.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(crate) struct RowWriteLock {
    /// Read-locked while the results of applied entries are written.
    applying: RwLock<()>,
    /// Read-locked while a snapshot is installed.
    installing: tokio::sync::RwLock<()>,
    /// See `row_deletion::delete_unshared_journals`.
    deleting_journals: Mutex<()>,
    /// Held from before a split is written until the smaller range is published.
    splitting: Mutex<()>,
}

impl RowWriteLock {
    pub fn begin_apply(&self) -> RwLockReadGuard<'_, ()> {
        self.applying.read()
    }

    pub async fn begin_install(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.installing.read().await
    }

    pub fn begin_journal_deletion(&self) -> MutexGuard<'_, ()> {
        self.deleting_journals.lock()
    }

    pub fn begin_split(&self) -> MutexGuard<'_, ()> {
        self.splitting.lock()
    }

    /// Blocks until every split that is already in the engine has been published. Call this before a replica takes over
    /// a range. Otherwise, reads of the shard that was split could see this replica's writes.
    pub fn wait_for_splits(&self) {
        drop(self.splitting.lock());
    }

    /// Calls `act` while no rows change. Returns `None` without calling it if a snapshot is being installed,
    /// or if entries are applied for too long.
    pub fn exclude<T>(&self, act: impl FnOnce() -> T) -> Option<T> {
        let _nothing_is_applied = self.applying.try_write_for(PAUSE_TIMEOUT)?;
        let _nothing_is_installed = self.installing.try_write().ok()?;
        Some(act())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rows_do_not_change_during_garbage_collection() {
        let changes = RowWriteLock::default();
        assert_eq!(changes.exclude(|| 1), Some(1));
        let applying = changes.begin_apply();
        assert_eq!(changes.exclude(|| 1), None);
        drop(applying);
        let install = changes.begin_install().await;
        assert_eq!(changes.exclude(|| 1), None);
        drop(install);
        assert_eq!(changes.exclude(|| changes.applying.try_read().is_none()), Some(true));
    }
}
