//! The newest data in the directories of one or more stopped nodes. [`shard::newest_copies`] chooses the replicas.
//!
//! The replica from which a range of keys is taken is its *source*. The rows of a range are read through three layers:
//!
//! ```text
//! the writes of open transactions that were committed
//! the rows in the replica's log
//! the rows in its store
//! ```
//!
//! An upper layer hides the same key in the layers below it.
//!
//! A transaction is *open* if it still holds write locks. If any surviving range proves its commit, its writes are added as
//! the top layer. Otherwise, it is rolled back.
//!
//! A *copy* (`RangeCopy`) is a range of keys for which one replica has all rows. Replicas have stopped at different points
//! of their splits and merges, so the copies of different shards can overlap.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use super::directory::{OfflineDirectory, OfflineStore};
use crate::identity::Membership;
use crate::tuning::SURVIVOR_PAGE_BYTES;
use kvorum_multiraft::OfflineReplica;
use kvorum_protocol::v1;
use kvorum_requests::backup;
use kvorum_rocksdb::RocksEngine;
use kvorum_rows::engine::{Engine, Family, LayeredView, RowIter, View, WrittenRows};
use kvorum_rows::mvcc::{self, Version};
use kvorum_shard::{self as shard, RangeCopy};
use kvorum_types::{
    ClusterId, ClusterVersion, Direction, Error, KeyRange, NodeId, Result, ShardId, Timestamp,
    codec,
};

const ROW_OVERHEAD_BYTES: usize = 64;

struct SurvivingNode {
    membership: Membership,
    version: ClusterVersion,
    store: RocksEngine,
    replicas: Vec<OfflineReplica>,
    directory: OfflineDirectory,
    /// Why the last writes of this node may be missing.
    damage: Option<Error>,
}

impl SurvivingNode {
    fn read(directory: OfflineDirectory) -> Result<Self> {
        let identity = directory.identity()?;
        let membership = identity
            .membership
            .ok_or_else(|| Error::invalid("its node has never joined a cluster"))?;
        let OfflineStore {
            engine: store,
            damage: store_damage,
        } = directory.store()?;
        let log = directory.log()?;
        let mut replicas: Vec<OfflineReplica> = Vec::new();
        for shard in kvorum_multiraft::list_groups(&store)? {
            replicas.extend(OfflineReplica::read(&*store.view(), &log, shard)?);
        }

        // Report only the first kind of damage.
        let gap = replicas.iter().find_map(|replica| replica.gap.clone());
        let log_damage = log.corruption().cloned();
        let damage = store_damage.or(log_damage).or(gap);
        Ok(Self {
            membership,
            version: identity.version,
            store,
            replicas,
            directory,
            damage,
        })
    }

    fn has_copy_of(&self, shard: ShardId) -> bool {
        let mut copies = self.replicas.iter().flat_map(|replica| &replica.copies);
        copies.any(|copy| copy.shard == shard)
    }
}

/// Where a replica is: the position of its node in the list of nodes, and its own position on that node.
#[derive(Clone, Copy)]
struct ReplicaPosition {
    node: usize,
    replica: usize,
}

impl ReplicaPosition {
    fn replica_in(self, nodes: &[SurvivingNode]) -> &OfflineReplica {
        &nodes[self.node].replicas[self.replica]
    }
}

/// The replica from which a range of keys is taken.
pub struct RangeSource {
    /// The shard of the replica.
    pub shard: ShardId,
    /// The node of the replica.
    pub node: NodeId,
    /// The timestamp of the replica's last write, or zero. Later writes are lost.
    pub last_write_ts: Timestamp,
    /// The number of the shard's replicas that were found.
    pub surviving_replicas: usize,
    /// The number of replicas that the shard had.
    pub replicas: usize,
    /// Whether the replica was found to differ from the other replicas.
    pub has_diverged: bool,
    /// Whether the replicas of the shard differ without a majority, and none of them was chosen.
    pub is_disputed: bool,
    /// Whether the copied range begins at a boundary that an operator has chosen. A recovered shard inherits this.
    pub(super) is_start_fixed: bool,
    position: ReplicaPosition,
    /// The top layer: the versions of the open transactions that were committed.
    committed_writes: WrittenRows,
}

