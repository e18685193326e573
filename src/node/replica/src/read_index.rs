//! Read indexes allow followers to serve linearizable reads. A follower requests the read index from the
//! leader, and serves the read when it has applied its log up to this index.
//!
//! The protocol is from section 6.4 of [Ongaro's dissertation]. Here, the follower counts towards the
//! majority that confirms the leader (see [`LeaderReply`]), and the leader also waits for batches that are not committed yet.
//!
//! ```text
//! follower   receives a read of "a", and sends a query
//! leader     waits for open batches with "a", confirms its leadership, and returns its log index 81
//! follower   checks that it is still in the same term, applies its log up to 81, and serves the read
//! ```
//!
//! Before it replies, the leader waits for all batches that the read must see (rule R1 in
//! docs/architecture/rules.md), and then confirms that it is still the leader. Queries of concurrent reads are
//! combined into one message. Each message is sent after its reads have arrived, and its reply is never used
//! for later reads.
//!
//! [Ongaro's dissertation]: https://github.com/ongardie/dissertation

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::peer_call::{CallKind, PeerCall};
use kvorum_multiraft::{Group, LeaderReply, MultiRaft};
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result, ShardId, Timestamp};

/// Requests read indexes from a leader.
pub const CALL: PeerCall<ReadIndexRequest, Vec<ReadIndexReply>> = PeerCall::new(CallKind::ReadIndexClient);

crate::peer_calls!(CALL);

const MAX_QUERIES: usize = 1024;
/// When the queries in a message have this number of keys, no more queries are added to the message.
const MAX_KEYS: usize = 4096;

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
    RetryTier { timeout: Duration::from_millis(10), max_messages: 4 },
    RetryTier { timeout: Duration::from_millis(120), max_messages: 2 },
    RetryTier { timeout: Duration::from_millis(900), max_messages: 2 },
];

/// How long a message and its reply may take on the network. The `timeout` of the tier is added to this time.
const NETWORK_TIMEOUT: Duration = Duration::from_millis(300);
/// The additional time in which a leader may ask other replicas to confirm its leadership.
pub const MAJORITY_TIMEOUT: Duration = NETWORK_TIMEOUT;

/// The writes that a read must see.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub enum ReadRequirement {
    /// All acknowledged writes, and all pending batches that write to one of these keys.
    Latest(Vec<Bytes>),
    /// All writes up to this timestamp. The timestamp must have been allocated before the read index is
    /// requested.
    Snapshot(Timestamp),
}

impl ReadRequirement {
    fn key_count(&self) -> usize {
        match self {
            Self::Latest(keys) => keys.len(),
            Self::Snapshot(_) => 1,
        }
    }
}

/// A request for the read index of a shard, on behalf of one read.
#[derive(Clone, Serialize, Deserialize, Debug)]
struct ReadIndexQuery {
    shard: ShardId,
    requirement: ReadRequirement,
}

/// A message to a leader. Contains one query for each read.
#[derive(Serialize, Deserialize)]
pub struct ReadIndexRequest {
    pub from: NodeId,
    /// How long the leader waits for batches of writes whose outcome is not known yet, in milliseconds.
    timeout_ms: u64,
    queries: Vec<ReadIndexQuery>,
}

#[derive(Serialize, Deserialize, Debug)]
pub enum ReadIndexReply {
    /// A replica that has applied its log up to this index can serve the read.
    Index(LeaderReply<u64>),
    /// The leader was still waiting for a write or a majority after the timeout. The query should be sent again
    /// in the next tier.
    Timeout,
    /// The node can't return a read index, for example because it is not the leader.
    Failed { reason: String },
}

struct PendingQuery {
    query: ReadIndexQuery,
    result: oneshot::Sender<Result<LeaderReply<u64>>>,
}

/// Requests read indexes from leaders. All replicas of a node share this client.
pub struct ReadIndexClient {
    multiraft: Weak<MultiRaft>,
    /// For each leader, the queue for new queries.
    queues: Mutex<HashMap<NodeId, mpsc::UnboundedSender<PendingQuery>>>,
}

impl ReadIndexClient {
    /// Creates a client. The client keeps only a weak reference to the `MultiRaft`, so that its background tasks
    /// don't keep it alive.
    pub fn new(multiraft: &Arc<MultiRaft>) -> Self {
        Self { multiraft: Arc::downgrade(multiraft), queues: Mutex::default() }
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
        let shard = group.id();
        let (result, receiver) = oneshot::channel();
        let query = PendingQuery { query: ReadIndexQuery { shard, requirement }, result };
        // The queue's task runs until its sender is dropped or the runtime stops. So if this fails, the
        // runtime is stopping.
        self.queue(leader).send(query).map_err(|_| Error::unavailable("the node is stopping"))?;
        match tokio::time::timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply?.accept(Some(group)),
            Ok(Err(_)) => Err(Error::unavailable("the node is stopping: retry on another node")),
            Err(_) => Err(Error::unavailable(format!(
                "node {leader}, the leader of shard {shard}, did not return a read index before the \
                 deadline: retry"
            ))),
        }
    }

    /// Returns the queue for queries to a leader. If the queue is new, also starts the tasks that send its
    /// queries.
    fn queue(&self, leader: NodeId) -> mpsc::UnboundedSender<PendingQuery> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(leader).or_insert_with(|| {
            // Start with the slowest tier. Each tier needs the queue of the next slower tier, to which it
            // passes its remaining queries.
            let mut next = None;
            for tier in TIERS.iter().rev() {
                let (sender, queries) = mpsc::unbounded_channel();
                task::spawn(run_tier(self.multiraft.clone(), leader, tier, queries, next.take()));
                next = Some(sender);
            }
            next.unwrap_or_else(|| mpsc::unbounded_channel().0)
        });
        queue.clone()
    }
}

