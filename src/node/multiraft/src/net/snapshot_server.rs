//! Receives the snapshots that other nodes send. [`snapshot_protocol`](super::snapshot_protocol) describes the messages,
//! and defines the terms.
//!
//! Each message is a call of its own, and a shard handles one at a time. Between the calls, the staged ranges are on disk,
//! and an [`IncomingCopy`] has the remaining state.
//!
//! A received range is *staged*: stored next to the store until the installation. A range in which the outdated replica
//! already has the right rows is *kept* in place instead. The *base* is the rows that this node has at a position,
//! staged or in the store. A periodic task discards the staged ranges of abandoned transfers.

use std::sync::Arc;

use openraft::storage::Snapshot;
use prost::Message;
use tokio::sync::{OwnedMutexGuard, mpsc};
use tokio::time::{Duration, Instant};
use tonic::{Status, Streaming};

use super::link_backoff::MAX_TIMEOUT;
use super::received_ranges::ReceivedRanges;
use super::snapshot_protocol::{
    CHUNKS_WAITING, CompareReply, EarlierRange, MAX_RANGE_BYTES, OfferReply, RangeBase,
    SnapshotRequest,
};
use crate::core::Env;
use crate::disk_budget::SpaceBackoff;
use crate::registry::GroupRegistry;
use crate::storage::bootstrap::check_free;
use crate::storage::kept_ranges::KeptRanges;
use crate::storage::snapshot::{ReceivedSnapshot, SnapshotData, check_group};
use crate::storage::snapshot_delta::{RangeBounds, RangeSummary, ReusedBlocks, ReusedRows};
use crate::storage::snapshot_ranges::{RowPosition, SnapshotRange, SnapshotSpans, list_digest};
use crate::storage::staged_ranges::{self, RangeReceiver, StagedRanges};
use crate::transport::{LocalIdentity, refusal};
use crate::{AppliedRecord, Group, Vote};
use kvorum_platform::{AlignedTimer, reached, task, thread};
use kvorum_protocol::internal::v1;

use kvorum_rows::mvcc;
use kvorum_types::{ClusterId, Error, ErrorKind, Result, ShardId, Timestamp, codec};

/// The staged ranges of a replica that applies the log again are discarded this long after the last call of a sender.
const STAGED_TTL: Duration = Duration::from_secs(15 * 60);
const STAGED_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A comparison reads at most this multiple of a range's size from the base, which is larger after many deletions.
const MAX_BASE_FACTOR: u64 = 4;
/// How long an installation waits until the replica has applied its committed entries.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a replica between the calls of a sender.
pub(crate) struct IncomingCopy {
    /// The kept ranges of the current snapshot.
    kept: KeptRanges,
    /// The ranges of all snapshots since the last installation.
    received: ReceivedRanges,
    /// The time of the last call, or of the start of the replica.
    called_at: Instant,
    /// The applied index at that time.
    applied_index: u64,
}

impl IncomingCopy {
    pub fn new(applied_index: u64) -> Self {
        Self {
            kept: KeptRanges::default(),
            received: ReceivedRanges::default(),
            called_at: Instant::now(),
            applied_index,
        }
    }

    fn record_call(&mut self, applied_index: u64) {
        self.called_at = Instant::now();
        self.applied_index = applied_index;
    }

    /// A replica that has applied nothing since the last call still needs the copy, however long its sender is absent.
    fn is_abandoned(&self, applied_index: u64) -> bool {
        applied_index > self.applied_index && self.called_at.elapsed() >= STAGED_TTL
    }
}