/// The data of a cluster, as far as the directories of stopped nodes contain it. Its methods block.
pub struct SurvivingData {
    /// The cluster to which the nodes belonged.
    pub cluster: ClusterId,
    /// The newest cluster version that one of the nodes has stored.
    pub version: ClusterVersion,
    /// Whether one of the nodes needs TLS to start.
    pub requires_tls: bool,
    /// All ranges of internal keys, in order. A range without a source is lost.
    pub ranges: Vec<(KeyRange, Option<RangeSource>)>,
    /// The ranges of internal keys that are left out, because table files are damaged. In order.
    pub unreadable: Vec<KeyRange>,
    /// The number of open transactions that are completed.
    pub committed_txns: usize,
    /// The number of open transactions that are rolled back.
    pub rolled_back_txns: usize,
    nodes: Vec<SurvivingNode>,
}

impl SurvivingData {
    /// Reads the directories, which must not be open in this process. No node can start on them until the result is dropped.
    /// Of the shards whose replicas differ without a majority, only the replicas on the node `trusted` count as intact.
    ///
    /// # Errors
    ///
    /// `Unavailable` if a node is running; `Invalid` unless all directories belong to one cluster; `Corrupt` if one
    /// of them is so damaged that nothing in it can be used.
    pub fn read(directories: &[PathBuf], trusted: Option<NodeId>) -> Result<Self> {
        let read = |path: &PathBuf| {
            SurvivingNode::read(OfflineDirectory::lock(path)?).map_err(|error| {
                Error::new(error.kind, format!("can't use {}: {error}", path.display()))
            })
        };
        let nodes = directories.iter().map(read).collect::<Result<Vec<_>>>()?;
        let first = nodes
            .first()
            .ok_or_else(|| Error::invalid("give at least one data directory"))?;
        let cluster = first.membership.cluster_id;
        if let Some(other) = nodes
            .iter()
            .find(|node| node.membership.cluster_id != cluster)
        {
            return Err(Error::invalid(format!(
                "{} belongs to cluster {cluster}, but {} belongs to cluster {}. Nothing was done: omit one of them",
                first.directory.path.display(),
                other.directory.path.display(),
                other.membership.cluster_id
            )));
        }

        let mut requires_tls = false;
        for node in &nodes {
            requires_tls |= crate::secured::requires_tls(&node.directory.path)?;
        }

        let versions = nodes.iter().map(|node| node.version);
        let mut data = Self {
            cluster,
            version: versions.fold(first.version, Ord::max),
            requires_tls,
            ranges: choose_sources(&nodes, trusted),
            unreadable: Vec::new(),
            committed_txns: 0,
            rolled_back_txns: 0,
            nodes,
        };
        data.unreadable = data.find_unreadable()?;
        data.end_open_txns()?;
        Ok(data)
    }

    fn find_unreadable(&self) -> Result<Vec<KeyRange>> {
        self.with_views(|views| {
            let mut unreadable = Vec::new();
            for (range, view) in views {
                unreadable.extend(unreadable_part(*view, range)?);
            }
            Ok(unreadable)
        })
    }

    /// Completes or rolls back the open transactions. Their writes become the top layer of each source.
    fn end_open_txns(&mut self) -> Result<()> {
        let ended = self.with_views(shard::end_open_txns)?;
        self.committed_txns = ended.committed;
        self.rolled_back_txns = ended.rolled_back;

        // `ended.rows` has one element for each view, so for each range that has a source.
        let sources = self
            .ranges
            .iter_mut()
            .filter_map(|(_, source)| source.as_mut());
        for (source, rows) in sources.zip(ended.rows) {
            source.committed_writes = rows;
        }
        Ok(())
    }

    /// Returns the directories whose last writes may be missing, with the reasons.
    pub fn damaged_directories(&self) -> impl Iterator<Item = (&std::path::Path, &Error)> {
        self.nodes
            .iter()
            .filter_map(|node| Some((&*node.directory.path, node.damage.as_ref()?)))
    }

    /// The timestamp of the newest write.
    pub fn last_write_ts(&self) -> Timestamp {
        self.replicas()
            .map(|replica| replica.state.closed)
            .max()
            .unwrap_or_default()
    }

