//! Reads of one or more keys, at every read level.

use bytes::Bytes;
use futures::StreamExt;
use tokio::time::Instant;

use crate::Client;
use crate::tuning::GET_MANY_CONCURRENT_SHARDS;
use kvorum_load_balancer::ReadPolicy;
use kvorum_platform::run_concurrently;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_routing::calls::reads::{checked_level, level_to_proto};
use kvorum_routing::replica_reads::ReadRouting;
use kvorum_routing::request::{SendMode, expect_reply};
use kvorum_routing::router::{Destination, RequestTarget};
use kvorum_types::{NodeId, ReadAt, ReadInfo, Record, Result, Timestamp};

/// The result of [`Client::read`] and [`Client::get_explained`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReadResult {
    /// The key's value; `None` if the key did not exist.
    pub record: Option<Record>,
    /// The node that served the read, the timestamp of the read, and other details.
    pub read_info: Option<ReadInfo>,
    /// Lines of text that explain which nodes the client contacted, and why. Empty unless the read was made
    /// with [`Client::get_explained`].
    pub route: Vec<String>,
}

/// The result of [`Client::get_many`]: the values of several keys at one timestamp.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GetManyResult {
    /// The timestamp of the read, the same for all keys.
    pub at_ts: Timestamp,
    /// The values, in the order of the requested keys; `None` for each key that did not exist.
    pub records: Vec<Option<Record>>,
    /// For each shard, the node that served the read, and other details. A shard has several entries if it
    /// was read several times.
    pub read_info: Vec<ReadInfo>,
}

