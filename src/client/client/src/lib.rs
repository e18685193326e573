//! The client library of kvorum.
//!
//! [`Client`] connects to a cluster over gRPC. It reads and writes single keys, runs transactions over any
//! number of keys and shards, subscribes to changes, queries indexes, and starts sagas and runs their
//! workers.
//!
//! ```no_run
//! # async fn example() -> kvorum::Result<()> {
//! use kvorum::Client;
//! use kvorum::client::Expect;
//!
//! // Any node will do. The client learns the addresses of the other nodes from it.
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//!
//! // Single keys.
//! client.put("colour", "blue").await?;
//! let record = client.get("colour").await?.expect("just written");
//! assert_eq!(record.value, "blue");
//! client.compare_and_swap("colour", Expect::Version(record.version), Some("red".into())).await?;
//!
//! // A transaction. All of its writes are committed atomically. After a conflict, the closure runs again.
//! let renamed = client
//!     .transact(async |txn| {
//!         let colour = txn.get("colour").await?;
//!         txn.delete("colour")?;
//!         txn.put("old colour", colour.map_or_else(Default::default, |record| record.value))
//!     })
//!     .await?;
//! println!("committed at {}", renamed.commit_ts);
//! # Ok(())
//! # }
//! ```
//!
//! # Where to start
//!
//! - Read and write single keys: [`get`](Client::get), [`put`](Client::put), [`delete`](Client::delete),
//!   [`add`](Client::add), [`counter`](Client::counter), [`compare_and_swap`](Client::compare_and_swap).
//! - Read many keys: [`get_many`](Client::get_many), [`scan`](Client::scan).
//! - Read old or slightly stale data: [`snapshot`](Client::snapshot), [`bounded`](Client::bounded).
//! - Change several keys atomically: [`transact`](Client::transact), or [`batch`](Client::batch) if the
//!   steps are known in advance.
//! - Store your own types in typed tables: [`Table`].
//! - Subscribe to changes: [`subscribe`](Client::subscribe), [`consumers`](Client::consumers),
//!   [`wait_for_change`](Client::wait_for_change).
//! - Maintain a read model: [`projection`](Client::projection).
//! - Copy keys to another system: [`sink`](Client::sink).
//! - Query by value: [`indexes`](Client::indexes), [`query`](Client::query), [`lookup`](Client::lookup).
//! - Run sagas: [`sagas`](Client::sagas).
//! - Let keys expire: [`leases`](Client::leases).
//! - Inspect nodes and shards: [`cluster`](Client::cluster).
//!
//! # Consistency
//!
//! Reads, writes and transactions are strictly serializable: a read sees every write that was acknowledged
//! before the read began. Only reads at a timestamp of your choice, reads with a staleness bound and index
//! queries may return older data. By default, queries include all acknowledged writes: see [`Freshness`].
//!
//! # Errors and retries
//!
//! The client retries failed requests until the call's deadline. Every write carries a unique id, so it takes
//! effect at most once, however often it is sent. The [`ErrorKind`] of a failed call tells you what to do:
//!
//! - [`Unavailable`](ErrorKind::Unavailable): nothing was done. Try again later.
//! - [`Conflict`](ErrorKind::Conflict): nothing was done. Every attempt until the deadline conflicted with
//!   another operation.
//! - [`Undetermined`](ErrorKind::Undetermined): the write may or may not have taken effect, and the client
//!   could not find out which. Read before you write again.
//! - [`TooOld`](ErrorKind::TooOld): the data at the requested timestamp has been garbage-collected.
//! - [`Invalid`](ErrorKind::Invalid): the request is invalid. Don't retry it.
//! - [`Denied`](ErrorKind::Denied): for example, the credentials are wrong, or the user lacks a permission.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod activity;
mod builder;
mod changes;
#[doc(hidden)]
#[allow(missing_docs)] // Only for kvorum's own programs.
pub mod checks;
mod cluster;
mod decode;
mod index;
mod kv;
mod lease;
mod listing;
mod projection;
mod saga;
pub mod sink;
mod table;
mod transact;
mod tuning;
mod workflows;

use std::fmt;
use std::time::Duration;

pub use activity::{Activity, HotKey, HotKeys, LockInfo, LockList, LockState, SizeEstimate};
pub use builder::ClientBuilder;
pub use changes::{
    ChangeEvent, ChangeStream, Consumer, ConsumerStatus, Delivery, KeyWait, NamedConsumers,
    Oversized, Since, SubscribeOptions, TransactionPart, TransactionParts,
};
pub use cluster::{ClusterInfo, NodeCondition, NodeInfo, ShardInfo};
pub use index::{
    Activation, DeadLetter, Filter, FilterField, HaltedRow, IndexPhase, IndexProgress, IndexQuery,
    IndexRecord, IndexSpec, IndexStatus, IndexVersion, Indexes, QueryItem, QueryPage, field,
};
pub use kv::batch::{Batch, BatchOutcome};
pub use kv::bounded::BoundedReads;
pub use kv::reads::{GetManyResult, ReadResult};
pub use kv::scan::{Row, Scan, ScanOptions};
pub use kv::snapshot::Snapshot;
pub use kv::writes::{AddResult, CasResult, DeleteResult, PutResult, Written};
pub use kvorum_changelog::{Cursor, CursorState};
pub use kvorum_load_balancer::{HedgeAfter, ReadPolicy};
pub use kvorum_types::json::{JsonNumber, JsonObject, JsonValue};
pub use kvorum_types::{
    BatchResult, BeforeImage, Change, Changes, Conflict, ConflictReason, DuplicateValue, Expect,
    Expiry, ReadAt, ReadInfo, ReadLevel, Record, ReplacedVersion, ReplicaRole, Timestamp,
};
pub use lease::{Lease, Leases};
pub use listing::Listing;
pub use projection::{
    Projection, ProjectionBuilder, ProjectionHandle, ProjectionStatus, clear_prefix,
};

