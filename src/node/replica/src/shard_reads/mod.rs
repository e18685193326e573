//! Gets a new timestamp for a read of keys in several shards, and makes each shard readable at it. This is the first read of
//! most transactions over several shards, so it sends only one message to each other leader:
//!
//! ```text
//! node 1, which leads shard A                         node 2, which leads shard B
//! takes a timestamp
//! asks for b at this timestamp, and for a vote  ───▶  waits for the batches that write b, and reads b
//!                                               ◀───  b, its term in B, and its vote in A
//! checks its own vote in B: the leader of B is confirmed
//! compares the vote in A with its own term: the leader of A is confirmed
//! waits for the batches that write a, and reads a
//! ```
//!
//! The replica of B on node 1 takes no part except for its vote, so its leader can keep sending it entries in batches. It
//! catches up and reads only if the [leader] returns no records.
//!
//! If node 1 runs the oracle, it uses the timestamp at once, and the same reply confirms the oracle (rule R13 in
//! docs/architecture/rules.md). This is safe, because even a replaced oracle allocates only below its stored ceiling, so no
//! later write gets a lower timestamp. But that timestamp could be too old, so nothing is returned before the confirmation.

pub mod leader;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::stream::{FuturesOrdered, StreamExt};
use tokio::time::{Instant, timeout_at};

use crate::reads::ReadSource;
use crate::replica::{Replica, ReplicaContext, read_timestamp};
use crate::timestamps::UnconfirmedTimestamps;
use crate::tuning::MIN_EXTRA_WAIT;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::{CarriedVotes, Group, LeaderToken, Leadership, VoteCarrier};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, ErrorKind, NodeId, Record, Result, ShardId, Timestamp};
use leader::KeysQuery;

/// Consecutive keys of a request that are in the same shard.
pub struct ShardKeys<'k> {
    pub replica: Arc<Replica>,
    pub keys: &'k [Bytes],
}

/// The shards of a read at a new timestamp.
pub struct ReadableShards {
    pub at: Timestamp,
    /// In the order of the request. The list ends before a shard that is much slower than the first one.
    pub shards: Vec<Result<ReadableKeys>>,
}

/// The keys of one shard. Without `records`, the local replica can be read, but only for these keys.
pub struct ReadableKeys {
    pub source: ReadSource,
    /// The records that the leader has returned, including the expired ones.
    pub records: Option<Vec<Option<Record>>>,
}

/// Returns a timestamp that was issued after this call began, once the keys can be read at it. `shards` must not be empty.
///
/// # Errors
///
/// `Unavailable` if the oracle doesn't answer in time.
pub async fn wait_readable_now(
    shards: &[ShardKeys<'_>],
    deadline: Instant,
) -> Result<ReadableShards> {
    let context = &shards[0].replica.context;
    if let Some(own) = OwnTimestamp::take(context) {
        let at = own.timestamp.first();
        let (plans, carried) = plan(shards, Some(ShardId::SYSTEM));
        let carried = carried.as_ref();
        let readable = async { Ok(wait_for_all(plans, at, carried, deadline).await) };
        match tokio::try_join!(readable, own.confirm(carried, deadline)) {
            Ok((shards, ())) => return Ok(ReadableShards { at, shards }),
            // Another node may run the oracle now.
            Err(error) => tracing::debug!(%error, "can't confirm the timestamp of a read"),
        }
    }

    let at = read_timestamp(&context.timestamps, Timestamp::ZERO).await?;
    let (plans, carried) = plan(shards, None);
    let shards = wait_for_all(plans, at, carried.as_ref(), deadline).await;
    Ok(ReadableShards { at, shards })
}

/// A timestamp from the oracle on this node.
struct OwnTimestamp {
    system: Arc<Group>,
    token: LeaderToken,
    timestamp: UnconfirmedTimestamps,
}

impl OwnTimestamp {
    /// Returns `None` if the oracle is on another node, or would have to wait.
    fn take(context: &ReplicaContext) -> Option<Self> {
        let system = context.read_indexes.oracle_group()?;
        let token = system.leadership().token()?;
        let timestamp = context.timestamps.take_unconfirmed(token, 1)?;
        Some(Self {
            system,
            token,
            timestamp,
        })
    }

    async fn confirm(self, carried: Option<&CarriedVotes>, deadline: Instant) -> Result<()> {
        if !bugs::on(Bug::ReadTimestampNotConfirmed) {
            let confirmed = timeout_at(deadline, self.system.confirm_term(self.token, carried));
            confirmed.await.map_err(|_| {
                Error::unavailable("the timestamp oracle has not heard from a majority in time")
            })??;
        }
        self.timestamp.confirm();
        Ok(())
    }
}

/// How one shard becomes readable.
struct ShardPlan<'s> {
    shard: &'s ShardKeys<'s>,
    way: Way,
}

enum Way {
    AsLeader,
    FromLeader {
        leader: NodeId,
        votes: Option<VoteRequest>,
    },
    /// The leader is unknown, or doesn't understand queries for keys.
    LikeAnyRead,
}

/// The votes that the query to another leader also asks for.
struct VoteRequest {
    shards: Vec<ShardId>,
    carrier: VoteCarrier,
}

