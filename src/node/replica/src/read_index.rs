//! Read indexes allow followers to serve linearizable reads. A follower requests the read index from the
//! leader, and serves the read when it has applied its log up to this index.
//!
//! The protocol is from section 6.4 of [Ongaro's dissertation]. It has two changes here:
//!
//! - The follower counts towards the majority that confirms the leader. The leader counts it without asking, and names
//!   its own term in the [`LeaderReply`]. The follower uses the reply only if it is still in that term.
//! - The leader also waits for *open batches*: groups of writes that it has begun to process, and whose outcome is not
//!   known yet. They may have timestamps below that of the read, although they are not in the log yet.
//!
//! ```text
//! follower   receives a read of "a", and sends a query
//! leader     waits for open batches with "a", confirms its leadership, and returns its log index 81
//! follower   checks that it is still in the same term, applies its log up to 81, and serves the read
//! ```
//!
//! A `ReadRequirement` selects the batches to wait for (rule R1 in docs/architecture/rules.md). Concurrent queries are
//! combined into one message. Each message is sent after its reads have arrived, and its reply is never used
//! for later reads. A query that would hold up its message is sent again in a slower [`RetryTier`].
//!
//! If the leader is also the timestamp oracle, a query can ask for a new timestamp together with its index. The leader
//! first allocates the timestamp, and then waits for the batches below it. For a [read of several shards](crate::shard_reads),
//! the leader also returns small records and votes.
//!
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

mod leader;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::peer_call::{CallKind, PeerCall};
use crate::shard_reads::leader::{KeysQuery, KeysReply};
use crate::timestamps::Allocation;
use crate::tuning;
use kvorum_multiraft::{Group, LeaderReply, MultiRaft};
use kvorum_platform::{FutureSet, Gathering, task};
use kvorum_types::{ClusterVersion, Error, NodeId, Result, ShardId, Timestamp};
pub use leader::answer;

/// Requests read indexes from a leader.
pub const CALL: PeerCall<ReadIndexRequest, Vec<ReadIndexReply>> =
    PeerCall::new(CallKind::ReadIndexClient);

crate::peer_calls!(CALL);

/// The limits for one tier of queries. New queries are sent in the first tier. The leader replies to all
/// queries in a message together, so one query that waits for a stuck batch of writes delays the others. The
/// leader therefore waits only until `timeout`, which is short in the first tier. Queries that have no result
/// by then are sent again in the next tier, which has a longer timeout.
///
/// The slower tiers send fewer messages at a time, so that queries about stuck batches put little load on the
/// leader.
struct RetryTier {
    /// How long the leader waits for batches of writes whose outcome is not known yet.
    timeout: Duration,
    /// The maximum number of pending messages to one leader. Queries that arrive in the meantime are sent in
    /// the next message.
    max_messages: usize,
}

const TIERS: [RetryTier; 3] = [
    RetryTier {
        timeout: Duration::from_millis(10),
        max_messages: 4,
    },
    RetryTier {
        timeout: Duration::from_millis(120),
        max_messages: 2,
    },
    RetryTier {
        timeout: Duration::from_millis(900),
        max_messages: 2,
    },
];

/// The writes that a read must see.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ReadRequirement {
    /// All acknowledged writes, and all pending batches that write to one of these keys.
    Latest(Vec<Bytes>),
    /// All writes up to this timestamp. The timestamp must have been allocated before the read index is
    /// requested.
    Snapshot(Timestamp),
    /// The writes of some keys up to a timestamp. The leader replies with [`ReadIndexReply::Keys`].
    Keys(KeysQuery),
}

impl ReadRequirement {
    /// Returns the keys to which the requirement is limited, if any.
    pub(crate) fn keys(&self) -> &[Bytes] {
        match self {
            Self::Latest(keys) | Self::Keys(KeysQuery { keys, .. }) => keys,
            Self::Snapshot(_) => &[],
        }
    }
}

