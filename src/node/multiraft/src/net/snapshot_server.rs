//! Receives the snapshots that other nodes send. `snapshot_transfer` describes the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::storage::Snapshot;
use prost::Message;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::{Duration, Instant};
use tonic::{Status, Streaming};

use super::snapshot_transfer::{CHUNKS_WAITING, MAX_RANGE_BYTES, SnapshotRequest};
use crate::core::Env;
use crate::disk_budget::SpaceBackoff;
use crate::registry::GroupRegistry;
use crate::replica::bootstrap::check_free;
use crate::replica::snapshot::{ReceivedSnapshot, SnapshotData, check_group};
use crate::replica::snapshot_ranges::SnapshotRange;
use crate::replica::staged_ranges::{self, RangeReceiver, StagedRanges};
use crate::transport::{LocalIdentity, refusal};
use crate::{AppliedRecord, Group, Vote};
use kvorum_platform::{AlignedTimer, reached, task, thread};
use kvorum_protocol::internal::v1;
use kvorum_storage::mvcc;
use kvorum_types::{ClusterId, Error, Result, ShardId, Timestamp, codec};

/// The staged ranges of a replica are discarded if none has arrived for this long.
const STAGED_TTL: Duration = Duration::from_secs(15 * 60);
const STAGED_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Verifies the cluster and the destination node in the header.
pub fn check(identity: &LocalIdentity, head: &v1::SnapshotHead) -> Result<(), Status> {
    let cluster: ClusterId = head.cluster_id.parse().map_err(|error: Error| refusal(&error))?;
    if cluster != identity.cluster {
        let own = identity.cluster;
        return Err(Status::permission_denied(format!(
            "the snapshot belongs to cluster {cluster}, but this node to cluster {own}"
        )));
    }
    if head.to_node != identity.node.id.0 {
        return Err(Status::failed_precondition(format!(
            "the snapshot is for node {}, but this is node {}",
            head.to_node, identity.node.id
        )));
    }
    Ok(())
}

/// Tells the sender that repeating the call won't help.
fn aborted(error: Error) -> Status {
    Status::aborted(error.message)
}

/// Answers one call. `chunks` are those after the header.
pub async fn receive(
    group: Arc<Group>,
    head: v1::SnapshotHead,
    mut chunks: Streaming<v1::SnapshotChunk>,
    is_disk_full: bool,
) -> Result<v1::SnapshotReply, Status> {
    let vote: Vote = codec::decode_message(&head.vote, "the vote of a snapshot").map_err(aborted)?;
    let applied: AppliedRecord = codec::decode(&head.meta, "the header of a snapshot").map_err(aborted)?;
    let request: SnapshotRequest =
        codec::decode_message(&head.request, "the request of a snapshot").map_err(aborted)?;
    let shard = group.id();
    check_group(shard, &applied).map_err(aborted)?;
    if !matches!(request, SnapshotRequest::Range { .. }) && next_chunk(&group, &mut chunks).await?.is_some() {
        return Err(Status::aborted("only a range of a snapshot can have several chunks"));
    }
    let Some(lock) = group.env.rows.receiving.try_lock(shard) else {
        return Err(Status::resource_exhausted(format!("shard {shard} is already receiving a snapshot")));
    };
    let call = SnapshotCall { group, applied, lock };
    let body = match request {
        SnapshotRequest::Offer => {
            task::run_blocking("listing staged ranges", move || call.offer(is_disk_full))
                .await
                .map_err(aborted)?
        }
        SnapshotRequest::Range { remaining_bytes } => {
            call.receive_range(chunks, remaining_bytes).await?;
            Vec::new()
        }
        SnapshotRequest::Install(ranges) => call.install(vote, ranges).await?,
    };
    Ok(v1::SnapshotReply { body: body.into() })
}

