//! Validates a request, and passes it to the part of the node that executes it. Sessions, unary gRPC calls and internal
//! clients all use the [`Dispatcher`].
//!
//! | Request | Dispatched in | Executed by |
//! | --- | --- | --- |
//! | a write within one shard | this module | [`Replica::execute`] |
//! | a get or a scan | `reads` | [`ReplicaReader`] |
//! | a commit | `commits` | [`kvorum_transactions::commit`] |
//! | a page of changes | `changes` | [`Replica::changes`] |
//! | a request for a feature | this module | its [`Feature`](super::feature::Feature) |
//!
//! Nothing is forwarded from here. If this node can't serve a key, the client gets `Moved`, and tries another node.

mod changes;
mod commits;
mod reads;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::constrained_writes::ConstrainedWrites;
use super::consumers::Consumers;
use super::feature::{FeatureContext, FeatureEntry, Features};
use super::history::{self, HistoryStart};
use super::in_flight::InFlightGuard;
use super::{backup, locks, protections};
use crate::tuning::{MAX_REPLY_TIME, MAX_SEEN_AGE};
use kvorum_context::NodeContext;
use kvorum_disk_policy::writes::needs_of_command;
use kvorum_member::internal_rows;
use kvorum_protocol::convert::{self, ValidatedRequest};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::validate::RequestOptions;
use kvorum_reads::{ReadResponse, ReplicaReader};
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{Error, Moved, Operation, RequestId, Result, ShardDescriptor, limits};

/// Handles client requests with the replicas of this node.
pub struct Dispatcher {
    pub node: Arc<FeatureContext>,
    pub features: Features,
    pub history: Arc<HistoryStart>,
    constrained: ConstrainedWrites,
}

impl Dispatcher {
    pub fn new(node: Arc<FeatureContext>, features: &[FeatureEntry]) -> Self {
        let features = Features::new(features, &node);

        let mut write_checks = Vec::new();
        for feature in features.all() {
            if let Some(check) = feature.write_check() {
                write_checks.push((feature.keyspace(), check));
            }
        }
        node.member.transactions.write_checks.set(write_checks);

        Self {
            history: Arc::new(HistoryStart::new(node.member.context.clone())),
            constrained: ConstrainedWrites::new(node.rows.clone()),
            node,
            features,
        }
    }

    /// Handles a request, without checking permissions.
    pub fn call(&self, request: Box<Request>) -> BoxFuture<'_, Result<Reply>> {
        match self.validate_and_handle(request) {
            Ok(reply) => reply,
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// Returns the future that handles a request, if the request is valid.
    fn validate_and_handle(&self, request: Box<Request>) -> Result<BoxFuture<'_, Result<Reply>>> {
        let header = convert::header_of(&request)?;
        header.check_cluster(self.context().cluster)?;
        self.context().check_no_foreign_cluster()?;
        let deadline = Instant::now() + header.deadline;
        let request = convert::validate_request(*request)?;

        let Some(read_ts) = history::chosen_timestamp(&request) else {
            return Ok(self.handle(request, header, deadline));
        };

        // The client's timestamp may come from an earlier cluster.
        Ok(Box::pin(async move {
            self.history.check(read_ts, deadline).await?;
            self.handle(request, header, deadline).await
        }))
    }

