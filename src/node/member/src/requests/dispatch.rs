//! Validates a request, and passes it to the part of the node that executes it. Sessions, unary gRPC calls and internal
//! clients all use the [`Dispatcher`].
//!
//! | Request | Executed by |
//! | --- | --- |
//! | a write within one shard | [`Replica::execute`] |
//! | a get or a scan | [`ReplicaReader`] |
//! | a commit | [`txn_driver::commit`] |
//! | a page of changes | [`Replica::changes`] |
//! | a request for an index, a saga or a lease | its [`Feature`](super::feature::Feature) |
//!
//! Nothing is forwarded from here. If this node can't serve a key, the client gets `Moved`, and tries another node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::constrained_writes::ConstrainedWrites;
use super::consumers::Consumers;
use super::feature::{CommitBuilder, FeatureContext, FeatureEntry, Features, missing};
use super::history::{self, HistoryStart};
use super::in_flight::InFlightGuard;
use super::{backup, locks, protections};
use crate::internal_rows::{self, first_part, rest};
use crate::node_context::NodeContext;
use crate::reads::{ReadResponse, ReplicaReader, several_shards};
use crate::txn_driver;
use kvorum_health::disk_space::needs_of_command;
use kvorum_protocol::convert::{self, ChangesQuery, ScanQuery, ValidatedRequest};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_replica::changes::WaitContent;
use kvorum_replica::replica::{Replica, read_timestamp};
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_shard::{ChangesPage, PageRequest, ScanPage, check_in_history};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{
    Direction, Error, KeyRange, Moved, Operation, ReadAt, RequestId, Result, ShardDescriptor,
    Timestamp, limits,
};

