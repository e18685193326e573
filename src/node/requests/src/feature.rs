//! The interface between a node and its features. docs/architecture/recipes.md shows how to add one.
//!
//! ```text
//! the node joins its cluster   new -> add_peer_calls -> run
//! a request for the feature    authorize -> call or handle -> filter_reply
//! a user's commit              authorize_commit -> add_to_commit -> before_commit
//! rows from a backup           before_restore
//! a put of a constrained key   write_check
//! ```

use std::any::Any;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::in_flight::InFlightRequests;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_context::internal_client::InternalClient;
use kvorum_context::security::NodeSecurity;
use kvorum_gateway::GrpcMethod;
use kvorum_member::Member;
use kvorum_member::internal_rows::InternalRows;
use kvorum_memory::MemoryLimit;
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::convert::printable;
use kvorum_protocol::feature::FeatureOperations;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_replica::peer_call::CallHandlers;
use kvorum_transactions::WriteCheck;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::bugs::Bug;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, RequestId, Result};

/// A part of a node that is built on transactions and the changelog. Only `new` and `name` are required.
pub trait Feature: Send + Sync + 'static {
    /// Creates the feature, before the node's replicas are open.
    fn new(node: Arc<FeatureContext>) -> Self
    where
        Self: Sized;

    /// The name in requests, grants and keys. Must not contain `/`.
    fn name(&self) -> &'static str;

    /// Returns the feature's own gRPC methods; see [`kvorum_gateway::GrpcService`].
    fn methods() -> Vec<GrpcMethod>
    where
        Self: Sized,
    {
        Vec::new()
    }

    /// Returns the feature's [injected bugs](kvorum_types::bugs).
    fn injected_bugs() -> &'static [Bug]
    where
        Self: Sized,
    {
        &[]
    }

    /// The internal keys of the feature's rows. The default range is in the system shard, and is part of backups.
    fn keyspace(&self) -> KeyRange {
        KeyRange::prefix(keyspace::feature_key(self.name(), b""))
    }

    /// Adds the handlers for calls that only other nodes can make.
    fn add_peer_calls(&self, _handlers: &mut CallHandlers) {}

    /// Runs the feature's background work, such as its [tasks for led shards](kvorum_context::leader_tasks). Must return when
    /// `stopping` is cancelled.
    fn run(&self, _stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Checks the permissions for a request that is not validated yet, and may restrict it to the user's own objects.
    /// Not called for nodes and administrators of the cluster. By default, requires the grant `write feature NAME`.
    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        _request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { check.named(AccessLevel::Write, GrantScope::Feature, self.name()) })
    }

    /// Returns the action and its target if a request belongs in the audit log.
    fn administrative_action(&self, _request: &Request) -> Option<(&'static str, String)> {
        None
    }

    /// Answers `Connection::call_feature`. `key` is in the feature's keyspace, and this node leads its shard.
    fn call(&self, _key: Bytes, _body: Bytes, _deadline: Instant) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move { Err(unknown_request(self.name())) })
    }

    /// Validates and answers a request that has [its own message](kvorum_protocol::feature) in the protocol.
    fn handle(
        &self,
        _request: Request,
        _id: Option<RequestId>,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move { Err(unknown_request(self.name())) })
    }

    /// Removes the parts of a reply that the user may not read.
    fn filter_reply(&self, _check: RequestAuthorizer<'_>, _reply: &mut Reply) {}

    /// Checks the permissions for the feature's operations in a commit. Also called if the commit has a put with a lease.
    fn authorize_commit<'a>(
        &'a self,
        _check: RequestAuthorizer<'a>,
        _commit: &'a v1::CommitRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Takes the feature's operations out of a commit, and adds the corresponding reads and writes.
    fn add_to_commit<'a>(
        &'a self,
        _builder: &'a mut CommitBuilder,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Ok(()) })
    }

    /// Extends a valid commit that has [writes for this feature](kvorum_protocol::feature::of_write).
    fn before_commit(
        &self,
        commit: TxnCommit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move { Ok(commit) })
    }

    /// Returns the check for the ranges that the feature constrains with [`InternalRows::set_constraint`].
    fn write_check(&self) -> Option<Weak<dyn WriteCheck>> {
        None
    }

    /// Sees, and may extend, each commit with rows from a backup. This node leads the shard of its first row.
    fn before_restore(
        &self,
        commit: TxnCommit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move { Ok(commit) })
    }
}

