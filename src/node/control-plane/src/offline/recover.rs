//! Writes surviving data into the data directory of a new single-node cluster.
//!
//! `node.json` is written last, and a node refuses a store without it. So an interrupted recovery is never served, and
//! can be repeated. The cluster gets a new ID, so the nodes of the old cluster can't connect to it.
//!
//! ```text
//! 1. create and lock the file `recovery.unfinished`
//! 2. copy the newest version of each key; old versions and the changelog are left behind
//! 3. create one shard for each range of the old cluster, with this node as its only replica
//! 4. write `node.json`, and delete `recovery.unfinished`
//! ```
//!
//! A range's *source* is the surviving replica from which its rows are read; see the module `survivors`.

use std::fs::{self, File};
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;

use super::directory::store_options;
use super::survivors::SurvivingData;
use crate::identity::{self, Identity, Membership};
use crate::placement::PlacementRecord;
use crate::tuning::RECOVERY_BATCH_BYTES;
use kvorum_definitions::records;
use kvorum_member::measurements::now_unix_ms;
use kvorum_multiraft::{DiskSegments, SegmentLog};
use kvorum_oracle::PhysicalMs;
use kvorum_oracle::tuning::CEILING_AHEAD_MS;
use kvorum_requests::consumers;
use kvorum_rocksdb::RocksEngine;
use kvorum_rows::engine::{Durability, Engine, MemoryEngine, Overlay, WriteBatch};
use kvorum_rows::mvcc::{self, Version};
use kvorum_shard::{ShardState, WriteConstraints};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    ClusterId, Epoch, Error, KeyRange, NodeId, Result, ShardDescriptor, ShardId, StoreId,
    Timestamp, WriteConstraint,
};

const NODE: NodeId = NodeId(1);
/// This file exists while a recovery is incomplete. It shows that another recovery may replace the directory's contents.
const UNFINISHED: &str = "recovery.unfinished";

