//! A cache for the settings of namespaces. They are stored in the first partition.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use kvorum_temporal_workflow::namespace::Namespace;

/// Changes of a namespace take effect after at most this time. New namespaces and search attributes work at once.
pub const MAX_AGE: Duration = Duration::from_secs(2);

struct CachedNamespace {
    namespace: Arc<Namespace>,
    /// When the read began that has returned these settings.
    requested_at: Instant,
    /// When the last read ended, or the next one began.
    read_at: Instant,
}

#[derive(Default)]
pub struct NamespaceCache(Mutex<HashMap<String, CachedNamespace>>);

impl NamespaceCache {
    /// Returns a namespace, and whether the caller must read it again. Only one caller is told so. Until its read ends, other
    /// callers keep using the cached settings.
    pub fn get(&self, name: &str) -> Option<(Arc<Namespace>, bool)> {
        let mut all = self.0.lock();
        let cached = all.get_mut(name)?;
        let is_old = cached.read_at.elapsed() > MAX_AGE;
        if is_old {
            cached.read_at = Instant::now();
        }
        Some((cached.namespace.clone(), is_old))
    }

    pub fn insert(&self, name: &str, namespace: Arc<Namespace>, requested_at: Instant) {
        let mut all = self.0.lock();
        // The reply to an earlier read may arrive late.
        if let Some(cached) = all.get(name)
            && cached.requested_at > requested_at
        {
            return;
        }

        let cached = CachedNamespace {
            namespace,
            requested_at,
            read_at: Instant::now(),
        };
        all.insert(name.to_owned(), cached);
    }

    /// Lets this node see a change of a namespace immediately.
    pub fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}
