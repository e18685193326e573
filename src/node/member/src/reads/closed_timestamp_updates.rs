//! Requests for closed-timestamp updates, and the leader's replies.
//!
//! Each node sends a small request to each leader a few times a second. An update consists of a timestamp,
//! and a log index for each shard; see [`closed_timestamps`](kvorum_replica::closed_timestamps). The messages
//! also contain reports about nodes that stall; see [`stall_detector`](crate::stall_detector).
//!
//! Shards that no client uses receive no updates, so that they can hibernate. The leader doesn't notice reads
//! that other nodes serve, so these nodes tell it which of their replicas clients use.
//!
//! ```text
//! node 2 -> node 1: shards 4, 7?
//! node 1:           takes timestamp 500 from the oracle, then waits for earlier writes in both shards
//! node 1 -> node 2: 500; shard 4 at index 81, shard 7 at index 1203
//! node 2:           applies the log of shard 4 up to 81, and then has all changes of shard 4 up to 500
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster_map::leader_of;
use crate::leader_tasks::next_tick;
use crate::member::Member;
use crate::stall_detector::StallReports;
use kvorum_multiraft::LeaderReply;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::closed_timestamps::ClosedTimestampUpdate;
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_replica::read_index::{MAJORITY_TIMEOUT, ReadRequirement};
use kvorum_replica::replica::Replica;
use kvorum_types::{Error, NodeId, Result, ShardId, Timestamp};

/// Requests closed-timestamp updates from a leader.
pub const CALL: PeerCall<ClosedTimestampRequest, ClosedTimestampReply> =
    PeerCall::new(CallKind::ClosedTimestamps);

kvorum_replica::peer_calls!(CALL);

/// The interval of requests for closed timestamps. Bounded-staleness reads usually return data of about this
/// age.
const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// How often a node checks whether it must request closed timestamps again, while all of its shards hibernate.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the leader waits for concurrent writes in a shard. If these writes take longer, the
/// reply omits the shard.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
const ORACLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the request and the reply may take on the network. The time limits for the leader are added to
/// this time.
const NETWORK_TIMEOUT: Duration = Duration::from_millis(300);

