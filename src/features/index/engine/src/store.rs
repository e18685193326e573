//! Access to the rows of indexes, with a cache of their definitions.
//!
//! An index can have several shards. A read uses this node's replica if there is one, and otherwise asks another node.

use std::collections::{BTreeMap, HashMap};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use itertools::Itertools;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::ranking_cache::RankingCache;
use crate::tuning;
use kvorum_client::Client;
use kvorum_context::candidates::{CallTimeout, Candidates};
use kvorum_context::cluster_map;
use kvorum_definitions::index::keys::index_version_range;
use kvorum_index_core::{IndexDefinition, IndexVersionId, definition_key};
use kvorum_member::internal_rows::InternalRows;
use kvorum_memory::ComputeLimiter;
use kvorum_multiraft::MultiRaft;
use kvorum_replica::peer_call::{CallHandlers, PeerCall, PeerCallClass, PeerMessage};
use kvorum_requests::FeatureContext;
use kvorum_shard::ScanPage;
use kvorum_types::{
    ClusterId, ClusterVersion, Direction, Error, ErrorKind, KeyRange, NodeId, ReadAt, Record,
    Result, ShardDescriptor, Timestamp,
};

type RecordsAt = (Timestamp, Vec<Option<Record>>);
/// Shards in key order, each with its leader. An unknown leader has the id 0.
type IndexShards = Vec<(ShardDescriptor, NodeId)>;
type CachedIndexShards = Option<(Instant, Arc<IndexShards>)>;

const READ: PeerCall<(Vec<Bytes>, ReadAt), RecordsAt> =
    PeerCall::of_feature(24, "IndexRead", PeerCallClass::FeatureReads);
const PAGE: PeerCall<(KeyRange, Direction, ReadAt, usize), ScanPage> =
    PeerCall::of_feature(25, "IndexPage", PeerCallClass::FeatureReads);

kvorum_replica::peer_calls!(READ, PAGE);

/// The rows of indexes in all shards. Clones share their caches.
#[derive(Clone)]
pub struct IndexStore {
    node: Arc<FeatureContext>,
    /// Definitions by index id and version. The definition of a version never changes.
    definitions: Arc<Mutex<HashMap<IndexVersionId, IndexDefinition>>>,
    shards: Arc<Mutex<CachedIndexShards>>,
    /// Large values are parsed one at a time on each node, because a parsed value can need 64 MiB.
    pub parsing: Arc<ComputeLimiter>,
    /// Limits the memory for the postings and matches of searches.
    pub large_searches: Arc<Semaphore>,
    pub rankings: RankingCache,
}

impl Deref for IndexStore {
    type Target = InternalRows;

    fn deref(&self) -> &InternalRows {
        &self.node.rows
    }
}

impl IndexStore {
    pub fn new(node: Arc<FeatureContext>) -> Self {
        Self {
            rankings: RankingCache::new(&node.memory),
            node,
            definitions: Arc::default(),
            shards: Arc::default(),
            parsing: Arc::default(),
            large_searches: Arc::new(Semaphore::new(tuning::MAX_LARGE_SEARCHES)),
        }
    }

    /// Runs `work`, which parses values of `size_bytes` in total.
    pub async fn parse<T>(&self, size_bytes: usize, work: impl FnOnce() -> T) -> T {
        if size_bytes <= tuning::MAX_INLINE_BYTES {
            work()
        } else {
            self.parsing.run(work).await
        }
    }

    /// Returns a client with the permissions of the node.
    pub async fn client(&self) -> Result<Client> {
        self.node.client.get().await
    }

    pub fn cluster(&self) -> ClusterId {
        self.node.member.cluster
    }

    pub fn multiraft(&self) -> &MultiRaft {
        self.node.member.multiraft()
    }

    /// Returns the newest cluster version that this node accepts.
    pub fn max_cluster_version(&self) -> ClusterVersion {
        self.node.config.max_cluster_version
    }