/// Chooses the way for each shard. The first query to another node asks for its votes in the shards that this node leads,
/// and in `also_led`.
fn plan<'s>(
    shards: &'s [ShardKeys<'s>],
    also_led: Option<ShardId>,
) -> (Vec<ShardPlan<'s>>, Option<CarriedVotes>) {
    let supports_keys = shards[0].replica.context.read_indexes.supports_keys();
    let mut led = Vec::from_iter(also_led);
    let mut plans = Vec::with_capacity(shards.len());
    for shard in shards {
        let group = shard.replica.group();
        let way = match group.leadership() {
            Leadership::Leading(_) => {
                led.push(group.id());
                Way::AsLeader
            }
            Leadership::Following {
                leader: Some(leader),
            } if supports_keys && !bugs::on(Bug::FollowerReadWithoutReadIndex) => Way::FromLeader {
                leader,
                votes: None,
            },
            Leadership::Following { .. } | Leadership::Stopped { .. } => Way::LikeAnyRead,
        };
        plans.push(ShardPlan { shard, way });
    }

    for plan in &mut plans {
        if let Way::FromLeader { leader, votes } = &mut plan.way {
            let (carried, carrier) = CarriedVotes::expect_from(*leader);
            *votes = Some(VoteRequest {
                shards: led,
                carrier,
            });
            return (plans, Some(carried));
        }
    }
    (plans, None)
}

/// Waits for all shards at the same time. The result ends before a shard that is much slower than the first one.
async fn wait_for_all(
    plans: Vec<ShardPlan<'_>>,
    at: Timestamp,
    carried: Option<&CarriedVotes>,
    deadline: Instant,
) -> Vec<Result<ReadableKeys>> {
    let _timer = WaitTimer::start(WaitCause::ReadBarrier);
    let started_at = Instant::now();
    let mut waits = FuturesOrdered::new();
    for plan in plans {
        waits.push_back(plan.wait_readable(at, carried, deadline));
    }

    // The first shard may take until the deadline. Its time determines the limit for the others.
    let mut readable = Vec::from_iter(waits.next().await);
    let until = Instant::now() + started_at.elapsed().max(MIN_EXTRA_WAIT);
    while let Ok(Some(next)) = timeout_at(until, waits.next()).await {
        readable.push(next);
    }
    readable
}

impl ShardPlan<'_> {
    async fn wait_readable(
        self,
        at: Timestamp,
        carried: Option<&CarriedVotes>,
        deadline: Instant,
    ) -> Result<ReadableKeys> {
        let ShardKeys { replica, keys } = self.shard;
        replica.group.mark_used();
        match self.way {
            Way::AsLeader => match replica.lead_read(keys, at, carried, deadline).await {
                // Ask the new leader below.
                Err(error) if error.kind == ErrorKind::Moved => {}
                result => return result,
            },
            Way::FromLeader { leader, votes } => {
                return replica.ask_leader(leader, keys, at, votes, deadline).await;
            }
            Way::LikeAnyRead => {}
        }
        Ok(ReadableKeys {
            source: Box::pin(replica.wait_readable_at(at, false, deadline)).await?,
            records: None,
        })
    }
}

impl Replica {
    async fn lead_read(
        &self,
        keys: &[Bytes],
        at: Timestamp,
        carried: Option<&CarriedVotes>,
        deadline: Instant,
    ) -> Result<ReadableKeys> {
        self.recent_reads.record(|| keys.first());
        let has_all_writes = self.barrier().before_snapshot(at).is_empty();
        let batches = self.barrier().before_keys_at(keys, at);
        self.confirm_leadership_with(batches, carried, deadline)
            .await?;

        // The commit of the transaction, and if possible its further reads, needn't confirm the leadership again.
        self.confirmed_ts.fetch_max(at.0, Ordering::Release);
        if has_all_writes {
            self.closed_timestamp_tracker.lock().close(at);
        }
        Ok(ReadableKeys {
            source: ReadSource::LEADER,
            records: None,
        })
    }

    async fn ask_leader(
        &self,
        leader: NodeId,
        keys: &[Bytes],
        at: Timestamp,
        votes: Option<VoteRequest>,
        deadline: Instant,
    ) -> Result<ReadableKeys> {
        self.recent_reads.record(|| keys.first());
        let (votes_in, carrier) = votes.map(|votes| (votes.shards, votes.carrier)).unzip();
        let query = KeysQuery {
            keys: keys.to_vec(),
            at,
            votes_in: votes_in.unwrap_or_default(),
        };
        let client = &self.context.read_indexes;
        let reply = client
            .fetch_keys(leader, self.group.id(), query, deadline)
            .await?;
        if let Some(carrier) = carrier {
            carrier.deliver(reply.votes);
        }

        let index = reply.index.accept(Some(&self.group))?;
        match &reply.records {
            Some(records) if records.len() == keys.len() => {}
            Some(_) => {
                return Err(Error::corrupt(format!(
                    "node {leader} has not returned one record for each key"
                )));
            }
            None => Box::pin(self.catch_up(index, deadline)).await?,
        }
        Ok(ReadableKeys {
            source: ReadSource::CAUGHT_UP_FOLLOWER,
            records: reply.records,
        })
    }
}