/// A request to a leader for the closed timestamps of `shards`.
#[derive(Serialize, Deserialize)]
pub struct ClosedTimestampRequest {
    from: NodeId,
    shards: Vec<ShardId>,
    /// The shards whose replicas on the sender have recently served reads. Some of them may hibernate.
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

/// Requests closed-timestamp updates for all replicas of this node until the node stops.
pub async fn run(member: Weak<Member>, stopping: CancellationToken) {
    let mut every = AlignedTimer::new(REQUEST_INTERVAL);
    let requests = task::SharedTask::default();
    while let Some(member) = next_tick(&mut every, &member, &stopping).await {
        // Nothing is read from frozen shards.
        let serves =
            |replica: &Replica| is_active(replica) && replica.group().state().frozen.is_none();
        let replicas: Vec<_> = member
            .replicas()
            .matching(&member.multiraft().active_groups(), serves);
        every.set_period(if replicas.is_empty() {
            IDLE_INTERVAL
        } else {
            REQUEST_INTERVAL
        });
        // A search for locks also steps over all that were released since the last compaction.
        let is_unlocked = |replica: &Arc<Replica>| replica.group().state().counts.locks == 0;
        if member.closed_timestamps.begin_update() || replicas.iter().all(is_unlocked) {
            let resolved_ts: Result<Vec<_>> = replicas
                .iter()
                .map(|replica| replica.resolved_ts())
                .collect();
            match resolved_ts {
                Ok(resolved_ts) => member
                    .closed_timestamps
                    .update_node_wide(resolved_ts.into_iter()),
                Err(error) => tracing::debug!(%error, "can't read a replica's locks now; retrying"),
            }
        }
        member.health.refresh();
        let mut shards_by_leader: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        for group in replicas.iter().map(|replica| replica.group()) {
            if let Some(leader) = leader_of(group) {
                shards_by_leader.entry(leader).or_default().push(group.id());
            }
        }
        // Send the requests in parallel, so that a slow leader doesn't delay the others. Each leader has at
        // most one pending request.
        for (leader, shards) in shards_by_leader {
            let Some(guard) = member.closed_timestamps.requests.try_lock(leader) else {
                continue;
            };
            let member = Arc::clone(&member);
            requests.run(async move {
                if let Err(error) = request_update(&member, leader, shards).await {
                    tracing::debug!(%leader, %error, "can't get closed timestamps from a leader; retrying");
                }
                drop(guard);
            });
        }
    }
}

/// Whether the shard is awake, or must be woken because this replica has served reads.
fn is_active(replica: &Replica) -> bool {
    !replica.group().is_hibernating() || replica.group().is_in_use()
}

async fn request_update(member: &Arc<Member>, leader: NodeId, shards: Vec<ShardId>) -> Result<()> {
    let requested_at = Instant::now();
    let reply = if leader == member.record.id {
        create_reply(member, leader, shards).await?
    } else {
        let is_used = |shard: &ShardId| {
            member
                .replicas()
                .of(*shard)
                .is_some_and(|replica| replica.group().is_in_use())
        };
        let used = shards.iter().copied().filter(is_used).collect();
        let from = member.record.id;
        let health = member.health.reports();
        let request = ClosedTimestampRequest {
            from,
            shards,
            used,
            health,
        };
        let timeout = ORACLE_TIMEOUT + BARRIER_TIMEOUT + MAJORITY_TIMEOUT + NETWORK_TIMEOUT;
        let reply = CALL
            .send(member.multiraft(), leader, &request, timeout)
            .await?;
        member.health.receive(leader, &reply.health);
        reply
    };
    if reply.closed == Timestamp::ZERO {
        return Ok(());
    }
    member
        .closed_timestamps
        .ages
        .lock()
        .record(reply.closed, requested_at);
    for (shard, index) in reply.indexes {
        // If the leader was replaced, the next request goes to the new one.
        if let Some(replica) = member.replicas().of(shard)
            && let Ok(index) = index.accept(Some(replica.group()))
        {
            replica.apply_closed_timestamp_update(ClosedTimestampUpdate {
                closed: reply.closed,
                index,
            });
        }
    }
    Ok(())
}

/// Handles a request of another node for closed-timestamp updates.
///
/// # Errors
///
/// `Unavailable` if the oracle doesn't return a timestamp in time.
pub async fn answer(
    member: Arc<Member>,
    ClosedTimestampRequest {
        from,
        shards,
        used,
        health,
    }: ClosedTimestampRequest,
) -> Result<ClosedTimestampReply> {
    member.health.receive(from, &health);
    for replica in used
        .into_iter()
        .filter_map(|shard| member.replicas().of(shard))
    {
        replica.group().mark_used();
    }
    create_reply(&member, from, shards).await
}

/// Creates an update for the node `from`, of the shards that this node leads.
///
/// This first takes a timestamp, then waits for all batches of writes that may have smaller timestamps, and
/// then confirms that this node is still the leader. In this order, every later batch gets a larger timestamp,
/// even if another node becomes the leader.
async fn create_reply(
    member: &Arc<Member>,
    from: NodeId,
    shards: Vec<ShardId>,
) -> Result<ClosedTimestampReply> {
    let replicas: Vec<_> = shards
        .into_iter()
        .filter_map(|shard| member.replicas().of(shard))
        .collect();
    let used: Vec<_> = replicas
        .into_iter()
        .filter(|replica| replica.group().is_in_use())
        .collect();
    if used.is_empty() {
        let closed = Timestamp::ZERO;
        let indexes = Vec::new();
        return Ok(ClosedTimestampReply {
            closed,
            indexes,
            health: member.health.reports(),
        });
    }
    let closed = tokio::time::timeout(ORACLE_TIMEOUT, member.timestamps.take(1))
        .await
        .map_err(|_| {
            let timeout_ms = ORACLE_TIMEOUT.as_millis();
            Error::unavailable(format!(
                "the timestamp oracle didn't answer within {timeout_ms} ms"
            ))
        })??;
    let deadline = Instant::now() + BARRIER_TIMEOUT;
    let need = ReadRequirement::Snapshot(closed);
    let index_of = async |replica: Arc<Replica>| {
        let index = replica
            .read_index_in_background(from, &need, deadline)
            .await
            .ok()?;
        Some((replica.group().id(), index))
    };
    let indexes = join_all(used.into_iter().map(index_of))
        .await
        .into_iter()
        .flatten()
        .collect();
    Ok(ClosedTimestampReply {
        closed,
        indexes,
        health: member.health.reports(),
    })
}
