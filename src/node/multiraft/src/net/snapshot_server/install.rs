//! Answers the call `Install`: checks that this node has all ranges of a snapshot, and hands it to Raft.
//!
//! Each range is either *staged* next to the store, or *kept*: the outdated replica already has its rows. Raft passes the
//! snapshot on to the state machine, which replaces the rows.

use openraft::storage::Snapshot;
use tonic::Status;

use super::{SnapshotCall, aborted};
use crate::core::{Env, RaftCore};
use crate::disk_budget::SpaceBackoff;
use crate::net::incoming_copy::IncomingCopy;
use crate::storage::kept_ranges::KeptRanges;
use crate::storage::snapshot::{ReceivedSnapshot, SnapshotData};
use crate::storage::snapshot_ranges::RowPosition;
use crate::tuning::{INSTALL_APPLY_TIMEOUT, MAX_RANGE_BYTES};
use crate::{AppliedRecord, Group, Vote};
use kvorum_types::codec;

impl SnapshotCall {
    /// Checks that the ranges form the snapshot, and hands it to Raft. Returns openraft's encoded response.
    pub(super) async fn install(self, vote: Vote, digest: u128) -> Result<Vec<u8>, Status> {
        // Rewinding to the end cuts nothing off. It returns all kept ranges, or none if they were compared with another
        // snapshot, or if the replica has applied an entry since the comparison.
        let kept = self.rewind_kept(&RowPosition::end());
        let Self {
            group,
            snapshot,
            lock,
        } = self;
        group.check_snapshot(vote, &snapshot).map_err(aborted)?;
        let saved = group.save_before_snapshot(vote, &snapshot).await;
        saved.map_err(aborted)?;
        let core = group.core();

        // If the reply to an earlier `Install` was lost, the sender repeats the call, although the replica already has
        // the snapshot's last entry. openraft then only checks the vote, so it needs neither rows nor disk space.
        let is_applied = snapshot.last_log_id <= core.replica.applied().last_log_id;
        let (mut received, _held_space) = if is_applied {
            (ReceivedSnapshot::without_rows(snapshot), None)
        } else {
            let received = assemble(&group, &core, snapshot, kept, digest).await?;

            // Moving a range into the store needs its space once more. Hold this space until the function returns.
            let range_bytes = received.largest_staged_bytes.min(MAX_RANGE_BYTES);
            let held_space = group.env.disk_budget.hold(range_bytes).map_err(aborted)?;
            (received, Some(held_space))
        };

        // The snapshot carries the lock, so that the staged ranges can't change until it is installed.
        received.lock = Some(lock);
        *group.space_backoff.lock() = SpaceBackoff::default();
        let snapshot = Snapshot {
            meta: received.meta(),
            snapshot: SnapshotData::Received(received),
        };
        let installed = core.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(not_running)?;

        // Raft has answered, so forget the state of this transfer.
        *group.incoming_copy.lock() = IncomingCopy::new(group.applied_index());
        if response.vote != vote {
            tracing::info!(shard = %group.id(), "rejected a snapshot from an old leader");
        }
        Ok(codec::encode_message(&response))
    }
}

/// Combines the staged and the kept ranges, checks them, and reserves the snapshot's keys on this node.
async fn assemble(
    group: &Group,
    core: &RaftCore,
    snapshot: AppliedRecord,
    kept: KeptRanges,
    digest: u128,
) -> Result<ReceivedSnapshot, Status> {
    let keeps_rows = !kept.ranges().is_empty();
    let check = move |env: &Env| {
        let received = ReceivedSnapshot::assemble(&*env.engine, snapshot, kept, digest)?;
        received.reserve(&*env.engine, &env.rows.reserved_ranges)
    };
    let result = group.env.run_blocking("checking a snapshot", check).await;
    let received = result.map_err(aborted)?;

    // Entries that wait in Raft's queues would change the kept rows after the check, and fail the installation.
    if keeps_rows {
        wait_until_committed_is_applied(group).await?;
    }
    received
        .check_kept(&core.replica.applied())
        .map_err(aborted)?;
    Ok(received)
}

async fn wait_until_committed_is_applied(group: &Group) -> Result<(), Status> {
    let core = group.core();
    let committed = core
        .raft
        .with_raft_state(|state| state.local_committed().copied())
        .await;
    if let Some(committed) = committed.map_err(not_running)? {
        group
            .wait_applied(committed.index, INSTALL_APPLY_TIMEOUT)
            .await
            .map_err(aborted)?;
    }
    Ok(())
}

fn not_running(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica is not running: {error}"))
}