pub use saga::countermeasures;
pub use saga::{
    SagaFilter, SagaHistoryEntry, SagaQueue, SagaSchedule, SagaScheduleStatus, SagaStart,
    SagaStarted, SagaStepView, SagaTask, SagaTaskView, SagaView, SagaWorker, Sagas, StepResolution,
    Task, WorkerStats,
};
pub use table::{
    PrefixedTable, Table, TableClient, TableScan, TableSnapshot, TableTxn, TypedRecord,
};
pub use transact::{CommitResult, Priority, TransactionBuilder, Txn, TxnScan, TxnSnapshot};
pub use workflows::WorkflowAction;

// Types from other crates that appear in the signatures of this crate.
pub use bytes::Bytes;
pub use kvorum_definitions::index::{
    Aggregate, Freshness, IndexKind, Language, MissingFieldPolicy, RowErrorPolicy, SortOrder,
};
pub use kvorum_definitions::saga::{OverlapPolicy, SagaStatus, TaskKind, TaskStatus};
pub use kvorum_protocol::trace::{TracePropagator, set_trace_propagator};
pub use kvorum_routing::Credentials;
pub use kvorum_tls::TlsFiles;
pub use kvorum_types::{Error, ErrorCause, ErrorKind, LeaseId, NodeId, Result};
pub use tokio_util::sync::CancellationToken;

use kvorum_routing::Connection;

/// The limits of indexes, leases and sagas. Those of keys and transactions are in [`kvorum_types::limits`].
pub mod limits {
    pub use kvorum_definitions::index::limits as index;
    pub use kvorum_definitions::saga::limits as saga;
    pub use kvorum_protocol::lease::limits as lease;
}

/// A client of one cluster.
///
/// Cloning is cheap. All clones share the connections, the shard map and the statistics about nodes. A client
/// needs a tokio runtime.
///
/// Every call has a deadline: by default, 10 seconds after it began. To change this, use
/// [`with_deadline`](Client::with_deadline) or [`ClientBuilder::deadline`].
#[derive(Clone)]
pub struct Client {
    connection: Connection,
}

impl Client {
    /// Connects to a cluster.
    ///
    /// Each endpoint is the gRPC address of a node, as `host:port`, or several of them separated by commas.
    /// One reachable node is enough: the client learns the other addresses from it. Retries until the default
    /// deadline of 10 seconds.
    ///
    /// # Errors
    /// - `Invalid` if an endpoint is malformed, or if all of them are HTTP ports instead of gRPC ports.
    /// - `Unavailable` if no node replies, or if the nodes don't belong to a cluster yet.
    pub async fn connect<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Result<Self> {
        Self::builder().endpoints(endpoints).connect().await
    }

    /// Connects to the cluster that is configured by environment variables, like the `kvorum` command.
    ///
    /// - `KVORUM_ENDPOINTS`: addresses of nodes as `host:port`, separated by commas. The default is
    ///   `127.0.0.1:7400`.
    /// - `KVORUM_DEADLINE`: the deadline of each call, such as `500ms`, `10s` or `2m`.
    /// - `KVORUM_CLUSTER_ID`: the expected cluster; see [`ClientBuilder::cluster_id`].
    /// - `KVORUM_ZONE`: the client's zone; see [`ClientBuilder::zone`].
    /// - `KVORUM_TLS_CA`, `KVORUM_TLS_CERT` and `KVORUM_TLS_KEY`: the files for TLS; see [`ClientBuilder::tls`].
    /// - `KVORUM_USER` and `KVORUM_PASSWORD`, or `KVORUM_TOKEN`: see [`ClientBuilder::credentials`].
    ///
    /// ```no_run
    /// # async fn example() -> kvorum::Result<()> {
    /// let client = kvorum::Client::from_env().await?;
    /// client.put("colour", "blue").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if a variable is malformed, and the errors of [`connect`](Self::connect).
    pub async fn from_env() -> Result<Self> {
        ClientBuilder::from_env()?.connect().await
    }

    /// Returns a builder for a client with custom options.
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Returns a client whose calls fail if they take longer than `deadline`. The maximum is five minutes.
    /// With a deadline of zero, every call fails before anything is sent.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self {
            connection: self.connection.with_deadline(deadline),
        }
    }

    /// Returns a client whose calls must all finish by `moment`. Calls that begin later fail before anything
    /// is sent.
    pub fn with_deadline_at(&self, moment: std::time::Instant) -> Self {
        Self {
            connection: self.connection.with_deadline_at(moment),
        }
    }

    /// Returns a client that uses `policy` to choose the replicas that serve its reads. The policy affects
    /// latency and load, never consistency.
    pub fn with_read_policy(&self, policy: ReadPolicy) -> Self {
        Self {
            connection: Connection {
                policy,
                ..self.connection.clone()
            },
        }
    }

    /// Returns a client whose subscriptions and reads of several keys include the keys of an unfinished restore. This
    /// is for kvorum's own crates, whose work on other keys must continue.
    #[doc(hidden)]
    pub fn including_offline(&self) -> Self {
        Self {
            connection: Connection {
                includes_offline: true,
                ..self.connection.clone()
            },
        }
    }

    /// Returns the protocol-level connection, for kvorum's own crates.
    #[doc(hidden)]
    pub fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("cluster", &self.connection.cluster_id())
            .field("deadline", &self.connection.deadline)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod fake;
#[cfg(test)]
mod replica_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod wrong_port_tests;
