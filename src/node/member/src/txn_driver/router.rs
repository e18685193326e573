//! Routes the requests of transactions: finds the leader of a key's shard, and sends the request to that
//! node.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use super::shard_cache::ShardCache;
use super::wire::{self, TxnList, TxnMessage, TxnReply, TxnRequest};
use crate::candidates::{CallTimeout, Candidates, unless_replaced};
use crate::cluster_map;
use crate::disk_monitor;
use crate::member::{Member, upgrade};
use kvorum_health::disk_space::SpaceNeed;
use kvorum_protocol::trace;
use kvorum_replica::command_list::ListReply;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_shard::ShardState;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{
    Error, KeyRange, NodeId, Operation, Outcome, Result, ShardId, Timestamp, TxnCommand, TxnId,
    TxnPart,
};

/// The time limit for one attempt to send a request, which may try several nodes.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Enough for the three deferred commands of a transaction.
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
    member: Weak<Member>,
    /// Limits the total memory of the commits that this node coordinates for its own background work.
    commit_memory_kib: Arc<Semaphore>,
    /// Cancelled when the node stops. Pending transactions are then left to other nodes, which recover them.
    pub(super) stopping: CancellationToken,
    checks: Arc<OnceLock<WriteChecks>>,
    other_shards: Arc<ShardCache>,
    pub(super) coordinators: TaskTracker,
}

/// The maximum memory of these commits together.
const MAX_COMMIT_MEMORY_KIB: usize = 256 * 1024;

