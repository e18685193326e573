//! Requests for closed-timestamp updates, and the leader's replies.
//!
//! A timestamp is *closed* if a replica has all changes up to it, and so can serve reads at it without asking the leader.
//!
//! Each node sends a small request to each leader a few times a second. An update consists of a timestamp,
//! and a log index for each shard; see [`closed_timestamps`](kvorum_replica::closed_timestamps). The messages
//! also contain reports about nodes that stall; see [`stall_detector`](kvorum_context::stall_detector).
//!
//! A replica is *in use* if a client has used it recently. A shard whose leader is not in use receives no updates, so that
//! it can *hibernate*: it then stops sending Raft heartbeats. The leader doesn't notice the reads that its followers serve.
//! So each request lists the sender's replicas that are in use, and the leader then counts its own as used, too.
//!
//! ```text
//! node 2 -> node 1: shards 4, 7?
//! node 1:           takes timestamp 500 from the oracle, then waits for earlier writes in both shards
//! node 1 -> node 2: 500; shard 4 at index 81, shard 7 at index 1203
//! node 2:           applies the log of shard 4 up to 81, and then has all changes of shard 4 up to 500
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::tuning;
use kvorum_context::NodeContext;
use kvorum_context::cluster_map::leader_of;
use kvorum_context::leader_tasks::next_tick;
use kvorum_context::stall_detector::{NodeHealth, StallReports};
use kvorum_multiraft::LeaderReply;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::closed_timestamps::{ClosedTimestampUpdate, ClosedTimestamps};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_replica::read_index::ReadRequirement;
use kvorum_replica::replica::Replica;
use kvorum_replica::tuning::MAJORITY_TIMEOUT;
use kvorum_types::{Error, NodeId, Result, ShardId, Timestamp};

/// Requests closed-timestamp updates from a leader.
pub const CALL: PeerCall<ClosedTimestampRequest, ClosedTimestampReply> =
    PeerCall::new(CallKind::ClosedTimestamps);

kvorum_replica::peer_calls!(CALL);

/// A request to a leader for the closed timestamps of `shards`.
#[derive(Serialize, Deserialize)]
pub struct ClosedTimestampRequest {
    from: NodeId,
    shards: Vec<ShardId>,
    /// Those of `shards` whose replicas on the sender are in use. The leader wakes them if they hibernate.
    used: Vec<ShardId>,
    /// Reports about stalls: the sender's own measurement, and the measurements that it has received directly
    /// from other nodes.
    health: StallReports,
}

/// The reply of a leader: a timestamp, and a log index for each requested shard that the node leads and that is
/// in use. The timestamp is 0 if there is no such shard.
#[derive(Serialize, Deserialize)]
pub struct ClosedTimestampReply {
    closed: Timestamp,
    indexes: Vec<(ShardId, LeaderReply<u64>)>,
    /// Reports about stalls: the sender's own measurement, and the measurements that it has received directly
    /// from other nodes.
    health: StallReports,
}

/// Keeps the closed timestamps of this node's replicas up to date, and answers the requests of other nodes.
pub struct ClosedTimestampUpdater {
    context: Arc<NodeContext>,
    health: Arc<NodeHealth>,
    /// The state that the replicas use.
    pub known: Arc<ClosedTimestamps>,
}

/// Requests closed-timestamp updates for all replicas of this node until the node stops.
pub async fn run(updater: Weak<ClosedTimestampUpdater>, stopping: CancellationToken) {
    let mut timer = AlignedTimer::new(tuning::CLOSED_TS_REQUEST_INTERVAL);
    let requests = task::SharedTask::default();
    while let Some(updater) = next_tick(&mut timer, &updater, &stopping).await {
        let context = &updater.context;
        let groups = context.multiraft().active_groups();
        let replicas = context.replicas().matching(&groups, needs_updates);
        timer.set_period(if replicas.is_empty() {
            tuning::CLOSED_TS_IDLE_INTERVAL
        } else {
            tuning::CLOSED_TS_REQUEST_INTERVAL
        });

        updater.update_node_wide(&replicas);
        updater.health.refresh();

        // Send the requests in parallel, so that a slow leader doesn't delay the others. Each leader has at
        // most one pending request.
        for (leader, shards) in shards_by_leader(&replicas) {
            let Some(guard) = updater.known.requests.try_lock(leader) else {
                continue;
            };
            let updater = Arc::clone(&updater);
            requests.run(async move {
                if let Err(error) = updater.request_update(leader, shards).await {
                    tracing::debug!(%leader, %error, "can't get closed timestamps from a leader; retrying");
                }
                drop(guard);
            });
        }
    }
}

/// Whether the shard is awake, or must be woken because this replica is in use. A shard that is *frozen* for a merge
/// serves no reads, and so needs no updates.
fn needs_updates(replica: &Replica) -> bool {
    let group = replica.group();
    let is_active = !group.is_hibernating() || group.is_in_use();
    is_active && group.state().frozen.is_none()
}

fn shards_by_leader(replicas: &[Arc<Replica>]) -> BTreeMap<NodeId, Vec<ShardId>> {
    let mut shards: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for replica in replicas {
        if let Some(leader) = leader_of(replica.group()) {
            shards.entry(leader).or_default().push(replica.group().id());
        }
    }
    shards
}

/// Handles a request of another node for closed-timestamp updates.
///
/// # Errors
///
/// `Unavailable` if the oracle doesn't return a timestamp in time.
pub async fn answer(
    updater: Arc<ClosedTimestampUpdater>,
    request: ClosedTimestampRequest,
) -> Result<ClosedTimestampReply> {
    updater.health.receive(request.from, &request.health);
    for shard in request.used {
        if let Some(replica) = updater.context.replicas().of(shard) {
            replica.group().mark_used();
        }
    }
    updater.create_reply(request.from, &request.shards).await
}

