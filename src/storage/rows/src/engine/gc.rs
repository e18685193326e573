//! Garbage collection during compaction: which rows an engine may delete, and how to pause the deletion.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Family;

/// Returns whether a row may be deleted, given its key and value. Called on background threads of the engine.
/// Must not panic.
pub type GcFilter = Box<dyn Fn(&[u8], &[u8]) -> bool + Send>;

/// Determines which rows the engine may delete during compaction. Compaction can happen at any time or never,
/// and deleted rows also disappear from open views. So a policy must keep all rows that open views may still
/// need.
pub trait GcPolicy: Send + Sync + 'static {
    /// Returns the filter for one compaction of a family, or `None` to keep all rows.
    fn filter_for(&self, family: Family) -> Option<GcFilter>;
}

/// The garbage collection state of an engine: its policy and active pauses. Cheap to clone.
#[derive(Clone, Default)]
pub struct GcState(Arc<Mutex<GcStateInner>>);

#[derive(Default)]
struct GcStateInner {
    policy: Option<Arc<dyn GcPolicy>>,
    pauses: usize,
}

impl GcState {
    /// Sets the policy that determines which rows compaction may delete. Without a policy, all rows are kept.
    pub fn set_policy(&self, policy: Arc<dyn GcPolicy>) {
        self.0.lock().policy = Some(policy);
    }

    /// Returns the filter for a compaction that starts now, or `None` during a pause.
    pub fn filter_for(&self, family: Family) -> Option<GcFilter> {
        let inner = self.0.lock();
        if inner.pauses > 0 {
            return None;
        }
        inner.policy.as_ref()?.filter_for(family)
    }

    pub fn is_allowed(&self) -> bool {
        self.0.lock().pauses == 0
    }

    /// Prevents new compactions from deleting rows until the guard is dropped. Compactions in progress continue to
    /// delete rows. Use this for long reads of a whole view, and call it before creating the view.
    pub fn pause(&self) -> GcPause {
        self.0.lock().pauses += 1;
        GcPause(self.clone())
    }
}

/// A guard that prevents new compactions from deleting rows until it is dropped. See [`GcState::pause`].
#[must_use = "garbage collection is paused only while this is held"]
pub struct GcPause(GcState);

impl Drop for GcPause {
    fn drop(&mut self) {
        let GcState(inner) = &self.0;
        inner.lock().pauses -= 1;
    }
}