    /// Returns a future that handles a request. The future is boxed. Otherwise, every
    /// request, even a get, would reserve and copy as much memory as the largest future needs (10 KB).
    fn handle(
        &self,
        request: ValidatedRequest,
        header: RequestOptions,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply>> {
        let RequestOptions {
            id,
            includes_offline,
            ..
        } = header;
        match request {
            ValidatedRequest::Write(operation) => {
                Box::pin(async move { self.write(&operation, id, deadline).await })
            }
            ValidatedRequest::Get { key, at } => Box::pin(self.get(key, at, deadline)),
            ValidatedRequest::GetMany { keys, at } => {
                Box::pin(self.get_many(keys, at, includes_offline, deadline))
            }
            ValidatedRequest::Lock { owner, request } => {
                Box::pin(self.lock(owner, request, deadline))
            }
            ValidatedRequest::ScanPage(scan) => Box::pin(self.scan_page(scan, deadline)),
            ValidatedRequest::Commit {
                id,
                part,
                operations,
            } => {
                let commit = TxnCommit { id, part };
                if operations.is_empty() {
                    Box::pin(self.commit(commit, TxnCommit::normalise, deadline))
                } else {
                    Box::pin(self.commit_with_features(commit, operations, deadline))
                }
            }
            ValidatedRequest::ChangesPage(query) => {
                Box::pin(self.changes_page(query, includes_offline, deadline))
            }
            ValidatedRequest::Consumer(what) => Box::pin(self.consumer(what, deadline)),
            ValidatedRequest::Feature(request) => Box::pin(self.feature(request, id, deadline)),
            ValidatedRequest::Backup(what) => Box::pin(self.backup(what, id, deadline)),
            ValidatedRequest::Timestamp => Box::pin(self.timestamp()),
            ValidatedRequest::Empty => Box::pin(async { Ok(Reply::Empty(v1::EmptyReply {})) }),
        }
    }

    /// Executes a put, a delete, a compare-and-swap, an addition or a batch. All its keys must be in one shard.
    async fn write(
        &self,
        operation: &Operation,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Reply> {
        // Give up shortly before the client does. It then gets an error that says whether anything was written.
        let time_left = deadline.saturating_duration_since(Instant::now());
        let reply_time = MAX_REPLY_TIME.min(time_left / 8);
        let deadline = deadline - reply_time;

        let replica = self.replica_for(&operation.keys())?;

        // A batch without writes is a read, and needs no log entry.
        if let Operation::Batch {
            conditions,
            then,
            otherwise,
        } = operation
            && operation.is_read_only()
        {
            let _guard = self.node.in_flight.begin_read()?;
            let reader = self.reader(&replica, deadline);
            let outcome = Box::pin(reader.batch(conditions, then, otherwise)).await?;
            return convert::write_reply(operation, outcome);
        }

        let disk = &self.node.member.disk;
        disk.admit(self.context(), || needs_of_command(operation))
            .await?;

        // The shard recognises a repeated command by its id.
        let id = match id {
            Some(id) => id,
            None => RequestId {
                seen_ts: self.context().timestamps.recent(MAX_SEEN_AGE).await?,
                unique: kvorum_platform::random(),
            },
        };

        let outcome = if ConstrainedWrites::applies(&replica, operation) {
            Box::pin(self.constrained.execute(&replica, id, operation, deadline)).await?
        } else {
            replica.execute(id, operation, deadline).await?
        };
        convert::write_reply(operation, outcome)
    }

    /// Acquires, renews or releases the locks of a locking read.
    async fn lock(
        &self,
        owner: u128,
        request: Box<v1::LockRequest>,
        deadline: Instant,
    ) -> Result<Reply> {
        // Only waiters are limited. They must not keep a holder from releasing its lock.
        let may_wait = request.action() == v1::lock_request::Action::Acquire;
        let _guard = if may_wait {
            Some(self.node.in_flight.begin_wait()?)
        } else {
            None
        };

        let first_key = request.keys.first().ok_or_else(no_keys)?;
        let replica = self.containing(first_key)?;
        let reply = locks::handle(self.reader(&replica, deadline), owner, *request).await?;
        Ok(Reply::Lock(reply))
    }

    /// Passes a request to the feature that handles it.
    async fn feature(
        &self,
        request: Box<Request>,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Reply> {
        let name = kvorum_protocol::feature::of_request(&request).unwrap_or_default();
        let feature = self.features.get(name)?;

        // A feature validates its own kinds of requests. A generic call is validated and routed here.
        let Request::Feature(v1::FeatureRequest { key, body, .. }) = *request else {
            return feature.handle(*request, id, deadline).await;
        };
        if key.len() > limits::MAX_KEY_BYTES || !feature.keyspace().contains(&key) {
            return Err(Error::invalid(format!(
                "the key {} is too long, or outside the keyspace of the feature {}. Nothing was done",
                convert::printable(&key),
                feature.name()
            )));
        }
        let _guard = self.node.in_flight.begin_wait()?;
        self.node.rows.check_leads(&key)?;
        feature.call(key, body, deadline).await.map(Reply::Feature)
    }

    /// Handles a request of a backup or a restore.
    async fn backup(
        &self,
        what: v1::backup_request::What,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Reply> {
        use v1::backup_request::What;

        let rows = &self.node.rows;
        match what {
            What::Read(read) => {
                let _guard = self.node.in_flight.begin_read()?;
                backup::read(rows, read, self.node.security.uses_tls(), deadline)
                    .await
                    .map(Reply::Backup)
            }
            What::Changes(changes) => {
                let _guard = self.node.in_flight.begin_read()?;
                backup::changes(rows, changes, deadline)
                    .await
                    .map(Reply::Backup)
            }
            What::SetAccess(access) => backup::set_access(rows, access, deadline)
                .await
                .map(Reply::Backup),
            What::Divide(range) => {
                let _guard = self.node.in_flight.begin_read()?;
                backup::divide(rows, range).await.map(Reply::Backup)
            }
            What::Protection(request) => {
                let reply = protections::handle(rows, request, deadline).await?;
                Ok(Reply::Backup(reply))
            }
            What::Mark(mark) => backup::mark(rows, mark, deadline).await.map(Reply::Backup),
            What::CompletedTs(ts) => backup::record_completion(rows, ts, deadline).await,
            What::Write(write) => self.restore(id, write, deadline).await,
            What::AdvancePastTs(ts) => history::advance(self.context(), ts, deadline).await,
            What::DiscardHistoryAt(key) => history::discard(rows, key, id, deadline).await,
        }
    }

    async fn timestamp(&self) -> Result<Reply> {
        let _timer = WaitTimer::start(WaitCause::Timestamp);
        let ts = self.context().timestamps.take(1).await?;
        Ok(Reply::Timestamp(v1::TimestampReply { ts: ts.0 }))
    }

    /// Handles a request about named consumers. This node must lead the system shard.
    async fn consumer(&self, what: v1::consumer_request::What, deadline: Instant) -> Result<Reply> {
        if let v1::consumer_request::What::Drop(name) = &what {
            protections::release_sink(&self.node.rows, name, deadline).await?;
        }
        let system = self.node.rows.system()?;
        let records = self.node.rows.records(&system, deadline);
        let consumers = Consumers {
            cluster: self.context().cluster,
            records,
        };
        consumers.handle(what).await.map(Reply::Consumer)
    }

    /// Returns information about how a read was served, including the load of this node and the slow nodes
    /// that clients should avoid.
    fn read_info<T>(&self, response: &ReadResponse<T>, guard: &InFlightGuard<'_>) -> v1::ReadInfo {
        let info = response.read_info(self.context().record.id, guard.load());
        v1::ReadInfo {
            slow_nodes: self.node.member.health.slow_nodes().to_vec(),
            ..convert::read_info_to_proto(info)
        }
    }

    fn context(&self) -> &NodeContext {
        &self.node.member.context
    }

    fn reader<'a>(&'a self, replica: &'a Arc<Replica>, deadline: Instant) -> ReplicaReader<'a> {
        self.node.rows.reads(replica, deadline)
    }

    /// Returns this node's replica of a key's shard, or `Moved`.
    fn containing(&self, key: &Bytes) -> Result<Arc<Replica>> {
        let replica = self.context().replicas().containing(key);
        replica.ok_or_else(|| not_here(key))
    }

    /// Returns the replica of the shard that contains `keys`, or an error if they are in different shards.
    fn replica_for(&self, keys: &[&Bytes]) -> Result<Arc<Replica>> {
        let first_key = keys.first().ok_or_else(no_keys)?;
        let replica = self.containing(first_key)?;
        check_one_shard(&replica.group().state().descriptor, keys)?;
        Ok(replica)
    }
}

fn no_keys() -> Error {
    Error::invalid("the request has no keys: give at least one")
}

/// Checks that the shard that was found for the first key contains all keys.
fn check_one_shard(shard: &ShardDescriptor, keys: &[&Bytes]) -> Result<()> {
    let Some(other) = keys.iter().find(|key| !shard.range.contains(key)) else {
        return Ok(());
    };
    if *other == keys[0] {
        // The shard was split or frozen after it was found.
        return Err(not_here(other));
    }
    let error = Error::invalid(format!(
        "keys {} and {} are in different shards, but all keys of this request must be in one shard: \
         use a transaction instead",
        convert::printable_internal(keys[0]),
        convert::printable_internal(other)
    ));
    // The client's map may be outdated, so return the current range of the shard with the error.
    Err(Error {
        moved: Some(Box::new(Moved {
            shard: Some(shard.clone()),
            leader: None,
        })),
        ..error
    })
}

/// Removes the keyspace byte from the bound of a range.
fn user_bound(internal: &Bytes) -> Bytes {
    internal.slice(internal.len().min(1)..)
}

fn not_here(key: &Bytes) -> Error {
    internal_rows::not_here(&format!(
        "the shard that contains {}",
        convert::printable_internal(key)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{Epoch, ErrorKind, KeyRange, ShardId};

    #[test]
    fn a_write_is_redirected_if_its_shard_has_just_lost_the_key() {
        let error = |end: &'static str, keys: &[&Bytes]| {
            let range = KeyRange::new("a", Some(end.into()));
            let shard = ShardDescriptor {
                id: ShardId(1),
                range,
                epoch: Epoch(2),
                replicas: Vec::new(),
            };
            check_one_shard(&shard, keys).err().map(|error| error.kind)
        };
        let left = Bytes::from("b");
        let right = Bytes::from("x");
        assert_eq!(error("m", &[&left]), None);
        assert_eq!(error("m", &[&left, &right]), Some(ErrorKind::Invalid));
        assert_eq!(
            error("m", &[&right]),
            Some(ErrorKind::Moved),
            "after a split"
        );
        assert_eq!(
            error("a", &[&left]),
            Some(ErrorKind::Moved),
            "after a freeze"
        );
    }
}
