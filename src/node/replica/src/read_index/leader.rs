//! The leader's side of read indexes: answers the queries of followers.
//!
//! A leader may delay entries for the followers that it doesn't need for a majority. That would slow down reads on these
//! followers, so a query also raises the *needed index*, up to which the leader sends all entries at once:
//!
//! ```text
//! raise(index)         for this read: the entries up to `index` are sent now
//! note_reader(index)   for later reads: changes in the next entries won't be delayed
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::{
    GrantedIndex, ReadIndexQuery, ReadIndexReply, ReadIndexRequest, ReadRequirement, TIERS,
};
use crate::local_replicas::LocalReplicas;
use crate::replica::Replica;
use crate::shard_reads::leader::RecordBudget;
use crate::timestamps::Allocation;
use crate::tuning::MAJORITY_TIMEOUT;
use kvorum_multiraft::LeaderReply;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result};

/// Handles a request from another node for read indexes of shards that this node leads. Errors of single queries are
/// part of the reply.
pub async fn answer(
    replicas: Arc<LocalReplicas>,
    request: ReadIndexRequest,
) -> Result<Vec<ReadIndexReply>> {
    let ReadIndexRequest {
        from,
        timeout_ms,
        queries,
    } = request;
    let [.., slowest] = &TIERS;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(slowest.timeout);
    let shared = SharedByQueries::default();

    let mut replies = Vec::with_capacity(queries.len());
    for query in queries {
        let granted = answer_query(&replicas, query, from, &shared, deadline);
        replies.push(reply_of(granted, deadline));
    }
    Ok(join_all(replies).await)
}

/// What the queries of one message share.
#[derive(Default)]
struct SharedByQueries {
    /// The first query that asks for a new timestamp allocates it. All reads of the message arrived before that.
    timestamp: OnceCell<Result<LeaderReply<Allocation>>>,
    records: RecordBudget,
}

/// Answers one query of the node `from`.
async fn answer_query(
    replicas: &LocalReplicas,
    query: ReadIndexQuery,
    from: NodeId,
    shared: &SharedByQueries,
    deadline: Instant,
) -> Result<ReadIndexReply> {
    let ReadIndexQuery { shard, requirement } = query;
    let replica = replicas
        .of(shard)
        .ok_or_else(|| Error::unavailable(format!("this node has no replica of shard {shard}")))?;
    if let Some(need @ ReadRequirement::Keys(query)) = &requirement {
        replica.note_follower_read(need);
        let index = replica.confirm_for(from, need, deadline).await?;
        let reply = replica.reply_with_keys(from, query, index, replicas, &shared.records);
        return Ok(ReadIndexReply::Keys(reply.await));
    }
    if let Some(requirement) = requirement {
        return Ok(ReadIndexReply::Index(GrantedIndex {
            index: replica.read_index(from, &requirement, deadline).await?,
            timestamp: None,
        }));
    }

    // A query without a requirement asks for a new timestamp. Its index must include all writes up to that timestamp.
    let allocate_once = || Box::pin(allocate(&replica, from, deadline));
    let timestamp = shared.timestamp.get_or_init(allocate_once).await.clone()?;
    let mut requirement = ReadRequirement::Snapshot(timestamp.unconfirmed_value().first);
    if bugs::on(Bug::IndexIgnoresOwnTimestamp) {
        requirement = ReadRequirement::Latest(Vec::new());
    }
    let index = replica.read_index(from, &requirement, deadline).await?;
    Ok(ReadIndexReply::Index(GrantedIndex {
        index,
        timestamp: Some(timestamp),
    }))
}

/// Allocates a timestamp for the node `from`, if this node runs the oracle.
async fn allocate(
    replica: &Replica,
    from: NodeId,
    deadline: Instant,
) -> Result<LeaderReply<Allocation>> {
    let allocation = replica.context.timestamps.take_for(from);
    let allocation = tokio::time::timeout_at(deadline + MAJORITY_TIMEOUT, allocation).await;
    allocation.map_err(|_| {
        Error::unavailable("the timestamp oracle has not heard from a majority in time")
    })?
}

/// Converts the result of a query. After `deadline`, any error counts as a timeout.
async fn reply_of(
    read_index: impl Future<Output = Result<ReadIndexReply>>,
    deadline: Instant,
) -> ReadIndexReply {
    match read_index.await {
        Ok(reply) => reply,
        Err(error) if Instant::now() < deadline => ReadIndexReply::Failed {
            reason: error.message,
        },
        Err(_) => ReadIndexReply::Timeout,
    }
}

impl Replica {
    /// Returns the read index for the requirement `need`: a replica that has applied its log up to this index
    /// can serve the read. The index is valid only for reads that arrived before this call. `from` is the node of
    /// that replica. If further replicas must confirm the leadership, this can exceed the deadline by [`MAJORITY_TIMEOUT`].
    ///
    /// # Errors
    ///
    /// `Moved` or `Unavailable` if this node doesn't lead the shard. `Unavailable` if the read must wait for
    /// a concurrent write whose outcome isn't known before the deadline.
    async fn read_index(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        self.note_follower_read(need);
        let reply = self.read_index_in_background(from, need, deadline).await?;

        // The call above has raised the needed index for this read. More reads are likely to follow, so also keep the
        // changes in the entries after `index` from being delayed.
        Ok(reply.inspect(|index| self.group.replica().needed_index.note_reader(from, *index)))
    }

    /// Counts the read for which a follower asks.
    fn note_follower_read(&self, need: &ReadRequirement) {
        match need {
            ReadRequirement::Latest(keys) => {
                for key in keys {
                    self.recent_reads.record(|| Some(key));
                }
            }
            // Remember that `at` was issued. If the reading transaction commits here, the oracle needn't confirm that.
            ReadRequirement::Snapshot(at) => self.context.timestamps.note_issued(*at),
            ReadRequirement::Keys(query) => {
                self.recent_reads.record(|| query.keys.first());
                self.context.timestamps.note_issued(query.at);
            }
        }
        self.group.mark_used();
    }

    /// Like [`read_index`](Self::read_index), but for background work: it doesn't count as a use of the shard, so an idle
    /// shard soon hibernates again. Entries after the returned index may still be delayed.
    ///
    /// # Errors
    ///
    /// The same as for [`read_index`](Self::read_index).
    pub async fn read_index_in_background(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        let reply = self.confirm_for(from, need, deadline).await?;

        // The follower will wait until it has applied `index`, so send the entries up to it without delay.
        Ok(reply.inspect(|index| self.group.replica().needed_index.raise(*index)))
    }

    /// Waits for the batches that a follower's read needs, confirms the leadership, and returns the read index.
    async fn confirm_for(
        &self,
        from: NodeId,
        need: &ReadRequirement,
        deadline: Instant,
    ) -> Result<LeaderReply<u64>> {
        let token = self.leader_token()?;
        // The follower may not know of the dispute yet.
        self.group.replica().check_undisputed()?;
        self.batches_needed_by(need).wait(deadline).await?;

        // Determine the index after the wait, so that it includes the batches that were waited for. Allow some
        // additional time for other replicas to confirm the leadership. It is limited, because the reply shares a
        // message with those of other shards, and would delay them.
        let deadline = deadline + MAJORITY_TIMEOUT;
        let read_index = self.group.read_index(token, Some(from));
        match tokio::time::timeout_at(deadline, read_index).await {
            Ok(reply) => reply.map_err(|error| self.with_hint(error)),
            Err(_) => Err(self.not_ready("has not heard from a majority in time")),
        }
    }
}