/// Returns the error for a kind of request that a feature doesn't have.
pub fn unknown_request(feature: &str) -> Error {
    Error::invalid(format!(
        "the feature {feature} has no such request. Nothing was done"
    ))
}

/// A commit whose operations on features are being translated into reads and writes.
pub struct CommitBuilder {
    pub commit: TxnCommit,
    /// The operations that no feature has taken yet.
    pub operations: FeatureOperations,
    /// Whether the added rows may exceed the limits for the transactions of users.
    pub has_internal_limits: bool,
}

/// The parts of a node that its features use.
pub struct FeatureContext {
    pub member: Arc<Member>,
    pub rows: InternalRows,
    /// Has all permissions.
    pub client: Arc<InternalClient>,
    pub in_flight: InFlightRequests,
    pub memory: Arc<MemoryLimit>,
    pub security: NodeSecurity,
    pub config: NodeConfig,
    pub shared: SharedValues,
}

impl FeatureContext {
    /// Returns the node's internal client with a deadline.
    pub async fn client_until(&self, deadline: Instant) -> Result<Client> {
        let client = self.client.get().await?;
        Ok(client.with_deadline_at(deadline.into_std()))
    }
}

/// Values that several features share, such as a budget for their caches. There is one value of each type.
#[derive(Default)]
pub struct SharedValues(Mutex<Vec<Box<dyn Any + Send>>>);

impl SharedValues {
    pub fn get<T: Any + Clone>(&self) -> Option<T> {
        let values = self.0.lock();
        values
            .iter()
            .find_map(|value| value.downcast_ref())
            .cloned()
    }

    pub fn get_or_create<T: Any + Clone + Send>(&self, create: impl FnOnce() -> T) -> T {
        let mut values = self.0.lock();
        if let Some(existing) = values.iter().find_map(|value| value.downcast_ref::<T>()) {
            return existing.clone();
        }

        let value = create();
        values.push(Box::new(value.clone()));
        value
    }
}

/// A [`Feature`] in a registration.
#[derive(Clone, Copy)]
pub struct FeatureEntry {
    create: fn(Arc<FeatureContext>) -> Arc<dyn Feature>,
    pub methods: fn() -> Vec<GrpcMethod>,
    pub injected_bugs: fn() -> &'static [Bug],
}

impl FeatureEntry {
    pub const fn of<F: Feature>() -> Self {
        Self {
            create: |node| Arc::new(F::new(node)),
            methods: F::methods,
            injected_bugs: F::injected_bugs,
        }
    }
}

/// The features of a running node.
pub struct Features(Vec<Arc<dyn Feature>>);

impl Features {
    pub fn new(entries: &[FeatureEntry], node: &Arc<FeatureContext>) -> Self {
        let mut features = Self(Vec::new());
        for entry in entries {
            let feature = (entry.create)(node.clone());
            assert!(
                features.get(feature.name()).is_err(),
                "two features have the name {}",
                feature.name()
            );
            features.0.push(feature);
        }
        features
    }

    pub fn all(&self) -> &[Arc<dyn Feature>] {
        &self.0
    }

    /// Returns a feature, or `Invalid` if this node was built without it.
    pub fn get(&self, name: &str) -> Result<&dyn Feature> {
        match self.0.iter().find(|feature| feature.name() == name) {
            Some(feature) => Ok(feature.as_ref()),
            None => Err(missing(&format!(
                "the feature {}",
                printable(name.as_bytes())
            ))),
        }
    }

    /// Returns the feature that handles a request, if this node has one.
    pub fn of_request(&self, request: &Request) -> Option<&dyn Feature> {
        let name = kvorum_protocol::feature::of_request(request)?;
        self.get(name).ok()
    }
}

pub(super) fn missing(what: &str) -> Error {
    Error::invalid(format!(
        "this node was built without {what}. Nothing was done: use a build that includes it"
    ))
}