impl SurvivingData {
    /// Checks that a recovery may write to `target`.
    ///
    /// # Errors
    ///
    /// `Invalid` unless the directory is missing, is empty, or contains an interrupted recovery.
    pub fn check_target(target: &Path) -> Result<()> {
        let is_empty = match fs::read_dir(target) {
            Ok(mut entries) => {
                entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found"))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => true,
            Err(error) => {
                return Err(Error::invalid(format!(
                    "can't read {}: {error}",
                    target.display()
                )));
            }
        };

        let contains = |name: &str| target.join(name).exists();
        let is_interrupted = contains(UNFINISHED)
            && !contains(identity::FILE_NAME)
            && !contains(identity::COPY_NAME);
        if is_empty || is_interrupted {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{} is not empty. Nothing was done: choose a new directory",
            target.display()
        )))
    }

    /// Creates the data directory `target`, and returns the ID of its cluster. Ranges without a source are empty.
    /// `progress` receives the number of bytes that were copied since its last call.
    ///
    /// # Errors
    ///
    /// The errors of [`check_target`](Self::check_target); `Corrupt` if rows are damaged; `Unavailable` if a write fails.
    pub fn recover_into(&self, target: &Path, progress: &dyn Fn(u64)) -> Result<ClusterId> {
        let failed =
            |error| Error::unavailable(format!("can't write to {}: {error}", target.display()));
        Self::check_target(target)?;
        let _locked_file = prepare(target).map_err(failed)?;

        // Copy the rows, and create the shards and an empty log.
        let cluster_id = ClusterId(kvorum_platform::random());
        let store = RocksEngine::open(&identity::store_dir(target), &store_options())?;
        let constraints = self.copy_rows(&store, cluster_id, progress)?;
        let shards = self.new_shards(&constraints, &self.unfinished_restores()?);
        store.write(shards, Durability::Synced)?;
        drop(store);
        SegmentLog::create(&DiskSegments::open(&identity::log_dir(target))?)?;
        kvorum_platform::reached("recovery_copied");

        if self.requires_tls {
            crate::secured::set_requires_tls(target, true)?;
        }

        // Only the identity makes the directory usable.
        let identity = Identity {
            store_id: StoreId(kvorum_platform::random()),
            membership: Some(Membership {
                cluster_id,
                node_id: NODE,
            }),
            version: self.version,
        };
        identity::write(target, &identity)?;
        fs::remove_file(target.join(UNFINISHED)).map_err(failed)?;
        Ok(cluster_id)
    }

    /// Copies the rows to `store`. Returns the write constraints that must apply from the first write on.
    fn copy_rows(
        &self,
        store: &dyn Engine,
        cluster: ClusterId,
        progress: &dyn Fn(u64),
    ) -> Result<Vec<WriteConstraint>> {
        let mut constraints = Vec::new();
        // The rows have no previous versions, so they are written on top of an empty view.
        let nothing = MemoryEngine::new();
        let empty = nothing.view();
        let mut rows = Overlay::new(&*empty);

        // Derived rows are not copied. Their shards may have survived in a newer or older state than the shards with the
        // user keys, so the new cluster builds them again.
        for range in std::iter::once(keyspace::system_range()).chain(keyspace::data_ranges()) {
            self.visit_rows(&range, |key, version| {
                let Some(value) = &version.value else {
                    return Ok(ControlFlow::Continue(()));
                };
                if let Some(recovered) = records::recovered_constraint(&key, value)? {
                    write_version(&mut rows, &recovered.marker, &version, Bytes::new())?;
                    constraints.push(recovered.constraint);
                }
                if let Some(value) = recovered_value(&key, value, cluster)? {
                    write_version(&mut rows, &key, &version, value)?;
                }

                if rows.batch().size_bytes() >= RECOVERY_BATCH_BYTES {
                    progress(rows.batch().size_bytes() as u64);
                    let full = std::mem::replace(&mut rows, Overlay::new(&*empty));
                    store.write(full.into_batch(), Durability::Buffered)?;
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        store.write(rows.into_batch(), Durability::Buffered)?;
        Ok(constraints)
    }

    /// Returns the constraints that keep the keys of unfinished restores offline. Only those count whose record has
    /// survived, because nothing else could bring their keys online again.
    fn unfinished_restores(&self) -> Result<Vec<WriteConstraint>> {
        let mut constraints = Vec::new();
        let records = KeyRange::prefix(keyspace::RESTORE_PROGRESS);
        self.visit_rows(&records, |record, _| {
            for replica in self.replicas() {
                for constraint in replica.state.constraints.unfinished_restores() {
                    if constraint.rule == record && !constraints.contains(constraint) {
                        constraints.push(constraint.clone());
                    }
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(constraints)
    }

    /// Returns the records of one shard for each range. Everything before the start of these shards is too old to read.
    fn new_shards(
        &self,
        constraints: &[WriteConstraint],
        restores: &[WriteConstraint],
    ) -> WriteBatch {
        let start = self.start_ts();
        let mut batch = WriteBatch::new();
        for (position, (range, source)) in self.ranges.iter().enumerate() {
            let id = ShardId(position as u64);
            let descriptor = ShardDescriptor {
                id,
                range: range.clone(),
                epoch: Epoch(1),
                replicas: vec![NODE],
            };
            let mut state = ShardState {
                closed: start,
                safe_point: start,
                truncated: start,
                history_start: start,
                // The ceiling limits the timestamps that the oracle has issued, so only the system shard has one.
                ceiling: if id == ShardId::SYSTEM {
                    start
                } else {
                    Timestamp::ZERO
                },
                is_start_fixed: source.as_ref().is_some_and(|source| source.is_start_fixed),
                ..ShardState::new(descriptor)
            };

            let has_only_system_keys = range
                .end
                .as_ref()
                .is_some_and(|end| *end <= keyspace::user_key(b""));
            if !has_only_system_keys {
                state.constraints = WriteConstraints::recovered(constraints, &range.start, start);
            }
            for restore in restores {
                state.recover_restore(restore);
            }
            kvorum_multiraft::put_group(&mut batch, state);
        }

        // Nodes of the old cluster may still call this address. Record its ID, so that they don't count as a sign that
        // this node has taken another cluster's address by mistake.
        kvorum_multiraft::AddressBook::put_predecessor(&mut batch, self.cluster);
        batch
    }

    /// Returns a timestamp above all that the old cluster has issued. The lost nodes may have continued until now, with
    /// a ceiling that no survivor knows.
    fn start_ts(&self) -> Timestamp {
        let now = PhysicalMs::from_unix_ms(now_unix_ms());
        let mut highest = Timestamp::from_ms(now.0 + CEILING_AHEAD_MS);
        for replica in self.replicas() {
            highest = highest.max(replica.state.ceiling).max(replica.state.closed);
        }
        highest.plus(1)
    }
}

/// Writes the only version of a key. It has the metadata of `original`.
fn write_version(
    rows: &mut Overlay<'_>,
    key: &Bytes,
    original: &Version,
    value: Bytes,
) -> Result<()> {
    let version = original.with_value(Some(value));
    // No history is kept, so the id of the writing shard is irrelevant.
    mvcc::write(rows, ShardId::SYSTEM, key, None, &version)
}

/// Creates the file [`UNFINISHED`], and deletes the store of an earlier attempt. Returns that file with a lock, which
/// excludes other recoveries until the file is closed.
fn prepare(target: &Path) -> std::io::Result<File> {
    identity::create_dir_durably(target)?;
    identity::make_private(target);
    let mut empty_file = kvorum_platform::private::file();
    empty_file.write(true).create(true).truncate(true);
    let unfinished = empty_file.open(target.join(UNFINISHED))?;
    unfinished.try_lock().map_err(|error| {
        std::io::Error::other(format!("another recovery is using it ({error})"))
    })?;
    File::open(target)?.sync_all()?;

    // Leave an empty store. Also empty its *sync mark*, the file that records what an earlier attempt has synced. Otherwise,
    // the empty store would be refused as one that has lost its data.
    let store = identity::store_dir(target);
    empty_file.open(kvorum_platform::sync_mark::SyncMark::path(&store))?;
    kvorum_platform::private::create_dir_all(&store)?;
    for entry in fs::read_dir(store)? {
        fs::remove_file(entry?.path())?;
    }
    Ok(unfinished)
}

/// Returns the value of a row in the new cluster, or `None` if the row describes the old cluster's nodes or shards.
fn recovered_value(key: &[u8], value: &Bytes, cluster: ClusterId) -> Result<Option<Bytes>> {
    if key.first() != Some(&keyspace::SYSTEM) {
        return Ok(Some(value.clone()));
    }

    // These system records are adapted to the new cluster.
    if keyspace::consumers().contains(key) {
        return consumers::recovered_record(value, cluster).map(Some);
    }
    if key == keyspace::PLACEMENT {
        let PlacementRecord { policy, .. } = codec::decode(value, "the settings of the cluster")?;
        let new = PlacementRecord {
            policy,
            ..PlacementRecord::default()
        };
        return Ok(Some(codec::encode(&new).into()));
    }

    // These are kept as they are.
    let is_kept = key == keyspace::SPLIT_COUNTER
        || key == keyspace::CLUSTER_VERSION
        || key.starts_with(keyspace::RESTORE_PROGRESS);
    if is_kept {
        return Ok(Some(value.clone()));
    }
    records::recovered_value(key, value)
}