    pub fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        handlers.add(READ, &self.node, |node, (keys, at)| async move {
            node.rows
                .read_first(&keys, at, Instant::now() + tuning::PEER_TIMEOUT)
                .await
        });
        handlers.add(
            PAGE,
            &self.node,
            |node, (range, direction, at, max_rows)| async move {
                node.rows
                    .page(
                        range,
                        direction,
                        at,
                        max_rows,
                        Instant::now() + tuning::PEER_TIMEOUT,
                    )
                    .await
            },
        );
    }

    /// Returns the values of those keys that exist, from any shards. Sorted keys need the fewest requests.
    pub async fn values(
        &self,
        keys: &[Bytes],
        at: Timestamp,
        deadline: Instant,
    ) -> Result<BTreeMap<Bytes, Bytes>> {
        let mut records = Vec::new();
        while records.len() < keys.len() {
            let unread = &keys[records.len()..];
            let (_, batch) = self
                .read_first(unread, ReadAt::Snapshot(at), deadline)
                .await?;
            records.extend(batch);
        }
        Ok(keys
            .iter()
            .zip(records)
            .filter_map(|(key, record)| Some((key.clone(), record?.value)))
            .collect())
    }

    /// Like [`InternalRows::read_first`], for any shard.
    pub async fn read_first(
        &self,
        keys: &[Bytes],
        at: ReadAt,
        deadline: Instant,
    ) -> Result<RecordsAt> {
        match self.node.rows.read_first(keys, at, deadline).await {
            Err(error) if error.kind == ErrorKind::Moved => {
                let request = (
                    keys[..keys.len().min(tuning::MAX_KEYS_PER_CALL)].to_vec(),
                    at,
                );
                let range = KeyRange::single(keys[0].clone());
                Box::pin(self.ask(READ, &request, &range, Direction::Forward, deadline)).await
            }
            local => local,
        }
    }

    /// Like [`InternalRows::page`], for any shard. A page can be empty although more rows follow.
    pub async fn page(
        &self,
        range: KeyRange,
        direction: Direction,
        at: ReadAt,
        max_rows: usize,
        deadline: Instant,
    ) -> Result<ScanPage> {
        match self
            .node
            .rows
            .page(range.clone(), direction, at, max_rows, deadline)
            .await
        {
            Err(error) if error.kind == ErrorKind::Moved => {
                let request = (range.clone(), direction, at, max_rows);
                Box::pin(self.ask(PAGE, &request, &range, direction, deadline)).await
            }
            local => local,
        }
    }

    /// Sends a read to the replicas of the shard in which a scan of `range` begins. Never returns `Moved`, because the
    /// client's own request has reached the right node.
    async fn ask<Q: PeerMessage, R: PeerMessage>(
        &self,
        call: PeerCall<Q, R>,
        request: &Q,
        range: &KeyRange,
        direction: Direction,
        deadline: Instant,
    ) -> Result<R> {
        let mut cause = "the deadline has passed".to_owned();

        // Try the cached locations first, and then current ones.
        for max_age in [tuning::MAX_MAP_AGE, Duration::ZERO] {
            let nodes = replicas_to_ask(&self.shards_in(range, max_age).await?, direction);
            let candidates = Candidates {
                nodes,
                limit: CallTimeout::Each(tuning::PEER_TIMEOUT),
                follow_hints: true,
            };
            let reply = candidates.try_each("its replicas are unknown", |node, timeout| {
                let reply = call.send(self.multiraft(), node, request, timeout);
                async move {
                    match reply.await {
                        // All other replicas would return the same error. The inner `Err` ends the attempts.
                        Err(error)
                            if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Invalid) =>
                        {
                            Ok(Err(error))
                        }
                        reply => reply.map(Ok),
                    }
                }
            });
            match timeout_at(deadline, reply).await {
                Ok(Ok(result)) => return result,
                Ok(Err(error)) => cause = error.message,
                Err(_) => break,
            }
        }
        Err(Error::unavailable(format!(
            "a shard of the index can't be read ({cause}); try again"
        )))
    }

    /// Returns the shards of an index version. The result may be outdated.
    pub async fn shards(&self, (id, version): IndexVersionId) -> Result<IndexShards> {
        self.shards_in(&index_version_range(id, version), tuning::MAX_MAP_AGE)
            .await
    }

    /// Returns the other nodes that lead a shard of an index version. Any replica stands in for an unknown leader.
    ///
    /// The task that updates the index shares its work with these nodes. An index with one shard has none. Fails with
    /// `Moved` if this node has no replica of the version's first shard.
    pub async fn other_leaders(&self, id: IndexVersionId) -> Result<Vec<NodeId>> {
        let range = index_version_range(id.0, id.1);
        let has_one_shard = {
            let first_shard = self.containing(&range.start)?;
            first_shard.group().state().descriptor.range.covers(&range)
        };
        if has_one_shard {
            return Ok(Vec::new());
        }
        let shards = self.shards(id).await?;
        let mut leaders = Vec::new();
        for shard in &shards {
            let replicas = replicas_to_ask(std::slice::from_ref(shard), Direction::Forward);
            if let Some(&leader) = replicas.first()
                && leader != self.node.member.record.id
            {
                leaders.push(leader);
            }
        }
        Ok(leaders.into_iter().sorted().dedup().collect())
    }

    /// Returns the shards that overlap a range. Uses the cached locations if they are younger than `max_age`.
    async fn shards_in(&self, range: &KeyRange, max_age: Duration) -> Result<IndexShards> {
        let cached = self.shards.lock().clone();
        let all = match cached {
            Some((read_at, all)) if read_at.elapsed() < max_age => all,
            _ => {
                let all = Arc::new(cluster_map::placements(&self.node.member).await?);
                *self.shards.lock() = Some((Instant::now(), all.clone()));
                all
            }
        };
        Ok(all
            .iter()
            .filter(|(shard, _)| shard.range.intersect(range).is_some())
            .cloned()
            .collect())
    }

    /// Reads one row. Also returns the timestamp of the read.
    pub async fn get(
        &self,
        key: Bytes,
        at: ReadAt,
        deadline: Instant,
    ) -> Result<(Timestamp, Option<Record>)> {
        let (read_ts, mut found) = self.read_first(&[key], at, deadline).await?;
        Ok((read_ts, found.pop().flatten()))
    }

    /// Returns `None` if the version has been deleted, and is not cached.
    pub async fn definition(
        &self,
        id: IndexVersionId,
        at: ReadAt,
        deadline: Instant,
    ) -> Result<Option<IndexDefinition>> {
        if let Some(known) = self.definitions.lock().get(&id) {
            return Ok(Some(known.clone()));
        }
        let (_, Some(record)) = self.get(definition_key(id), at, deadline).await? else {
            return Ok(None);
        };
        let definition = IndexDefinition::decode(&record.value)?;
        let mut definitions = self.definitions.lock();
        if definitions.len() >= tuning::MAX_CACHED_DEFINITIONS {
            definitions.clear();
        }
        definitions.insert(id, definition.clone());
        Ok(Some(definition))
    }
}

/// Returns the replicas of the first shard in a direction, starting with its leader.
fn replicas_to_ask(shards: &[(ShardDescriptor, NodeId)], direction: Direction) -> Vec<NodeId> {
    let first = if direction == Direction::Forward {
        shards.first()
    } else {
        shards.last()
    };
    let Some((shard, leader)) = first else {
        return Vec::new();
    };
    // Vary the order, so that a node that doesn't answer delays only some of the reads.
    let mut replicas = shard.replicas.clone();
    replicas.shuffle(&mut rand::rng());
    replicas.sort_by_key(|node| node != leader);
    replicas
}
