//! A distributed, strictly serializable key-value store that also serves the APIs of etcd and Temporal.
//!
//! This crate is its Rust interface: keys, transactions, the changelog, query indexes and sagas. Programs that
//! use etcd's clients or Temporal's SDKs don't need it: they connect to `kvorum serve --etcd ADDRESS` or
//! `kvorum serve --temporal ADDRESS`.
//!
//! ```no_run
//! # #[cfg(feature = "client")]
//! # async fn example() -> kvorum::Result<()> {
//! let client = kvorum::Client::connect(["127.0.0.1:7400"]).await?;
//! client.put("user/1", "Ada").await?;
//! let visits = client
//!     .transact(async |txn| {
//!         txn.add("visits", 1)?;
//!         txn.get("visits").await
//!     })
//!     .await?;
//! println!("{:?}, committed at {}", visits.value, visits.commit_ts);
//! # Ok(())
//! # }
//! ```
//!
//! | To | Use | Cargo feature |
//! | --- | --- | --- |
//! | access a cluster | [`Client`] | `client`, which needs neither RocksDB nor openraft |
//! | test your program | [`testing::TestStore`], an in-memory store | `testing`, which needs no RocksDB |
//! | run the store inside your process | [`Embedded`] | `server` (the default) |
//!
//! The cargo features `etcd`, `temporal` and `console` add these parts to a node. They are enabled by default.
//!
//! The test store and the embedded store have the same client interface as a cluster. The `kvorum` command
//! starts nodes and accesses clusters from a shell.
//!
//! This crate re-exports what users need from the other crates of its workspace.

/// The ids, keys, values and limits that appear in the client's interface.
pub mod types {
    pub use kvorum_types::{
        BatchResult, BeforeImage, Change, Changes, ClusterId, Conflict, ConflictReason,
        DuplicateValue, Expect, Expiry, KeyRange, LeaseId, NodeId, ReadAt, ReadInfo, ReadLevel,
        Record, ReplacedVersion, ReplicaRole, ShardId, Timestamp, key_after, limits, prefix_end,
        value,
    };
}

/// Definitions of sagas. A saga is a list of steps, which workers execute. If a step fails, the steps that took effect are
/// compensated. Start with [`Saga::define`](crate::saga::Saga::define).
#[cfg(feature = "client")]
pub mod saga {
    pub use kvorum_definitions::saga::{
        ChildSaga, CompensationOrder, Definition, Failure, Parallel, RetryPolicy, Saga, SagaSpec,
        SagaStatus, StageSpec, Step, StepDefinition, StepKind, TaskDefinition, TaskKind, TaskSpec,
        Timeouts,
    };
}

pub use kvorum_types::{Error, ErrorCause, ErrorKind, Result, tuple};

#[cfg(feature = "client")]
pub use kvorum_client::{self as client, Client};
#[cfg(feature = "server")]
pub use kvorum_server::Embedded;
#[cfg(feature = "testing")]
pub use kvorum_server::testing;

// Compiles the Rust code in the documentation.
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../README.md")]
mod readme {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/tutorials/rust.md")]
mod rust_tutorial {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/transactions.md")]
mod transactions {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/changelog.md")]
mod changelog {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/search.md")]
#[doc = include_str!("../docs/guides/unique.md")]
mod search {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/indexes.md")]
mod indexes {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/sagas.md")]
mod sagas {}
#[cfg(all(doctest, feature = "testing", feature = "temporal"))]
#[doc = include_str!("../docs/guides/temporal.md")]
mod temporal {}
#[cfg(all(doctest, feature = "testing"))]
#[doc = include_str!("../docs/guides/tables.md")]
mod tables {}