async fn next_chunk(
    group: &Group,
    chunks: &mut Streaming<v1::SnapshotChunk>,
) -> Result<Option<v1::SnapshotChunk>, Status> {
    let stall = group.env.timing.snapshot_stall;
    match group.closing.run_until_cancelled(tokio::time::timeout(stall, chunks.message())).await {
        Some(Ok(chunk)) => chunk,
        Some(Err(_)) => Err(Status::deadline_exceeded(format!("no chunk received for {stall:?}"))),
        None => Err(Status::unavailable("the replica is stopping")),
    }
}

struct SnapshotCall {
    group: Arc<Group>,
    /// The applied record of the snapshot.
    applied: AppliedRecord,
    lock: OwnedMutexGuard<()>,
}

impl SnapshotCall {
    /// Returns the encoded list of the staged ranges.
    fn offer(self, is_disk_full: bool) -> Result<Vec<u8>> {
        let (engine, shard, state) = (&**self.group.engine(), self.group.id(), &self.applied.state);
        // Check the range now, because the transfer can take a long time. It is checked again before the installation.
        check_free(engine, shard, state.stored_range(), state.closed)?;
        let staged: Vec<SnapshotRange> = staged_ranges::of_group(engine, shard)?.into_keys().collect();
        if is_disk_full && staged.is_empty() {
            return Err(Error::unavailable("the disk of this node is too full for a snapshot"));
        }
        reached("snapshot_offered");
        Ok(codec::encode_message(&staged))
    }

    async fn receive_range(
        self,
        mut chunks: Streaming<v1::SnapshotChunk>,
        remaining_bytes: u64,
    ) -> Result<(), Status> {
        let (group, (parts, waiting)) = (Arc::clone(&self.group), mpsc::channel(CHUNKS_WAITING));
        let staging = thread::spawn_blocking_future(move || self.stage(waiting, remaining_bytes));
        while let Some(chunk) = next_chunk(&group, &mut chunks).await? {
            // If staging has failed, its error is returned below.
            if parts.send(chunk).await.is_err() {
                break;
            }
        }
        drop(parts);
        match staging.await {
            Ok(staged) => staged.map_err(aborted),
            Err(error) => Err(Status::internal(format!("staging the snapshot was interrupted: {error}"))),
        }
    }

    async fn stage(self, mut chunks: mpsc::Receiver<v1::SnapshotChunk>, remaining_bytes: u64) -> Result<()> {
        let missing_bytes = self.group.env.disk_budget.excess_bytes(remaining_bytes);
        self.check_crowding(missing_bytes)?;
        let allowed = self.group.space_backoff.lock().check(missing_bytes, Instant::now());
        allowed.or_else(|error| self.give_up(error))?;
        let mut receiver = RangeReceiver::begin(&**self.group.engine(), &self.applied.state)?;
        while let Some(chunk) = chunks.recv().await {
            if let Err(error) = self.group.env.disk_budget.admit_chunk(chunk.encoded_len() as u64) {
                self.group.space_backoff.lock().record_failure(Instant::now());
                return self.give_up(error);
            }
            receiver.rows(&chunk.rows)?;
            reached("snapshot_chunk_staged");
            if let Some(range) = chunk.range {
                return receiver.finish(codec::decode_message(&range, "a range of a snapshot")?);
            }
        }
        let shard = self.group.id();
        Err(Error::unavailable(format!(
            "the snapshot of shard {shard} is incomplete: the stream ended early"
        )))
    }

    /// Refuses a snapshot whose rest fits only without the replica's rows; see [`Group::is_crowded`].
    fn check_crowding(&self, missing_bytes: u64) -> Result<()> {
        let (engine, state) = (&**self.group.engine(), self.group.state());
        let old_bytes = || {
            mvcc::approximate_bytes(engine, state.stored_range())
                + state.spans().history_bytes(engine, Timestamp::ZERO)
        };
        let is_crowded = missing_bytes > 0 && self.group.has_data() && missing_bytes <= old_bytes();
        *self.group.crowded_at.lock() = is_crowded.then(|| self.group.applied_index());
        if !is_crowded {
            return Ok(());
        }
        self.give_up(Error::unavailable(format!(
            "the snapshot needs {missing_bytes} more bytes next to the outdated replica: wait until the placement \
             driver has replaced the replica, or free disk space"
        )))
    }