/// A request for the read index of a shard, on behalf of one read.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct ReadIndexQuery {
    shard: ShardId,
    /// `None` asks for a new timestamp, and for all writes up to it.
    requirement: Option<ReadRequirement>,
}

impl ReadIndexQuery {
    fn key_count(&self) -> usize {
        match &self.requirement {
            Some(requirement) => requirement.keys().len().max(1),
            None => 1,
        }
    }
}

/// The answer to a query. The follower must check each part with [`LeaderReply::accept`] before it uses it.
#[derive(Clone, Copy, Serialize, Deserialize, Debug)]
pub struct GrantedIndex {
    /// A replica that has applied its log up to this index can serve the read.
    index: LeaderReply<u64>,
    /// The new timestamp, if the query has asked for one.
    timestamp: Option<LeaderReply<Allocation>>,
}

/// A new timestamp, and the log index that includes all writes up to it.
pub struct IndexWithTimestamp {
    pub index: u64,
    pub allocation: Allocation,
}

/// A message to a leader. Contains one query for each read.
#[derive(Serialize, Deserialize)]
pub struct ReadIndexRequest {
    pub from: NodeId,
    /// How long the leader waits for batches of writes whose outcome is not known yet, in milliseconds.
    timeout_ms: u64,
    queries: Vec<ReadIndexQuery>,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub enum ReadIndexReply {
    Index(GrantedIndex),
    /// The leader was still waiting for a write or a majority after the timeout. The query should be sent again
    /// in the next tier.
    Timeout,
    /// The node can't return a read index, for example because it is not the leader.
    Failed {
        reason: String,
    },
    Keys(KeysReply),
}

impl ReadIndexReply {
    fn into_index(self) -> Result<GrantedIndex> {
        match self {
            Self::Index(granted) => Ok(granted),
            _ => Err(wrong_reply()),
        }
    }
}

fn wrong_reply() -> Error {
    Error::corrupt("a leader has answered a query for a read index with the wrong kind of reply")
}

struct PendingQuery {
    query: ReadIndexQuery,
    /// Receives only the replies that answer the query.
    result: oneshot::Sender<Result<ReadIndexReply>>,
}

type QueryQueue = mpsc::UnboundedSender<PendingQuery>;

/// Requests read indexes from leaders. All replicas of a node share this client.
pub struct ReadIndexClient {
    multiraft: Weak<MultiRaft>,
    /// For each leader, the queue for new queries.
    queues: Mutex<HashMap<NodeId, QueryQueue>>,
}

impl ReadIndexClient {
    /// Creates a client. The client keeps only a weak reference to the `MultiRaft`, so that its background tasks
    /// don't keep it alive.
    pub fn new(multiraft: &Arc<MultiRaft>) -> Self {
        Self {
            multiraft: Arc::downgrade(multiraft),
            queues: Mutex::default(),
        }
    }

    /// Requests the read index of a shard from its leader. The index is valid only for reads that arrived
    /// before this call.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the node `leader` does not reply in time, or does not lead the shard.
    pub async fn fetch(
        &self,
        leader: NodeId,
        group: &Group,
        requirement: ReadRequirement,
        deadline: Instant,
    ) -> Result<u64> {
        let reply = self.query(leader, group.id(), Some(requirement), deadline);
        reply.await?.into_index()?.index.accept(Some(group))
    }

    /// Like [`fetch`](Self::fetch), for a query that [`supports_keys`](Self::supports_keys) allows.
    pub(crate) async fn fetch_keys(
        &self,
        leader: NodeId,
        shard: ShardId,
        query: KeysQuery,
        deadline: Instant,
    ) -> Result<KeysReply> {
        let requirement = Some(ReadRequirement::Keys(query));
        match self.query(leader, shard, requirement, deadline).await? {
            ReadIndexReply::Keys(reply) => Ok(reply),
            _ => Err(wrong_reply()),
        }
    }

    /// Returns whether the other nodes know [`ReadRequirement::Keys`]. A node connects only to those that support its version.
    pub(crate) fn supports_keys(&self) -> bool {
        let multiraft = self.multiraft.upgrade();
        multiraft.is_some_and(|multiraft| multiraft.version().get() >= ClusterVersion::KEY_QUERIES)
    }