impl Client {
    /// Reads the latest value of a key; `None` if the key does not exist. The read sees every write that was
    /// acknowledged before the call began.
    ///
    /// # Errors
    /// - `Unavailable` if no node could serve the read before the deadline.
    /// - `Invalid` if the key is empty or too long.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self
            .get_as_of(key.as_ref(), ReadAt::Latest, None)
            .await?
            .record)
    }

    /// Reads a counter. A missing key counts as 0.
    ///
    /// # Errors
    /// As for [`get`](Self::get). `Corrupt` if the value is not a counter.
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<i64> {
        self.get(key)
            .await?
            .map_or(Ok(0), |record| record.counter())
    }

    /// Reads the value that a key had at the timestamp `at`; `None` if the key did not exist then.
    ///
    /// # Errors
    /// As for [`get`](Self::get). Also `TooOld` if the data at that timestamp has been garbage-collected, and
    /// `Invalid` if the timestamp is in the future.
    pub async fn get_at(&self, key: impl AsRef<[u8]>, at: Timestamp) -> Result<Option<Record>> {
        Ok(self
            .get_as_of(key.as_ref(), ReadAt::Snapshot(at), None)
            .await?
            .record)
    }

    /// Reads a value at the read level `at`: the latest value, the value at a timestamp, or a value that may
    /// be slightly stale. Also returns which node served the read.
    ///
    /// # Errors
    /// As for [`get_at`](Self::get_at). Also `Invalid` if a staleness bound is out of range.
    pub async fn read(&self, key: impl AsRef<[u8]>, at: ReadAt) -> Result<ReadResult> {
        self.get_as_of(key.as_ref(), at, None).await
    }

    /// Like [`read`](Self::read), but also explains in [`ReadResult::route`] why the client chose the nodes
    /// that it contacted.
    ///
    /// # Errors
    /// As for [`read`](Self::read).
    pub async fn get_explained(&self, key: impl AsRef<[u8]>, at: ReadAt) -> Result<ReadResult> {
        let route = parking_lot::Mutex::new(Vec::new());
        let mut got = self.get_as_of(key.as_ref(), at, Some(&route)).await?;
        got.route = route.into_inner();
        Ok(got)
    }

    async fn get_as_of(
        &self,
        key: &[u8],
        at: ReadAt,
        route: Option<&parking_lot::Mutex<Vec<String>>>,
    ) -> Result<ReadResult> {
        let (at_ts, max_staleness_ms) = level_to_proto(checked_level(at)?);
        validate::key(key)?;
        let key = Bytes::copy_from_slice(key);
        let build = |header, _: &RequestTarget| {
            let key = key.clone();
            Ok(Request::Get(v1::GetRequest {
                header,
                key,
                at_ts,
                max_staleness_ms,
            }))
        };
        let mode = SendMode::ReplicaRead(ReadRouting {
            route,
            ..self.connection.routing()
        });
        let reply = self
            .connection
            .send_with(mode, Destination::Key(&key), &build)
            .await?;
        let reply = expect_reply!(reply, Reply::Get)?;
        Ok(ReadResult {
            record: reply.record.map(convert::record_from_proto),
            read_info: reply
                .read_info
                .as_ref()
                .and_then(convert::read_info_from_proto),
            route: Vec::new(),
        })
    }

    /// Reads the latest values of several keys, all at the same timestamp. The read sees every write that was
    /// acknowledged before the call began. The keys may be in different shards.
    ///
    /// # Errors
    /// - `Unavailable` if a shard could not be read before the deadline.
    /// - `Invalid` if there are more than [`MAX_GET_KEYS`](kvorum_types::limits::MAX_GET_KEYS) keys, or if
    ///   keys and values together exceed [`MAX_GET_BYTES`](kvorum_types::limits::MAX_GET_BYTES). To read more
    ///   at the same timestamp, use [`snapshot`](Self::snapshot).
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<GetManyResult> {
        self.get_many_as_of(keys, ReadAt::Latest).await
    }

    /// Reads the values that several keys had at the timestamp `at`.
    ///
    /// # Errors
    /// As for [`get_many`](Self::get_many). Also `TooOld` if the data at that timestamp has been
    /// garbage-collected, and `Invalid` if the timestamp is in the future.
    pub async fn get_many_at<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        at: Timestamp,
    ) -> Result<GetManyResult> {
        self.get_many_as_of(keys, ReadAt::Snapshot(at)).await
    }

    /// Reads several keys at any read level. The limits and errors of [`get_many`](Self::get_many) apply.
    pub(crate) async fn get_many_as_of<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        at: ReadAt,
    ) -> Result<GetManyResult> {
        let keys: Vec<_> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        self.read_keys(&keys, checked_level(at)?, ReadPurpose::Result)
            .await
    }

    /// Like [`get_many`](Self::get_many), for the first read of a transaction that may write.
    pub(crate) async fn get_many_before_commit(&self, keys: &[Bytes]) -> Result<GetManyResult> {
        self.read_keys(keys, ReadAt::Latest, ReadPurpose::Commit)
            .await
    }

    async fn read_keys(
        &self,
        keys: &[Bytes],
        at: ReadAt,
        purpose: ReadPurpose,
    ) -> Result<GetManyResult> {
        let until = self.connection.deadline.until()?;
        validate::keys(keys)?;
        let mut multi_get = MultiGet {
            client: self,
            keys,
            purpose,
            until,
            at,
            results: vec![None; keys.len()],
            read_bytes: 0,
            read_info: Vec::new(),
        };
        let mut left: Vec<usize> = (0..keys.len()).collect();

        // Repeat until all keys were read at the same timestamp. `fetch` reads keys, and returns the keys
        // that are still missing. When all keys were read, `settle_timestamp` chooses one timestamp, and
        // returns the keys that must be read again at this timestamp.
        while !left.is_empty() {
            left = multi_get.fetch(left).await?;
            if left.is_empty() {
                left = multi_get.settle_timestamp();
            }
        }
        Ok(multi_get.into_result())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadPurpose {
    /// Only the values are needed.
    Result,
    /// The timestamp of the read will be the start timestamp of a commit.
    Commit,
}

#[derive(Clone)]
struct KeyReadResult {
    record: Option<Record>,
    /// The timestamp of the read.
    at: Timestamp,
    /// The node that served the read. If the key must be read again at another timestamp, this node is
    /// preferred.
    served_by: Option<NodeId>,
}

/// The request of one round to one shard.
struct ShardRead {
    /// The positions of the shard's keys in [`MultiGet::keys`].
    group: Vec<usize>,
    /// The node to try first. Without one, the load balancer chooses.
    prefer: Option<NodeId>,
}

/// The state of a `get_many` call.
///
/// Each round reads the remaining keys, grouped by shard, and returns the keys that must be read again. For
/// example, a bounded read of `a` and `b` in two shards:
///
/// ```text
/// round 1: a at 70, b at 50     each shard chose its newest closed timestamp
/// round 2: a at 50              the smallest timestamp is available in both shards
/// result:  a and b at 50
/// ```
struct MultiGet<'a> {
    client: &'a Client,
    keys: &'a [Bytes],
    purpose: ReadPurpose,
    until: Instant,
    /// The level of the next round. It begins as the caller's level, and becomes `Snapshot` once a timestamp has been
    /// chosen: by the oracle, by the first reply to a read of the latest values, or by `settle_timestamp`.
    at: ReadAt,
    /// The result for each of `keys`, or `None` until it was read. The methods identify keys by their positions.
    results: Vec<Option<KeyReadResult>>,
    read_bytes: usize,
    read_info: Vec<ReadInfo>,
}

