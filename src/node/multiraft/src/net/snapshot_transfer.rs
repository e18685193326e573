//! Sends snapshots to other nodes, over dedicated connections. [`snapshot_protocol`](super::snapshot_protocol) describes
//! the messages, and defines the terms.
//!
//! A *transfer* reads all rows from one view of the store, and sends them range by range. After an interruption, it keeps
//! its view and connects again, so only one range is sent again. A sender with another view skips the ranges that
//! [have not changed](super::changed_keys), compares the others, and sends the rows that differ.
//!
//! The *base* is the rows that the receiver already has at a position. It decides how a range is transferred:
//!
//! ```text
//! base                                           action
//! nothing                                        send all rows
//! its outdated replica                           compare, and send the blocks of rows that differ
//! a range staged for an earlier snapshot         skip it if it is unchanged, or else compare and send
//! a range kept in place for an earlier one       confirm it if it is unchanged, or else compare and send
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::changed_keys::ChangedKeys;
use super::link_backoff::{LinkBackoff, MAX_TIMEOUT};
use super::snapshot_copies::{CopyPhase, ReplicaCopies, ReplicaCopy};
use super::snapshot_protocol::{
    CHUNKS_WAITING, CompareReply, EarlierRange, MAX_RANGE_BYTES, OfferReply, RangeBase,
    SnapshotRequest,
};
use super::snapshot_reader::{OpenedSnapshot, SnapshotReader};
use crate::log::reader::Log;
use crate::storage::snapshot::{SnapshotData, SnapshotSource};
use crate::storage::snapshot_delta::{
    BlockCursor, BlockSet, RangeBounds, RangeSummary, ReusedBlocks, row_bytes,
};
use crate::storage::snapshot_ranges::{
    RangeHasher, RowPosition, SnapshotRange, SnapshotSpans, list_digest,
};
use crate::storage::state_machine::GroupSnapshot;
use crate::transport::{MAX_MESSAGE_BYTES, PeerChannel, Transport};
use crate::{Timing, TypeConfig, Vote};
use kvorum_pacing::{Backoff, RateLimiter};
use kvorum_platform::reached;
use kvorum_protocol::internal::v1;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_rows::engine::SharedEngine;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result, ShardId, codec};

/// The maximum number of snapshots that a node sends at the same time. The view of each keeps write buffers in memory.
const SENDS_AT_A_TIME: usize = 2;
/// The size of a range is that of its snapshot divided by this number, within limits.
const RANGES_PER_SNAPSHOT: u64 = 32;

/// Comparisons may read this multiple of `Timing::snapshot_bytes_per_s`. Unlike sent rows, compared ones are neither
/// transferred, nor written twice by the receiver.
const COMPARISON_RATE_FACTOR: f64 = 4.0;
/// The longest time for which an interrupted transfer keeps its view.
const MAX_INTERRUPTION: Duration = Duration::from_secs(300);

enum TransferError {
    /// The receiver is still working on another call for this shard.
    Busy(Error),
    /// The connection has broken or stalled.
    Interrupted(Error),
    /// The receiver could not assemble a range from the reused blocks.
    BaseChanged(Error),
    /// The transfer can't continue with the same snapshot.
    Failed(Error),
}

impl From<Error> for TransferError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

type TransferResult<T> = Result<T, TransferError>;

/// Sends the snapshots of all groups of a node, within shared limits.
pub(crate) struct SnapshotSender {
    transport: Arc<Transport>,
    permits: Arc<Semaphore>,
    /// Counts the KiB of all transfers, so that they leave disk and network bandwidth for clients.
    throttle: Mutex<RateLimiter>,
    /// Counts the KiB that all transfers read for comparisons. The receivers read in step with the sender.
    comparison_throttle: Mutex<RateLimiter>,
    /// See `Timing::snapshot_stall`.
    stall: Duration,
    /// The transfers in progress. They limit how far the logs are purged.
    pub copies: ReplicaCopies,
    /// The number of failed transfers, for each group and receiver.
    failures: Mutex<HashMap<(ShardId, NodeId), u64>>,
    /// The size of ranges and the timeouts for each receiver.
    links: Mutex<HashMap<NodeId, LinkBackoff>>,
}