    /// Returns this node's replica of the system shard.
    pub(crate) fn oracle_group(&self) -> Option<Arc<Group>> {
        self.multiraft.upgrade()?.group(ShardId::SYSTEM)
    }

    /// Returns this node's replica of the system shard, if it follows the node `leader`.
    pub fn oracle_group_led_by(&self, leader: NodeId) -> Option<Arc<Group>> {
        let system = self.oracle_group()?;
        if system.leadership().other_leader() != Some(leader) {
            return None;
        }
        Some(system)
    }

    /// Like [`fetch`](Self::fetch), for a new timestamp. `leader` must also lead `system`, the system shard.
    pub async fn fetch_with_timestamp(
        &self,
        leader: NodeId,
        group: &Group,
        system: &Group,
        deadline: Instant,
    ) -> Result<IndexWithTimestamp> {
        let reply = self.query(leader, group.id(), None, deadline).await?;
        let GrantedIndex { index, timestamp } = reply.into_index()?;
        let timestamp = timestamp
            .ok_or_else(|| Error::corrupt(format!("node {leader} has omitted a timestamp")))?;
        Ok(IndexWithTimestamp {
            index: index.accept(Some(group))?,
            allocation: timestamp.accept(Some(system))?,
        })
    }

    async fn query(
        &self,
        leader: NodeId,
        shard: ShardId,
        requirement: Option<ReadRequirement>,
        deadline: Instant,
    ) -> Result<ReadIndexReply> {
        let (result, receiver) = oneshot::channel();
        let query = PendingQuery {
            query: ReadIndexQuery { shard, requirement },
            result,
        };
        // The queue's task runs until its sender is dropped or the runtime stops. So if this fails, the
        // runtime is stopping.
        self.queue(leader)
            .send(query)
            .map_err(|_| Error::unavailable("the node is stopping"))?;
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => Err(Error::unavailable(
                "the node is stopping: retry on another node",
            )),
            Err(_) => Err(Error::unavailable(format!(
                "node {leader}, the leader of shard {shard}, did not return a read index before the \
                 deadline: retry"
            ))),
        }
    }

    /// Returns the queue for queries to a leader. If the queue is new, also starts the tasks that send its
    /// queries.
    fn queue(&self, leader: NodeId) -> QueryQueue {
        let mut queues = self.queues.lock();
        let queue = queues.entry(leader).or_insert_with(|| {
            // Each tier needs the queue of the next slower tier, to which it passes its remaining queries.
            let [fast, medium, slow] = &TIERS;
            let slow = self.start_tier(leader, slow, None);
            let medium = self.start_tier(leader, medium, Some(slow));
            self.start_tier(leader, fast, Some(medium))
        });
        queue.clone()
    }

    fn start_tier(
        &self,
        leader: NodeId,
        tier: &'static RetryTier,
        slower: Option<QueryQueue>,
    ) -> QueryQueue {
        let (queue, queries) = mpsc::unbounded_channel();
        let multiraft = self.multiraft.clone();
        task::spawn(run_tier(multiraft, leader, tier, queries, slower));
        queue
    }
}

/// Sends the queries of one tier to a leader. Combines waiting queries into one message.
async fn run_tier(
    multiraft: Weak<MultiRaft>,
    leader: NodeId,
    tier: &'static RetryTier,
    mut queries: mpsc::UnboundedReceiver<PendingQuery>,
    slower: Option<QueryQueue>,
) {
    let (multiraft, slower) = (&multiraft, slower.as_ref());
    let gathering = Gathering::default();
    let mut in_flight = FutureSet::default();
    loop {
        // Queries that arrive while the tier has its maximum of messages in flight are sent together.
        let first = tokio::select! {
            biased;
            Some(()) = in_flight.next() => continue,
            query = queries.recv(), if in_flight.len() < tier.max_messages => query,
        };
        let Some(first) = first else { break };
        // Let the requests that have already arrived join the message.
        gathering.wait().await;
        let message = collect_message(first, &mut queries);
        gathering.record(message.len());
        if !message.is_empty() {
            in_flight.push(async move {
                let replies = send(multiraft, leader, tier, &message).await;
                deliver(message, replies, leader, slower);
            });
        }
    }
    in_flight.count().await;
}