    /// Frees the space of a snapshot that doesn't fit, and returns `error`.
    fn give_up(&self, error: Error) -> Result<()> {
        tracing::warn!(shard = %self.group.id(), %error, "refusing a snapshot");
        staged_ranges::discard(&**self.group.engine(), self.group.id(), |_| true)?;
        Err(error)
    }

    /// Returns openraft's encoded response.
    async fn install(self, vote: Vote, ranges: Vec<SnapshotRange>) -> Result<Vec<u8>, Status> {
        let Self { group, applied, lock } = self;
        group.check_snapshot(vote, &applied).map_err(aborted)?;
        let core = group.core();
        // The reply to an earlier call may have been lost. openraft then only checks the vote.
        let (mut received, _space) = if applied.last_log_id <= core.replica.applied().last_log_id {
            (ReceivedSnapshot::without_rows(applied), None)
        } else {
            let largest_bytes = ranges.iter().map(|range| range.size_bytes).fold(0, u64::max);
            let space = group.env.disk_budget.hold(largest_bytes.min(MAX_RANGE_BYTES)).map_err(aborted)?;
            let assemble = move |env: &Env| {
                ReceivedSnapshot::assemble(&*env.engine, applied, &ranges)?
                    .reserve(&*env.engine, &env.rows.reserved_ranges)
            };
            (group.env.run_blocking("checking a snapshot", assemble).await.map_err(aborted)?, Some(space))
        };
        received.lock = Some(lock);
        *group.space_backoff.lock() = SpaceBackoff::default();
        let snapshot = Snapshot { meta: received.meta(), snapshot: SnapshotData::Received(received) };
        let installed = core.raft.install_full_snapshot(vote, snapshot).await;
        let response =
            installed.map_err(|error| Status::unavailable(format!("the replica is not running: {error}")))?;
        if response.vote != vote {
            tracing::info!(shard = %group.id(), "rejected a snapshot from an old leader");
        }
        Ok(codec::encode_message(&response))
    }
}

/// The staged ranges of each shard, and since when they are unchanged.
type SeenRanges = BTreeMap<ShardId, (StagedRanges, Instant)>;

/// Discards the staged ranges of removed replicas and abandoned transfers, until the node shuts down.
pub(crate) async fn discard_abandoned(registry: Arc<GroupRegistry>) {
    let (mut timer, mut seen) = (AlignedTimer::new(STAGED_CHECK_INTERVAL), SeenRanges::new());
    while registry.env.closing.run_until_cancelled(timer.tick()).await.is_some() {
        if registry.is_complete()
            && let Err(error) = check_staged(&registry, &mut seen).await
        {
            tracing::warn!(%error, "can't discard the ranges of abandoned snapshots");
        }
    }
}

pub(crate) async fn check_staged(registry: &GroupRegistry, seen: &mut SeenRanges) -> Result<()> {
    let env = &registry.env;
    let list = |env: &Env| staged_ranges::by_group(&*env.engine);
    let staged = env.run_blocking("listing staged ranges", list).await?;
    seen.retain(|shard, (ranges, _)| staged.get(shard) == Some(&*ranges));
    for (shard, ranges) in staged {
        let since = seen.entry(shard).or_insert((ranges, Instant::now())).1;
        if (registry.group(shard).is_none() || since.elapsed() >= STAGED_TTL)
            && let Some(_lock) = env.rows.receiving.try_lock(shard)
        {
            let discard = move |env: &Env| staged_ranges::discard(&*env.engine, shard, |_| true);
            env.run_blocking("discarding staged ranges", discard).await?;
        }
    }
    Ok(())
}
