//! What the engine and the API need from the node on which they run.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use tonic::codegen::http::Extensions;

use kvorum_client::Client;
use kvorum_types::{Error, KeyRange, ReadAt, Record, Result, Timestamp, TxnWrite};
use kvorum_workflow::ApiResult;

pub struct StoredPage {
    pub rows: Vec<(Bytes, Record)>,
    /// The key at which the next page begins, or `None` if this page is the last one.
    pub next: Option<Bytes>,
}

/// The rows of the shard that an engine drives. Each call has a time limit of some seconds.
#[tonic::async_trait]
pub trait ShardStore: Send + Sync {
    /// Returns a new timestamp.
    async fn now(&self) -> Result<Timestamp>;

    /// Reads several keys at the same timestamp, and also returns this timestamp.
    async fn read(&self, keys: &[Bytes], at: ReadAt) -> Result<(Timestamp, Vec<Option<Record>>)>;

    /// Reads the first rows of a range: at most `max_rows`, and about 1 MiB.
    async fn page(&self, range: KeyRange, at: Timestamp, max_rows: usize) -> Result<StoredPage>;

    /// Commits a transaction. Fails with `Conflict` if one of the keys `reads` has changed after `start`.
    async fn commit(&self, start: Timestamp, reads: Vec<Bytes>, writes: Vec<TxnWrite>) -> Result<Timestamp>;

    /// Returns the keys that are written or deleted from now on, and for which `filter` is true. The stream ends if its
    /// reader falls too far behind.
    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, Bytes>;

    /// Waits until no backup is being restored.
    async fn wait_for_restore(&self);
}

/// The permission that a call needs for its namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NamespaceAccess {
    Read,
    Write,
    Admin,
    /// Only administrators of the cluster may make the call.
    Cluster,
}

#[tonic::async_trait]
pub trait TemporalNode: Send + Sync + 'static {
    /// Authenticates a caller, and checks that it has at least one grant. `connection` contains the extensions of the
    /// HTTP request, and `authorization` is the header of this name.
    async fn admit(
        &self,
        connection: &Extensions,
        authorization: Option<&str>,
        path: &'static str,
    ) -> ApiResult<Arc<dyn TemporalCaller>>;

    /// Returns a client that may do everything.
    async fn client(&self) -> Result<Client>;

    /// The ID of the cluster, or `None` while the node is not a member of one.
    fn cluster_id(&self) -> Option<String>;

    /// Whether the node can serve requests.
    fn is_ready(&self) -> bool;
}

/// An admitted call.
#[tonic::async_trait]
pub trait TemporalCaller: Send + Sync {
    /// Checks the caller's current permissions. Fails with `Denied`, and writes the denial to the audit log.
    async fn check(&self, access: NamespaceAccess, namespace: &str) -> Result<()>;

    /// Whether the caller may read a namespace. Writes nothing to the audit log.
    fn may_read(&self, namespace: &str) -> bool;

    /// Writes an administrative call and its outcome to the audit log.
    async fn audit(&self, namespace: &str, error: Option<Error>);
}
