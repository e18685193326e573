//! Sends snapshots to other nodes, over dedicated connections.
//!
//! ```text
//! sender                                     receiver
//! Offer, with a position            ──▶      describes its base there: a staged range, its old replica, or nothing
//! Compare, with a range's digest    ──▶      keeps its equal rows, or returns the hashes of their blocks
//! Range, with the missing blocks    ──▶      adds the reused blocks, and verifies and syncs the range
//! Install, after the last range     ──▶      checks that it has all ranges, and installs them
//! ```
//!
//! After an interruption, the sender keeps its view and repeats the offer, so only one range is sent again. A sender
//! with another view skips the ranges that [have not changed](super::changed_keys), compares the others, and sends the
//! rows that differ (see docs/decisions/replication/snapshots.md).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::raft::SnapshotResponse;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::changed_keys::ChangedKeys;
use super::link_backoff::{LinkBackoff, MAX_TIMEOUT};
use super::snapshot_copies::{CopyPhase, ReplicaCopies, ReplicaCopy};
use super::snapshot_reader::SnapshotReader;
use crate::log::reader::Log;
use crate::storage::snapshot::{SnapshotData, SnapshotSource};
use crate::storage::snapshot_delta::{
    BlockCursor, BlockSet, RangeBounds, RangeSummary, ReusedBlocks, row_bytes,
};
use crate::storage::snapshot_ranges::{
    RangeHasher, RowChunk, RowPosition, SnapshotRange, SnapshotSpans, list_digest,
};
use crate::storage::state_machine::GroupSnapshot;
use crate::transport::{MAX_MESSAGE_BYTES, PeerChannel, Transport};
use crate::{LogId, Timing, TypeConfig, Vote};
use kvorum_pacing::{Backoff, RateLimiter};
use kvorum_platform::reached;
use kvorum_protocol::internal::v1;
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_rows::engine::SharedEngine;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result, ShardId, codec};

kvorum_types::messages!(snapshot: (SnapshotRequest, OfferReply, CompareReply, SnapshotRange, SnapshotResponse<TypeConfig>));

/// The maximum number of snapshots that a node sends at the same time. The view of each keeps write buffers in memory.
const SENDS_AT_A_TIME: usize = 2;
/// The maximum number of chunks that are buffered between the disk and the connection.
pub(super) const CHUNKS_WAITING: usize = 4;
/// The size of a range is that of its snapshot divided by this number, within limits.
const RANGES_PER_SNAPSHOT: u64 = 32;
pub(super) const MAX_RANGE_BYTES: u64 = 64 * 1024 * 1024;
/// Comparisons may read this multiple of `Timing::snapshot_bytes_per_s`. Unlike sent rows, compared ones are neither
/// transferred, nor written twice by the receiver.
const COMPARISON_RATE_FACTOR: f64 = 4.0;
/// The longest time for which an interrupted transfer keeps its view.
const MAX_INTERRUPTION: Duration = Duration::from_secs(300);

/// What a call of the `Snapshot` RPC asks for. `remaining_bytes` estimates the disk space for the next range, all later
/// ones, and the installation.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotRequest {
    Offer {
        start: RowPosition,
        remaining_bytes: u64,
    },
    Compare(SnapshotRange),
    /// The rows of one range follow, except for the reused ones.
    Range {
        remaining_bytes: u64,
        reused: Option<ReusedBlocks>,
    },
    /// `digest` is the [`list_digest`] of all ranges. The reply is openraft's response.
    Install {
        digest: u128,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct OfferReply {
    /// The [`list_digest`] of the receiver's ranges before the offered position.
    pub earlier_digest: u128,
    pub base: RangeBase,
    /// The end of the base. No range may cross it.
    pub limit: RowPosition,
}

/// The rows that a receiver already has.
#[derive(Serialize, Deserialize)]
pub(super) enum RangeBase {
    Nothing,
    /// The rows of its outdated replica, which have not been compared.
    Replica,
    /// A range that it has received from an earlier snapshot.
    Staged(EarlierRange),
    /// A range in which its replica was equal to an earlier snapshot.
    Kept(EarlierRange),
}

#[derive(Serialize, Deserialize)]
pub(super) struct EarlierRange {
    pub range: SnapshotRange,
    /// The last entry of the snapshot from which the range came, if the receiver still knows it.
    pub snapshot_at: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum CompareReply {
    /// The replica has the rows of the range, and keeps them.
    Kept,
    BlockHashes(Vec<u64>),
}

enum TransferError {
    /// The receiver is still working on another call for this shard.
    Busy(Error),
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

pub(crate) struct SnapshotSender {
    transport: Arc<Transport>,
    permits: Arc<Semaphore>,
    /// Counts the KiB of all transfers, so that they leave disk and network bandwidth for clients.
    throttle: Mutex<RateLimiter>,
    /// Counts the KiB that all transfers read for comparisons. The receivers read in step with the sender.
    comparison_throttle: Mutex<RateLimiter>,
    stall: Duration,
    pub copies: ReplicaCopies,
    /// The number of failed transfers, for each group and receiver.
    failures: Mutex<HashMap<(ShardId, NodeId), u64>>,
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
        let copy = self.copies.begin(
            group,
            to,
            snapshot.meta.last_log_id.map_or(0, |last| last.index),
        );
        let sending = Box::pin(self.transfer(to, log, vote, source, &copy));
        let Some(sent) = copy.overtaken.run_until_cancelled(sending).await else {
            return Err(Error::unavailable(
                "the log entries after the snapshot are no longer kept",
            ));
        };
        let reply = sent?;
        copy.state.lock().advanced = Some(Instant::now());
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
        let engine = Arc::clone(&source.engine);
        let identity = &self.transport.identity;
        let (reader, applied, spans) =
            SnapshotReader::open(source, vote.leader_id, to, permit).await?;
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
            interrupted: None,
        };
        transfer.run().await
    }
}

/// The transfer of one snapshot, over any number of connections.
struct Transfer<'a> {
    sender: &'a SnapshotSender,
    copy: &'a ReplicaCopy,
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
    interrupted: Option<Instant>,
}

