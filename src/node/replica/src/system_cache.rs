//! A cache for data of the system keyspace that background tasks need regularly.

use parking_lot::Mutex;

use crate::local_replicas::LocalReplicas;
use kvorum_types::{Result, Timestamp};

/// A value that was read from the system keyspace. It is read again when this node's replica of the system
/// shard has applied another command. So a task that needs the value regularly doesn't use the system shard
/// while nothing changes, and the shard can hibernate.
///
/// On a node without a replica of the system shard, the value is read each time.
#[derive(Default)]
pub struct SystemCache<T>(Mutex<Option<(Timestamp, T)>>);

impl<T: Clone> SystemCache<T> {
    /// Returns the cached value, or reads it with `read`. The value may be out of date if this node's replica
    /// has not applied the last changes yet.
    ///
    /// # Errors
    ///
    /// The errors of `read`.
    pub async fn get(
        &self,
        replicas: &LocalReplicas,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        // Get the version before the read. If the value changes in between, it is read again the next time.
        let version = replicas.system_version();
        if let Some((cached_version, value)) = &*self.0.lock()
            && Some(*cached_version) == version
        {
            return Ok(value.clone());
        }
        let value = read.await?;
        *self.0.lock() = version.map(|version| (version, value.clone()));
        Ok(value)
    }
}