/// Sends the queries of one tier to a leader. Combines waiting queries into one message.
async fn run_tier(
    multiraft: Weak<MultiRaft>,
    leader: NodeId,
    tier: &'static RetryTier,
    mut queries: mpsc::UnboundedReceiver<PendingQuery>,
    slower: Option<mpsc::UnboundedSender<PendingQuery>>,
) {
    let permits = Arc::new(Semaphore::new(tier.max_messages));
    while let Some(first) = queries.recv().await {
        // Wait for the permit before collecting the other queries. Queries that arrive during this wait are
        // then sent in the same message.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let mut keys = first.query.requirement.key_count();
        let mut message = vec![first];
        while message.len() < MAX_QUERIES && keys < MAX_KEYS {
            let Ok(next) = queries.try_recv() else { break };
            keys += next.query.requirement.key_count();
            message.push(next);
        }
        // Skip queries whose callers no longer wait.
        message.retain(|pending| !pending.result.is_closed());
        if message.is_empty() {
            continue;
        }
        let (multiraft, slower) = (multiraft.clone(), slower.clone());
        task::spawn(async move {
            let replies = send(&multiraft, leader, tier, &message).await;
            for (position, pending) in message.into_iter().enumerate() {
                match (replies.as_ref().map(|replies| &replies[position]), &slower) {
                    // Can't fail: the task of the slower tier runs as long as this one.
                    (Ok(ReadIndexReply::Timeout), Some(slower)) => drop(slower.send(pending)),
                    // An error means that the read has been abandoned.
                    (reply, _) => drop(pending.result.send(index_in(reply, leader))),
                }
            }
            drop(permit);
        });
    }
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
    let queries = pending.iter().map(|pending| pending.query.clone()).collect();
    let request =
        ReadIndexRequest { from: multiraft.node_id(), timeout_ms: tier.timeout.as_millis() as u64, queries };
    let replies =
        CALL.send(&multiraft, leader, &request, tier.timeout + MAJORITY_TIMEOUT + NETWORK_TIMEOUT).await?;
    if replies.len() != pending.len() {
        let (queries, replies) = (pending.len(), replies.len());
        let message = format!("node {leader} sent {replies} replies to {queries} queries for read indexes");
        return Err(Error::corrupt(message));
    }
    Ok(replies)
}

/// Returns the index in a reply. Errors are always `Unavailable`, because a retry may find another leader.
fn index_in(reply: Result<&ReadIndexReply, &Error>, leader: NodeId) -> Result<LeaderReply<u64>> {
    match reply.map_err(|error| Error::unavailable(&error.message))? {
        ReadIndexReply::Index(index) => Ok(*index),
        ReadIndexReply::Timeout => Err(Error::unavailable(format!(
            "node {leader} can't return a read index yet, because it is waiting for a concurrent write or \
             for a majority: retry"
        ))),
        ReadIndexReply::Failed { reason } => {
            Err(Error::unavailable(format!("node {leader} can't return a read index: {reason}")))
        }
    }
}

/// Handles a request from another node for read indexes of shards that this node leads. `read_index` returns
/// the read index for one query. Errors of single queries are part of the reply.
pub async fn serve<F>(
    ReadIndexRequest { timeout_ms, queries, .. }: ReadIndexRequest,
    read_index: impl Fn(ShardId, ReadRequirement, Instant) -> F,
) -> Vec<ReadIndexReply>
where
    F: Future<Output = Result<LeaderReply<u64>>>,
{
    let max_timeout = TIERS.iter().map(|tier| tier.timeout).max().unwrap_or_default();
    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(max_timeout);
    let replies = queries.into_iter().map(|ReadIndexQuery { shard, requirement }| {
        reply_of(read_index(shard, requirement, deadline), deadline)
    });
    join_all(replies).await
}

async fn reply_of(
    read_index: impl Future<Output = Result<LeaderReply<u64>>>,
    deadline: Instant,
) -> ReadIndexReply {
    match read_index.await {
        Ok(index) => ReadIndexReply::Index(index),
        Err(error) if Instant::now() < deadline => ReadIndexReply::Failed { reason: error.message },
        Err(_) => ReadIndexReply::Timeout,
    }
}
