//! Handles client requests. Sessions, unary gRPC calls and internal clients all use the [`Dispatcher`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::constrained_writes::ConstrainedWrites;
use super::consumers::Consumers;
use super::feature::{CommitBuilder, FeatureContext, FeatureEntry, Features, missing};
use super::in_flight::InFlightGuard;
use super::{backup, history, locks, protections};
use crate::internal_rows::{self, first_part, rest};
use crate::reads::{ReadResponse, several_shards};
use crate::txn_driver;
use kvorum_health::disk_space::needs_of_command;
use kvorum_protocol::convert::{self, ChangesQuery, ScanQuery, ValidatedRequest};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_replica::changes::WaitContent;
use kvorum_replica::replica::{Replica, read_timestamp};
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_shard::{ChangesPage, PageRequest, check_in_history};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{
    Direction, Error, Moved, Operation, ReadAt, RequestId, Result, ShardDescriptor, Timestamp,
    limits,
};

/// The maximum age of the timestamp in a request ID that this node creates. The node creates a request ID for
/// each write that a client sends without one (rule R8 in docs/architecture/rules.md).
const MAX_SEEN_AGE: Duration = Duration::from_secs(2);
/// The part of a write's time that is left for its reply.
const MAX_REPLY_TIME: Duration = Duration::from_millis(250);

