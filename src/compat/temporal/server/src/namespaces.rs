//! A cache for the settings of namespaces. They are stored in the first partition.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tuning::MAX_NAMESPACE_AGE;
use kvorum_temporal_workflow::namespace::Namespace;

struct CachedNamespace {
    namespace: Arc<Namespace>,
    /// When the read that returned these settings began. It decides which of two concurrent reads is the newer one.
    requested_at: Instant,
    /// The time from which `MAX_NAMESPACE_AGE` counts: when the settings were inserted, or when a caller was last told to read
    /// them again.
    age_since: Instant,
}

#[derive(Default)]
pub struct NamespaceCache(Mutex<HashMap<String, CachedNamespace>>);

impl NamespaceCache {
    /// Returns the cached settings, and `true` if the caller must read them again and [`insert`](Self::insert) them.
    ///
    /// Returning `true` resets the age of the entry. So only one caller reads, and the others keep using the cached
    /// settings. If that read fails, another caller is told to read after a further `MAX_NAMESPACE_AGE`.
    pub fn get(&self, name: &str) -> Option<(Arc<Namespace>, bool)> {
        let mut all = self.0.lock();
        let cached = all.get_mut(name)?;
        let is_old = cached.age_since.elapsed() > MAX_NAMESPACE_AGE;
        if is_old {
            cached.age_since = Instant::now();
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
            age_since: Instant::now(),
        };
        all.insert(name.to_owned(), cached);
    }

    /// Lets this node see a change of a namespace immediately.
    pub fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }
}
