//! Handles client requests. Sessions, unary gRPC calls and internal clients all use the [`Dispatcher`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::etcd_record;
use kvorum_client::Client;
use kvorum_core::disk_space::needs_of_command;
use kvorum_core::shard::{ChangesPage, PageRequest, check_in_history};
use kvorum_core::txn::TxnCommit;
use kvorum_lease::LeaseKeeper;
use kvorum_node::access;
use kvorum_node::internal_rows::{InternalRows, rest};
use kvorum_node::member::Member;
use kvorum_node::reads::{ReadResponse, ReplicaReader};
use kvorum_node::requests::consumers::Consumers;
use kvorum_node::requests::{backup, history};
use kvorum_node::system_records::SystemRecords;
use kvorum_node::txn::{self, TxnRouter};
use kvorum_replica::changes::WaitContent;
use kvorum_replica::replica::{Replica, read_timestamp};
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_rpc::convert::{self, ChangesQuery, SagaPart, ScanQuery, ValidatedRequest, WriteKind};
use kvorum_rpc::v1;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    Direction, Error, Moved, Operation, ReadAt, RequestId, Result, ShardId, Timestamp, TxnId, TxnPart, limits,
};

/// The maximum age of the timestamp in a request ID that this node creates. The node creates a request ID for
/// each write that a client sends without one (rule R8 in docs/architecture/rules.md).
const MAX_SEEN_AGE: Duration = Duration::from_secs(2);

const MAX_READS: u32 = 8192;
/// How long clients should wait if there are too many reads or waiting requests.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
const RECORD_CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The maximum number of concurrent requests on a node that may wait for a long time, for example for new
/// changes or for a saga.
const MAX_WAITS: u32 = 8192;

/// Represents a request in progress. Dropping the guard decreases the number of requests in progress.
struct InFlightGuard<'a>(&'a AtomicU32);