/// Verifies the cluster and the destination node in the header.
pub fn check(identity: &LocalIdentity, head: &v1::SnapshotHead) -> Result<(), Status> {
    let cluster: ClusterId = head
        .cluster_id
        .parse()
        .map_err(|error: Error| refusal(&error))?;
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

fn not_running(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica is not running: {error}"))
}

/// Answers one call. `chunks` are those after the header.
pub async fn receive(
    group: Arc<Group>,
    head: v1::SnapshotHead,
    mut chunks: Streaming<v1::SnapshotChunk>,
    is_disk_full: bool,
) -> Result<v1::SnapshotReply, Status> {
    let vote: Vote =
        codec::decode_message(&head.vote, "the vote of a snapshot").map_err(aborted)?;
    let applied: AppliedRecord =
        codec::decode(&head.meta, "the header of a snapshot").map_err(aborted)?;
    let request: SnapshotRequest =
        codec::decode_message(&head.request, "the request of a snapshot").map_err(aborted)?;
    let shard = group.id();
    check_group(shard, &applied).map_err(aborted)?;

    let has_rows = matches!(request, SnapshotRequest::Range { .. });
    if !has_rows && next_chunk(&group, &mut chunks).await?.is_some() {
        return Err(Status::aborted(
            "only a range of a snapshot can have several chunks",
        ));
    }

    let Some(lock) = group.env.rows.receiving.try_lock(shard) else {
        return Err(Status::resource_exhausted(format!(
            "shard {shard} is already receiving a snapshot"
        )));
    };
    group
        .incoming_copy
        .lock()
        .record_call(group.applied_index());

    let call = SnapshotCall {
        group,
        applied,
        lock,
    };
    let body = match request {
        SnapshotRequest::Offer {
            start,
            remaining_bytes,
        } => {
            let offer = move || call.offer(&start, remaining_bytes, is_disk_full);
            let reply = task::run_blocking("listing staged ranges", offer).await;
            codec::encode_message(&reply.map_err(aborted)?)
        }
        SnapshotRequest::Compare(range) => {
            let compare = move || call.compare(&range);
            let compared = task::run_blocking("comparing a range", compare).await;
            let reply = compared.unwrap_or_else(|error| {
                tracing::warn!(%shard, %error, "can't compare a range of a snapshot; requesting all of its rows");
                CompareReply::BlockHashes(Vec::new())
            });
            codec::encode_message(&reply)
        }
        SnapshotRequest::Range {
            remaining_bytes,
            reused,
        } => {
            call.receive_range(chunks, remaining_bytes, reused).await?;
            Vec::new()
        }
        SnapshotRequest::Install { digest } => call.install(vote, digest).await?,
    };
    Ok(v1::SnapshotReply { body: body.into() })
}

async fn next_chunk(
    group: &Group,
    chunks: &mut Streaming<v1::SnapshotChunk>,
) -> Result<Option<v1::SnapshotChunk>, Status> {
    // A chunk can take long on a slow link. Pings detect a dead sender.
    let received = tokio::time::timeout(MAX_TIMEOUT, chunks.message());
    match group.closing.run_until_cancelled(received).await {
        Some(Ok(chunk)) => chunk,
        Some(Err(_)) => Err(Status::deadline_exceeded(format!(
            "no chunk received for {MAX_TIMEOUT:?}"
        ))),
        None => Err(Status::unavailable("the replica is stopping")),
    }
}

/// The rows that the receiver has from some position up to `limit`.
struct BoundedBase {
    base: RangeBase,
    limit: RowPosition,
}

/// One call of a sender.
struct SnapshotCall {
    group: Arc<Group>,
    /// The applied record of the snapshot.
    applied: AppliedRecord,
    /// Excludes other calls for the shard.
    lock: OwnedMutexGuard<()>,
}

impl SnapshotCall {
    /// Checks that this node can take the snapshot, and describes its base at `start`.
    fn offer(
        self,
        start: &RowPosition,
        remaining_bytes: u64,
        is_disk_full: bool,
    ) -> Result<OfferReply> {
        let engine = &**self.group.engine();
        let shard = self.group.id();
        let state = &self.applied.state;
        // Check the range now, because the transfer can take a long time. It is checked again before the installation.
        check_free(engine, shard, state.stored_range(), state.closed)?;
        let staged = staged_ranges::of_group(engine, shard)?;
        let has_begun = !staged.is_empty();
        if is_disk_full && !has_begun && !self.shrinks_replica(remaining_bytes) {
            return Err(Error::unavailable(
                "the disk of this node is too full for a snapshot",
            ));
        }

        // After a snapshot has run out of space, the next one must wait.
        let missing_bytes = self.group.env.disk_budget.excess_bytes(remaining_bytes);
        if missing_bytes == 0 {
            *self.group.crowded_at.lock() = None;
        }
        let allowed = self
            .group
            .space_backoff
            .lock()
            .check(missing_bytes, Instant::now());
        if let Err(error) = allowed {
            self.give_up(error)?;
        }
        reached("snapshot_offered");

        // The digest of the earlier ranges shows the sender whether this node has lost any.
        let kept = self.kept_before(start);
        let mut earlier: Vec<SnapshotRange> = staged.keys().chain(kept.ranges()).cloned().collect();
        earlier.retain(|range| range.end <= *start);
        earlier.sort();
        let BoundedBase { base, limit } = self.base_at(start, &staged);
        Ok(OfferReply {
            earlier_digest: list_digest(&earlier),
            base,
            limit,
        })
    }

    /// Whether a snapshot of this size frees space. The sizes are estimates, so it must be clearly smaller than the replica.
    fn shrinks_replica(&self, snapshot_bytes: u64) -> bool {
        self.group.has_data() && snapshot_bytes < self.replica_bytes() / 10 * 9
    }

    /// Estimates the disk space of the outdated replica, including its history.
    fn replica_bytes(&self) -> u64 {
        let engine = &**self.group.engine();
        let state = self.group.state();
        mvcc::approximate_bytes(engine, state.stored_range())
            + state.spans().history_bytes(engine, Timestamp::ZERO)
    }

    /// Returns the rows that this node has at a position. They end at the next bound of a staged or kept range, so that
    /// a new sender divides its snapshot at the same places.
    fn base_at(&self, start: &RowPosition, staged: &StagedRanges) -> BoundedBase {
        let replica = self.group.replica().applied();
        let has_data = self.group.has_data();
        let incoming = self.group.incoming_copy.lock();
        let earlier = |range: &SnapshotRange| EarlierRange {
            range: range.clone(),
            snapshot_at: incoming.received.snapshot_of(range),
        };

        // A staged range has priority. If it begins later, it only limits the base.
        let mut limit = RowPosition::end();
        if let Some(next) = staged_ranges::next_after(staged, start) {
            if next.start <= *start {
                return BoundedBase {
                    base: RangeBase::Staged(earlier(next)),
                    limit: next.end.clone(),
                };
            }
            limit = next.start.clone();
        }

        // Next comes a range that was kept for an earlier snapshot.
        if let Some(next) = incoming.received.next_kept(start, &self.applied, &replica)
            && next.end <= limit
        {
            if next.start <= *start {
                return BoundedBase {
                    base: RangeBase::Kept(earlier(next)),
                    limit: next.end.clone(),
                };
            }
            limit = next.start.clone();
        }

        let base = if has_data {
            RangeBase::Replica
        } else {
            RangeBase::Nothing
        };
        BoundedBase { base, limit }
    }

    /// Returns the valid kept ranges before a position, and forgets all others.
    fn kept_before(&self, position: &RowPosition) -> KeptRanges {
        let replica = self.group.replica().applied();
        let kept = &mut self.group.incoming_copy.lock().kept;
        kept.rewind(&replica, &self.applied, position);
        kept.clone()
    }

    /// Compares a range with the base, and keeps it if it is equal and in the store.
    fn compare(self, range: &SnapshotRange) -> Result<CompareReply> {
        let engine = &**self.group.engine();
        let staged = staged_ranges::view_at(engine, self.group.id(), &range.start)?;
        if staged.is_none() {
            // The replica may already have been compared with the same range of an earlier snapshot.
            let replica = self.group.replica().applied();
            if self.was_kept(range, &replica) && self.try_keep(range, &replica) {
                return Ok(CompareReply::Kept);
            }
        }

        // Otherwise, read the base and compute its digest.
        let base = staged.unwrap_or_else(|| engine.view());
        let max_bytes = MAX_BASE_FACTOR * range.size_bytes.clamp(1, MAX_RANGE_BYTES);
        let bounds = RangeBounds {
            start: range.start.clone(),
            limit: range.end.clone(),
            max_bytes,
        };
        let spans = SnapshotSpans::new(&*base, &self.applied.state)?;
        let summary = RangeSummary::read(&spans, &*base, bounds)?;

        // Only the store has an applied record. It is read from the same view, so it describes the compared rows.
        if summary.range == *range
            && let Some(replica) = AppliedRecord::read(&*base, self.group.id())?
            && self.try_keep(range, &replica)
        {
            return Ok(CompareReply::Kept);
        }
        Ok(CompareReply::BlockHashes(summary.block_hashes))
    }

    fn was_kept(&self, range: &SnapshotRange, replica: &AppliedRecord) -> bool {
        let incoming = self.group.incoming_copy.lock();
        incoming
            .received
            .next_kept(&range.start, &self.applied, replica)
            == Some(range)
    }

    /// Notes that the replica has the rows of a range. Returns `false` if they can't stay in place.
    fn try_keep(&self, range: &SnapshotRange, replica: &AppliedRecord) -> bool {
        let mut incoming = self.group.incoming_copy.lock();
        if !incoming.kept.try_add(replica, &self.applied, range) {
            return false;
        }
        incoming.received.record_kept(range, &self.applied, replica);
        drop(incoming);
        reached("snapshot_rows_kept");
        true
    }

    /// Passes the chunks of a range to a thread that stages them.
    async fn receive_range(
        self,
        mut chunks: Streaming<v1::SnapshotChunk>,
        remaining_bytes: u64,
        reused: Option<ReusedBlocks>,
    ) -> Result<(), Status> {
        let has_base = reused.is_some();
        let group = Arc::clone(&self.group);
        let (parts, waiting) = mpsc::channel(CHUNKS_WAITING);
        let staging =
            thread::spawn_blocking_future(move || self.stage(waiting, remaining_bytes, reused));
        while let Some(chunk) = next_chunk(&group, &mut chunks).await? {
            // If staging has failed, its error is returned below.
            if parts.send(chunk).await.is_err() {
                break;
            }
        }

        // Closing the channel lets the thread finish. `DATA_LOSS` makes the sender repeat the range with all rows.
        drop(parts);
        match staging.await {
            // For example, garbage collection has deleted a value since the comparison.
            Ok(Err(error)) if has_base && error.kind == ErrorKind::Corrupt => {
                Err(Status::data_loss(error.message))
            }
            Ok(staged) => staged.map_err(aborted),
            Err(error) => Err(Status::internal(format!(
                "staging the snapshot was interrupted: {error}"
            ))),
        }
    }

    /// Merges the received rows with the reused ones, and stages the result. Blocks.
    async fn stage(
        self,
        mut chunks: mpsc::Receiver<v1::SnapshotChunk>,
        remaining_bytes: u64,
        reused: Option<ReusedBlocks>,
    ) -> Result<()> {
        // Estimate this before the range takes any space.
        let missing_bytes = self.group.env.disk_budget.excess_bytes(remaining_bytes);
        let mut receiver = RangeReceiver::begin(&**self.group.engine(), &self.applied.state)?;
        let mut reused = reused.map(|blocks| self.open_base(blocks)).transpose()?;

        // The received rows and the reused ones are both sorted, and must be staged in one order.
        while let Some(chunk) = chunks.recv().await {
            self.take_space(chunk.encoded_len(), missing_bytes)?;
            for row in chunk.rows {
                self.stage_reused(&mut receiver, &mut reused, Some(&row), missing_bytes)?;
                receiver.rows(&[row])?;
            }

            // The last chunk describes the whole range, which `finish` verifies.
            let is_last_chunk = chunk.range.is_some();
            if is_last_chunk {
                self.stage_reused(&mut receiver, &mut reused, None, missing_bytes)?;
            }
            reached("snapshot_chunk_staged");
            if let Some(range) = chunk.range {
                let range: SnapshotRange = codec::decode_message(&range, "a range of a snapshot")?;
                receiver.finish(range.clone())?;
                self.group
                    .incoming_copy
                    .lock()
                    .received
                    .record_staged(&range, &self.applied);
                return Ok(());
            }
        }

        let shard = self.group.id();
        Err(Error::unavailable(format!(
            "the snapshot of shard {shard} is incomplete: the stream ended early"
        )))
    }

    /// Stages the reused rows that sort before the `received` one, or with `None`, all that remain.
    fn stage_reused(
        &self,
        receiver: &mut RangeReceiver<'_>,
        reused: &mut Option<ReusedRows<'_>>,
        received: Option<&v1::SnapshotRow>,
        missing_bytes: u64,
    ) -> Result<()> {
        let Some(reused) = reused else {
            return Ok(());
        };
        while let Some(row) = reused.next_before(received)? {
            self.take_space(row.encoded_len(), missing_bytes)?;
            receiver.rows(&[row])?;
        }
        Ok(())
    }

    fn open_base(&self, blocks: ReusedBlocks) -> Result<ReusedRows<'_>> {
        let engine = &**self.group.engine();
        let staged = staged_ranges::view_at(engine, self.group.id(), &blocks.start)?;
        let base = staged.unwrap_or_else(|| engine.view());
        let spans = SnapshotSpans::new(&*base, &self.applied.state)?;
        reached("snapshot_base_opened");
        Ok(ReusedRows::new(base, spans, blocks))
    }

    /// Takes disk space for rows, or refuses the snapshot. `missing_bytes` is the space that is missing if all remaining
    /// ranges differ. Most of them may be kept, so this number alone never makes a replica [crowded](Group::is_crowded).
    fn take_space(&self, size_bytes: usize, missing_bytes: u64) -> Result<()> {
        let Err(error) = self.group.env.disk_budget.admit_chunk(size_bytes as u64) else {
            return Ok(());
        };
        self.group
            .space_backoff
            .lock()
            .record_failure(Instant::now());

        // A crowded replica asks the placement driver to remove it, because the snapshot fits only in its place.
        let is_crowded =
            missing_bytes > 0 && self.group.has_data() && missing_bytes <= self.replica_bytes();
        *self.group.crowded_at.lock() = is_crowded.then(|| self.group.applied_index());
        if !is_crowded {
            return self.give_up(error);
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

    /// Checks that the ranges form the snapshot, and hands it to Raft. Returns openraft's encoded response.
    async fn install(self, vote: Vote, digest: u128) -> Result<Vec<u8>, Status> {
        let kept = self.kept_before(&RowPosition::end());
        let Self {
            group,
            applied,
            lock,
        } = self;
        group.check_snapshot(vote, &applied).map_err(aborted)?;
        let core = group.core();

        // The reply to an earlier call may have been lost. openraft then only checks the vote.
        let is_applied = applied.last_log_id <= core.replica.applied().last_log_id;
        let mut received;
        let _held_space;
        if is_applied {
            received = ReceivedSnapshot::without_rows(applied);
        } else {
            let keeps_rows = !kept.ranges().is_empty();
            let assemble = move |env: &Env| {
                let received = ReceivedSnapshot::assemble(&*env.engine, applied, kept, digest)?;
                received.reserve(&*env.engine, &env.rows.reserved_ranges)
            };
            let assembled = group
                .env
                .run_blocking("checking a snapshot", assemble)
                .await;
            received = assembled.map_err(aborted)?;

            // Entries that wait in Raft's queues would change the kept rows after the check, and fail the installation.
            if keeps_rows {
                wait_until_committed_is_applied(&group).await?;
            }
            received
                .check_kept(&core.replica.applied())
                .map_err(aborted)?;

            // Moving a range into the store needs its space once more.
            let range_bytes = received.largest_staged_bytes.min(MAX_RANGE_BYTES);
            _held_space = group.env.disk_budget.hold(range_bytes).map_err(aborted)?;
        }

        // The snapshot carries the lock, so that the staged ranges can't change until it is installed.
        received.lock = Some(lock);
        *group.space_backoff.lock() = SpaceBackoff::default();
        let snapshot = Snapshot {
            meta: received.meta(),
            snapshot: SnapshotData::Received(received),
        };
        let installed = core.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(not_running)?;
        *group.incoming_copy.lock() = IncomingCopy::new(group.applied_index());
        if response.vote != vote {
            tracing::info!(shard = %group.id(), "rejected a snapshot from an old leader");
        }
        Ok(codec::encode_message(&response))
    }
}

async fn wait_until_committed_is_applied(group: &Group) -> Result<(), Status> {
    let core = group.core();
    let committed = core
        .raft
        .with_raft_state(|state| state.local_committed().copied())
        .await;
    if let Some(committed) = committed.map_err(not_running)? {
        group
            .wait_applied(committed.index, APPLY_TIMEOUT)
            .await
            .map_err(aborted)?;
    }
    Ok(())
}

/// Discards the staged ranges of removed replicas and abandoned transfers, until the node shuts down.
pub(crate) async fn discard_abandoned(registry: Arc<GroupRegistry>) {
    let mut timer = AlignedTimer::new(STAGED_CHECK_INTERVAL);
    let closing = &registry.env.closing;
    while closing.run_until_cancelled(timer.tick()).await.is_some() {
        if registry.is_complete()
            && let Err(error) = check_staged(&registry).await
        {
            tracing::warn!(%error, "can't discard the ranges of abandoned snapshots");
        }
    }
}

/// One round of [`discard_abandoned`].
pub(crate) async fn check_staged(registry: &GroupRegistry) -> Result<()> {
    let env = &registry.env;
    let list = |env: &Env| staged_ranges::by_group(&*env.engine);
    let staged = env.run_blocking("listing staged ranges", list).await?;
    for shard in staged.into_keys() {
        if !needs_staged_ranges(registry, shard)
            && let Some(_lock) = env.rows.receiving.try_lock(shard)
        {
            let discard = move |env: &Env| staged_ranges::discard(&*env.engine, shard, |_| true);
            env.run_blocking("discarding staged ranges", discard)
                .await?;
        }
    }
    Ok(())
}

fn needs_staged_ranges(registry: &GroupRegistry, shard: ShardId) -> bool {
    let Some(group) = registry.group(shard) else {
        return false;
    };
    let incoming = group.incoming_copy.lock();
    !incoming.is_abandoned(group.applied_index())
}