impl SnapshotSender {
    pub fn new(transport: Arc<Transport>, timing: &Timing) -> Self {
        let kib_per_s = timing.snapshot_bytes_per_s.max(1) as f64 / 1024.0;
        Self {
            transport,
            permits: Arc::new(Semaphore::new(SENDS_AT_A_TIME)),
            throttle: Mutex::new(RateLimiter::new(kib_per_s, 1)),
            comparison_throttle: Mutex::new(RateLimiter::new(
                kib_per_s * COMPARISON_RATE_FACTOR,
                1,
            )),
            stall: timing.snapshot_stall,
            copies: ReplicaCopies::default(),
            failures: Mutex::default(),
            links: Mutex::default(),
        }
    }

    pub fn failures(&self, group: ShardId, to: NodeId) -> u64 {
        self.failures.lock().get(&(group, to)).copied().unwrap_or(0)
    }

    pub fn count_failure(&self, group: ShardId, to: NodeId) {
        *self.failures.lock().entry((group, to)).or_default() += 1;
    }

    /// Sends a snapshot and waits until the receiver has installed it. Dropping the future cancels the
    /// transfer.
    pub async fn send(
        &self,
        to: NodeId,
        log: &Arc<Log>,
        vote: Vote,
        snapshot: GroupSnapshot,
    ) -> Result<SnapshotResponse<TypeConfig>> {
        let group = log.group;
        let SnapshotData::Source(source) = snapshot.snapshot else {
            return Err(Error::invalid(
                "can't send a received snapshot: it has to be installed",
            ));
        };
        if !self.transport.is_connected(to) {
            return Err(Error::unavailable(format!("node {to} is not connected")));
        }

        // The log after the snapshot is kept while the copy is registered. If it grows too large, the copy is cancelled.
        let last_index = snapshot.meta.last_log_id.map_or(0, |last| last.index);
        let copy = self.copies.begin(group, to, last_index);
        let sending = Box::pin(self.transfer(to, log, vote, source, &copy));
        let Some(sent) = copy.overtaken.run_until_cancelled(sending).await else {
            return Err(Error::unavailable(
                "the log entries after the snapshot are no longer kept",
            ));
        };
        let reply = sent?;
        copy.state.lock().advanced_at = Some(Instant::now());
        codec::decode_message(&reply, "the response to a snapshot")
    }

    async fn transfer(
        &self,
        to: NodeId,
        log: &Arc<Log>,
        vote: Vote,
        source: SnapshotSource,
        copy: &ReplicaCopy,
    ) -> Result<Bytes> {
        let group = log.group;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.map_err(|_| Error::unavailable("the node is shutting down"))?;
        tracing::info!(shard = %group, %to, "sending a snapshot");

        // Open the view. All ranges come from it, even after an interruption.
        let engine = Arc::clone(&source.engine);
        let identity = &self.transport.identity;
        let OpenedSnapshot {
            reader,
            applied,
            spans,
        } = SnapshotReader::open(source, vote.leader_id, to, permit).await?;
        let head = v1::SnapshotHead {
            cluster_id: identity.cluster.to_string(),
            from_node: identity.node.id.0,
            to_node: to.0,
            group: group.0,
            vote: codec::encode_message(&vote).into(),
            meta: codec::encode(&applied).into(),
            request: Bytes::new(),
        };
        let transfer = Transfer {
            sender: self,
            copy,
            head,
            engine,
            spans,
            reader: Some(reader),
            changed_keys: ChangedKeys::new(Arc::clone(log), applied),
            confirmed: Vec::new(),
            busy_time: Duration::ZERO,
            interrupted_at: None,
        };
        transfer.run().await
    }
}

