//! The leader's side of a read of several shards: answers a query for keys with their records, if that is cheap.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::local_replicas::LocalReplicas;
use crate::reads::{read_keys, value_bytes};
use crate::replica::Replica;
use crate::tuning;
use kvorum_multiraft::{LeaderReply, Votes, stored_votes};
use kvorum_rows::engine::ReadTier;
use kvorum_shard::{ReadAttempt, ResolvedTxns};
use kvorum_types::{KeyRange, NodeId, Record, Result, ShardId, Timestamp};

/// A follower's query for some keys at a timestamp that has been allocated.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct KeysQuery {
    pub keys: Vec<Bytes>,
    pub at: Timestamp,
    /// The shards whose leaders on the follower's node need a vote for the same read.
    pub votes_in: Vec<ShardId>,
}

#[derive(Clone, Serialize, Deserialize, Debug)]
pub struct KeysReply {
    /// Nothing else in the reply is valid for the read unless the follower accepts this index.
    pub index: LeaderReply<u64>,
    /// One for each key, including the expired ones. If this is `None`, the follower must catch up, and read the keys itself.
    pub records: Option<Vec<Option<Record>>>,
    pub votes: Votes,
}

/// Counts the bytes that were read for the queries of one message.
#[derive(Default)]
pub(crate) struct RecordBudget(AtomicUsize);

/// The result of the leader's attempt to read the keys.
enum LeaderRead {
    Records(Vec<Option<Record>>),
    /// The follower must resolve a lock. Its next read probably finds none.
    Locked,
    /// The read is large, needs the disk, or has failed. The follower's next read will probably be similar.
    Declined,
}

impl Replica {
    /// Completes the reply to a query of the node `from`, for which this leader has confirmed the read index `index`.
    pub(crate) async fn reply_with_keys(
        &self,
        from: NodeId,
        query: &KeysQuery,
        index: LeaderReply<u64>,
        replicas: &LocalReplicas,
        budget: &RecordBudget,
    ) -> KeysReply {
        let read_index = *index.unconfirmed_value();
        let read = self.read_for_follower(query, read_index, budget).await;

        // The follower's own read reports an error, unless only this replica has it.
        let needed = &self.group.replica().needed_index;
        let records = match read.unwrap_or(LeaderRead::Declined) {
            LeaderRead::Records(records) => Some(records),
            LeaderRead::Locked => {
                needed.note_client(from, read_index);
                None
            }
            LeaderRead::Declined => {
                needed.note_reader(from, read_index);
                None
            }
        };
        if records.is_none() {
            needed.raise(read_index);
        }

        let voting = query.votes_in.iter().filter_map(|id| replicas.of(*id));
        KeysReply {
            index,
            records,
            votes: stored_votes(voting.map(|replica| replica.group.clone())),
        }
    }

    async fn read_for_follower(
        &self,
        KeysQuery { keys, at, .. }: &KeysQuery,
        read_index: u64,
        budget: &RecordBudget,
    ) -> Result<LeaderRead> {
        if self.group.applied_index() < read_index {
            Box::pin(
                self.group
                    .wait_applied(read_index, tuning::LEADER_READ_APPLY_TIMEOUT),
            )
            .await?;
        }
        if keys.len() > tuning::MAX_LEADER_READ_KEYS
            || budget.0.load(Ordering::Relaxed) >= tuning::MAX_LEADER_REPLY_BYTES
        {
            return Ok(LeaderRead::Declined);
        }

        let data = self.group.replica();
        let has_keys = |range: &KeyRange| keys.iter().any(|key| range.contains(key));
        data.state().constraints.check_online(*at, has_keys)?;
        let _hold = self.context.gc_watermarks.protect(self.group.id(), *at)?;
        let attempt = read_keys(&data, ReadTier::Memory, keys, *at, &ResolvedTxns::new())?;
        let ReadAttempt::Read(records) = attempt else {
            return Ok(LeaderRead::Locked);
        };

        let size_bytes = value_bytes(records.iter().flatten());
        budget.0.fetch_add(size_bytes, Ordering::Relaxed);
        if size_bytes > tuning::MAX_LEADER_READ_BYTES {
            return Ok(LeaderRead::Declined);
        }
        assert_eq!(records.len(), keys.len(), "a page has room for the values");
        Ok(LeaderRead::Records(records))
    }
}
