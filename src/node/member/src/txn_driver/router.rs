//! Routes the requests of transactions: finds the leader of a key's shard, and sends the request to that
//! node. The router also finds the ranges of shards, commits transactions that need only one local command, and holds
//! what all coordinators of a node share: the checks of features for constrained keys.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use super::host::TxnHost;
use super::shard_cache::ShardCache;
use super::wire::{self, TxnList, TxnMessage, TxnReply, TxnRequest};
use crate::candidates::{CallTimeout, Candidates, unless_replaced};
use crate::cluster_map;
use crate::member::upgrade;
use crate::node_context::NodeContext;
use kvorum_health::disk_space::SpaceNeed;
use kvorum_protocol::trace;
use kvorum_replica::command_list::ListReply;
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_shard::ShardState;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{
    Error, KeyRange, NodeId, Operation, Outcome, Result, ShardId, Timestamp, TxnCommand, TxnId,
    TxnPart,
};

/// The time limit for one attempt to send a request, which may try several nodes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a stopping node waits for its coordinators. It covers the three commands of a deferred cleanup.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A command is repeated only if it should have arrived even at this rate. A second copy would slow the first one down.
const MIN_BYTES_PER_S: usize = 128 * 1024;

/// Returns how many whole seconds the keys and values of a transaction may need on a narrow link.
pub(super) fn transfer_time(part: &TxnPart) -> Duration {
    Duration::from_secs((part.size_bytes() / MIN_BYTES_PER_S) as u64)
}

/// Checks the new values in the ranges that a feature has constrained.
pub trait WriteCheck: Send + Sync {
    /// Returns the reads and writes that `commit` needs to satisfy the rule at the key `rule`, or rejects it. The
    /// result must depend only on the snapshot at the start timestamp, in which the rule may not exist.
    fn check<'a>(
        &'a self,
        rule: &'a Bytes,
        commit: &'a TxnCommit,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<TxnPart>>;
}

/// The keyspace and the check of each feature that has one.
type WriteChecks = Vec<(KeyRange, Weak<dyn WriteCheck>)>;

/// Where a key is, as far as this node knows.
#[derive(Clone, Copy)]
pub(super) struct ShardRoute {
    pub shard: ShardId,
    pub leader: Option<NodeId>,
}

/// Sends requests to the leaders of shards. Cheap to clone.
#[derive(Clone)]
pub struct TxnRouter {
    host: Weak<TxnHost>,
    /// Cancelled when the node stops. Pending transactions are then left to other nodes, which recover them.
    pub(super) stopping: CancellationToken,
    checks: Arc<OnceLock<WriteChecks>>,
    other_shards: Arc<ShardCache>,
    /// Each running coordinator holds a token of this tracker.
    pub(super) coordinators: TaskTracker,
}

impl TxnRouter {
    /// Creates a router, which doesn't keep `host` alive.
    pub fn new(host: &Arc<TxnHost>, stopping: CancellationToken) -> Self {
        Self {
            host: Arc::downgrade(host),
            stopping,
            checks: Arc::default(),
            other_shards: Arc::default(),
            coordinators: TaskTracker::new(),
        }
    }