/// The transfer of one snapshot, over any number of connections.
struct Transfer<'a> {
    sender: &'a SnapshotSender,
    copy: &'a ReplicaCopy,
    /// The header of each call.
    head: v1::SnapshotHead,
    engine: SharedEngine,
    spans: SnapshotSpans,
    /// `None` when the receiver has all ranges.
    reader: Option<SnapshotReader>,
    changed_keys: ChangedKeys,
    /// The first ranges of the snapshot, which the receiver has synced or kept.
    confirmed: Vec<SnapshotRange>,
    /// The time that these ranges have taken.
    busy_time: Duration,
    /// The time of the first error since the last progress.
    interrupted_at: Option<Instant>,
}

impl Transfer<'_> {
    /// Repeats [`attempt`](Self::attempt) until it succeeds or waiting is pointless. Returns the reply to the installation.
    async fn run(mut self) -> Result<Bytes> {
        let stall = self.sender.stall;
        let mut backoff = Backoff::from_millis(50, 400);
        loop {
            let began = Instant::now();
            let failure = match self.attempt().await {
                Ok(reply) => return Ok(reply),
                Err(failure) => failure,
            };

            // Decide whether the transfer can continue with the same view.
            let is_busy = matches!(failure, TransferError::Busy(_));
            let error = match failure {
                TransferError::Busy(error) => error,
                TransferError::Interrupted(error) if !self.confirmed.is_empty() => error,
                // A transfer without a confirmed range has nothing to lose.
                TransferError::Interrupted(error)
                | TransferError::BaseChanged(error)
                | TransferError::Failed(error) => {
                    return Err(error);
                }
            };

            // The time in which the receiver was installing the snapshot doesn't count as an interruption.
            let is_installing = self.reader.is_none();
            if is_installing && (is_busy || began.elapsed() > stall) {
                self.interrupted_at = None;
            }
            if self.interrupted_at.is_none() && !is_busy {
                tracing::info!(shard = self.head.group, to = self.head.to_node, %error, "a snapshot was interrupted");
            }

            // Wait for a lost receiver about as long as a new transfer would need to reach the same point.
            let max_wait = if is_busy {
                MAX_INTERRUPTION
            } else {
                self.busy_time.max(stall).min(MAX_INTERRUPTION)
            };
            let interrupted_at = *self.interrupted_at.get_or_insert_with(Instant::now);
            if interrupted_at.elapsed() >= max_wait {
                return Err(error);
            }
            self.publish(if is_busy {
                CopyPhase::Waiting
            } else {
                CopyPhase::Interrupted
            });
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Reads or changes the state of the link to the receiver.
    fn with_link<T>(&self, act: impl FnOnce(&mut LinkBackoff) -> T) -> T {
        let mut links = self.sender.links.lock();
        act(links.entry(NodeId(self.head.to_node)).or_default())
    }

    /// Sends the remaining ranges over one new connection, and has the receiver install the snapshot.
    async fn attempt(&mut self) -> TransferResult<Bytes> {
        let transport = &self.sender.transport;
        let ping_timeout = self.with_link(|link| link.timeout(transport.ping_timeout()));
        let connected = transport
            .connect_dedicated(NodeId(self.head.to_node), ping_timeout)
            .await;
        let channel = connected.map_err(TransferError::Interrupted)?;

        if let Some(reader) = self.reader.clone() {
            self.send_ranges(&channel, &reader).await?;
            self.reader = None;
        }

        // This call has no timeout, because its duration depends on the size. Pings detect a dead receiver.
        self.publish(CopyPhase::Installing);
        let digest = list_digest(&self.confirmed);
        let (_, chunks) = self.open_stream(&SnapshotRequest::Install { digest });
        call(channel, chunks).await
    }

    /// Returns the start of the next range.
    fn position(&self) -> RowPosition {
        RowPosition::after(&self.confirmed)
    }

    /// Estimates the disk space that the receiver still needs: for the unsent ranges, and for installing one range.
    fn remaining_bytes(&self) -> u64 {
        let unsent_bytes =
            self.spans
                .disk_bytes(&*self.engine, &self.position(), &RowPosition::end());
        unsent_bytes + self.range_bytes()
    }

    /// Makes a call without rows, and decodes its reply.
    async fn ask<T: DeserializeOwned>(
        &self,
        channel: &PeerChannel,
        request: SnapshotRequest,
        timeout: Duration,
    ) -> TransferResult<T> {
        let (_, chunks) = self.open_stream(&request);
        let replied = tokio::time::timeout(timeout, Box::pin(call(channel.clone(), chunks))).await;
        let reply = replied.map_err(|_| stalled(timeout))??;
        Ok(codec::decode_message(&reply, "a reply about a snapshot")?)
    }

    /// Asks which rows the receiver has at the current position.
    async fn offer(&self, channel: &PeerChannel) -> TransferResult<OfferReply> {
        let request = SnapshotRequest::Offer {
            start: self.position(),
            remaining_bytes: self.remaining_bytes(),
        };
        let reply: OfferReply = self.ask(channel, request, self.sender.stall).await?;
        if reply.limit <= self.position() {
            return Err(
                Error::corrupt("the receiver of a snapshot has asked for an empty range").into(),
            );
        }
        Ok(reply)
    }

    /// Returns when the receiver has all ranges.
    async fn send_ranges(
        &mut self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
    ) -> TransferResult<()> {
        let mut offer = self.offer(channel).await?;
        if offer.earlier_digest != list_digest(&self.confirmed) {
            // The receiver has lost a range. Comparing finds it, and the others are not sent again.
            self.confirmed.clear();
            self.busy_time = Duration::ZERO;
            offer = self.offer(channel).await?;
        }
        if !self.confirmed.is_empty() {
            reached("snapshot_resumed");
        }

        while self.position() < RowPosition::end() {
            self.publish(CopyPhase::Sending);
            let began = Instant::now();
            // An offer describes the base only up to its limit.
            if self.position() >= offer.limit {
                offer = self.offer(channel).await?;
            }
            let range = self.next_range(channel, reader, &offer).await;
            if matches!(range, Err(TransferError::Interrupted(_))) {
                self.with_link(LinkBackoff::record_interruption);
            }

            self.confirmed.push(range?);
            self.with_link(|link| {
                link.record_range(began.elapsed(), self.sender.transport.ping_timeout())
            });
            self.busy_time += began.elapsed();
            self.interrupted_at = None;
        }
        Ok(())
    }

    /// Chooses the end of the next range, and returns the range when the receiver has it.
    async fn next_range(
        &mut self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
        offer: &OfferReply,
    ) -> TransferResult<SnapshotRange> {
        let bounds = RangeBounds {
            start: self.position(),
            limit: offer.limit.clone(),
            max_bytes: self.range_bytes(),
        };
        match &offer.base {
            RangeBase::Nothing => return self.send_range(channel, reader, bounds, None).await,
            RangeBase::Staged(earlier) if earlier.range.start == bounds.start => {
                return self.update_staged(channel, reader, bounds, earlier).await;
            }
            RangeBase::Kept(earlier) if earlier.range.start == bounds.start => {
                return self.update_kept(channel, reader, bounds, earlier).await;
            }
            // An earlier range that begins elsewhere can't be equal, but its blocks can be reused.
            RangeBase::Staged(_) | RangeBase::Kept(_) | RangeBase::Replica => {}
        }
        let summary = self.summarize(reader, bounds).await?;
        self.send_difference(channel, reader, summary).await
    }

    /// Brings a range up to date that the receiver has staged for an earlier snapshot.
    async fn update_staged(
        &mut self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
        bounds: RangeBounds,
        earlier: &EarlierRange,
    ) -> TransferResult<SnapshotRange> {
        if !self.changed_keys.is_unchanged(earlier).await? {
            let summary = self.summarize_again(reader, bounds, &earlier.range).await?;
            if summary.range != earlier.range && !bugs::on(Bug::StaleSnapshotRangeKept) {
                return self.send_difference(channel, reader, summary).await;
            }
        }
        reached("snapshot_range_kept");
        Ok(earlier.range.clone())
    }

    /// Brings a range up to date in which the receiver's replica was equal to an earlier snapshot.
    async fn update_kept(
        &mut self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
        bounds: RangeBounds,
        earlier: &EarlierRange,
    ) -> TransferResult<SnapshotRange> {
        // Even an unchanged range needs this call, so that the receiver keeps it for the new snapshot.
        if self.changed_keys.is_unchanged(earlier).await?
            && let CompareReply::Kept = self.compare(channel, &earlier.range).await?
        {
            return Ok(earlier.range.clone());
        }
        let summary = self.summarize_again(reader, bounds, &earlier.range).await?;
        self.send_difference(channel, reader, summary).await
    }

    /// Reads a range with the bounds that it had in an earlier snapshot, so that the digests can be equal. If it has changed
    /// and is much larger than `bounds` allow, returns only its beginning.
    async fn summarize_again(
        &self,
        reader: &SnapshotReader,
        bounds: RangeBounds,
        earlier: &SnapshotRange,
    ) -> Result<RangeSummary> {
        let max_bytes = 2 * earlier.size_bytes.clamp(bounds.max_bytes, MAX_RANGE_BYTES);
        let whole = self
            .summarize(
                reader,
                RangeBounds {
                    max_bytes,
                    ..bounds.clone()
                },
            )
            .await?;
        if whole.range == *earlier || whole.range.size_bytes <= bounds.max_bytes * 5 / 4 {
            return Ok(whole);
        }
        self.summarize(reader, bounds).await
    }

    /// Reads a range for a comparison, and then waits for as long as the node's rate requires.
    async fn summarize(
        &self,
        reader: &SnapshotReader,
        bounds: RangeBounds,
    ) -> Result<RangeSummary> {
        let began = Instant::now();
        let summary = reader.summarize(bounds).await?;
        let size_kib = summary.range.size_bytes.div_ceil(1024) as u32;
        let pause = self
            .sender
            .comparison_throttle
            .lock()
            .reserve(size_kib, began.into_std());
        tokio::time::sleep_until(began + pause).await;
        Ok(summary)
    }

    async fn compare(
        &self,
        channel: &PeerChannel,
        range: &SnapshotRange,
    ) -> TransferResult<CompareReply> {
        let request = SnapshotRequest::Compare(range.clone());
        let reply = self.ask(channel, request, MAX_TIMEOUT).await?;
        reached("snapshot_range_compared");
        Ok(reply)
    }

    /// Sends the blocks of a range that the receiver's base lacks.
    async fn send_difference(
        &self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
        summary: RangeSummary,
    ) -> TransferResult<SnapshotRange> {
        let RangeSummary {
            range,
            block_hashes,
        } = summary;
        let CompareReply::BlockHashes(base_hashes) = self.compare(channel, &range).await? else {
            return Ok(range);
        };

        // The range differs. Send it without the blocks that the base has.
        let bounds = RangeBounds {
            start: range.start,
            limit: range.end,
            max_bytes: u64::MAX,
        };
        let shared = SharedBlocks {
            of_sender: BlockSet::shared(&block_hashes, &base_hashes),
            of_base: BlockSet::shared(&base_hashes, &block_hashes),
        };
        if !shared.of_base.is_empty() {
            let sent = self
                .send_range(channel, reader, bounds.clone(), Some(shared))
                .await;
            let Err(TransferError::BaseChanged(error)) = sent else {
                return sent;
            };
            tracing::info!(shard = self.head.group, %error, "sending all rows of a range");
        }

        // No block is shared, or the base has changed since the comparison.
        self.send_range(channel, reader, bounds, None).await
    }

    /// Sends a range without the shared blocks, and waits until the receiver has synced it.
    async fn send_range(
        &self,
        channel: &PeerChannel,
        reader: &SnapshotReader,
        bounds: RangeBounds,
        shared: Option<SharedBlocks>,
    ) -> TransferResult<SnapshotRange> {
        let mut omitted = BlockCursor::default();
        let mut reused = None;
        if let Some(SharedBlocks { of_sender, of_base }) = shared {
            omitted = BlockCursor::new(of_sender);
            reused = Some(ReusedBlocks {
                start: bounds.start.clone(),
                end: bounds.limit.clone(),
                blocks: of_base,
            });
        }
        let (queue, chunks) = self.open_stream(&SnapshotRequest::Range {
            remaining_bytes: self.remaining_bytes(),
            reused,
        });

        // The call runs while the rows are queued. Only an error can end it before the last row.
        let mut reply = Box::pin(call(channel.clone(), chunks));
        let range = tokio::select! {
            range = self.queue_rows(queue, reader, bounds, omitted) => range?,
            early = &mut reply => {
                early?;
                return Err(Error::corrupt("the receiver has confirmed a range before its end").into());
            }
        };
        // On a slow link, many chunks can still be on their way.
        tokio::time::timeout(MAX_TIMEOUT, reply)
            .await
            .map_err(|_| stalled(MAX_TIMEOUT))??;
        reached("snapshot_range_sent");
        Ok(range)
    }

    /// Returns the intended size of the next range.
    fn range_bytes(&self) -> u64 {
        let share_bytes = self.copy.state.lock().size_bytes / RANGES_PER_SNAPSHOT;
        let usual_bytes = share_bytes.max(self.sender.transport.timing.snapshot_range_bytes);
        self.with_link(|link| link.range_bytes(usual_bytes.clamp(1, MAX_RANGE_BYTES)))
    }

    /// Queues the rows of a range that are not `omitted`, at the permitted rate, and then the digest of all its rows.
    async fn queue_rows(
        &self,
        queue: mpsc::Sender<v1::SnapshotChunk>,
        reader: &SnapshotReader,
        bounds: RangeBounds,
        mut omitted: BlockCursor,
    ) -> TransferResult<SnapshotRange> {
        let RangeBounds {
            start,
            limit,
            max_bytes,
        } = bounds;
        let mut end = start.clone();
        let mut hasher = RangeHasher::default();
        let mut next_chunk_at = Instant::now();
        while end < limit && hasher.size_bytes < max_bytes {
            let chunk = reader
                .read(end, limit.clone(), max_bytes - hasher.size_bytes)
                .await?;
            hasher.add(&chunk.rows);
            end = chunk.next;

            let mut rows = chunk.rows;
            rows.retain(|row| !omitted.contains_next(row));
            if rows.is_empty() {
                continue;
            }

            // The pause for a chunk comes after it, and overlaps with reading the next one.
            let size_bytes: u64 = rows.iter().map(row_bytes).sum();
            let size_kib = size_bytes.div_ceil(1024) as u32;
            tokio::time::sleep_until(next_chunk_at).await;
            let pause = self
                .sender
                .throttle
                .lock()
                .reserve(size_kib, Instant::now().into_std());
            next_chunk_at = Instant::now() + pause;

            let chunk = v1::SnapshotChunk {
                rows,
                ..Default::default()
            };
            self.queue_chunk(&queue, chunk).await?;
            metrics::counter!("kvorum_snapshot_sent_bytes_total").increment(size_bytes);
            kvorum_platform::count_work("snapshot_bytes", size_bytes);
            reached("snapshot_chunk_sent");
        }
        tokio::time::sleep_until(next_chunk_at).await;

        // The last chunk has the bounds and the digest, with which the receiver verifies the range.
        let range = hasher.finish(start, end);
        let last = v1::SnapshotChunk {
            range: Some(codec::encode_message(&range).into()),
            ..Default::default()
        };
        self.queue_chunk(&queue, last).await?;
        Ok(range)
    }

    async fn queue_chunk(
        &self,
        queue: &mpsc::Sender<v1::SnapshotChunk>,
        chunk: v1::SnapshotChunk,
    ) -> TransferResult<()> {
        let timeout = self.with_link(|link| link.timeout(self.sender.stall));
        let deadline = Instant::now() + timeout;
        if let Ok(Ok(())) = tokio::time::timeout_at(deadline, queue.send(chunk)).await {
            return Ok(());
        }
        // If the queue is closed, the call is about to fail, and its error has the reason.
        tokio::time::sleep_until(deadline).await;
        Err(stalled(timeout))
    }

    /// Returns both ends of the queue for the chunks of a call. The header is already in it. Dropping the sender ends the call.
    fn open_stream(
        &self,
        request: &SnapshotRequest,
    ) -> (mpsc::Sender<v1::SnapshotChunk>, ChunkStream) {
        let head = v1::SnapshotHead {
            request: codec::encode_message(request).into(),
            ..self.head.clone()
        };
        let (queue, waiting) = mpsc::channel(CHUNKS_WAITING);
        queue
            .try_send(v1::SnapshotChunk {
                head: Some(head),
                ..Default::default()
            })
            .expect("the queue is new");
        (queue, ReceiverStream::new(waiting))
    }

    /// Updates the progress that operators see.
    fn publish(&self, phase: CopyPhase) {
        let position = self.position();
        let copied_bytes = self
            .spans
            .disk_bytes(&*self.engine, &RowPosition::start(), &position);
        let remaining_bytes = self
            .spans
            .disk_bytes(&*self.engine, &position, &RowPosition::end());

        // Extrapolate the remaining time from the speed so far.
        let mut remaining_ms = None;
        if phase == CopyPhase::Sending && remaining_bytes > 0 {
            let busy_ms = self.busy_time.as_millis() as u64;
            remaining_ms = busy_ms
                .saturating_mul(remaining_bytes)
                .checked_div(copied_bytes);
        }
        // Rows can be much larger than their space on the disk, so the confirmed ranges count with their real size.
        let confirmed_bytes: u64 = self.confirmed.iter().map(|range| range.size_bytes).sum();

        let mut state = self.copy.state.lock();
        state.size_bytes = confirmed_bytes + remaining_bytes;
        state.progress.phase = phase;
        state.progress.copied_bytes = copied_bytes;
        state.progress.total_bytes = copied_bytes + remaining_bytes;
        state.progress.remaining_ms = remaining_ms;
    }
}

/// The blocks of a range that both sides have. Each side numbers its own blocks.
struct SharedBlocks {
    of_sender: BlockSet,
    of_base: BlockSet,
}

type ChunkStream = ReceiverStream<v1::SnapshotChunk>;

/// Makes one call of the `Snapshot` RPC, and returns the body of its reply.
async fn call(channel: PeerChannel, chunks: ChunkStream) -> TransferResult<Bytes> {
    let mut client = NodeClient::new(channel)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
        .max_decoding_message_size(MAX_MESSAGE_BYTES);
    let status = match client.snapshot(chunks).await {
        Ok(reply) => return Ok(reply.into_inner().body),
        Err(status) => status,
    };
    let error = Error::unavailable(format!(
        "the receiver has not accepted the snapshot: {}",
        status.message()
    ));
    Err(match status.code() {
        Code::ResourceExhausted => TransferError::Busy(error),
        Code::DataLoss => TransferError::BaseChanged(error),
        Code::Aborted | Code::PermissionDenied => TransferError::Failed(error),
        _ => TransferError::Interrupted(error),
    })
}

fn stalled(timeout: Duration) -> TransferError {
    TransferError::Interrupted(Error::unavailable(format!(
        "the snapshot made no progress for {timeout:?}"
    )))
}