/// Handles client requests with the replicas of this node.
pub struct Dispatcher {
    pub node: Arc<FeatureContext>,
    pub features: Features,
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
            constrained: ConstrainedWrites::new(node.rows.clone()),
            node,
            features,
        }
    }

    /// Handles a request, without checking permissions.
    pub fn call(&self, request: Box<Request>) -> BoxFuture<'_, Result<Reply>> {
        self.validate(request)
            .unwrap_or_else(|error| Box::pin(std::future::ready(Err(error))))
    }

    fn validate(&self, request: Box<Request>) -> Result<BoxFuture<'_, Result<Reply>>> {
        let header = convert::header_of(&request)?;
        header.check_cluster(self.node.member.cluster)?;
        self.node.member.check_no_foreign_cluster()?;
        let deadline = Instant::now() + header.deadline;
        let request = convert::validate_request(*request)?;
        let Some(at) = history::chosen_timestamp(&request) else {
            return Ok(self.handle(request, header.id, deadline));
        };
        Ok(Box::pin(async move {
            history::check(&self.node.member, at, deadline).await?;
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
            ValidatedRequest::Lock { owner, request } => Box::pin(async move {
                // Waiters must not keep a holder from releasing its lock.
                let waits = request.action() == v1::lock_request::Action::Acquire;
                let _guard = waits
                    .then(|| self.node.in_flight.begin_wait())
                    .transpose()?;
                let replica = self.containing(request.keys.first().ok_or_else(no_keys)?)?;
                locks::handle(self.node.rows.reads(&replica, deadline), owner, *request)
                    .await
                    .map(Reply::Lock)
            }),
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
                Box::pin(history::advance(&self.node.member, ts, deadline))
            }
            ValidatedRequest::Backup(What::DiscardHistoryAt(key)) => {
                Box::pin(history::discard(&self.node.rows, key, id, deadline))
            }
            ValidatedRequest::Timestamp => Box::pin(async {
                let _timer = WaitTimer::start(WaitCause::Timestamp);
                let ts = self.node.member.timestamps.take(1).await?;
                Ok(Reply::Timestamp(v1::TimestampReply { ts: ts.0 }))
            }),
            ValidatedRequest::Empty => Box::pin(async { Ok(Reply::Empty(v1::EmptyReply {})) }),
        }
    }

    async fn write(
        &self,
        operation: &Operation,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Reply> {
        // A write that has only waited must say so before its client stops listening.
        let deadline =
            deadline - MAX_REPLY_TIME.min(deadline.saturating_duration_since(Instant::now()) / 8);
        let replica = self.replica_for(&operation.keys())?;
        if let Operation::Batch {
            conditions,
            then,
            otherwise,
        } = operation
            && operation.is_read_only()
        {
            let _guard = self.node.in_flight.begin_read()?;
            let reads = self.node.rows.reads(&replica, deadline);
            let outcome = Box::pin(reads.batch(conditions, then, otherwise)).await?;
            return convert::write_reply(operation, outcome);
        }
        self.node
            .rows
            .router
            .check_space(|| needs_of_command(operation))
            .await?;
        let id = match id {
            Some(id) => id,
            None => {
                let seen = self.node.member.timestamps.recent(MAX_SEEN_AGE).await?;
                RequestId {
                    seen_ts: seen,
                    unique: rand::random(),
                }
            }
        };
        let outcome = if ConstrainedWrites::applies(&replica, operation) {
            Box::pin(self.constrained.execute(&replica, id, operation, deadline)).await?
        } else {
            replica.execute(id, operation, deadline).await?
        };
        convert::write_reply(operation, outcome)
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
        if let Some(name) = commit
            .part
            .writes
            .iter()
            .find_map(kvorum_protocol::feature::of_write)
        {
            commit = self
                .features
                .get(name)?
                .before_commit(commit, deadline)
                .await?;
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
        read_timestamp(&self.node.member.timestamps, commit.id.seen_ts)
            .await
            .map(drop)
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
        read_timestamp(&self.node.member.timestamps, builder.commit.id.seen_ts).await?;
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
        let feature = self
            .features
            .get(kvorum_protocol::feature::of_request(&request).unwrap_or_default())?;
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
        let response = self
            .node
            .rows
            .reads(&replica, deadline)
            .get(&key, at)
            .await?;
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
            return Err(Error::moved(
                format!(
                    "shard {} does not contain {}",
                    descriptor.id,
                    convert::printable_internal(other)
                ),
                Moved {
                    shard: Some(descriptor),
                    leader: None,
                },
            ));
        }
        let guard = self.node.in_flight.begin_read()?;
        let response = self
            .node
            .rows
            .reads(&replica, deadline)
            .get_many(&keys, at)
            .await?;
        let read_info = self.read_info(&response, &guard);
        Ok(Reply::GetMany(convert::get_many_reply(
            response.value,
            response.at,
            vec![read_info],
        )))
    }

    async fn get_latest_in_shards(&self, keys: &[Bytes], deadline: Instant) -> Result<Reply> {
        let guard = self.node.in_flight.begin_read()?;
        let shards = several_shards::divide(self.node.member.replicas(), keys);
        let responses =
            several_shards::get_latest(&shards, &self.node.rows.router, deadline).await?;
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

    async fn scan_page(&self, scan: ScanQuery, deadline: Instant) -> Result<Reply> {
        if scan.range.is_empty() {
            let at_ts = match scan.at {
                ReadAt::Snapshot(at) => at.0,
                ReadAt::Latest | ReadAt::Bounded { .. } => 0,
            };
            return Ok(Reply::ScanPage(v1::ScanPageReply {
                at_ts,
                ..Default::default()
            }));
        }
        let replica = match scan.direction {
            Direction::Forward => self.node.member.replicas().containing(&scan.range.start),
            Direction::Reverse => self
                .node
                .member
                .replicas()
                .containing_below(scan.range.end.as_ref()),
        };
        let replica = replica.ok_or_else(|| not_here(&scan.range.start))?;
        let here = first_part(
            &replica.group().state().descriptor.range,
            &scan.range,
            scan.direction,
        );
        let here = here.ok_or_else(|| not_here(&scan.range.start))?;
        let guard = self.node.in_flight.begin_read()?;
        let reads = self.node.rows.reads(&replica, deadline);
        let next_bound = |next: Option<Bytes>| {
            Some(user_bound(
                &next.or_else(|| rest(&here, &scan.range, scan.direction))?,
            ))
        };
        if scan.count_only {
            let response = reads.count(&here, scan.at).await?;
            let at_ts = response.at.0;
            let read_info = Some(self.read_info(&response, &guard));
            let next = next_bound(response.value.next);
            let count = response.value.keys;
            let reply = v1::ScanPageReply {
                at_ts,
                next,
                read_info,
                count,
                ..Default::default()
            };
            return Ok(Reply::ScanPage(reply));
        }
        let limit = |limit: Option<u64>, max: usize| {
            limit.map_or(max, |limit| usize::try_from(limit).unwrap_or(max).min(max))
        };
        let request = PageRequest {
            range: here.clone(),
            direction: scan.direction,
            keys_only: scan.keys_only,
            with_expired: scan.with_expired,
            at: Timestamp::ZERO,
            max_rows: limit(scan.limit_rows, limits::MAX_PAGE_ROWS),
            max_bytes: limit(scan.limit_bytes, limits::MAX_PAGE_BYTES),
        };
        let response = match scan.lock_owner {
            Some(owner) => Box::pin(locks::scan(&reads, owner, request, scan.at)).await?,
            None => reads.page(request, scan.at).await?,
        };
        let at = response.at;
        let read_info = Some(self.read_info(&response, &guard));
        let page = response.value;
        let size_bytes: usize = page
            .rows
            .iter()
            .map(|(key, record)| key.len() - 1 + record.value.len())
            .sum();
        let limited = scan
            .limit_rows
            .is_some_and(|limit| page.rows.len() as u64 >= limit)
            || (page.next.is_some()
                && scan.limit_bytes.is_some_and(|limit| {
                    limit <= limits::MAX_PAGE_BYTES as u64 || size_bytes as u64 >= limit
                }));
        let rows = page
            .rows
            .into_iter()
            .map(|(key, record)| convert::row_to_proto(key, record));
        let rows = rows.collect::<Result<_>>()?;
        let next = next_bound(page.next);
        Ok(Reply::ScanPage(v1::ScanPageReply {
            rows,
            at_ts: at.0,
            next,
            limited,
            read_info,
            count: 0,
        }))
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
        let guard = self.node.in_flight.begin_read()?;
        let (page, ready) = replica
            .changes(&range, (query.after, up_to), query.before_images, deadline)
            .await?;
        reply.through_ts = page.through.0;
        if let (Some(covered), Some(rest)) = (&mut reply.range, &page.rest) {
            covered.end = Some(user_bound(rest));
        }
        reply.transactions = transactions_to_proto(page)?;
        reply.read_info =
            Some(self.read_info(&ReadResponse::from_snapshot((), up_to, ready), &guard));
        Ok(Reply::ChangesPage(Box::new(reply)))
    }

    /// Handles a request about named consumers. This node must lead the system shard.
    async fn consumer(&self, what: v1::consumer_request::What, deadline: Instant) -> Result<Reply> {
        if let v1::consumer_request::What::Drop(name) = &what {
            protections::release_sink(&self.node.rows, name, deadline).await?;
        }
        let system = self.node.rows.system()?;
        let records = self.node.rows.records(&system, deadline);
        Consumers {
            cluster: self.node.member.cluster,
            records,
        }
        .handle(what)
        .await
        .map(Reply::Consumer)
    }

    /// Returns information about how a read was served, including the load of this node and the slow nodes
    /// that clients should avoid.
    fn read_info<T>(&self, response: &ReadResponse<T>, guard: &InFlightGuard<'_>) -> v1::ReadInfo {
        let info = convert::read_info_to_proto(
            response.read_info(self.node.member.record.id, guard.load()),
        );
        v1::ReadInfo {
            slow_nodes: self.node.member.health.slow_nodes().to_vec(),
            ..info
        }
    }

    fn containing(&self, key: &Bytes) -> Result<Arc<Replica>> {
        self.node
            .member
            .replicas()
            .containing(key)
            .ok_or_else(|| not_here(key))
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

fn transactions_to_proto(page: ChangesPage) -> Result<Vec<v1::Changes>> {
    let transactions = page.transactions.into_iter();
    transactions
        .map(|changes| convert::to_user_changes(changes).map(convert::changes_to_proto))
        .collect()
}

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