impl MultiGet<'_> {
    /// Reads the remaining keys, and returns the keys that must be read again. Reads a limited number of
    /// shards at a time, so that an oversized result is rejected before all of it is in memory.
    async fn fetch(&mut self, left: Vec<usize>) -> Result<Vec<usize>> {
        let shared = &self.client.connection.shared;
        let groups = shared.map.router().group_by_shard(self.keys, &left);

        // A read of the latest values in several shards needs one timestamp for all shards (rule R2 in
        // docs/architecture/rules.md).
        if groups.len() > 1 && self.at == ReadAt::Latest {
            if self.client.connection.policy != ReadPolicy::Leader {
                return self.fetch_from_one_node(groups).await;
            }
            self.at = ReadAt::Snapshot(Timestamp(shared.timestamp(self.until).await?));
        }

        let at = self.at;
        let keys = self.keys;
        let until = self.until;
        let reading = self.client.connection.routing();
        let reads = self.plan_reads(groups, &reading);

        let reads = reads
            .into_iter()
            .map(|ShardRead { group, prefer }| async move {
                let reading = ReadRouting { prefer, ..reading };
                let answer = shared
                    .get_from_shard(keys, &group, at, reading, until)
                    .await;
                (group, answer)
            });
        let mut answers = run_concurrently(reads, GET_MANY_CONCURRENT_SHARDS);
        let mut left = Vec::new();
        while let Some((group, answer)) = answers.next().await {
            match answer? {
                Some(reply) => {
                    // A reply has a limited size, so the last records may be missing. Request them again.
                    left.extend(&group[reply.records.len()..]);
                    self.record_reply(&group, reply)?;
                }
                // A newer map has these keys in several shards, so they must be grouped again.
                None => left.extend(group),
            }
        }
        Ok(left)
    }

    /// Chooses the node to try first for each group of keys.
    fn plan_reads(&self, groups: Vec<Vec<usize>>, reading: &ReadRouting<'_>) -> Vec<ShardRead> {
        let shared = &self.client.connection.shared;
        let first_key = || &self.keys[groups[0][0]];

        // Prefer one node for all shards. If this node has replicas of all these shards, it usually reads all
        // keys at the same timestamp, and no second round is needed.
        let one_node = match self.at {
            ReadAt::Bounded { .. } if groups.len() > 1 => {
                shared.choose_preferred(first_key(), self.at, reading)
            }
            ReadAt::Latest => self.likely_coordinator(first_key()),
            _ => None,
        };

        let mut reads = Vec::with_capacity(groups.len());
        for group in groups {
            // A second round returns to the node of the first one.
            let earlier_node = self.results[group[0]]
                .as_ref()
                .and_then(|result| result.served_by);
            let prefer = earlier_node.or(one_node);
            reads.push(ShardRead { group, prefer });
        }
        reads
    }

    /// Sends the keys to one node, which chooses the timestamp and reads its local replicas. Returns the unread keys.
    async fn fetch_from_one_node(&mut self, mut groups: Vec<Vec<usize>>) -> Result<Vec<usize>> {
        let connection = &self.client.connection;
        groups.sort_by_cached_key(|group| &self.keys[group[0]]);
        let mut positions = groups.concat();
        let mut reading = connection.routing();
        reading.prefer = self
            .likely_coordinator(&self.keys[positions[0]])
            .or(reading.prefer);
        let reply = connection
            .shared
            .get_from_node(self.keys, &positions, reading, self.until)
            .await?;
        // The reply has records only for a prefix of the keys.
        let left = positions.split_off(reply.records.len());
        self.record_reply(&positions, reply)?;
        Ok(left)
    }

    /// For the first read of a transaction, returns the node that will probably coordinate the commit: the leader of the
    /// smallest key. Returns `None` for other reads, or if the user has restricted the choice of replicas.
    ///
    /// The read's timestamp becomes the transaction's start timestamp, which the coordinator must check. If the
    /// coordinator has served the read itself, this check needs no further round trips.
    fn likely_coordinator(&self, smallest_key: &Bytes) -> Option<NodeId> {
        let connection = &self.client.connection;
        if self.purpose != ReadPurpose::Commit || !connection.balances_freely() {
            return None;
        }
        connection
            .shared
            .map
            .router()
            .leader_of(Destination::Key(smallest_key))
    }

    fn record_reply(&mut self, group: &[usize], reply: v1::GetManyReply) -> Result<()> {
        let at = Timestamp(reply.at_ts);
        // If the latest values don't fit into one reply, read the other keys at the timestamp of the first
        // reply.
        if self.at == ReadAt::Latest {
            self.at = ReadAt::Snapshot(at);
        }

        let read_info = reply
            .read_info
            .iter()
            .filter_map(convert::read_info_from_proto);
        let before = self.read_info.len();
        self.read_info.extend(read_info);

        // Remember the node that has served these keys. If a bounded read needs a second round, it asks that node again.
        let served_by = self.read_info.get(before).map(|info| info.node);
        for (index, record) in group.iter().zip(reply.records) {
            let record = record.record.map(convert::record_from_proto);
            let value_bytes =
                |record: &Option<Record>| record.as_ref().map_or(0, |record| record.value.len());
            // If the key was already read in an earlier round, subtract the size of the old value, so that
            // the key counts only once.
            match &self.results[*index] {
                Some(old) => self.read_bytes -= value_bytes(&old.record),
                None => self.read_bytes += self.keys[*index].len(),
            }
            self.read_bytes += value_bytes(&record);
            self.results[*index] = Some(KeyReadResult {
                record,
                at,
                served_by,
            });
        }
        validate::read_bytes(self.read_bytes)
    }

    /// Makes a bounded read consistent if the shards chose different timestamps. Sets the read timestamp to
    /// the smallest of these timestamps, which all shards can serve. Returns the keys that were read at a
    /// higher timestamp and must be read again.
    fn settle_timestamp(&mut self) -> Vec<usize> {
        let min_ts = self.min_read_ts();
        self.at = ReadAt::Snapshot(min_ts);

        let mut left = Vec::new();
        for (index, result) in self.results.iter().enumerate() {
            if result.as_ref().is_some_and(|result| result.at != min_ts) {
                left.push(index);
            }
        }
        left
    }

    fn min_read_ts(&self) -> Timestamp {
        let results = self.results.iter().flatten();
        results.map(|result| result.at).min().unwrap_or_default()
    }

    fn into_result(self) -> GetManyResult {
        let at_ts = self.min_read_ts();
        let records = self
            .results
            .into_iter()
            .map(|result| result.and_then(|result| result.record))
            .collect();
        GetManyResult {
            at_ts,
            records,
            read_info: self.read_info,
        }
    }
}