/// The maximum age of the timestamp in a request ID that this node creates. The node creates a request ID for
/// each write that a client sends without one (rule R8 in docs/architecture/rules.md).
const MAX_SEEN_AGE: Duration = Duration::from_secs(2);
/// A write stops waiting up to this long before its deadline, so that its reply still reaches the client.
const MAX_REPLY_TIME: Duration = Duration::from_millis(250);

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
        let checks = features
            .all()
            .iter()
            .filter_map(|feature| Some((feature.keyspace(), feature.write_check()?)));
        node.rows.router.set_write_checks(checks.collect());
        Self {
            history: Arc::new(HistoryStart::new(node.member.context.clone())),
            constrained: ConstrainedWrites::new(node.rows.clone()),
            node,
            features,
        }
    }

    /// Handles a request, without checking permissions.
    pub fn call(&self, request: Box<Request>) -> BoxFuture<'_, Result<Reply>> {
        match self.validate(request) {
            Ok(handling) => handling,
            Err(error) => Box::pin(std::future::ready(Err(error))),
        }
    }

    /// Returns the future that handles a request, if the request is valid.
    fn validate(&self, request: Box<Request>) -> Result<BoxFuture<'_, Result<Reply>>> {
        let header = convert::header_of(&request)?;
        header.check_cluster(self.context().cluster)?;
        self.context().check_no_foreign_cluster()?;
        let deadline = Instant::now() + header.deadline;
        let request = convert::validate_request(*request)?;

        let Some(at) = history::chosen_timestamp(&request) else {
            return Ok(self.handle(request, header.id, deadline));
        };

        // The client's timestamp may come from an earlier cluster.
        Ok(Box::pin(async move {
            self.history.check(at, deadline).await?;
            self.handle(request, header.id, deadline).await
        }))
    }

    /// Returns a future that handles a request. The future is boxed. Otherwise, every
    /// request, even a get, would reserve and copy as much memory as the largest future needs (10 KB).
    fn handle(
        &self,
        request: ValidatedRequest,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply>> {
        use v1::backup_request::What;
        match request {
            ValidatedRequest::Write(operation) => {
                Box::pin(async move { self.write(&operation, id, deadline).await })
            }
            ValidatedRequest::Get { key, at } => Box::pin(self.get(key, at, deadline)),
            ValidatedRequest::GetMany { keys, at } => Box::pin(self.get_many(keys, at, deadline)),
            ValidatedRequest::Lock { owner, request } => {
                Box::pin(self.lock(owner, request, deadline))
            }
            ValidatedRequest::ScanPage(scan) => Box::pin(self.scan_page(scan, deadline)),
            ValidatedRequest::Commit {
                id,
                part,
                sagas: operations,
            } => {
                let commit = TxnCommit { id, part };
                if operations.is_empty() {
                    return Box::pin(self.commit(commit, TxnCommit::normalise, deadline));
                }
                let builder = CommitBuilder {
                    commit,
                    operations,
                    has_internal_limits: false,
                };
                Box::pin(self.commit_with_features(builder, deadline))
            }
            ValidatedRequest::ChangesPage(query) => Box::pin(self.changes_page(query, deadline)),
            ValidatedRequest::Consumer(what) => Box::pin(self.consumer(what, deadline)),
            ValidatedRequest::Feature(request) => Box::pin(self.feature(request, id, deadline)),
            ValidatedRequest::Backup(What::Read(read)) => Box::pin(async move {
                let _guard = self.node.in_flight.begin_read()?;
                backup::read(&self.node.rows, read, deadline)
                    .await
                    .map(Reply::Backup)
            }),
            ValidatedRequest::Backup(What::Divide(range)) => Box::pin(async move {
                let _guard = self.node.in_flight.begin_read()?;
                backup::divide(&self.node.rows, range)
                    .await
                    .map(Reply::Backup)
            }),
            ValidatedRequest::Backup(What::Protection(request)) => Box::pin(async move {
                protections::handle(&self.node.rows, request, deadline)
                    .await
                    .map(Reply::Backup)
            }),
            ValidatedRequest::Backup(What::Mark(mark)) => Box::pin(async move {
                backup::mark(&self.node.rows, mark, deadline)
                    .await
                    .map(Reply::Backup)
            }),
            ValidatedRequest::Backup(What::CompletedTs(ts)) => {
                Box::pin(backup::record_completion(&self.node.rows, ts, deadline))
            }
            ValidatedRequest::Backup(What::Write(write)) => {
                Box::pin(self.restore(id, write, deadline))
            }
            ValidatedRequest::Backup(What::AdvancePastTs(ts)) => {
                Box::pin(history::advance(self.context(), ts, deadline))
            }
            ValidatedRequest::Backup(What::DiscardHistoryAt(key)) => {
                Box::pin(history::discard(&self.node.rows, key, id, deadline))
            }
            ValidatedRequest::Timestamp => Box::pin(async {
                let _timer = WaitTimer::start(WaitCause::Timestamp);
                let ts = self.context().timestamps.take(1).await?;
                Ok(Reply::Timestamp(v1::TimestampReply { ts: ts.0 }))
            }),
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
        // Stop early, so that the client learns if nothing was done. After its own timeout, it couldn't know.
        let time_left = deadline.saturating_duration_since(Instant::now());
        let deadline = deadline - MAX_REPLY_TIME.min(time_left / 8);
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
                unique: rand::random(),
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

        let replica = self.containing(request.keys.first().ok_or_else(no_keys)?)?;
        let reply = locks::handle(self.reader(&replica, deadline), owner, *request).await?;
        Ok(Reply::Lock(reply))
    }

    /// Commits a transaction. This node must lead the shard of the smallest key that the transaction writes.
    async fn commit(
        &self,
        commit: TxnCommit,
        normalise: fn(TxnCommit) -> Result<TxnCommit>,
        deadline: Instant,
    ) -> Result<Reply> {
        if commit.id.seen_ts == Timestamp::ZERO {
            return Err(Error::invalid(
                "start_ts is 0: get a timestamp from the store, read at it, and use it to commit",
            ));
        }
        let mut commit = normalise(commit)?;
        self.check_coordinates(&commit).await?;

        // Some writes need rows of a feature too, such as a put with a lease.
        let mut writes = commit.part.writes.iter();
        if let Some(name) = writes.find_map(kvorum_protocol::feature::of_write) {
            let feature = self.features.get(name)?;
            commit = feature.before_commit(commit, deadline).await?;
        }

        self.coordinate(commit, deadline).await
    }

    /// Writes rows from a backup.
    async fn restore(
        &self,
        id: Option<RequestId>,
        write: v1::RestoreWrite,
        deadline: Instant,
    ) -> Result<Reply> {
        let id = id.ok_or_else(|| {
            Error::invalid("the request has no id: set `request_id` in its header")
        })?;
        let mut commit = backup::transaction(&self.node.rows, id, write, deadline).await?;
        self.check_coordinates(&commit).await?;
        for feature in self.features.all() {
            commit = feature.before_restore(commit, deadline).await?;
        }
        self.coordinate(commit, deadline).await
    }

    /// Checks that this node is the right coordinator, and that the transaction's start timestamp is valid.
    /// A shard would reject a future timestamp too, but by then, other shards may have locked keys.
    async fn check_coordinates(&self, commit: &TxnCommit) -> Result<()> {
        if let Some(key) = commit.first_written() {
            let replica = self.containing(key)?;
            replica.check_leads()?;
            if commit.part.has_reads() {
                check_in_history(commit.id.seen_ts, replica.group().state().history_start)?;
            }
        }
        read_timestamp(&self.context().timestamps, commit.id.seen_ts).await?;
        Ok(())
    }

    async fn coordinate(&self, commit: TxnCommit, deadline: Instant) -> Result<Reply> {
        let commit_ts = txn_driver::commit(&self.node.rows.router, commit, deadline).await?;
        Ok(Reply::Commit(v1::CommitReply {
            commit_ts: commit_ts.0,
        }))
    }

    /// Commits a transaction with operations for features, which first translate them into reads and writes.
    async fn commit_with_features(
        &self,
        mut builder: CommitBuilder,
        deadline: Instant,
    ) -> Result<Reply> {
        // Check that the transaction's start timestamp is not in the future.
        read_timestamp(&self.context().timestamps, builder.commit.id.seen_ts).await?;

        for feature in self.features.all() {
            feature.add_to_commit(&mut builder, deadline).await?;
        }
        if !builder.operations.is_empty() {
            return Err(missing("a feature that the transaction uses"));
        }

        let normalise = if builder.has_internal_limits {
            TxnCommit::normalise_internal
        } else {
            TxnCommit::normalise
        };
        self.commit(builder.commit, normalise, deadline).await
    }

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

    async fn get(&self, key: Bytes, at: ReadAt, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(&key)?;
        let guard = self.node.in_flight.begin_read()?;
        let response = self.reader(&replica, deadline).get(&key, at).await?;

        let read_info = self.read_info(&response, &guard);
        Ok(Reply::Get(convert::get_reply(response.value, read_info)))
    }

    async fn get_many(&self, keys: Vec<Bytes>, at: ReadAt, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(keys.first().ok_or_else(no_keys)?)?;
        let descriptor = replica.group().state().descriptor.clone();
        if let Some(other) = keys.iter().find(|key| !descriptor.range.contains(key)) {
            if at == ReadAt::Latest {
                return Box::pin(self.get_latest_in_shards(&keys, deadline)).await;
            }
            // All keys of this request must be in one shard. The client's cluster map is probably outdated.
            let key = convert::printable_internal(other);
            let message = format!("shard {} does not contain {key}", descriptor.id);
            let moved = Moved {
                shard: Some(descriptor),
                leader: None,
            };
            return Err(Error::moved(message, moved));
        }

        let guard = self.node.in_flight.begin_read()?;
        let response = self.reader(&replica, deadline).get_many(&keys, at).await?;

        let read_info = self.read_info(&response, &guard);
        Ok(Reply::GetMany(convert::get_many_reply(
            response.value,
            response.at,
            vec![read_info],
        )))
    }

    async fn get_latest_in_shards(&self, keys: &[Bytes], deadline: Instant) -> Result<Reply> {
        let guard = self.node.in_flight.begin_read()?;
        let shards = several_shards::divide(self.context().replicas(), keys);
        let router = &self.node.rows.router;
        let responses = several_shards::get_latest(&shards, router, deadline).await?;

        // All shards were read at the same timestamp.
        let at = responses.first().ok_or_else(|| not_here(&keys[0]))?.at;
        let read_info = responses
            .iter()
            .map(|response| self.read_info(response, &guard))
            .collect();
        let records = responses
            .into_iter()
            .flat_map(|response| response.value)
            .collect();
        Ok(Reply::GetMany(convert::get_many_reply(
            records, at, read_info,
        )))
    }

    /// Reads or counts the first page of a scan. A page never crosses the end of a shard.
    async fn scan_page(&self, scan: ScanQuery, deadline: Instant) -> Result<Reply> {
        let mut reply = v1::ScanPageReply::default();
        if scan.range.is_empty() {
            if let ReadAt::Snapshot(at) = scan.at {
                reply.at_ts = at.0;
            }
            return Ok(Reply::ScanPage(reply));
        }

        // Find the shard in which the scan begins, and its part of the range.
        let replicas = self.context().replicas();
        let replica = match scan.direction {
            Direction::Forward => replicas.containing(&scan.range.start),
            Direction::Reverse => replicas.containing_below(scan.range.end.as_ref()),
        };
        let replica = replica.ok_or_else(|| not_here(&scan.range.start))?;
        let shard_range = replica.group().state().descriptor.range.clone();
        let part = first_part(&shard_range, &scan.range, scan.direction)
            .ok_or_else(|| not_here(&scan.range.start))?;

        let guard = self.node.in_flight.begin_read()?;
        let reader = self.reader(&replica, deadline);
        let next_in_shard = if scan.count_only {
            let response = reader.count(&part, scan.at).await?;
            reply.at_ts = response.at.0;
            reply.read_info = Some(self.read_info(&response, &guard));
            reply.count = response.value.keys;
            response.value.next
        } else {
            let request = page_request(&scan, part.clone());
            let response = match scan.lock_owner {
                Some(owner) => Box::pin(locks::scan(&reader, owner, request, scan.at)).await?,
                None => reader.page(request, scan.at).await?,
            };
            reply.at_ts = response.at.0;
            reply.read_info = Some(self.read_info(&response, &guard));
            reply.limited = has_reached_limit(&scan, &response.value);
            let rows = response.value.rows.into_iter();
            reply.rows = rows
                .map(|(key, record)| convert::row_to_proto(key, record))
                .collect::<Result<_>>()?;
            response.value.next
        };

        // The scan continues in this shard, in the next one, or not at all.
        let next = next_in_shard.or_else(|| rest(&part, &scan.range, scan.direction));
        reply.next = next.as_ref().map(user_bound);
        Ok(Reply::ScanPage(reply))
    }

    /// Counts changes, waits for new changes, or returns a page of changes, depending on `query`. Considers
    /// only the shard that contains the start of the queried range.
    async fn changes_page(&self, query: ChangesQuery, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(&query.range.start)?;
        let descriptor = replica.group().state().descriptor.clone();
        let range = descriptor
            .range
            .intersect(&query.range)
            .ok_or_else(|| not_here(&query.range.start))?;
        let mut reply = v1::ChangesPageReply {
            range: Some(convert::range_to_proto(convert::user_range_of(&range))),
            epoch: descriptor.epoch.0,
            through_ts: query.after.0,
            ..v1::ChangesPageReply::default()
        };

        if query.count_only {
            let _guard = self.node.in_flight.begin_read()?;
            reply.behind = replica.count_changes(query.after).await?;
            return Ok(Reply::ChangesPage(Box::new(reply)));
        }

        // Without an end, the request waits for new changes.
        let Some(up_to) = query.up_to else {
            let _guard = self.node.in_flight.begin_wait()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let timeout = Duration::from_millis(query.wait_ms).min(remaining);
            let content = if query.new_changes {
                WaitContent::Changes {
                    before_images: query.before_images,
                }
            } else {
                WaitContent::Timestamp
            };
            let waited = replica
                .wait_for_changes(&range, query.after, content, timeout)
                .await?;
            reply.through_ts = waited.page.through.0;
            reply.available_ts = waited.available.unwrap_or_default().0;
            reply.transactions = transactions_to_proto(waited.page)?;
            return Ok(Reply::ChangesPage(Box::new(reply)));
        };

        // With an end, the request reads one page of the changes up to it.
        let guard = self.node.in_flight.begin_read()?;
        let (page, source) = replica
            .changes(&range, query.after, up_to, query.before_images, deadline)
            .await?;
        reply.through_ts = page.through.0;
        // The page may cover only the first part of the range.
        if let Some(rest) = &page.rest
            && let Some(covered) = &mut reply.range
        {
            covered.end = Some(user_bound(rest));
        }
        reply.transactions = transactions_to_proto(page)?;
        let response = ReadResponse::from_snapshot((), up_to, source);
        reply.read_info = Some(self.read_info(&response, &guard));
        Ok(Reply::ChangesPage(Box::new(reply)))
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
        let replica = self.containing(keys.first().ok_or_else(no_keys)?)?;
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

/// Returns the request for the first page of `range`, within the limits of the scan and of any page.
fn page_request(scan: &ScanQuery, range: KeyRange) -> PageRequest {
    let at_most = |limit: Option<u64>, max: usize| match limit {
        Some(limit) if limit < max as u64 => limit as usize,
        _ => max,
    };
    PageRequest {
        range,
        direction: scan.direction,
        keys_only: scan.keys_only,
        with_expired: scan.with_expired,
        is_bulk: false,
        at: Timestamp::ZERO,
        max_rows: at_most(scan.limit_rows, limits::MAX_PAGE_ROWS),
        max_bytes: at_most(scan.limit_bytes, limits::MAX_PAGE_BYTES),
    }
}

/// Whether a page has ended because of a limit that the client has set.
fn has_reached_limit(scan: &ScanQuery, page: &ScanPage) -> bool {
    if scan
        .limit_rows
        .is_some_and(|limit| page.rows.len() as u64 >= limit)
    {
        return true;
    }
    let Some(limit_bytes) = scan.limit_bytes else {
        return false;
    };

    // A page also ends at its own limits, for example after many small rows or deleted keys. The scan then continues.
    let sizes = page
        .rows
        .iter()
        .map(|(key, record)| key.len() + record.value.len());
    page.next.is_some() && sizes.sum::<usize>() as u64 >= limit_bytes
}

fn transactions_to_proto(page: ChangesPage) -> Result<Vec<v1::Changes>> {
    let transactions = page.transactions.into_iter();
    transactions
        .map(|changes| convert::to_user_changes(changes).map(convert::changes_to_proto))
        .collect()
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
    use kvorum_types::{Epoch, ErrorKind, ShardId};

    #[test]
    fn a_page_that_ends_below_the_limit_of_bytes_does_not_end_the_scan() {
        let scan = ScanQuery {
            range: KeyRange::all(),
            direction: kvorum_types::Direction::Forward,
            keys_only: true,
            count_only: false,
            with_expired: false,
            lock_owner: None,
            limit_rows: None,
            limit_bytes: Some(100),
            at: kvorum_types::ReadAt::Latest,
        };
        let record = kvorum_types::Record {
            value: Bytes::new(),
            commit_ts: Timestamp(1),
            create_ts: Timestamp(1),
            version: 1,
            lease: 0,
            expiry: kvorum_types::Expiry::Never,
        };
        let page = |rows: usize| ScanPage {
            rows: vec![(Bytes::from("0123456789"), record.clone()); rows],
            next: Some(Bytes::from("next")),
            ..ScanPage::default()
        };
        assert!(!has_reached_limit(&scan, &page(0)));
        assert!(!has_reached_limit(&scan, &page(9)));
        assert!(has_reached_limit(&scan, &page(10)));
    }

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
