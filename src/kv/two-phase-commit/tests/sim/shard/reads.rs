//! Reads at the replicas of a simulated shard.

use bytes::Bytes;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Result, Timestamp};

use super::{BatchStage, ReadPurpose, SequencerBatch, ShardOutput, SimShard, WaitingRead};
use crate::message::{QueryReply, ReadPath, ShardQuery};

impl SimShard {
    pub fn query(&mut self, query: ShardQuery) {
        match query.path {
            ReadPath::Leader | ReadPath::Index => {
                let at = query.at;
                let key = query.kind.key().clone();
                let batches = self.barrier(at, Some(&key));
                self.reads.push(WaitingRead {
                    query: ReadPurpose::Query(query),
                    at,
                    batches,
                    entries: None,
                });
            }
            ReadPath::Follower { .. } | ReadPath::Closed => self.follower_reads.push(query),
        }
    }

    /// Starts to close the newly allocated timestamp `ts`.
    pub fn publish(&mut self, ts: Timestamp) {
        let batches = self.barrier(ts, None);
        self.reads.push(WaitingRead {
            query: ReadPurpose::Publish,
            at: ts,
            batches,
            entries: None,
        });
    }

    /// Returns the batches for which a new read has to wait (rule R1).
    fn barrier(&self, at: Timestamp, key: Option<&Bytes>) -> Vec<u64> {
        let waits = |batch: &&SequencerBatch| match (at, batch.stage) {
            (Timestamp::MAX, _) => {
                let touches = |key: &Bytes| {
                    batch.keys.contains(key) || batch.moved.iter().any(|range| range.contains(key))
                };
                key.is_none_or(touches) && !bugs::on(Bug::LatestReadDoesNotWait)
            }
            (at, BatchStage::Received(first)) => first <= at,
            (_, BatchStage::Requested | BatchStage::Assigned(_)) => {
                !bugs::on(Bug::BarrierIgnoresPendingTimestamps)
            }
        };
        self.open_batches()
            .filter(waits)
            .map(|batch| batch.number)
            .collect()
    }

    /// Returns the batches that may still be committed.
    fn open_batches(&self) -> impl Iterator<Item = &SequencerBatch> {
        self.log
            .iter()
            .skip(self.committed)
            .map(|entry| &entry.batch)
            .chain(&self.batches)
    }

    /// Serves all reads that no longer have to wait.
    pub fn serve(&mut self, output: &mut Vec<ShardOutput>) -> Result<()> {
        let entries = self.committed;
        for mut waiting in std::mem::take(&mut self.reads) {
            let in_progress = |number: &u64| {
                self.open_batches().any(|batch| {
                    let above =
                        matches!(batch.stage, BatchStage::Received(first) if first > waiting.at);
                    batch.number == *number && !above
                })
            };
            waiting.batches.retain(in_progress);
            if waiting.batches.is_empty() {
                waiting.entries.get_or_insert(entries);
            }
            if !self.serve_leader_read(&mut waiting, output)? {
                self.reads.push(waiting);
            }
        }
        for query in std::mem::take(&mut self.follower_reads) {
            let follower = &self.replicas[1 - self.leader];
            let published = self
                .closed
                .iter()
                .filter(|(_, entries)| *entries <= follower.applied);
            let closed = published
                .map(|(ts, _)| *ts)
                .max()
                .max(Some(follower.state.closed));
            let ready = follower.exists
                && match query.path {
                    ReadPath::Follower { entries } => follower.applied >= entries,
                    _ => closed >= Some(query.at),
                };
            if ready {
                output.push(ShardOutput::Reply {
                    to: query.from,
                    reply: follower.reply(&query)?,
                });
            } else {
                self.follower_reads.push(query);
            }
        }
        Ok(())
    }

    fn serve_leader_read(
        &self,
        waiting: &mut WaitingRead,
        output: &mut Vec<ShardOutput>,
    ) -> Result<bool> {
        let Some(entries) = waiting.entries else {
            return Ok(false);
        };
        match &waiting.query {
            ReadPurpose::Publish => output.push(ShardOutput::Closed {
                ts: waiting.at,
                entries,
            }),
            ReadPurpose::Query(query) if query.path == ReadPath::Index => {
                let reply = QueryReply::Index {
                    query: query.clone(),
                    entries,
                };
                output.push(ShardOutput::Reply {
                    to: query.from,
                    reply,
                });
            }
            ReadPurpose::Query(query) => {
                if self.leader_replica().applied < entries {
                    return Ok(false);
                }
                output.push(ShardOutput::Reply {
                    to: query.from,
                    reply: self.leader_replica().reply(query)?,
                });
            }
        }
        Ok(true)
    }

    pub fn receive_closed(&mut self, ts: Timestamp, entries: usize) {
        self.closed.push((ts, entries));
    }
}