impl InFlightGuard<'_> {
    fn load(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Handles client requests with the replicas of this node.
pub struct Dispatcher {
    member: Arc<Member>,
    router: TxnRouter,
    indexes: kvorum_index_engine::IndexStore,
    projectors: Arc<kvorum_index_engine::Projectors>,
    sagas: Arc<kvorum_saga_engine::SagaEngines>,
    leases: Arc<LeaseKeeper>,
    reads: AtomicU32,
    waits: AtomicU32,
}

impl Dispatcher {
    /// Creates the dispatcher of a member. `skips_waits` is for tests; see
    /// [`skips_saga_waits`](kvorum_node::config::NodeConfig::skips_saga_waits).
    pub fn new(
        member: Arc<Member>,
        router: TxnRouter,
        memory: &kvorum_memory::MemoryLimit,
        skips_waits: bool,
    ) -> Self {
        let (reads, waits) = (AtomicU32::new(0), AtomicU32::new(0));
        let rows = InternalRows::new(
            member.replicas().clone(),
            member.timestamps().clone(),
            router.clone(),
            member.closed_timestamps().clone(),
        );
        let caches = kvorum_runtime::CacheBudget::new(memory);
        let projectors = Arc::new(kvorum_index_engine::Projectors::new(memory.connection_account()));
        let sagas = Arc::new(kvorum_saga_engine::SagaEngines::new(rows.clone(), caches, skips_waits));
        let leases = Arc::new(LeaseKeeper::new(rows.clone()));
        let indexes = kvorum_index_engine::IndexStore::new(rows);
        Self { member, router, indexes, projectors, sagas, leases, reads, waits }
    }

    pub fn indexes(&self) -> &kvorum_index_engine::IndexStore {
        &self.indexes
    }

    pub fn projectors(&self) -> &Arc<kvorum_index_engine::Projectors> {
        &self.projectors
    }

    pub fn sagas(&self) -> &Arc<kvorum_saga_engine::SagaEngines> {
        &self.sagas
    }

    pub fn leases(&self) -> &Arc<LeaseKeeper> {
        &self.leases
    }

    /// Handles a request, without checking permissions.
    pub fn call(&self, request: Request) -> BoxFuture<'_, Result<Reply>> {
        self.validate(request).unwrap_or_else(|error| Box::pin(std::future::ready(Err(error))))
    }

    fn validate(&self, request: Request) -> Result<BoxFuture<'_, Result<Reply>>> {
        let header = convert::header_of(&request)?;
        header.check_cluster(self.member.cluster())?;
        self.member.check_no_rival()?;
        let deadline = Instant::now() + header.deadline;
        let request = convert::validate_request(request)?;
        let Some(at) = history::chosen_timestamp(&request) else {
            return Ok(self.handle(request, header.id, deadline));
        };
        Ok(Box::pin(async move {
            history::check(&self.member, at, deadline).await?;
            self.handle(request, header.id, deadline).await
        }))
    }

    /// Handles another node's call about users and roles, or about the state of the etcd API.
    pub async fn answer_record_call(&self, kind: u32, body: &[u8]) -> Result<Bytes> {
        let system = self.system()?;
        let records = self.records(&system, Instant::now() + RECORD_CALL_TIMEOUT);
        match kind {
            etcd_record::CALL => etcd_record::answer(records, body).await,
            _ => access::answer(records, kind, body).await,
        }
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
            ValidatedRequest::Write { kind, operation } => {
                Box::pin(self.write(kind, operation, id, deadline))
            }
            ValidatedRequest::Get { key, at } => Box::pin(self.get(key, at, deadline)),
            ValidatedRequest::GetMany { keys, at } => Box::pin(self.get_many(keys, at, deadline)),
            ValidatedRequest::ScanPage(scan) => Box::pin(self.scan_page(scan, deadline)),
            ValidatedRequest::Commit { id_unique, start_ts, part, sagas } => {
                let id = RequestId { seen_ts: start_ts, unique: id_unique };
                match sagas.is_empty() {
                    true => Box::pin(self.commit(id, part, TxnCommit::normalise, deadline)),
                    false => Box::pin(self.commit_with_sagas(id, part, sagas, deadline)),
                }
            }
            ValidatedRequest::ChangesPage(query) => Box::pin(self.changes_page(query, deadline)),
            ValidatedRequest::Consumer(what) => Box::pin(self.consumer(what, deadline)),
            ValidatedRequest::IndexCatalogue(what) => Box::pin(self.index_catalogue(what, deadline)),
            ValidatedRequest::IndexVersion { version, what } => {
                Box::pin(self.index_version(version, what, deadline))
            }
            ValidatedRequest::SagaCatalogue(what) => Box::pin(self.saga_catalogue(what, deadline)),
            ValidatedRequest::Saga { place, what } => Box::pin(async move {
                // Don't count these requests as reads: some of them wait for a long time, but use few
                // resources while they wait.
                let _guard = self.begin_wait()?;
                Ok(Reply::Saga(Box::new(
                    kvorum_saga_engine::serve(&self.sagas, place, what, deadline).await?,
                )))
            }),
            ValidatedRequest::Backup(What::Read(read)) => Box::pin(async move {
                let _guard = self.begin_read()?;
                backup::read(self.sagas.rows(), read, deadline).await.map(Reply::Backup)
            }),
            ValidatedRequest::Backup(What::Write(write)) => Box::pin(self.restore(id, write, deadline)),
            ValidatedRequest::Backup(What::AdvancePastTs(ts)) => {
                Box::pin(history::advance(&self.member, ts, deadline))
            }
            ValidatedRequest::Backup(What::DiscardHistoryAt(key)) => {
                Box::pin(history::discard(self.sagas.rows(), key, id, deadline))
            }
            ValidatedRequest::Lease(request) => Box::pin(async move {
                // Too many reads must not prevent renewals, because the leases would expire.
                let (_guard, client) = (self.begin_wait()?, self.client(deadline)?);
                self.system()?.check_leads()?;
                if matches!(request.what, Some(v1::lease_request::What::GrantTtlMs(_))) {
                    self.sagas.rows().check_space(&keyspace::lease_record(request.id)).await?;
                }
                self.leases.serve(&client, request, id, deadline).await.map(Reply::Lease)
            }),
            ValidatedRequest::Timestamp => Box::pin(async {
                let _timer = WaitTimer::start(WaitCause::Timestamp);
                let ts = self.member.timestamps().take(1).await?;
                Ok(Reply::Timestamp(v1::TimestampReply { ts: ts.0 }))
            }),
            ValidatedRequest::Empty => Box::pin(async { Ok(Reply::Empty(v1::EmptyReply {})) }),
        }
    }

    async fn write(
        &self,
        kind: WriteKind,
        operation: Operation,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Reply> {
        let replica = self.replica_for(&operation.keys())?;
        if let Operation::Batch { conditions, then, otherwise } = &operation
            && operation.is_read_only()
        {
            let (_guard, reads) = (self.begin_read()?, self.reads(&replica, deadline));
            return convert::write_reply(kind, Box::pin(reads.batch(conditions, then, otherwise)).await?);
        }
        self.router.check_space(|| needs_of_command(&operation)).await?;
        let id = match id {
            Some(id) => id,
            None => {
                let seen = self.member.timestamps().recent(MAX_SEEN_AGE).await?;
                RequestId { seen_ts: seen, unique: rand::random() }
            }
        };
        let outcome = replica.execute(id, operation, deadline).await?;
        convert::write_reply(kind, outcome)
    }

    /// Commits a transaction. This node must lead the shard of the smallest key that the transaction writes.
    async fn commit(
        &self,
        id: TxnId,
        part: TxnPart,
        normalise: fn(TxnCommit) -> Result<TxnCommit>,
        deadline: Instant,
    ) -> Result<Reply> {
        if id.seen_ts == Timestamp::ZERO {
            return Err(Error::invalid(
                "start_ts is 0: get a timestamp from the store, read at it, and use it to commit",
            ));
        }
        let mut commit = normalise(TxnCommit { id, part })?;
        self.check_coordinates(&commit).await?;
        if commit.part.writes.iter().any(|write| write.lease().is_some()) {
            commit = Box::pin(kvorum_lease::attach(&self.client(deadline)?, commit)).await?;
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
        let id = id.ok_or_else(|| Error::invalid("the request has no id: set `request_id` in its header"))?;
        let commit = backup::transaction(self.sagas.rows(), id, write, deadline).await?;
        if let Some(key) = commit.first_written().filter(|key| key.first() == Some(&keyspace::SAGA)) {
            // The engine must not see incomplete sagas. Its successor waits until the restore has finished.
            self.sagas.stop_engine(self.containing(key)?.group().id());
        }
        self.check_coordinates(&commit).await?;
        self.coordinate(kvorum_lease::attach_restored(&self.client(deadline)?, commit).await?, deadline).await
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
        read_timestamp(self.member.timestamps(), commit.id.seen_ts).await.map(drop)
    }

    fn client(&self, deadline: Instant) -> Result<Client> {
        Ok(self.sagas.client()?.with_deadline_at(deadline.into_std()))
    }

    async fn coordinate(&self, commit: TxnCommit, deadline: Instant) -> Result<Reply> {
        let commit_ts = txn::commit(&self.router, commit, deadline).await?;
        Ok(Reply::Commit(v1::CommitReply { commit_ts: commit_ts.0 }))
    }

    /// Commits a transaction with saga operations, such as starting a saga. First translates these operations
    /// into reads and writes.
    async fn commit_with_sagas(
        &self,
        id: TxnId,
        mut part: TxnPart,
        mut sagas: SagaPart,
        deadline: Instant,
    ) -> Result<Reply> {
        // Check that the transaction's start timestamp is not in the future.
        read_timestamp(self.member.timestamps(), id.seen_ts).await?;
        let client = self.client(deadline)?;
        let workflows = std::mem::take(&mut sagas.workflows);
        // The request was within the limits for users. The rows of its workflows may exceed them.
        let normalise =
            if workflows.is_empty() { TxnCommit::normalise } else { TxnCommit::normalise_internal };
        kvorum_temporal::add_to_commit(client.clone(), self.sagas.namespaces(), workflows, id, &mut part)
            .await?;
        let (definitions, clock) = (self.sagas.definitions(), self.sagas.clock());
        kvorum_saga_engine::add_to_commit(&client, definitions, clock, sagas, id.seen_ts, &mut part).await?;
        self.commit(id, part, normalise, deadline).await
    }

    async fn get(&self, key: Bytes, at: ReadAt, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(&key)?;
        let guard = self.begin_read()?;
        let response = self.reads(&replica, deadline).get(&key, at).await?;
        let read_info = self.read_info(&response, &guard);
        Ok(Reply::Get(convert::get_reply(response.value, read_info)))
    }

    async fn get_many(&self, keys: Vec<Bytes>, at: ReadAt, deadline: Instant) -> Result<Reply> {
        let first =
            keys.first().ok_or_else(|| Error::invalid("the request has no keys: give at least one"))?;
        let replica = self.containing(first)?;
        let descriptor = replica.group().state().descriptor.clone();
        if let Some(other) = keys.iter().find(|key| !descriptor.range.contains(key)) {
            // All keys of this request must be in one shard. The client's cluster map is probably outdated.
            return Err(Error::moved(
                format!("shard {} does not contain {}", descriptor.id, convert::printable_internal(other)),
                Moved { shard: Some(descriptor), leader: None },
            ));
        }
        let guard = self.begin_read()?;
        let response = self.reads(&replica, deadline).get_many(&keys, at).await?;
        let read_info = self.read_info(&response, &guard);
        Ok(Reply::GetMany(convert::get_many_reply(response.value, response.at, vec![read_info])))
    }

    async fn scan_page(&self, scan: ScanQuery, deadline: Instant) -> Result<Reply> {
        if scan.range.is_empty() {
            let at_ts = match scan.at {
                ReadAt::Snapshot(at) => at.0,
                ReadAt::Latest | ReadAt::Bounded { .. } => 0,
            };
            return Ok(Reply::ScanPage(v1::ScanPageReply { at_ts, ..Default::default() }));
        }
        let replica = match scan.direction {
            Direction::Forward => self.member.replicas().containing(&scan.range.start),
            Direction::Reverse => self.member.replicas().containing_below(scan.range.end.as_ref()),
        };
        let replica = replica.ok_or_else(|| not_here(&scan.range.start))?;
        let Some(here) = replica.group().state().descriptor.range.intersect(&scan.range) else {
            return Err(not_here(&scan.range.start));
        };
        let limit = |limit: Option<u64>, max: usize| {
            limit.map_or(max, |limit| usize::try_from(limit).unwrap_or(max).min(max))
        };
        let request = PageRequest {
            range: here.clone(),
            direction: scan.direction,
            keys_only: scan.keys_only,
            at: Timestamp::ZERO,
            max_rows: limit(scan.limit_rows, limits::MAX_PAGE_ROWS),
            max_bytes: limit(scan.limit_bytes, limits::MAX_PAGE_BYTES),
        };
        let guard = self.begin_read()?;
        let response = self.reads(&replica, deadline).page(request, scan.at).await?;
        let (at, read_info) = (response.at, Some(self.read_info(&response, &guard)));
        let page = response.value;
        let size_bytes: usize =
            page.rows.iter().map(|(key, record)| key.len() - 1 + record.value.len()).sum();
        let limited = scan.limit_rows.is_some_and(|limit| page.rows.len() as u64 >= limit)
            || (page.next.is_some()
                && scan.limit_bytes.is_some_and(|limit| {
                    limit <= limits::MAX_PAGE_BYTES as u64 || size_bytes as u64 >= limit
                }));
        let next = page.next.or_else(|| rest(&here, &scan.range, scan.direction));
        let rows = page
            .rows
            .into_iter()
            .map(|(key, record)| convert::row_to_proto(&key, record))
            .collect::<Result<_>>()?;
        let next = next.map(|key| user_bound(&key));
        Ok(Reply::ScanPage(v1::ScanPageReply { rows, at_ts: at.0, next, limited, read_info }))
    }

    /// Counts changes, waits for new changes, or returns a page of changes, depending on `query`. Considers
    /// only the shard that contains the start of the queried range.
    async fn changes_page(&self, query: ChangesQuery, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(&query.range.start)?;
        let descriptor = replica.group().state().descriptor.clone();
        let Some(range) = descriptor.range.intersect(&query.range) else {
            return Err(not_here(&query.range.start));
        };
        let mut reply = v1::ChangesPageReply {
            range: Some(convert::range_to_proto(convert::user_range_of(&range))),
            epoch: descriptor.epoch.0,
            through_ts: query.after.0,
            ..v1::ChangesPageReply::default()
        };
        if query.count_only {
            let _guard = self.begin_read()?;
            reply.behind = replica.count_changes(query.after).await?;
            return Ok(Reply::ChangesPage(Box::new(reply)));
        }
        let Some(up_to) = query.up_to else {
            let _guard = self.begin_wait()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            let timeout = Duration::from_millis(query.wait_ms).min(remaining);
            let content = match query.new_changes {
                true => WaitContent::Changes { before_images: query.before_images },
                false => WaitContent::Timestamp,
            };
            let waited = replica.wait_for_changes(&range, query.after, content, timeout).await?;
            reply.through_ts = waited.page.through.0;
            reply.available_ts = waited.available.unwrap_or_default().0;
            reply.transactions = transactions_to_proto(waited.page)?;
            return Ok(Reply::ChangesPage(Box::new(reply)));
        };
        let guard = self.begin_read()?;
        let (page, ready) =
            replica.changes(&range, (query.after, up_to), query.before_images, deadline).await?;
        reply.through_ts = page.through.0;
        reply.transactions = transactions_to_proto(page)?;
        reply.read_info = Some(self.read_info(&ReadResponse::from_snapshot((), up_to, ready), &guard));
        Ok(Reply::ChangesPage(Box::new(reply)))
    }

    /// Handles a request about named consumers. This node must lead the system shard.
    async fn consumer(&self, what: v1::consumer_request::What, deadline: Instant) -> Result<Reply> {
        let system = self.system()?;
        let consumers =
            Consumers { cluster: self.member.cluster(), records: self.records(&system, deadline) };
        consumers.handle(what).await.map(Reply::Consumer)
    }

    /// Handles a request about the index catalogue. This node must lead the system shard.
    async fn index_catalogue(
        &self,
        what: v1::index_catalogue_request::What,
        deadline: Instant,
    ) -> Result<Reply> {
        let system = self.system()?;
        let catalogue = kvorum_index_engine::IndexCatalogue(self.records(&system, deadline));
        catalogue.serve(what).await.map(Reply::IndexCatalogue)
    }

    /// Handles a request about a version of an index. Any replica can serve queries and dumps. All other
    /// requests need the leader.
    async fn index_version(
        &self,
        version: (u64, u32),
        what: v1::index_version_request::What,
        deadline: Instant,
    ) -> Result<Reply> {
        use v1::index_version_request::What;
        let what = match what {
            What::Query(query) => {
                let guard = self.begin_read()?;
                let mut page = kvorum_index_engine::query(&self.indexes, version, query, deadline).await?;
                page.load = guard.load();
                page.slow_nodes = self.member.health().slow_nodes().to_vec();
                v1::index_version_reply::What::Page(page)
            }
            What::Dump(from) => {
                let _guard = self.begin_read()?;
                v1::index_version_reply::What::Dump(
                    kvorum_index_engine::dump(&self.indexes, version, from, deadline).await?,
                )
            }
            what => {
                let _guard = self.begin_wait()?;
                kvorum_index_engine::serve_version(&self.indexes, &self.projectors, version, what, deadline)
                    .await?
            }
        };
        Ok(Reply::IndexVersion(v1::IndexVersionReply { what: Some(what) }))
    }

    /// Handles a request about saga definitions. This node must lead the system shard.
    async fn saga_catalogue(
        &self,
        what: v1::saga_catalogue_request::What,
        deadline: Instant,
    ) -> Result<Reply> {
        let system = self.system()?;
        let catalogue = kvorum_saga_engine::SagaCatalogue(self.records(&system, deadline));
        catalogue.serve(what).await.map(Reply::SagaCatalogue)
    }

    fn system(&self) -> Result<Arc<Replica>> {
        self.member.replicas().of(ShardId::SYSTEM).ok_or_else(|| {
            Error::moved(
                "this node has no replica of the system shard: refresh the cluster map",
                Moved::default(),
            )
        })
    }

    fn records<'a>(&'a self, system: &'a Arc<Replica>, deadline: Instant) -> SystemRecords<'a> {
        SystemRecords { system, reads: self.reads(system, deadline), deadline }
    }

    fn reads<'a>(&'a self, replica: &'a Arc<Replica>, deadline: Instant) -> ReplicaReader<'a> {
        ReplicaReader {
            replica,
            router: &self.router,
            node_wide: self.member.closed_timestamps().node_wide(),
            deadline,
        }
    }

    /// Returns information about how a read was served, including the load of this node and the slow nodes
    /// that clients should avoid.
    fn read_info<T>(&self, response: &ReadResponse<T>, guard: &InFlightGuard<'_>) -> v1::ReadInfo {
        let info = convert::read_info_to_proto(response.read_info(self.member.record().id, guard.load()));
        v1::ReadInfo { slow_nodes: self.member.health().slow_nodes().to_vec(), ..info }
    }

    /// Counts a read as in progress.
    ///
    /// # Errors
    ///
    /// `Unavailable` if [`MAX_READS`] reads are in progress.
    fn begin_read(&self) -> Result<InFlightGuard<'_>> {
        self.begin(&self.reads, MAX_READS, "reads")
    }

    /// Counts a waiting request as in progress.
    ///
    /// # Errors
    ///
    /// `Unavailable` if [`MAX_WAITS`] requests are waiting.
    fn begin_wait(&self) -> Result<InFlightGuard<'_>> {
        self.begin(&self.waits, MAX_WAITS, "waiting requests")
    }

    fn begin<'a>(&self, count: &'a AtomicU32, limit: u32, what: &str) -> Result<InFlightGuard<'a>> {
        let before = count.fetch_add(1, Ordering::Relaxed);
        let guard = InFlightGuard(count);
        if before >= limit && !kvorum_node::requests::overload::may_exceed(limit, before.into()) {
            return Err(Error::overloaded(format!(
                "node {} is overloaded: it already has {limit} {what}. Retry on another replica, or later",
                self.member.record().id
            ))
            .retry_after(RETRY_PAUSE));
        }
        Ok(guard)
    }

    fn containing(&self, key: &Bytes) -> Result<Arc<Replica>> {
        self.member.replicas().containing(key).ok_or_else(|| not_here(key))
    }

    /// Returns the replica of the shard that contains `keys`, or an error if they are in different shards.
    fn replica_for(&self, keys: &[&Bytes]) -> Result<Arc<Replica>> {
        let first =
            keys.first().ok_or_else(|| Error::invalid("the request has no keys: give at least one"))?;
        let replica = self.containing(first)?;
        let state = replica.group().state();
        match keys.iter().find(|key| !state.descriptor.range.contains(key)) {
            None => Ok(replica),
            Some(other) => {
                let error = Error::invalid(format!(
                    "keys {} and {} are in different shards, but all keys of this request must be in one shard: \
                     use a transaction instead",
                    convert::printable_internal(first),
                    convert::printable_internal(other)
                ));
                // The client's map may be outdated, so return the current range of the shard with the error.
                let shard = Some(state.descriptor.clone());
                Err(Error { moved: Some(Box::new(Moved { shard, leader: None })), ..error })
            }
        }
    }
}

fn transactions_to_proto(page: ChangesPage) -> Result<Vec<v1::Changes>> {
    let transactions = page.transactions.into_iter();
    transactions.map(|changes| convert::to_user_changes(changes).map(convert::changes_to_proto)).collect()
}

fn user_bound(internal: &Bytes) -> Bytes {
    internal.slice(internal.len().min(1)..)
}

fn not_here(key: &Bytes) -> Error {
    Error::moved(
        format!(
            "this node has no replica of the shard that contains {}: refresh the cluster map",
            convert::printable_internal(key)
        ),
        Moved::default(),
    )
}
