//! Detects that two logs have different entries with the same ids.
//!
//! Raft assumes that a node leads each term at most once. A node that was rolled back can win the same term again:
//!
//! ```text
//! index            5          6           7
//! a stopped node   term 2     put a       put b
//! the leader       term 2     put c                 in its second leadership of term 2
//! ```
//!
//! Raft would take these logs for equal up to index 6. So a replica compares the contents of one entry with its leader's,
//! before it accepts its first entries after a start, and before it is deleted.

use std::sync::Arc;

use openraft::impls::EntryPayload;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::DamageKind;
use crate::transport::FrameKind;
use crate::{Group, LeaderId, LogId, Vote};
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result, codec};

kvorum_types::messages!(common_entry: (CommonEntryQuery, CommonEntry));

#[derive(Serialize, Deserialize)]
pub(crate) struct CommonEntryQuery {
    /// The leadership of the node that is asked.
    pub leader: LeaderId,
    /// The last entry of the replica that asks.
    pub last_entry: LogId,
}

/// What a leader's log shows about the last entries of another replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum CommonEntry {
    /// The log has no entry of the leadership that wrote them, or has purged it.
    Unknown,
    /// The newest such entry that has the same id in both logs.
    Found(EntryDigest),
    /// This entry claims to be from the current leadership, but the leader has not written it.
    NotWritten(LogId),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct EntryDigest {
    id: LogId,
    /// `None` if the entry has no rows.
    payload_hash: Option<u64>,
}

impl Group {
    /// Compares the last entry that this replica had at its start with the log of `leader`, unless that has been done.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader doesn't reply, or has other writes. In the second case, the node is quarantined.
    pub(crate) async fn verify_log(self: &Arc<Self>, leader: Vote) -> Result<()> {
        let core = self.core();
        let Some(last_entry) = *core.unverified_entry.lock() else {
            return Ok(());
        };
        // Raft rejects the requests of a former leader.
        if self.is_former_leader(leader) {
            return Ok(());
        }

        let group = Arc::clone(self);
        let leader = leader.leader_id;
        let verify = async move {
            let query = codec::encode_message(&CommonEntryQuery { leader, last_entry });
            let (transport, shard) = (&group.env.transport, group.id());
            let timeout = group.env.timing.health_limit();
            let kind = FrameKind::CommonEntry;
            let call = transport.call(leader.node_id, kind, shard.0, query.into(), timeout);
            let reply = call.await.map_err(|error| {
                Error::unavailable(format!(
                    "can't compare the log of shard {shard} with the leader's: {error}"
                ))
            })?;
            let common = codec::decode_message(&reply, "the common entry of two logs")?;
            group.check_common_entry(common, leader.node_id).await?;
            *group.core().unverified_entry.lock() = None;
            Ok(())
        };
        drop(core);

        // On a slow link, the leader may give up its request first. The separate task then serves the next one.
        let verified = task::spawn(verify).await;
        verified.map_err(|error| self.stopped(error))?
    }

    /// Answers a query as the leader.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leadership has ended. The log may then have lost entries that this replica has sent.
    pub(crate) async fn common_entry(&self, query: CommonEntryQuery) -> Result<CommonEntry> {
        let CommonEntryQuery { leader, last_entry } = query;
        let core = self.core();
        let common = match core.log.bounds() {
            Some((_, last)) if last_entry.leader_id == leader && last < last_entry.index => {
                CommonEntry::NotWritten(last_entry)
            }
            Some((first, last)) => {
                let is_not_newer = |index| core.log.id_at(index).is_none_or(|id| id <= last_entry);
                let end = partition_point(first, last.min(last_entry.index) + 1, is_not_newer);
                match self.digest_at(end.saturating_sub(1)).await? {
                    Some(digest) if digest.id.leader_id == last_entry.leader_id => {
                        CommonEntry::Found(digest)
                    }
                    _ => CommonEntry::Unknown,
                }
            }
            None => CommonEntry::Unknown,
        };

        let leads = core.raft.with_raft_state(move |state| {
            state.server_state.is_leader() && state.vote_ref().leader_id == leader
        });
        if !leads.await.map_err(|error| self.stopped(error))? {
            return Err(Error::unavailable(format!(
                "node {} no longer leads shard {}",
                self.node(),
                self.id()
            )));
        }
        Ok(common)
    }

    /// Quarantines the node if the answer of `leader` shows that it has reused the ids of this replica's entries.
    pub(crate) async fn check_common_entry(
        &self,
        common: CommonEntry,
        leader: NodeId,
    ) -> Result<()> {
        let reused = match common {
            CommonEntry::Unknown => return Ok(()),
            CommonEntry::NotWritten(id) => id,
            CommonEntry::Found(other) => match self.digest_at(other.id.index).await? {
                Some(own) if own.id == other.id && own != other => own.id,
                _ => return Ok(()),
            },
        };
        let evidence = format!(
            "it has entry {reused} of shard {}, but the leader, node {leader}, doesn't have it: the same term was led twice",
            self.id()
        );
        self.quarantine(DamageKind::Forked, evidence.clone());
        Err(Error::unavailable(evidence))
    }

    /// Returns the digest of the entry at `index`, unless the log doesn't contain it.
    async fn digest_at(&self, index: u64) -> Result<Option<EntryDigest>> {
        let log = Arc::clone(&self.core().log);
        let read = move || {
            let entry = log.read(index, index.saturating_add(1), u64::MAX)?.pop();
            Ok(entry.map(|entry| EntryDigest {
                id: entry.log_id,
                payload_hash: match &entry.payload {
                    EntryPayload::Normal(payload) => Some(xxh3_64(&payload.0)),
                    EntryPayload::Blank | EntryPayload::Membership(_) => None,
                },
            }))
        };
        task::run_blocking("reading a log entry", read).await
    }
}

/// Returns the first index from `start` to `end` for which `holds` is false, or `end`. It must be false for all later ones.
fn partition_point(mut start: u64, mut end: u64, holds: impl Fn(u64) -> bool) -> u64 {
    while start < end {
        let middle = start.midpoint(end);
        if holds(middle) {
            start = middle + 1;
        } else {
            end = middle;
        }
    }
    end
}