    /// The cluster ID for backups of this data. It differs from the real one, so that no incremental backup can
    /// build on data that may lack writes. The same data always has the same ID, so a backup can be resumed.
    pub fn backup_cluster_id(&self) -> ClusterId {
        let sources: Vec<_> = self
            .sources()
            .map(|(range, source)| (range, source.last_write_ts))
            .collect();
        ClusterId(xxh3_128(&codec::encode_message(&(self.cluster, sources))))
    }

    /// Returns the first rows of a range for a backup.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the rows are damaged.
    pub fn backup_page(&self, range: &KeyRange) -> Result<v1::BackupReply> {
        if let Some(page) = backup::tls_page(range, self.requires_tls) {
            return Ok(page);
        }
        let mut page = v1::BackupReply::default();
        let mut size_bytes = 0;
        self.visit_rows(range, |key, version| {
            if size_bytes >= SURVIVOR_PAGE_BYTES {
                page.next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            if let Some(record) = version.into_record() {
                size_bytes += ROW_OVERHEAD_BYTES + key.len() + record.value.len();
                page.rows.push(backup::row(key, record)?);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(page)
    }

    /// Calls `visit` with the newest version of each existing key in a range, in order.
    pub(super) fn visit_rows(
        &self,
        wanted: &KeyRange,
        mut visit: impl FnMut(Bytes, Version) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        self.with_views(|views| {
            for (range, view) in views {
                let Some(range) = range.intersect(wanted) else {
                    continue;
                };
                for scanned in mvcc::scan(*view, &range, Direction::Forward, Timestamp::MAX) {
                    let mvcc::ScannedKey { key, row } = scanned?;
                    let Some(row) = row else {
                        continue;
                    };
                    let version = row.load(*view, &key)?;
                    if visit(key, version)?.is_break() {
                        return Ok(());
                    }
                }
            }
            Ok(())
        })
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &OfflineReplica> {
        self.nodes.iter().flat_map(|node| &node.replicas)
    }

    fn sources(&self) -> impl Iterator<Item = (&KeyRange, &RangeSource)> {
        self.ranges
            .iter()
            .filter_map(|(range, source)| Some((range, source.as_ref()?)))
    }

    /// Calls `read` once, with all ranges that have a source, in key order. Each comes with a view that combines the
    /// three layers of its source, and hides the unreadable keys.
    fn with_views<T>(&self, read: impl FnOnce(&[(&KeyRange, &dyn View)]) -> T) -> T {
        let stores: Vec<_> = self.nodes.iter().map(|node| node.store.view()).collect();
        let mut views = Vec::new();
        for (range, source) in self.sources() {
            let replica = source.position.replica_in(&self.nodes);
            let rows = LayeredView {
                base: &*stores[source.position.node],
                layers: vec![&replica.rows, &source.committed_writes],
            };
            let view = ReadableView {
                rows,
                unreadable: &self.unreadable,
            };
            views.push((range, view));
        }

        let borrowed: Vec<_> = views
            .iter()
            .map(|(range, view)| (*range, view as &dyn View))
            .collect();
        read(&borrowed)
    }
}

/// A view without the current versions of unreadable keys.
struct ReadableView<'a> {
    rows: LayeredView<'a>,
    unreadable: &'a [KeyRange],
}

impl View for ReadableView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        let is_hidden =
            family == Family::Current && self.unreadable.iter().any(|range| range.contains(key));
        if is_hidden {
            Ok(None)
        } else {
            self.rows.get(family, key)
        }
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let hidden = if family == Family::Current {
            self.unreadable
        } else {
            &[]
        };
        let mut parts = range.without(hidden);
        if direction == Direction::Reverse {
            parts.reverse();
        }
        RowIter::from_rows(
            parts
                .into_iter()
                .flat_map(move |part| self.rows.scan(family, &part, direction)),
        )
    }
}

/// How far a range can be read in one direction.
struct IntactPart {
    /// Whether damage has stopped the scan.
    ends_at_damage: bool,
    /// The last key that was read.
    last_key: Option<Bytes>,
}

impl IntactPart {
    fn read(view: &dyn View, range: &KeyRange, direction: Direction) -> Result<Self> {
        let mut last_key = None;
        let mut read_all = || -> Result<()> {
            for scanned in mvcc::scan(view, range, direction, Timestamp::MAX) {
                let mvcc::ScannedKey { key, row } = scanned?;
                if let Some(row) = row {
                    row.load(view, &key)?;
                }
                last_key = Some(key);
            }
            Ok(())
        };

        let ends_at_damage = match read_all() {
            Ok(()) => false,
            Err(error) if error.kind == kvorum_types::ErrorKind::Corrupt => true,
            Err(error) => return Err(error),
        };
        Ok(Self {
            ends_at_damage,
            last_key,
        })
    }
}

/// Returns the part of a range that must be left out because of damage, or `None` if all of it can be read.
///
/// A scan can't continue past damage. So the range is scanned from both ends, and everything between the two places at
/// which the scans fail is given up:
///
/// ```text
/// keys         a  b  c  (damage)  m  (damage)  x  y  z
/// forward      ──────▶
/// reverse                                      ◀──────
/// unreadable         [c,                       x)
/// ```
///
/// The result includes `c`, the last intact key before the damage. A scan reads ahead, so a later scan that included
/// `c` could run into the damage.
fn unreadable_part(view: &dyn View, range: &KeyRange) -> Result<Option<KeyRange>> {
    let front = IntactPart::read(view, range, Direction::Forward)?;
    if !front.ends_at_damage {
        return Ok(None);
    }
    let start = front.last_key.unwrap_or_else(|| range.start.clone());

    let back = IntactPart::read(view, range, Direction::Reverse)?;
    let end = match back.last_key {
        Some(first_intact) if first_intact > start => Some(first_intact),
        _ => range.end.clone(),
    };
    Ok(Some(KeyRange::new(start, end)))
}

/// Divides all keys into ranges, and finds the source of each.
fn choose_sources(
    nodes: &[SurvivingNode],
    trusted: Option<NodeId>,
) -> Vec<(KeyRange, Option<RangeSource>)> {
    // One mark is enough, because the other replicas may have stopped before they received theirs.
    let disputed: BTreeSet<ShardId> = nodes
        .iter()
        .flat_map(|node| &node.replicas)
        .filter(|replica| replica.is_disputed)
        .map(|replica| replica.state.descriptor.id)
        .collect();

    // `positions[i]` is the replica that has `copies[i]`.
    let mut copies = Vec::new();
    let mut positions = Vec::new();
    for (node_index, node) in nodes.iter().enumerate() {
        for (replica_index, replica) in node.replicas.iter().enumerate() {
            for copy in &replica.copies {
                let is_distrusted =
                    disputed.contains(&copy.shard) && trusted != Some(node.membership.node_id);
                copies.push(RangeCopy {
                    has_diverged: copy.has_diverged || is_distrusted,
                    ..copy.clone()
                });
                positions.push(ReplicaPosition {
                    node: node_index,
                    replica: replica_index,
                });
            }
        }
    }

    let mut sources = Vec::new();
    for (range, chosen) in shard::newest_copies(&copies) {
        let source = chosen.map(|chosen| {
            let copy = &copies[chosen];
            let is_disputed = copy.has_diverged && disputed.contains(&copy.shard);
            RangeSource::new(nodes, copy, positions[chosen], is_disputed)
        });
        sources.push((range, source));
    }
    sources
}

impl RangeSource {
    fn new(
        nodes: &[SurvivingNode],
        copy: &RangeCopy,
        position: ReplicaPosition,
        is_disputed: bool,
    ) -> Self {
        let state = &position.replica_in(nodes).state;
        let voters = &state.descriptor.replicas;
        let holders: BTreeSet<NodeId> = nodes
            .iter()
            .filter(|node| node.has_copy_of(copy.shard))
            .map(|node| node.membership.node_id)
            .collect();
        let begins_with_shard = state.descriptor.range.start == copy.range.start;

        Self {
            shard: copy.shard,
            node: nodes[position.node].membership.node_id,
            last_write_ts: state.closed,
            surviving_replicas: voters.iter().filter(|node| holders.contains(node)).count(),
            replicas: voters.len(),
            has_diverged: copy.has_diverged,
            is_disputed,
            is_start_fixed: state.is_start_fixed && begins_with_shard,
            position,
            committed_writes: WrittenRows::default(),
        }
    }
}
