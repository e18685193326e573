//! Installs a received snapshot in a running replica.
//!
//! This file checks the snapshot, takes the locks, and keeps readers away. Once it has written the "installing" record,
//! [`installation`](crate::storage::installation) replaces the rows, in the same way as after a crash.
//!
//! The shard of the snapshot may have *absorbed* its right neighbours in merges. The snapshot then also replaces their
//! replicas on this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::OwnedMutexGuard;

use super::{ReplicaStateMachine, RowCoordination};
use crate::keys::RecordKind;
use crate::storage::absorbed::ReplicaFence;
use crate::storage::bootstrap;
use crate::storage::installation::finish_install;
use crate::storage::records::{self, InstallingRecord, SnapshotMeta};
use crate::storage::replica_data::ReplicaData;
use crate::storage::row_deletion::delete_unshared_histories;
use crate::storage::snapshot::SnapshotData;
use crate::tuning::APPLY_CHUNK_BYTES;
use kvorum_platform::{reached, task};
use kvorum_rows::engine::{Durability, WriteBatch};
use kvorum_types::{Error, Result, ShardId};

impl ReplicaStateMachine {
    /// Replaces the rows and the applied state with those of a snapshot.
    pub(super) async fn install(&self, meta: &SnapshotMeta, data: SnapshotData) -> Result<()> {
        let replica = self.replica.clone();
        let mut received = match data {
            SnapshotData::Received(received) => received,
            // The snapshot comes from a replica in the same process.
            SnapshotData::Source(source) => {
                let engine = replica.engine.clone();
                let copy = move || source.copy_to(&*engine, APPLY_CHUNK_BYTES);
                task::run_blocking("copying a snapshot", copy).await?
            }
        };
        received.check(self.replica.group, meta)?;
        // The snapshot omits the *kept* ranges, in which a comparison has shown that this replica already has the right
        // rows. If the replica has applied entries while the snapshot was queued, these rows may have changed. The
        // error then restarts the replica with its old rows.
        received.check_kept(&replica.applied())?;

        // Hold three guards until the rows have been replaced. The reservation keeps the snapshots of other shards out
        // of this key range. `staged_lock` prevents changes of the received rows. `installing` excludes the work that
        // requires that no rows change.
        let _reserved = received.reserved.take();
        let staged_lock = received.lock.take();
        let _installing = self.rows.write_lock.installing.read().await;

        // After a split, the snapshot may cover only a part of the rows that this replica has. The other rows
        // must be deleted as well.
        let previous = replica.state().spans();
        let absorbed = received.absorbed();
        let record = received
            .into_record(previous)
            .ok_or_else(|| Error::corrupt("can't install a snapshot without its rows"))?;

        // The "installing" record lets a restart complete the installation.
        let mut batch = WriteBatch::new();
        for shard in &absorbed {
            tracing::info!(shard = %replica.group, absorbed = %shard, "installing a snapshot that merges two shards");
            bootstrap::put_absorbed(&mut batch, *shard);
        }
        records::put(&mut batch, replica.group, RecordKind::Installing, &record);

        // Openraft may have removed log entries that contradict the snapshot. Sync the log before the first
        // row is replaced. Otherwise, a crash could bring these entries back.
        self.writer.sync().await?;

        let installation = Installation {
            _staged_lock: staged_lock,
            replica,
            rows: self.rows.clone(),
            fence: self.fence.clone(),
            batch,
            record,
            absorbed,
        };
        let writer = self.writer.clone();
        let install = move || installation.run().inspect_err(|error| writer.fail(error));
        task::run_blocking("installing a snapshot", install).await
    }
}

/// The part of an installation that blocks.
struct Installation {
    /// Prevents changes of the received rows.
    _staged_lock: Option<OwnedMutexGuard<()>>,
    replica: Arc<ReplicaData>,
    rows: Arc<RowCoordination>,
    fence: Arc<ReplicaFence>,
    /// Stores `record`, and deletes the records of the `absorbed` replicas.
    batch: WriteBatch,
    record: InstallingRecord,
    absorbed: Vec<ShardId>,
}

impl Installation {
    fn run(self) -> Result<()> {
        let replica = &self.replica;
        let rows = &self.rows;
        // A split may be in the engine, but not published yet. Reads of the shard that was split could then see the
        // rows that this replica writes.
        rows.write_lock.wait_for_splits();

        // A replica may write only while its fence is open. The fence is closed if the left neighbour has absorbed this
        // replica. In that case, ignore the snapshot: the replica will be stopped soon.
        let Some(_permission) = self.fence.enter() else {
            return Ok(());
        };

        // After this write, a restart completes the installation.
        rows.absorbed.begin(&self.absorbed);
        replica.engine.write(self.batch, Durability::Synced)?;
        // `installs` is incremented before and after the rows are replaced, as in a seqlock. While it is odd, the rows
        // may not match the published state, so readers get no view.
        replica.installs.fetch_add(1, Ordering::AcqRel);
        let watchers = &replica.range_watchers;
        watchers.report_all(&replica.applied(), &self.record.applied);
        reached("install_recorded");
        if !self.absorbed.is_empty() {
            reached("install_merges_shards");
        }

        // Replace the rows.
        let new_range = &self.record.applied.state.descriptor.range;
        let _replacing = replica.deleted_spans.begin_replacement(new_range);
        delete_unshared_histories(
            &*replica.engine,
            &rows.write_lock,
            &self.record.replaced,
            Some(replica.group),
        )?;
        finish_install(replica.engine.as_ref(), replica.group)?;

        // Let readers see them.
        replica.has_snapshot.store(true, Ordering::Release);
        replica.publish(self.record.applied);
        replica.has_diverged.store(false, Ordering::Release);
        replica.installs.fetch_add(1, Ordering::AcqRel);
        rows.absorbed.complete(&self.absorbed);
        Ok(())
    }
}
