//! A cache for the settings of namespaces. They are stored in the first partition.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::calls::ShardCall;
use crate::router::EngineRouter;
use kvorum_workflow::api::common::SearchAttributes;
use kvorum_workflow::namespace::{Namespace, check_namespace_name, namespace_not_found};
use kvorum_workflow::{ApiResult, checks};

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
    /// Returns a namespace. While one caller reads it again, the others get the previous settings. They also get these
    /// while the first partition is unavailable, so that the workflows of other shards continue.
    pub(crate) async fn get(&self, router: &EngineRouter, name: &str) -> ApiResult<Arc<Namespace>> {
        let cached = self.0.lock().get_mut(name).map(|CachedNamespace { read_at, namespace, .. }| {
            let is_old = read_at.elapsed() > MAX_AGE;
            if is_old {
                *read_at = Instant::now();
            }
            (is_old, namespace.clone())
        });
        match cached {
            None => self.read(router, name).await,
            Some((false, namespace)) => Ok(namespace),
            Some((true, old)) => match tokio::time::timeout(MAX_AGE / 4, self.read(router, name)).await {
                Ok(Err(error)) if !error.is_temporary() => Err(error),
                Ok(Ok(namespace)) => Ok(namespace),
                _ => Ok(old),
            },
        }
    }

    /// Returns the current settings of a namespace, and updates the cache.
    pub(crate) async fn read(&self, router: &EngineRouter, name: &str) -> ApiResult<Arc<Namespace>> {
        checks::require(!name.is_empty(), "Namespace is empty.")?;
        check_namespace_name(name).map_err(|_| namespace_not_found(name))?;
        let requested_at = Instant::now();
        let Some(namespace) =
            router.call::<Option<Namespace>>(0, &ShardCall::ReadNamespace(name.to_owned())).await?
        else {
            self.0.lock().remove(name);
            return Err(namespace_not_found(name));
        };
        let namespace = Arc::new(namespace);
        let mut all = self.0.lock();
        // The reply to an earlier read may arrive late.
        if all.get(name).is_none_or(|cached| cached.requested_at <= requested_at) {
            all.insert(
                name.to_owned(),
                CachedNamespace { namespace: namespace.clone(), requested_at, read_at: Instant::now() },
            );
        }
        Ok(namespace)
    }

    /// Lets this node see a change of a namespace immediately.
    pub(crate) fn forget(&self, name: &str) {
        self.0.lock().remove(name);
    }

    /// Checks search attributes, and adds their types. The namespace is read again before they are rejected.
    pub(crate) async fn check_attributes(
        &self,
        router: &EngineRouter,
        namespace: &Namespace,
        attributes: &mut Option<SearchAttributes>,
    ) -> ApiResult<()> {
        match namespace.check_search_attributes(attributes) {
            Ok(()) => Ok(()),
            Err(_) => self.read(router, &namespace.name).await?.check_search_attributes(attributes),
        }
    }
}