/// Passes each reply to its read. A query that has timed out goes to the `slower` tier instead, if there is one.
fn deliver(
    message: Vec<PendingQuery>,
    replies: Result<Vec<ReadIndexReply>>,
    leader: NodeId,
    slower: Option<&QueryQueue>,
) {
    // Errors are always `Unavailable`, because a retry may find another leader.
    let replies: Vec<Result<ReadIndexReply>> = match replies {
        Ok(replies) => replies.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(Error::unavailable(error.message)); message.len()],
    };
    for (pending, reply) in message.into_iter().zip(replies) {
        if let Ok(ReadIndexReply::Timeout) = reply
            && let Some(slower) = slower
        {
            // Can't fail: the task of the slower tier runs as long as this one.
            let _ = slower.send(pending);
        } else {
            let answer = reply.and_then(|reply| check_answered(reply, leader));
            // An error means that the read has been abandoned.
            let _ = pending.result.send(answer);
        }
    }
}

/// Returns `first` and the waiting queries that fit into the same message, except those whose callers no longer wait.
fn collect_message(
    first: PendingQuery,
    queries: &mut mpsc::UnboundedReceiver<PendingQuery>,
) -> Vec<PendingQuery> {
    let mut keys = first.query.key_count();
    let mut message = vec![first];
    while message.len() < tuning::MAX_READ_INDEX_QUERIES
        && keys < tuning::MAX_READ_INDEX_KEYS
        && let Ok(next) = queries.try_recv()
    {
        keys += next.query.key_count();
        message.push(next);
    }
    message.retain(|pending| !pending.result.is_closed());
    message
}

/// Sends queries to a leader in one message. Returns one reply for each query.
async fn send(
    multiraft: &Weak<MultiRaft>,
    leader: NodeId,
    tier: &RetryTier,
    pending: &[PendingQuery],
) -> Result<Vec<ReadIndexReply>> {
    metrics::counter!("kvorum_read_index_messages_total").increment(1);
    metrics::counter!("kvorum_read_index_requests_total").increment(pending.len() as u64);
    let multiraft = multiraft
        .upgrade()
        .ok_or_else(|| Error::unavailable("the node is stopping: retry on another node"))?;
    let queries = pending
        .iter()
        .map(|pending| pending.query.clone())
        .collect();
    let request = ReadIndexRequest {
        from: multiraft.node_id(),
        timeout_ms: tier.timeout.as_millis() as u64,
        queries,
    };
    let timeout = tier.timeout + tuning::MAJORITY_TIMEOUT + tuning::READ_INDEX_NETWORK_TIMEOUT;
    let replies = CALL.send(&multiraft, leader, &request, timeout).await?;
    if replies.len() != pending.len() {
        let queries = pending.len();
        let replies = replies.len();
        let message =
            format!("node {leader} sent {replies} replies to {queries} queries for read indexes");
        return Err(Error::corrupt(message));
    }
    Ok(replies)
}

/// Converts a reply that doesn't answer its query to an error.
fn check_answered(reply: ReadIndexReply, leader: NodeId) -> Result<ReadIndexReply> {
    match reply {
        ReadIndexReply::Index(_) | ReadIndexReply::Keys(_) => Ok(reply),
        ReadIndexReply::Timeout => Err(Error::unavailable(format!(
            "node {leader} can't return a read index yet, because it is waiting for a concurrent write or \
             for a majority: retry"
        ))),
        ReadIndexReply::Failed { reason } => Err(Error::unavailable(format!(
            "node {leader} can't return a read index: {reason}"
        ))),
    }
}
