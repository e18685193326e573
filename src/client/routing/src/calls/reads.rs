//! Read levels, and reads of several keys by shard.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::replica_reads::ReadRouting;
use crate::request::{SendMode, expect_reply};
use crate::router::{Destination, RequestTarget};
use crate::tuning::READ_CONCURRENT_SHARDS;
use crate::{Connection, ConnectionState, ReadPolicy};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::{Error, ErrorKind, NodeId, ReadAt, Record, Result, Timestamp};

impl Connection {
    /// Returns whether the user has left the choice of replicas to the load balancer.
    pub fn balances_freely(&self) -> bool {
        self.policy == ReadPolicy::Balanced && self.shared.prefer.is_none()
    }

    /// Reads a prefix of `keys` at the timestamp `at`: it ends when the values that were read exceed `max_bytes`. Returns
    /// one entry for each key of the prefix. The first key is always included, even if its value alone is too large.
    pub async fn get_first_at(
        &self,
        keys: &[Bytes],
        at: Timestamp,
        max_bytes: usize,
    ) -> Result<Vec<Option<Record>>> {
        let at = snapshot_level(at)?;
        let until = self.deadline.until()?;
        let reading = self.routing();
        let mut slots = vec![RecordSlot::Unread; keys.len()];
        let mut read_bytes = 0;
        while read_bytes <= max_bytes {
            let left: Vec<usize> = (0..keys.len())
                .filter(|index| slots[*index].is_unread())
                .collect();
            if left.is_empty() {
                break;
            }

            // Read a page from each of the shards that have the first missing keys.
            let mut groups = self.shared.map.router().group_by_shard(keys, &left);
            groups.sort_unstable_by_key(|group| group[0]);
            groups.truncate(READ_CONCURRENT_SHARDS);
            let reads = groups
                .iter()
                .map(|group| self.shared.get_from_shard(keys, group, at, reading, until));
            let replies = futures::future::try_join_all(reads).await?;
            for (group, reply) in groups.iter().zip(replies) {
                // Without a reply, the shard was split. The next round groups its keys again.
                let Some(reply) = reply else { continue };
                for (index, entry) in group.iter().zip(reply.records) {
                    let record = entry.record.map(convert::record_from_proto);
                    read_bytes += value_bytes(&record);
                    slots[*index] = RecordSlot::Read(record);
                }
            }

            if slots[0].is_unread() {
                // The first key was not read, because its shard was split. The other records could already exceed
                // `max_bytes`, which would end the loop with an empty result. So forget them, and start over.
                slots = vec![RecordSlot::Unread; keys.len()];
                read_bytes = 0;
            }
        }
        Ok(leading_records(slots, max_bytes))
    }

    /// Sends `payload` to a node. The node ignores the payload and sends an empty reply. Used to measure the
    /// overhead of the transport.
    pub async fn empty(&self, payload: impl Into<Bytes>) -> Result<()> {
        let payload = payload.into();
        let build = |_, _: &RequestTarget| {
            Ok(Request::Empty(v1::EmptyRequest {
                payload: payload.clone(),
            }))
        };
        let reply = self
            .send_with(SendMode::LeaderRead, Destination::Any, &build)
            .await?;
        expect_reply!(reply, Reply::Empty).map(drop)
    }
}

impl ConnectionState {
    /// Chooses a replica of `key` as the preferred node of several reads. These reads bypass the load balancer, so a
    /// probe that is due is sent here.
    pub fn choose_preferred(
        self: &Arc<Self>,
        key: &Bytes,
        at: ReadAt,
        reading: &ReadRouting<'_>,
    ) -> Option<NodeId> {
        let chosen = self.choose_replica(Destination::Key(key), reading, &[])?;
        if let Some(probe) = &chosen.probe {
            let (at_ts, max_staleness_ms) = level_to_proto(at);
            let get = |header| v1::GetRequest {
                header,
                key: key.clone(),
                at_ts,
                max_staleness_ms,
            };
            self.send_probe(probe, &|header| Some(Request::Get(get(header))));
        }
        Some(chosen.target.node)
    }

