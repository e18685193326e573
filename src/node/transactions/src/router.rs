//! Routes the requests of transactions: finds the shard of a key, and sends a request to its leader.
//!
//! If this node has a replica of the shard, that replica knows the range and the leader. Otherwise, they come from the
//! [`ShardCache`].

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tracing::Instrument;

use super::host::TxnHost;
use super::shard_cache::ShardCache;
use super::wire::{self, TxnList, TxnMessage, TxnReply, TxnRequest};
use crate::tuning::{MIN_BYTES_PER_S, ROUTER_ATTEMPT_TIMEOUT};
use kvorum_context::NodeContext;
use kvorum_context::candidates::{CallTimeout, Candidates, unless_replaced};
use kvorum_context::cluster_map;
use kvorum_context::leader_tasks::upgrade;
use kvorum_protocol::trace;
use kvorum_replica::command_list::ListReply;
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_types::{Error, KeyRange, NodeId, Result, ShardId, TxnId, TxnPart};

/// Returns how many whole seconds the keys and values of a transaction may need on a narrow link.
pub(super) fn transfer_time(part: &TxnPart) -> Duration {
    Duration::from_secs((part.size_bytes() / MIN_BYTES_PER_S) as u64)
}

/// Where a key is, as far as this node knows.
#[derive(Clone, Copy)]
pub(super) struct ShardLeader {
    pub shard: ShardId,
    pub leader: Option<NodeId>,
}

/// Sends requests to the leaders of shards. Cheap to clone.
#[derive(Clone)]
pub struct TxnRouter {
    host: Weak<TxnHost>,
    other_shards: Arc<ShardCache>,
}

impl TxnRouter {
    /// Creates a router, which doesn't keep `host` alive.
    pub fn new(host: &Arc<TxnHost>) -> Self {
        Self {
            host: Arc::downgrade(host),
            other_shards: Arc::default(),
        }
    }

    /// Returns the host, or `Unavailable` if the node is stopping.
    pub(super) fn host(&self) -> Result<Arc<TxnHost>> {
        upgrade(&self.host)
    }

    /// Returns this node's replica of a key's shard.
    pub(super) fn local_replica(&self, key: &[u8]) -> Option<Arc<Replica>> {
        self.host.upgrade()?.context.replicas().containing(key)
    }

    /// Sends a request to the leader of the shard that contains the key `to`. If this node doesn't know the
    /// current leader, tries the shard's replicas in turn, and any node that they name as the leader.
    ///
    /// After an error, the request may or may not have taken effect. The error describes only the last node's attempt, so
    /// it must not be passed to a client, which would take `overloaded` or `disk_full` to mean that nothing was done.
    pub async fn attempt(&self, txn: TxnId, to: &Bytes, request: TxnRequest) -> Result<TxnReply> {
        let host = self.host()?;
        let timeout =
            ROUTER_ATTEMPT_TIMEOUT + request.part().map(transfer_time).unwrap_or_default();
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
    pub(super) fn known_route(&self, context: &NodeContext, key: &[u8]) -> Option<ShardLeader> {
        match context.replicas().containing(key) {
            Some(replica) => Some(ShardLeader {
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
            return wire::serve_list(&replica, list, Instant::now() + ROUTER_ATTEMPT_TIMEOUT).await;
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
