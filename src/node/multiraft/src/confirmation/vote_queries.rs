//! Asks other nodes for the votes that their replicas have stored.
//!
//! Concurrent callers share a message, even for different groups. A caller joins only a message that has not been sent
//! yet, so each vote is read after the call began.
//!
//! A request that calls another node anyway needs no such message: the reply to that call can [carry](CarriedVotes) the votes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SetOnce};

use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use crate::tuning::MAX_VOTE_QUERIES;
use crate::{Group, LeaderId};
use kvorum_platform::Gathering;
use kvorum_platform::task::SharedTask;
use kvorum_types::{NodeId, Result, ShardId, codec};

/// The votes of the requested shards. A shard without a running replica is missing.
pub type Votes = BTreeMap<ShardId, LeaderId>;

kvorum_types::messages!(vote_query: (BTreeSet<ShardId>, Votes));

/// The votes of another node that the reply to some other call will contain.
pub struct CarriedVotes {
    pub(super) node: NodeId,
    pub(super) reply: VoteReply,
}

/// Delivers [`CarriedVotes`]. Dropping it delivers none, so that the leaders ask for them.
pub struct VoteCarrier(VoteReply);

/// The place where the votes of a node will arrive.
pub(super) type VoteReply = Arc<SetOnce<Votes>>;

impl CarriedVotes {
    /// The call to `node` must be sent after the request began, and after its timestamp was issued.
    pub fn expect_from(node: NodeId) -> (Self, VoteCarrier) {
        let reply = VoteReply::default();
        let carrier = VoteCarrier(reply.clone());
        (Self { node, reply }, carrier)
    }
}

impl VoteCarrier {
    pub fn deliver(self, votes: Votes) {
        self.0.set(votes).expect("only the carrier sets the votes");
    }
}

impl Drop for VoteCarrier {
    fn drop(&mut self) {
        // An error means that the votes were delivered.
        let _ = self.0.set(Votes::new());
    }
}

/// The queries to all other nodes.
#[derive(Default)]
pub struct VoteQueries {
    peers: Mutex<BTreeMap<NodeId, Arc<PeerQueries>>>,
    /// The nodes whose votes have arrived in time for a majority. The most recent one is last.
    preferred: Mutex<Vec<NodeId>>,
}

impl VoteQueries {
    /// Records that the vote of a node has arrived in time for a majority.
    pub(crate) fn prefer(&self, node: NodeId) {
        let mut preferred = self.preferred.lock();
        preferred.retain(|other| *other != node);
        preferred.push(node);
    }

    /// Moves the nodes that are most likely to reply quickly to the front.
    pub(crate) fn sort_by_preference(&self, nodes: &mut [NodeId]) {
        let preferred = self.preferred.lock();
        // A higher position is more recent. A node that is not in the list gets `None`, and sorts last.
        let recency = |node: &NodeId| preferred.iter().rposition(|other| other == node);
        nodes.sort_by_key(|node| Reverse(recency(node)));
    }
}

/// The queries to one node.
struct PeerQueries {
    in_flight: Semaphore,
    /// The message that callers can still join. The caller that adds its first shard starts [`send_next_query`], which
    /// waits for a permit of `in_flight`, and then replaces this message with an empty one.
    next: Mutex<Query>,
    /// Runs the futures of [`send_next_query`].
    senders: SharedTask,
    gathering: Gathering,
}

impl Default for PeerQueries {
    fn default() -> Self {
        Self {
            in_flight: Semaphore::new(MAX_VOTE_QUERIES),
            next: Mutex::default(),
            senders: SharedTask::default(),
            gathering: Gathering::default(),
        }
    }
}

/// One message to a node, which all of its callers share.
#[derive(Default)]
struct Query {
    shards: BTreeSet<ShardId>,
    callers: usize,
    reply: VoteReply,
}

/// Adds a shard to the next message for a node. The reply lacks the shard if the node has no vote or doesn't reply in time.
pub(super) fn ask(env: &Arc<Env>, node: NodeId, shard: ShardId) -> VoteReply {
    let peer = Arc::clone(env.vote_queries.peers.lock().entry(node).or_default());
    let mut query = peer.next.lock();
    query.callers += 1;
    if query.callers == 1 {
        let sender = send_next_query(Arc::clone(env), node, Arc::clone(&peer));
        peer.senders.run(sender);
    }
    query.shards.insert(shard);
    Arc::clone(&query.reply)
}

async fn send_next_query(env: Arc<Env>, node: NodeId, peer: Arc<PeerQueries>) {
    let _permit = peer
        .in_flight
        .acquire()
        .await
        .expect("the semaphore is never closed");
    // Let the requests that have already arrived join the message.
    peer.gathering.wait().await;
    // From here on, new callers join another message.
    let query = std::mem::take(&mut *peer.next.lock());
    peer.gathering.record(query.callers);

    let request = call(&env, node, &query.shards);
    let votes = match env.closing.run_until_cancelled(request).await {
        Some(Ok(votes)) => votes,
        Some(Err(error)) => {
            tracing::debug!(%node, %error, "can't get the votes of a node");
            Votes::new()
        }
        None => Votes::new(),
    };
    query.reply.set(votes).expect("a query is sent only once");
}

async fn call(env: &Env, node: NodeId, shards: &BTreeSet<ShardId>) -> Result<Votes> {
    kvorum_platform::count_work("vote_queries", 1);
    let request = codec::encode_message(shards).into();
    let timeout = env.timing.election_max;
    let reply = env
        .transport
        .call(node, FrameKind::VoteQuery, 0, request, timeout)
        .await?;
    codec::decode_message(&reply, "the votes of another node")
}

/// Answers the query of another node.
///
/// # Errors
///
/// `Corrupt` if the query can't be decoded.
pub(crate) fn answer(registry: &GroupRegistry, body: &[u8]) -> Result<Bytes> {
    let shards: BTreeSet<ShardId> = codec::decode_message(body, "a query for votes")?;
    let groups = shards.into_iter().filter_map(|shard| registry.group(shard));
    Ok(codec::encode_message(&stored_votes(groups)).into())
}

/// Returns the votes of replicas on this node, for the leaders on another one.
pub fn stored_votes(groups: impl IntoIterator<Item = Arc<Group>>) -> Votes {
    let vote_of = |group: Arc<Group>| Some((group.id(), group.stored_vote()?));
    groups.into_iter().filter_map(vote_of).collect()
}
