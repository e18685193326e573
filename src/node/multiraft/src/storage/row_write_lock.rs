//! The locks that order the writes to this node's rows. With them, garbage collection can briefly block all writes.

use parking_lot::{Mutex, RwLock};

use crate::tuning::GC_PAUSE_TIMEOUT;

#[derive(Default)]
pub(crate) struct RowWriteLock {
    /// Read-locked while the results of applied entries are written.
    pub(super) applying: RwLock<()>,
    /// Read-locked while a snapshot is installed.
    pub(super) installing: tokio::sync::RwLock<()>,
    /// See `row_deletion::delete_unshared_histories`.
    pub(super) deleting_histories: Mutex<()>,
    /// Held from before a split is written until the smaller range is published.
    pub(super) splitting: Mutex<()>,
}

impl RowWriteLock {
    /// Blocks until every split that is already in the engine has been published. Call this before a replica takes over
    /// a range. Otherwise, reads of the shard that was split could see this replica's writes.
    pub fn wait_for_splits(&self) {
        drop(self.splitting.lock());
    }

    /// Calls `act` while no rows change. Returns `None` without calling it if a snapshot is being installed,
    /// or if entries are applied for too long.
    pub fn exclude<T>(&self, act: impl FnOnce() -> T) -> Option<T> {
        let _nothing_is_applied = self.applying.try_write_for(GC_PAUSE_TIMEOUT)?;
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
        let applying = changes.applying.read();
        assert_eq!(changes.exclude(|| 1), None);
        drop(applying);
        let install = changes.installing.read().await;
        assert_eq!(changes.exclude(|| 1), None);
        drop(install);
        assert_eq!(
            changes.exclude(|| changes.applying.try_read().is_none()),
            Some(true)
        );
    }
}