    /// Reads keys of one shard. Returns `None` if a newer map shows that the keys are now in several shards.
    pub async fn get_from_shard(
        self: &Arc<Self>,
        keys: &[Bytes],
        group: &[usize],
        at: ReadAt,
        reading: ReadRouting<'_>,
        until: Instant,
    ) -> Result<Option<v1::GetManyReply>> {
        let check_target = |target: &RequestTarget| {
            let Some((_, range)) = &target.shard else {
                return Ok(());
            };
            let is_in_shard = |index: &usize| range.contains(&user_key(&keys[*index]));
            if !group.iter().all(is_in_shard) {
                return Err(Error::moved(
                    "the keys are no longer in one shard",
                    Default::default(),
                ));
            }
            Ok(())
        };
        let selected = group.iter().map(|index| keys[*index].clone()).collect();
        match self
            .get_many(selected, at, reading, &check_target, until)
            .await
        {
            Ok(reply) => Ok(Some(reply)),
            // This error comes from `check_target`, because `send` retries after a node's `Moved`.
            Err(error) if error.kind == ErrorKind::Moved => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the newest values of the keys at `positions`, which may be in several shards. The request goes to a node that
    /// has a replica of the first key. That node reads only its own replicas, so the reply may have records for only a
    /// prefix of the keys.
    pub async fn get_from_node(
        self: &Arc<Self>,
        keys: &[Bytes],
        positions: &[usize],
        reading: ReadRouting<'_>,
        until: Instant,
    ) -> Result<v1::GetManyReply> {
        let selected = positions.iter().map(|index| keys[*index].clone()).collect();
        self.get_many(selected, ReadAt::Latest, reading, &|_| Ok(()), until)
            .await
    }

    async fn get_many(
        self: &Arc<Self>,
        keys: Vec<Bytes>,
        at: ReadAt,
        reading: ReadRouting<'_>,
        check_target: &(dyn Fn(&RequestTarget) -> Result<()> + Sync),
        until: Instant,
    ) -> Result<v1::GetManyReply> {
        let (at_ts, max_staleness_ms) = level_to_proto(at);
        let build = |header, target: &RequestTarget| {
            check_target(target)?;
            let keys = keys.clone();
            Ok(Request::GetMany(v1::GetManyRequest {
                header,
                keys,
                at_ts,
                max_staleness_ms,
                limit_bytes: None,
            }))
        };
        let mode = SendMode::ReplicaRead(ReadRouting {
            is_latest: at == ReadAt::Latest,
            ..reading
        });
        let reply = self
            .send(mode, Destination::Key(&keys[0]), &build, until)
            .await?;
        let reply = expect_reply!(reply, Reply::GetMany)?;
        if !(1..=keys.len()).contains(&reply.records.len()) {
            return Err(Error::corrupt(format!(
                "a node replied to a read of {} keys with {} records",
                keys.len(),
                reply.records.len()
            )));
        }
        Ok(reply)
    }
}

/// What is known about one of the requested keys.
#[derive(Clone)]
enum RecordSlot {
    Unread,
    /// `None` if the key doesn't exist.
    Read(Option<Record>),
}

impl RecordSlot {
    fn is_unread(&self) -> bool {
        matches!(self, Self::Unread)
    }
}

/// Returns the records before the first unread key, as far as they fit into `max_bytes`. The first record always fits.
fn leading_records(slots: Vec<RecordSlot>, max_bytes: usize) -> Vec<Option<Record>> {
    let mut records = Vec::new();
    let mut size_bytes = 0;
    for slot in slots {
        let RecordSlot::Read(record) = slot else {
            break;
        };
        size_bytes += value_bytes(&record);
        if size_bytes > max_bytes && !records.is_empty() {
            break;
        }
        records.push(record);
    }
    records
}

fn value_bytes(record: &Option<Record>) -> usize {
    record.as_ref().map_or(0, |record| record.value.len())
}

/// Returns the read level for a timestamp that the caller chose. Rejects 0, which means "latest" in the
/// protocol.
pub fn snapshot_level(at: Timestamp) -> Result<ReadAt> {
    if at == Timestamp::ZERO {
        return Err(Error::invalid(
            "the read timestamp is 0, which is before every commit: pass a timestamp that the cluster \
             returned",
        ));
    }
    validate::timestamp("at_ts", at.0).map(ReadAt::Snapshot)
}

/// Validates a read level that the caller chose.
pub fn checked_level(at: ReadAt) -> Result<ReadAt> {
    match at {
        ReadAt::Latest => Ok(at),
        ReadAt::Snapshot(at) => snapshot_level(at),
        ReadAt::Bounded { max_staleness_ms } => validate::staleness(max_staleness_ms).map(|_| at),
    }
}

/// Returns the request fields `at_ts` and `max_staleness_ms` for a read level.
pub fn level_to_proto(at: ReadAt) -> (u64, Option<u32>) {
    match at {
        ReadAt::Latest => (0, None),
        ReadAt::Snapshot(at) => (at.0, None),
        ReadAt::Bounded { max_staleness_ms } => {
            (0, Some(u32::try_from(max_staleness_ms).unwrap_or(u32::MAX)))
        }
    }
}
