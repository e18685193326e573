//! The last log entry for which readers on followers may be waiting.
//!
//! A leader may delay its messages about later entries. These contain, for example, the rows of sagas, workflows and
//! indexes, which have no changelog and therefore no subscribers. This affects only latency: every read checks that its
//! replica has the entries that it needs.

use tokio::sync::watch;

use super::records::AppliedRecord;

#[derive(Default)]
pub struct NeededIndex(watch::Sender<u64>);

impl NeededIndex {
    /// Notes that a follower will wait until it has applied the entry at `index`.
    pub fn raise(&self, index: u64) {
        self.0.send_if_modified(|needed| std::mem::replace(needed, index.max(*needed)) < index);
    }

    /// Raises the index if subscribers or the cluster map can see the difference between two states.
    pub(super) fn note_applied(&self, before: &AppliedRecord, after: &AppliedRecord) {
        let (old, new) = (&before.state, &after.state);
        let is_visible = old.changes != new.changes
            || old.counts.locks != new.counts.locks
            || old.descriptor != new.descriptor
            || before.membership != after.membership;
        // Raft's own entries close no timestamp.
        if is_visible || old.closed == new.closed {
            self.raise(after.index());
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }
}