impl Transfer<'_> {
    /// Returns the reply to the installation. After an interruption, waits for about as long as a new transfer would
    /// need to reach the same point.
    async fn run(mut self) -> Result<Bytes> {
        let stall = self.sender.stall;
        let mut backoff = Backoff::from_millis(50, 400);
        loop {
            let began = Instant::now();
            let (error, phase, limit) = match self.attempt().await {
                Ok(reply) => return Ok(reply),
                Err(TransferError::Failed(error) | TransferError::BaseChanged(error)) => {
                    return Err(error);
                }
                Err(TransferError::Interrupted(error)) if self.confirmed.is_empty() => {
                    return Err(error);
                }
                Err(TransferError::Interrupted(error)) => {
                    (error, CopyPhase::Interrupted, self.busy_time.max(stall))
                }
                Err(TransferError::Busy(error)) => (error, CopyPhase::Waiting, MAX_INTERRUPTION),
            };
            // The time in which the receiver was installing the snapshot doesn't count.
            if self.reader.is_none() && (phase == CopyPhase::Waiting || began.elapsed() > stall) {
                self.interrupted = None;
            }
            if self.interrupted.is_none() && phase == CopyPhase::Interrupted {
                tracing::info!(shard = self.head.group, to = self.head.to_node, %error, "a snapshot was interrupted");
            }
            if self.interrupted.get_or_insert_with(Instant::now).elapsed()
                >= limit.min(MAX_INTERRUPTION)
            {
                return Err(error);
            }
            self.publish(phase);
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn with_link<T>(&self, act: impl FnOnce(&mut LinkBackoff) -> T) -> T {
        act(self
            .sender
            .links
            .lock()
            .entry(NodeId(self.head.to_node))
            .or_default())
    }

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
        self.publish(CopyPhase::Installing);
        // This call has no timeout, because its duration depends on the size. Pings detect a dead receiver.
        let (_, chunks) = self.open_stream(&SnapshotRequest::Install {
            digest: list_digest(&self.confirmed),
        });
        call(channel, chunks).await
    }

    /// Returns the start of the next range.
    fn position(&self) -> RowPosition {
        RowPosition::after(&self.confirmed)
    }

    fn remaining_bytes(&self) -> u64 {
        self.spans
            .disk_bytes(&*self.engine, &self.position(), &RowPosition::end())
            + self.range_bytes()
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        channel: &PeerChannel,
        request: SnapshotRequest,
        timeout: Duration,
    ) -> TransferResult<T> {
        let (_, chunks) = self.open_stream(&request);
        let reply = tokio::time::timeout(timeout, Box::pin(call(channel.clone(), chunks))).await;
        Ok(codec::decode_message(
            &reply.map_err(|_| stalled(timeout))??,
            "a reply about a snapshot",
        )?)
    }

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
            self.interrupted = None;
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
        let earlier = match &offer.base {
            RangeBase::Nothing => return self.send_range(channel, reader, bounds, None).await,
            RangeBase::Staged(earlier) | RangeBase::Kept(earlier)
                if earlier.range.start == bounds.start =>
            {
                earlier
            }
            RangeBase::Staged(_) | RangeBase::Kept(_) | RangeBase::Replica => {
                let summary = self.summarize(reader, bounds).await?;
                return self.send_difference(channel, reader, summary).await;
            }
        };
        let is_staged = matches!(offer.base, RangeBase::Staged(_));

        // The log may show that the receiver's range is still right. The receiver must confirm a kept one.
        if let Some(snapshot_at) = earlier.snapshot_at
            && self
                .changed_keys
                .is_unchanged(&earlier.range, snapshot_at)
                .await?
            && (is_staged
                || matches!(
                    self.compare(channel, &earlier.range).await?,
                    CompareReply::Kept
                ))
        {
            reached("snapshot_range_skipped");
            return Ok(earlier.range.clone());
        }

        // Otherwise, read the range with its earlier bounds, so that the digests can be equal.
        let max_bytes = 2 * earlier
            .range
            .size_bytes
            .clamp(bounds.max_bytes, MAX_RANGE_BYTES);
        let mut summary = self
            .summarize(
                reader,
                RangeBounds {
                    max_bytes,
                    ..bounds.clone()
                },
            )
            .await?;
        let is_equal = summary.range == earlier.range;
        if is_staged && (is_equal || bugs::on(Bug::StaleSnapshotRangeKept)) {
            reached("snapshot_range_kept");
            return Ok(earlier.range.clone());
        }

        // A changed range keeps its bounds unless it is much larger than usual.
        if !is_equal && summary.range.size_bytes > bounds.max_bytes * 5 / 4 {
            summary = self.summarize(reader, bounds).await?;
        }
        self.send_difference(channel, reader, summary).await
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
            match self
                .send_range(channel, reader, bounds.clone(), Some(shared))
                .await
            {
                Err(TransferError::BaseChanged(error)) => {
                    tracing::info!(shard = self.head.group, %error, "sending all rows of a range");
                }
                result => return result,
            }
        }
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

    fn range_bytes(&self) -> u64 {
        let share_bytes = self.copy.state.lock().size_bytes / RANGES_PER_SNAPSHOT;
        let usual_bytes = share_bytes.max(self.sender.transport.timing.snapshot_range_bytes);
        self.with_link(|link| link.range_bytes(usual_bytes.clamp(1, MAX_RANGE_BYTES)))
    }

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
        let mut due = Instant::now();
        while end < limit && hasher.size_bytes < max_bytes {
            let RowChunk { mut rows, next, .. } = reader
                .read(end, limit.clone(), max_bytes - hasher.size_bytes)
                .await?;
            hasher.add(&rows);
            end = next;
            rows.retain(|row| !omitted.contains_next(row));
            if rows.is_empty() {
                continue;
            }
            let size_bytes: u64 = rows.iter().map(row_bytes).sum();
            tokio::time::sleep_until(due).await;
            let pause = self
                .sender
                .throttle
                .lock()
                .reserve(size_bytes.div_ceil(1024) as u32, Instant::now().into_std());
            due = Instant::now() + pause;
            self.queue_chunk(
                &queue,
                v1::SnapshotChunk {
                    rows,
                    ..Default::default()
                },
            )
            .await?;
            metrics::counter!("kvorum_snapshot_sent_bytes_total").increment(size_bytes);
            kvorum_platform::count_work("snapshot_bytes", size_bytes);
            reached("snapshot_chunk_sent");
        }
        tokio::time::sleep_until(due).await;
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

    /// Returns the stream for a call, which begins with the header, and ends when its queue is dropped.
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

    fn publish(&self, phase: CopyPhase) {
        let position = self.position();
        let copied_bytes = self
            .spans
            .disk_bytes(&*self.engine, &RowPosition::start(), &position);
        let remaining_bytes = self
            .spans
            .disk_bytes(&*self.engine, &position, &RowPosition::end());
        let remaining_ms = (self.busy_time.as_millis() as u64)
            .saturating_mul(remaining_bytes)
            .checked_div(copied_bytes);
        let mut state = self.copy.state.lock();
        // Rows can be much larger than their space on the disk.
        state.size_bytes = self
            .confirmed
            .iter()
            .map(|range| range.size_bytes)
            .sum::<u64>()
            + remaining_bytes;
        state.progress.phase = phase;
        state.progress.copied_bytes = copied_bytes;
        state.progress.total_bytes = copied_bytes + remaining_bytes;
        state.progress.remaining_ms =
            remaining_ms.filter(|_| phase == CopyPhase::Sending && remaining_bytes > 0);
    }
}

/// The blocks of a range that both sides have. Each side numbers its own blocks.
struct SharedBlocks {
    of_sender: BlockSet,
    of_base: BlockSet,
}

type ChunkStream = ReceiverStream<v1::SnapshotChunk>;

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
