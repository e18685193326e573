//! The cluster version that this node has stored.
//!
//! Every node stores a new version before any node uses it. From then on, the node doesn't start with a build
//! that doesn't support this version, and rejects connections from such builds.

use parking_lot::Mutex;

use kvorum_types::{ClusterVersion, Error, Result, SupportedVersions};

type StoreVersion = Box<dyn Fn(ClusterVersion) -> Result<()> + Send>;

/// The cluster version that this node has stored, and the versions that it supports.
pub struct StoredVersion {
    supported: SupportedVersions,
    stored: Mutex<ClusterVersion>,
    /// Locked while a version is synced. `stored` is not, so readers never wait for the disk. `None` after `close`.
    store: Mutex<Option<StoreVersion>>,
}

impl StoredVersion {
    /// `store` must write a new version durably.
    pub fn new(
        stored: ClusterVersion,
        supported: SupportedVersions,
        store: impl Fn(ClusterVersion) -> Result<()> + Send + 'static,
    ) -> Self {
        Self {
            supported,
            stored: Mutex::new(stored),
            store: Mutex::new(Some(Box::new(store))),
        }
    }

    /// Returns the version of a node without a data directory, for tests.
    pub fn in_memory() -> Self {
        Self::new(ClusterVersion::OLDEST, SupportedVersions::ALL, |_| Ok(()))
    }

    /// Returns the stored version. Other nodes may not have stored it yet, so it doesn't enable new formats.
    pub fn get(&self) -> ClusterVersion {
        *self.stored.lock()
    }

    pub fn supported(&self) -> SupportedVersions {
        self.supported
    }

    /// Stores a version durably, unless the stored version is at least as new.
    ///
    /// # Errors
    ///
    /// `Denied` if this node doesn't support the version. `Unavailable` if it can't be written.
    pub fn raise(&self, version: ClusterVersion) -> Result<()> {
        self.supported.check("this node", "the cluster", version)?;
        let store = self.store.lock();
        if version > self.get() {
            let store = store
                .as_ref()
                .ok_or_else(|| Error::unavailable("the node is stopping"))?;
            store(version)?;
            *self.stored.lock() = version;
        }
        Ok(())
    }

    /// Waits for a running [`raise`](Self::raise), and refuses later ones. The data directory may then be deleted, or opened again.
    pub(crate) fn close(&self) {
        *self.store.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_after_a_close() {
        let write = |_| panic!("the directory may be gone");
        let version = StoredVersion::new(ClusterVersion::OLDEST, SupportedVersions::ALL, write);
        version.close();
        assert!(version.raise(ClusterVersion::NEWEST).is_err());
        assert_eq!(version.get(), ClusterVersion::OLDEST);
    }
}