    /// Gives the running coordinators some time to finish before the node stops. Otherwise, their locks would stay until
    /// they expire.
    pub async fn drain(&self) {
        self.coordinators.close();
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, self.coordinators.wait()).await;
        if drained.is_err() {
            tracing::info!(
                count = self.coordinators.len(),
                "leaving unfinished transactions to recovery"
            );
        }
    }

    /// Returns the host, or `Unavailable` if the node is stopping.
    pub(super) fn host(&self) -> Result<Arc<TxnHost>> {
        upgrade(&self.host)
    }

    /// Returns this node's replica of a key's shard.
    fn local_replica(&self, key: &[u8]) -> Option<Arc<Replica>> {
        self.host.upgrade()?.context.replicas().containing(key)
    }

    /// Registers the checks of the node's features. Only the first call has an effect.
    pub fn set_write_checks(&self, checks: WriteChecks) {
        self.checks.get_or_init(|| checks);
    }

    /// Returns the check of the feature whose keyspace contains `rule`, the key of a constraint's record.
    pub(super) fn write_check(&self, rule: &Bytes) -> Result<Arc<dyn WriteCheck>> {
        if let Some(checks) = self.checks.get()
            && let Some((_, check)) = checks.iter().find(|(keyspace, _)| keyspace.contains(rule))
            && let Some(check) = check.upgrade()
        {
            return Ok(check);
        }
        Err(Error::unavailable(
            "this node doesn't run the feature that checks these keys. Nothing was written: retry",
        ))
    }

    /// Returns the state of this node's replica of a key's shard, if it has caught up to `ts`: it must include all
    /// commands that were acknowledged before `ts` was issued. Asks no other node.
    pub(super) fn state_including(&self, key: &Bytes, ts: Timestamp) -> Option<Arc<ShardState>> {
        let replica = self.local_replica(key)?;
        let group = replica.group();
        let state = if replica.is_current_as_of(ts) {
            group.state()
        } else if group.id() == ShardId::SYSTEM {
            // The leader of the system shard runs the oracle, which issues timestamps up to its *ceiling*. Later leaders
            // only issue larger ones. So if `ts` is within the ceiling, no later leader existed when it was issued.
            group
                .state_in_own_term()
                .filter(|state| ts <= state.ceiling)?
        } else {
            return None;
        };
        // A frozen shard waits to be merged, and its neighbour may already have taken over its keys.
        let owns_key = state.descriptor.range.contains(key) && state.frozen.is_none();
        if owns_key { Some(state) } else { None }
    }

    /// Like [`state_including`](Self::state_including), but first waits for the oldest batch of writes in flight whose
    /// timestamps are at or above `ts`, if there is one. Applying that batch closes `ts`. The batch is being replicated
    /// anyway, so waiting for it needs no additional message.
    pub(super) async fn next_state_including(
        &self,
        key: &Bytes,
        ts: Timestamp,
        deadline: Instant,
    ) -> Option<Arc<ShardState>> {
        let batch = self.local_replica(key)?.barrier().closing(ts);
        let deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
        // After a failure, the timestamp is not closed, and the caller asks the leader.
        batch.wait(deadline).await.ok()?;
        self.state_including(key, ts)
    }

    /// Checks that the shards have the disk space for a write; see [`DiskSpace::admit`](crate::disk_space::DiskSpace::admit).
    pub async fn check_space<'k>(
        &self,
        needs: impl FnOnce() -> Vec<(&'k Bytes, SpaceNeed)>,
    ) -> Result<()> {
        let host = self.host()?;
        host.disk.admit(&host.context, needs).await
    }

    /// Makes one attempt to commit a transaction with a single command, if this node leads a shard without locks that
    /// contains all of its keys. Returns `None` otherwise.
    pub async fn commit_here(
        &self,
        commit: &TxnCommit,
        deadline: Instant,
    ) -> Option<Result<Outcome>> {
        if !commit.part.deletions.is_empty() {
            return None;
        }
        let primary = commit.primary()?;
        let replica = self.local_replica(primary)?;

        let state = replica.group().state();
        let range = &state.descriptor.range;
        let is_in_shard = commit.part.named_keys().all(|key| range.contains(key))
            && commit.part.ranges.iter().all(|read| range.covers(read));
        if !is_in_shard || state.counts.locks > 0 || !replica.is_leader() {
            return None;
        }

        let command = TxnCommand::Commit {
            primary: primary.clone(),
            part: commit.part.clone(),
        };
        let shard = replica.group().id();
        let span = trace::child(|| wire::shard_span(wire::command_name(&command), Some(shard)));
        let operation = Operation::Txn(command);
        let deadline = deadline.min(Instant::now() + ATTEMPT_TIMEOUT + transfer_time(&commit.part));
        replica
            .execute_once(commit.id, &operation, deadline)
            .instrument(span)
            .await
    }

    /// Sends a request to the leader of the shard that contains the key `to`. If this node doesn't know the
    /// current leader, tries the shard's replicas in turn, and any node that they name as the leader.
    ///
    /// After an error, the request may or may not have taken effect. The error describes only the last node's attempt, so
    /// it must not be passed to a client, which would take `overloaded` or `disk_full` to mean that nothing was done.
    pub async fn attempt(&self, txn: TxnId, to: &Bytes, request: TxnRequest) -> Result<TxnReply> {
        let host = self.host()?;
        let timeout = ATTEMPT_TIMEOUT + request.part().map(transfer_time).unwrap_or_default();
        let candidates = Candidates {
            nodes: self.possible_leaders(&host.context, to).await?,
            limit: CallTimeout::Total(timeout),
            follow_hints: true,
        };

        // Trying another node is safe, because a repeated request is recognised.
        let mut last_tried = None;
        let send_to = |node, timeout: Duration| {
            last_tried = Some(node);
            let message = TxnMessage {
                txn,
                to: to.clone(),
                timeout_ms: timeout.as_millis() as u64,
                request: request.clone(),
            };
            send(&host, node, message, timeout)
        };
        let result = candidates
            .try_each("the leader of the shard is unknown; try again", send_to)
            .await;

        // The next request begins with the node that has answered.
        let leader = if result.is_ok() { last_tried } else { None };
        self.other_shards.record_leader(to, leader);
        result
    }

    /// Returns the shard of a key, or `None` if the catalogue would have to be read. The result may be outdated.
    pub(super) fn known_route(&self, context: &NodeContext, key: &[u8]) -> Option<ShardRoute> {
        match context.replicas().containing(key) {
            Some(replica) => Some(ShardRoute {
                shard: replica.group().id(),
                leader: cluster_map::leader_of(replica.group()),
            }),
            None => self.other_shards.known_route(key),
        }
    }

    /// Like [`attempt`](Self::attempt), for a list that is not empty. Returns one reply for each item.
    pub(super) async fn send_list(&self, to: &Bytes, list: TxnList) -> Result<ListReply> {
        // This saves a copy of the list, which `attempt` keeps for other nodes.
        if let Some(replica) = self.local_replica(to)
            && replica.is_leader()
        {
            return wire::serve_list(&replica, list, Instant::now() + ATTEMPT_TIMEOUT).await;
        }

        let count = list.items.len();
        let first_txn = list.items[0].txn;
        match self.attempt(first_txn, to, TxnRequest::List(list)).await? {
            TxnReply::List(reply) if reply.items.len() == count => Ok(reply),
            _ => Err(Error::corrupt(format!(
                "a list of {count} commands did not get one reply for each"
            ))),
        }
    }

    /// Returns the nodes that may lead the shard of `key`, starting with the most likely one. The information
    /// comes from this node's replica or from the catalogue, and may be outdated.
    async fn possible_leaders(&self, context: &NodeContext, key: &[u8]) -> Result<Vec<NodeId>> {
        let mut nodes = Vec::new();
        if let Some(replica) = context.replicas().containing(key) {
            nodes.extend(cluster_map::leader_of(replica.group()));
            nodes.extend(&replica.group().state().descriptor.replicas);
        } else if let Some(cached) = self.other_shards.get(context, key).await? {
            nodes.extend(cached.leader);
            nodes.extend(cached.shard.replicas);
        }
        Ok(nodes)
    }

    /// Returns the ranges of the shards that contain `spans`, in key order. The result may be outdated, and may
    /// include other shards.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node is stopping, or if the catalogue can't be read.
    pub async fn shard_ranges(&self, spans: &[KeyRange]) -> Result<Vec<KeyRange>> {
        let host = self.host()?;
        let mut shard_ranges = Vec::new();
        for span in spans {
            // Go from shard to shard, until the span ends.
            let mut next_key = Some(span.start.clone());
            while let Some(key) = next_key {
                let Some(range) = self.range_containing(&host.context, &key).await? else {
                    // This node knows no shard for the key.
                    return self.newest_ranges().await;
                };
                let is_before_end = |key: &Bytes| span.end.as_ref().is_none_or(|end| key < end);
                next_key = range.end.clone().filter(is_before_end);
                if shard_ranges.last() != Some(&range) {
                    shard_ranges.push(range);
                }
            }
        }

        shard_ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        shard_ranges.dedup();
        Ok(shard_ranges)
    }

    /// Returns the range of a key's shard, from this node's replica or from the cached catalogue.
    async fn range_containing(
        &self,
        context: &NodeContext,
        key: &[u8],
    ) -> Result<Option<KeyRange>> {
        if let Some(replica) = context.replicas().containing(key) {
            return Ok(Some(replica.group().state().descriptor.range.clone()));
        }
        let cached = self.other_shards.get(context, key).await?;
        Ok(cached.map(|cached| cached.shard.range))
    }

    /// Returns the ranges of all shards. Call this after a shard has refused a key. Unlike
    /// [`shard_ranges`](Self::shard_ranges), this always reads the catalogue, because this node's replicas may
    /// not have applied the latest split.
    ///
    /// # Errors
    ///
    /// The errors of [`shard_ranges`](Self::shard_ranges).
    pub async fn newest_ranges(&self) -> Result<Vec<KeyRange>> {
        let host = self.host()?;
        self.other_shards.refresh(&host.context).await
    }
}

/// Sends a message to one node, which may be this one.
async fn send(
    host: &TxnHost,
    node: NodeId,
    message: TxnMessage,
    timeout: Duration,
) -> Result<TxnReply> {
    let context = &host.context;
    if node == context.record.id {
        let span = trace::child(|| wire::span(context.replicas(), &message));
        return wire::serve(host, message, Instant::now() + timeout)
            .instrument(span)
            .await;
    }

    let _timer = WaitTimer::start(WaitCause::OtherNode);
    let replica = context.replicas().containing(&message.to);
    let own_group = replica.as_ref().map(|replica| &**replica.group());
    let call = message.request.call();
    let reply = call.send(
        context.multiraft(),
        node,
        &(trace::current(), message),
        timeout,
    );

    // Stop waiting if this node's replica learns that the shard has another leader.
    unless_replaced(own_group, node, reply).await
}