impl ClosedTimestampUpdater {
    pub fn new(context: Arc<NodeContext>, health: Arc<NodeHealth>) -> Self {
        Self {
            context,
            health,
            known: Arc::default(),
        }
    }

    /// Advances the *node-wide* timestamp, at which all `replicas` can be read without finding locks. Bounded-staleness
    /// reads of several shards use it. It is the minimum of the replicas' *resolved* timestamps: for each replica, the
    /// newest timestamp at which it can be read without finding locks.
    fn update_node_wide(&self, replicas: &[Arc<Replica>]) {
        // If a replica has locks, its resolved timestamp needs a search for them. That is slow, because it steps over the
        // tombstones of released locks. So in this case, update the timestamp only if a read has recently used it.
        // `begin_update` tells this, by counting down the rounds since the last such read.
        let is_wanted = self.known.begin_update();
        let has_locks = |replica: &Arc<Replica>| replica.group().state().counts.locks > 0;
        if !is_wanted && replicas.iter().any(has_locks) {
            return;
        }

        let resolved = replicas.iter().map(|replica| replica.resolved_ts());
        match resolved.collect::<Result<Vec<_>>>() {
            Ok(resolved) => self.known.update_node_wide(resolved.into_iter()),
            Err(error) => tracing::debug!(%error, "can't read a replica's locks now; retrying"),
        }
    }

    /// Gets an update from a leader, which may be this node, and passes it to the replicas.
    async fn request_update(&self, leader: NodeId, shards: Vec<ShardId>) -> Result<()> {
        let requested_at = Instant::now();
        let reply = if leader == self.context.record.id {
            self.create_reply(leader, &shards).await?
        } else {
            self.ask(leader, shards).await?
        };
        let closed = reply.closed;
        if closed == Timestamp::ZERO {
            // None of the shards is in use at the leader, so it has taken no timestamp.
            return Ok(());
        }

        // The timestamp was issued after `requested_at`, which limits its age for bounded-staleness reads.
        self.known.ages.lock().record(closed, requested_at);
        for (shard, index) in reply.indexes {
            // `accept` fails if the replica shows that the leader was replaced. The next request then goes to the new one.
            if let Some(replica) = self.context.replicas().of(shard)
                && let Ok(index) = index.accept(Some(replica.group()))
            {
                replica.apply_closed_timestamp_update(ClosedTimestampUpdate { closed, index });
            }
        }
        Ok(())
    }

    async fn ask(&self, leader: NodeId, shards: Vec<ShardId>) -> Result<ClosedTimestampReply> {
        let used = self.replicas_in_use(&shards);
        let used_shards = used.into_iter().map(|replica| replica.group().id());
        let request = ClosedTimestampRequest {
            from: self.context.record.id,
            used: used_shards.collect(),
            shards,
            health: self.health.reports(),
        };

        let timeout = tuning::CLOSED_TS_ORACLE_TIMEOUT
            + tuning::CLOSED_TS_BARRIER_TIMEOUT
            + MAJORITY_TIMEOUT
            + tuning::CLOSED_TS_NETWORK_TIMEOUT;
        let multiraft = self.context.multiraft();
        let reply = CALL.send(multiraft, leader, &request, timeout).await?;
        self.health.receive(leader, &reply.health);
        Ok(reply)
    }

    /// Creates an update for the node `from`, of the shards that this node leads.
    ///
    /// This first takes a timestamp, then waits for all batches of writes that may have smaller timestamps, and
    /// then confirms that this node is still the leader. In this order, every later batch gets a larger timestamp,
    /// even if another node becomes the leader.
    async fn create_reply(&self, from: NodeId, shards: &[ShardId]) -> Result<ClosedTimestampReply> {
        let used = self.replicas_in_use(shards);
        if used.is_empty() {
            return Ok(ClosedTimestampReply {
                closed: Timestamp::ZERO,
                indexes: Vec::new(),
                health: self.health.reports(),
            });
        }

        let timestamp = tokio::time::timeout(
            tuning::CLOSED_TS_ORACLE_TIMEOUT,
            self.context.timestamps.take(1),
        );
        let Ok(closed) = timestamp.await else {
            let timeout_ms = tuning::CLOSED_TS_ORACLE_TIMEOUT.as_millis();
            return Err(Error::unavailable(format!(
                "the timestamp oracle didn't answer within {timeout_ms} ms"
            )));
        };
        let closed = closed?;

        // A shard is omitted if this node doesn't lead it, or if its writes take too long.
        let deadline = Instant::now() + tuning::CLOSED_TS_BARRIER_TIMEOUT;
        // This is the log index that a read at `closed` would need. A replica that has applied it has all changes up to there.
        let need = ReadRequirement::Snapshot(closed);
        let index_of = async |replica: Arc<Replica>| {
            let index = replica
                .read_index_in_background(from, &need, deadline)
                .await;
            Some((replica.group().id(), index.ok()?))
        };
        let indexes = join_all(used.into_iter().map(index_of)).await;

        Ok(ClosedTimestampReply {
            closed,
            indexes: indexes.into_iter().flatten().collect(),
            health: self.health.reports(),
        })
    }

    fn replicas_in_use(&self, shards: &[ShardId]) -> Vec<Arc<Replica>> {
        let local = self.context.replicas();
        let replicas = shards.iter().filter_map(|shard| local.of(*shard));
        replicas
            .filter(|replica| replica.group().is_in_use())
            .collect()
    }
}