impl TxnRouter {
    /// Creates a router. The router has only a weak reference to the member, so that it doesn't keep the
    /// member alive.
    pub fn new(member: Weak<Member>, stopping: CancellationToken) -> Self {
        Self {
            member,
            commit_memory_kib: Arc::new(Semaphore::new(MAX_COMMIT_MEMORY_KIB)),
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
        if tokio::time::timeout(DRAIN_TIMEOUT, self.coordinators.wait())
            .await
            .is_err()
        {
            tracing::info!(
                count = self.coordinators.len(),
                "leaving unfinished transactions to recovery"
            );
        }
    }

    pub(crate) fn member(&self) -> Result<Arc<Member>> {
        upgrade(&self.member)
    }

    /// Registers the checks of the node's features. Only the first call has an effect.
    pub fn set_write_checks(&self, checks: WriteChecks) {
        self.checks.get_or_init(|| checks);
    }

    pub(super) fn write_check(&self, rule: &Bytes) -> Result<Arc<dyn WriteCheck>> {
        let found = self
            .checks
            .get()
            .into_iter()
            .flatten()
            .find(|(keyspace, _)| keyspace.contains(rule));
        found.and_then(|(_, check)| check.upgrade()).ok_or_else(|| {
            Error::unavailable(
                "this node doesn't run the feature that checks these keys. Nothing was written: retry",
            )
        })
    }

    /// Returns a state of a key's shard that includes all commands that were acknowledged before `ts` was issued, if
    /// this node has one without asking others.
    pub(super) fn state_including(&self, key: &Bytes, ts: Timestamp) -> Option<Arc<ShardState>> {
        let replica = self.member.upgrade()?.replicas().containing(key)?;
        let group = replica.group();
        let state = if ts <= replica.closed_ts() {
            group.state()
        } else if group.id() == ShardId::SYSTEM {
            // The commands of later leaders have timestamps above the ceiling.
            group
                .state_in_own_term()
                .filter(|state| ts <= state.ceiling)?
        } else {
            return None;
        };
        // Another shard may already have absorbed a frozen one.
        let owns_key = state.descriptor.range.contains(key) && state.frozen.is_none();
        owns_key.then_some(state)
    }

    /// Like [`state_including`](Self::state_including), after waiting for a batch in flight that closes `ts`. In a busy
    /// shard, this takes no longer than asking a majority, and needs no message.
    pub(super) async fn next_state_including(
        &self,
        key: &Bytes,
        ts: Timestamp,
        deadline: Instant,
    ) -> Option<Arc<ShardState>> {
        let batch = self
            .member
            .upgrade()?
            .replicas()
            .containing(key)?
            .barrier()
            .closing(ts);
        // After a failure, the timestamp is not closed, and the caller asks the leader.
        batch
            .wait(deadline.min(Instant::now() + ATTEMPT_TIMEOUT))
            .await
            .ok()?;
        self.state_including(key, ts)
    }

    /// Checks that the shards have the disk space for a write; see [`disk_monitor::admit`].
    pub async fn check_space<'k>(
        &self,
        needs: impl FnOnce() -> Vec<(&'k Bytes, SpaceNeed)>,
    ) -> Result<()> {
        let member = self.member()?;
        disk_monitor::admit(&member, needs).await
    }

    /// Reserves memory for a commit until the permit is dropped.
    ///
    /// # Errors
    ///
    /// `Unavailable` if too many commits are pending.
    pub fn reserve_memory(&self, size_bytes: usize) -> Result<OwnedSemaphorePermit> {
        // Count the commit's size twice, for the coordinator and its requests, and add 4 KiB.
        let kib = size_bytes / 512 + 4;
        self.commit_memory_kib.clone().try_acquire_many_owned(kib as u32).map_err(|_| {
            Error::unavailable(format!(
                "this node is already processing {MAX_COMMIT_MEMORY_KIB} KiB of commits; nothing was \
                 started, try again later"
            ))
        })
    }

    /// Makes one attempt to commit a transaction with a single command, if this node leads a shard without locks that
    /// contains all of its keys. Returns `None` otherwise.
    pub async fn commit_here(
        &self,
        commit: &TxnCommit,
        deadline: Instant,
    ) -> Option<Result<Outcome>> {
        let primary = commit
            .primary()
            .filter(|_| commit.part.deletions.is_empty())?;
        let replica = self.member.upgrade()?.replicas().containing(primary)?;
        let state = replica.group().state();
        let range = &state.descriptor.range;
        let is_inside = commit.part.named_keys().all(|key| range.contains(key))
            && commit.part.ranges.iter().all(|read| range.covers(read));
        if !is_inside || state.counts.locks > 0 || replica.group().leadership().token().is_none() {
            return None;
        }
        let command = TxnCommand::Commit {
            primary: primary.clone(),
            part: commit.part.clone(),
        };
        let span = trace::child(|| {
            wire::shard_span(wire::command_name(&command), Some(replica.group().id()))
        });
        let operation = Operation::Txn(command);
        let timeout = ATTEMPT_TIMEOUT + transfer_time(&commit.part);
        replica
            .execute_once(
                commit.id,
                &operation,
                deadline.min(Instant::now() + timeout),
            )
            .instrument(span)
            .await
    }

    /// Sends a request to the leader of the shard that contains the key `to`. If this node doesn't know the
    /// current leader, tries the shard's replicas in turn, and any node that they name as the leader.
    ///
    /// After an error, the request may or may not have taken effect. The error describes only the last node's attempt, so
    /// it must not be passed to a client, which would take `overloaded` or `disk_full` to mean that nothing was done.
    pub async fn attempt(&self, txn: TxnId, to: &Bytes, request: TxnRequest) -> Result<TxnReply> {
        let member = self.member()?;
        let timeout = ATTEMPT_TIMEOUT + request.part().map(transfer_time).unwrap_or_default();
        let nodes = self.candidates(&member, to).await?;
        let limit = CallTimeout::Total(timeout);
        let mut last = None;
        // Trying another node is safe, because a repeated request is recognised.
        let result = Candidates {
            nodes,
            limit,
            follow_hints: true,
        }
        .try_each(
            "the leader of the shard is unknown; try again",
            |node, timeout| {
                last = Some(node);
                let timeout_ms = timeout.as_millis() as u64;
                let call = TxnMessage {
                    txn,
                    to: to.clone(),
                    timeout_ms,
                    request: request.clone(),
                };
                send(&member, node, call, timeout)
            },
        )
        .await;
        self.other_shards
            .record_leader(to, last.filter(|_| result.is_ok()));
        result
    }

    /// Returns the shard of a key, or `None` if the catalogue would have to be read. The result may be outdated.
    pub(super) fn known_route(&self, member: &Member, key: &[u8]) -> Option<ShardRoute> {
        match member.replicas().containing(key) {
            Some(replica) => Some(ShardRoute {
                shard: replica.group().id(),
                leader: cluster_map::leader_of(replica.group()),
            }),
            None => self.other_shards.known_route(key),
        }
    }

    /// Like [`attempt`](Self::attempt), for a list that is not empty. Returns one reply for each item.
    pub(super) async fn send_list(&self, to: &Bytes, list: TxnList) -> Result<ListReply> {
        let replica = self.member()?.replicas().containing(to);
        // This saves a copy of the list, which `attempt` keeps for other nodes.
        if let Some(replica) =
            replica.filter(|replica| replica.group().leadership().token().is_some())
        {
            return wire::serve_list(&replica, list, Instant::now() + ATTEMPT_TIMEOUT).await;
        }
        let count = list.items.len();
        match self
            .attempt(list.items[0].txn, to, TxnRequest::List(list))
            .await?
        {
            TxnReply::List(reply) if reply.items.len() == count => Ok(reply),
            _ => Err(Error::corrupt(format!(
                "a list of {count} commands did not get one reply for each"
            ))),
        }
    }

    /// Returns the nodes that may lead the shard of `key`, starting with the most likely one. The information
    /// comes from this node's replica or from the catalogue, and may be outdated.
    async fn candidates(&self, member: &Member, key: &[u8]) -> Result<Vec<NodeId>> {
        if let Some(replica) = member.replicas().containing(key) {
            let leader = cluster_map::leader_of(replica.group());
            let state = replica.group().state();
            return Ok(leader
                .iter()
                .chain(&state.descriptor.replicas)
                .copied()
                .collect());
        }
        let found = self.other_shards.get(member, key).await?;
        Ok(found.map_or_else(Vec::new, |(shard, leader)| {
            leader.into_iter().chain(shard.replicas).collect()
        }))
    }

    /// Returns the ranges of the shards that contain `spans`, in key order. The result may be outdated, and may
    /// include other shards.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node is stopping, or if the catalogue can't be read.
    pub async fn shard_ranges(&self, spans: &[KeyRange]) -> Result<Vec<KeyRange>> {
        let member = self.member()?;
        let mut shard_ranges = Vec::new();
        for span in spans {
            let mut at = span.start.clone();
            loop {
                let local = member.replicas().containing(&at);
                let range =
                    match local.map(|replica| replica.group().state().descriptor.range.clone()) {
                        Some(range) => range,
                        None => match self.other_shards.get(&member, &at).await? {
                            Some((shard, _)) => shard.range,
                            None => return self.newest_ranges().await,
                        },
                    };
                let end = range.end.clone();
                if shard_ranges.last() != Some(&range) {
                    shard_ranges.push(range);
                }
                match end {
                    Some(end) if span.end.as_ref().is_none_or(|wanted| end < *wanted) => at = end,
                    _ => break,
                }
            }
        }
        shard_ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        shard_ranges.dedup();
        Ok(shard_ranges)
    }

    /// Returns the ranges of all shards. Call this after a shard has refused a key. Unlike
    /// [`shard_ranges`](Self::shard_ranges), this always reads the catalogue, because this node's replicas may
    /// not have applied the latest split.
    ///
    /// # Errors
    ///
    /// The errors of [`shard_ranges`](Self::shard_ranges).
    pub async fn newest_ranges(&self) -> Result<Vec<KeyRange>> {
        let member = self.member()?;
        self.other_shards.refresh(&member).await
    }
}

async fn send(
    member: &Member,
    node: NodeId,
    call: TxnMessage,
    timeout: Duration,
) -> Result<TxnReply> {
    if node == member.record.id {
        let span = trace::child(|| wire::span(member.replicas(), &call));
        return wire::serve(member, call, Instant::now() + timeout)
            .instrument(span)
            .await;
    }
    let _timer = WaitTimer::start(WaitCause::OtherNode);
    let replica = member.replicas().containing(&call.to);
    let reply =
        call.request
            .call()
            .send(member.multiraft(), node, &(trace::current(), call), timeout);
    unless_replaced(
        replica.as_ref().map(|replica| &**replica.group()),
        node,
        reply,
    )
    .await
}
