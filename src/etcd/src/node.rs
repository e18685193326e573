//! What the etcd API needs from the node that serves it.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tonic::Status;
use tonic::codegen::http::Extensions;

use kvorum_client::Client;
use kvorum_memory::MemoryAccount;
use kvorum_rpc::v1;
use kvorum_types::{KeyRange, Result, Timestamp};

/// The state that all nodes share. It is stored in the system shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EtcdRecord {
    /// The revision of the last `Compact` call. Earlier revisions can't be read or watched.
    pub compacted: Option<i64>,
    /// The URL of each node's etcd API, by node id.
    pub client_urls: BTreeMap<u64, String>,
}

/// Who may make a call in a cluster with users.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EtcdRule {
    /// Everyone, because the request contains the credentials.
    Login,
    /// Users with at least one grant. The call checks the permissions for its keys.
    AnyGrant,
    /// Like `AnyGrant`, for a call that may wait indefinitely.
    Waiting,
    /// Users with the grant `write cluster`.
    Operator,
    /// Administrators of the cluster.
    Admin,
}

#[tonic::async_trait]
pub trait EtcdNode: Send + Sync + 'static {
    /// Authenticates a caller, and checks that it may make the call `path`. `connection` contains the extensions of
    /// the HTTP request.
    async fn admit(
        &self,
        connection: &Extensions,
        token: Option<&str>,
        path: &'static str,
        rule: EtcdRule,
    ) -> Result<Arc<dyn EtcdCaller>, Status>;

    /// Returns a client that may do everything.
    async fn client(&self) -> Result<Client>;

    /// Returns the shared state and a new timestamp.
    async fn record(&self) -> Result<(EtcdRecord, Timestamp)>;

    /// Returns a number for the cluster, the id of this node, and the newest timestamp that this node has received.
    fn identity(&self) -> (u64, u64, Timestamp);

    fn status(&self) -> v1::GetStatusReply;

    /// Returns the account for the memory that belongs to no caller.
    fn node_memory(&self) -> MemoryAccount;

    /// Whether callers are authenticated.
    fn has_users(&self) -> bool;
}

/// An admitted call.
#[tonic::async_trait]
pub trait EtcdCaller: Send + Sync {
    /// Returns a client with the caller's permissions.
    fn client(&self) -> &Client;

    /// Checks that the user still exists, and has the same password. Fails with `Denied` otherwise. The expiry of the
    /// token doesn't matter during a call, because etcd's clients wouldn't open their streams again.
    async fn check_valid(&self) -> Result<()>;

    /// Like [`check_valid`](Self::check_valid), and also checks that the caller may read and write these stored keys.
    async fn check_keys(&self, reads: &[KeyRange], writes: &[KeyRange]) -> Result<()>;

    /// Raises the compacted revision.
    async fn compact(&self, revision: i64) -> Result<()>;

    async fn log_in(&self, request: v1::LoginRequest) -> Result<v1::LoginReply>;

    async fn list_access(&self) -> Result<v1::ListAccessReply>;

    async fn change_access(&self, request: v1::ChangeAccessRequest) -> Result<()>;
}
