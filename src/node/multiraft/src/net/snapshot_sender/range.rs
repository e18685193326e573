//! Brings one range of a snapshot's rows to the receiver, and sends as few rows as possible.
//!
//! The *base* is the rows that the receiver already has at the start of the range. Its `OfferReply` names the base, and
//! the *limit* at which the base ends. No range crosses this limit. The base decides what is done:
//!
//! ```text
//! base                                                  action
//! nothing                                               send all rows
//! the receiver's outdated replica                       compare, and send the blocks of rows that differ
//! a range received from an earlier snapshot (staged)    skip it if it is unchanged, or else compare and send
//! a range that equalled an earlier snapshot (kept)      confirm it if it is unchanged, or else compare and send
//! ```
//!
//! A comparison uses the *summary* of the range: its digest, and the hashes of its
//! [blocks](crate::storage::snapshot_delta). The log often [shows](crate::net::changed_keys) that a range is
//! unchanged, so that it needn't be read.

use tokio::sync::mpsc;
use tokio::time::Instant;

use super::client::{SnapshotClient, TransferError, TransferResult, stalled};
use super::transfer::Transfer;
use crate::net::snapshot_protocol::{
    CompareReply, EarlierRange, OfferReply, RangeBase, SnapshotRequest,
};
use crate::net::snapshot_reader::SnapshotReader;
use crate::storage::snapshot_delta::{
    BlockCursor, BlockSet, RangeBounds, RangeSummary, ReusedBlocks, row_bytes,
};
use crate::storage::snapshot_ranges::{RangeHasher, SnapshotRange};
use crate::tuning::{MAX_COPY_TIMEOUT, MAX_RANGE_BYTES};
use kvorum_platform::reached;
use kvorum_protocol::internal::v1;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, Result, codec};

/// Sends the next range of a transfer.
pub(super) struct RangeSender<'a, 't> {
    pub transfer: &'a mut Transfer<'t>,
    pub client: &'a SnapshotClient,
    pub reader: &'a SnapshotReader,
}

/// The blocks of a range that both sides have. Each side numbers its own blocks.
struct SharedBlocks {
    of_sender: BlockSet,
    of_base: BlockSet,
}

impl RangeSender<'_, '_> {
    /// Chooses the end of the next range, and returns the range when the receiver has it.
    pub async fn send(&mut self, offer: &OfferReply) -> TransferResult<SnapshotRange> {
        let bounds = RangeBounds {
            start: self.transfer.position(),
            limit: offer.limit.clone(),
            max_bytes: self.transfer.range_bytes(),
        };
        match &offer.base {
            RangeBase::Nothing => self.send_range(bounds, None).await,
            RangeBase::Staged(earlier) if earlier.range.start == bounds.start => {
                self.update_staged(bounds, earlier).await
            }
            RangeBase::Kept(earlier) if earlier.range.start == bounds.start => {
                self.update_kept(bounds, earlier).await
            }
            // An earlier range that begins elsewhere can't be equal, but its blocks can be reused.
            RangeBase::Staged(_) | RangeBase::Kept(_) | RangeBase::Replica => {
                let summary = self.summarize(bounds).await?;
                self.send_difference(summary).await
            }
        }
    }

    /// Brings a range up to date that the receiver has staged for an earlier snapshot.
    async fn update_staged(
        &mut self,
        bounds: RangeBounds,
        earlier: &EarlierRange,
    ) -> TransferResult<SnapshotRange> {
        // Unless the log proves that the range is unchanged, read its rows and compare the digests.
        let is_proven_unchanged = self.transfer.changed_keys.is_unchanged(earlier).await?;
        if !is_proven_unchanged {
            let summary = self.summarize_again(bounds, &earlier.range).await?;
            let has_changed = summary.range != earlier.range;
            if has_changed && !bugs::on(Bug::StaleSnapshotRangeKept) {
                return self.send_difference(summary).await;
            }
        }

        // The staged rows are still right, so nothing is sent.
        reached("snapshot_range_kept");
        Ok(earlier.range.clone())
    }

    /// Brings a range up to date in which the receiver's replica was equal to an earlier snapshot.
    async fn update_kept(
        &mut self,
        bounds: RangeBounds,
        earlier: &EarlierRange,
    ) -> TransferResult<SnapshotRange> {
        let is_proven_unchanged = self.transfer.changed_keys.is_unchanged(earlier).await?;
        if is_proven_unchanged {
            // The range needn't be read here. But the receiver has kept it only for the earlier snapshot. A comparison
            // makes it keep the range for the new one.
            let reply = self.compare(&earlier.range).await?;
            if matches!(reply, CompareReply::Kept) {
                return Ok(earlier.range.clone());
            }
        }

        // The range may have changed here, or the receiver has not kept it.
        let summary = self.summarize_again(bounds, &earlier.range).await?;
        self.send_difference(summary).await
    }

    /// Reads a range with the bounds that it had in an earlier snapshot, so that the digests can be equal. If it has changed
    /// and is much larger than `bounds` allow, returns only its beginning.
    async fn summarize_again(
        &self,
        bounds: RangeBounds,
        earlier: &SnapshotRange,
    ) -> Result<RangeSummary> {
        // `bounds` already has the start and the end of `earlier`, which is the base. Only `max_bytes` could end the
        // range sooner, so raise it, with room for the range to have grown.
        let wide_bounds = RangeBounds {
            max_bytes: 2 * earlier.size_bytes.clamp(bounds.max_bytes, MAX_RANGE_BYTES),
            ..bounds.clone()
        };
        let whole = self.summarize(wide_bounds).await?;

        let is_unchanged = whole.range == *earlier;
        let is_small_enough = whole.range.size_bytes <= bounds.max_bytes * 5 / 4;
        if is_unchanged || is_small_enough {
            return Ok(whole);
        }
        self.summarize(bounds).await
    }

    /// Reads a range for a comparison, and then waits for as long as the node's rate requires.
    async fn summarize(&self, bounds: RangeBounds) -> Result<RangeSummary> {
        let began = Instant::now();
        let summary = self.reader.summarize(bounds).await?;

        let size_kib = summary.range.size_bytes.div_ceil(1024) as u32;
        let throttle = &self.transfer.sender.comparison_throttle;
        let pause = throttle.lock().reserve(size_kib, began.into_std());
        tokio::time::sleep_until(began + pause).await;
        Ok(summary)
    }

    /// Asks the receiver to compare a range with its base. If its replica has the same rows, and they can stay in place,
    /// it keeps them for this snapshot. Otherwise, it returns the hashes of the blocks of its base.
    async fn compare(&self, range: &SnapshotRange) -> TransferResult<CompareReply> {
        let request = SnapshotRequest::Compare(range.clone());
        let reply = self.client.ask(request, MAX_COPY_TIMEOUT).await?;
        reached("snapshot_range_compared");
        Ok(reply)
    }

    /// Sends the blocks of a range that the receiver's base lacks.
    async fn send_difference(&self, summary: RangeSummary) -> TransferResult<SnapshotRange> {
        let RangeSummary {
            range,
            block_hashes,
        } = summary;
        let base_hashes = match self.compare(&range).await? {
            CompareReply::Kept => return Ok(range),
            CompareReply::BlockHashes(hashes) => hashes,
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
            match self.send_range(bounds.clone(), Some(shared)).await {
                Err(TransferError::BaseChanged(error)) => {
                    tracing::info!(shard = self.transfer.head.group, %error, "sending all rows of a range");
                }
                result => return result,
            }
        }

        // No block is shared, or the base has changed since the comparison.
        self.send_range(bounds, None).await
    }

    /// Sends a range without the shared blocks, and waits until the receiver has synced it.
    async fn send_range(
        &self,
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
        let request = SnapshotRequest::Range {
            remaining_bytes: self.transfer.remaining_bytes(),
            reused,
        };
        let (queue, chunks) = self.client.open_stream(&request);

        // The call runs while the rows are queued. Only an error can end it before the last row.
        let mut reply = Box::pin(self.client.call(chunks));
        let range = tokio::select! {
            range = self.queue_rows(queue, bounds, omitted) => range?,
            early = &mut reply => {
                early?;
                return Err(Error::corrupt("the receiver has confirmed a range before its end").into());
            }
        };

        // On a slow link, many chunks can still be on their way.
        let Ok(result) = tokio::time::timeout(MAX_COPY_TIMEOUT, reply).await else {
            return Err(stalled(MAX_COPY_TIMEOUT));
        };
        result?;
        reached("snapshot_range_sent");
        Ok(range)
    }

    /// Queues the rows of a range that are not `omitted`, at the permitted rate, and then the digest of all its rows.
    async fn queue_rows(
        &self,
        queue: mpsc::Sender<v1::SnapshotChunk>,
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
            let left_bytes = max_bytes - hasher.size_bytes;
            let chunk = self.reader.read(end, limit.clone(), left_bytes).await?;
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
            let throttle = &self.transfer.sender.throttle;
            let pause = throttle.lock().reserve(size_kib, Instant::now().into_std());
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
        let stall = self.transfer.sender.stall;
        let timeout = self.transfer.with_link(|link| link.timeout(stall));
        let deadline = Instant::now() + timeout;
        if let Ok(Ok(())) = tokio::time::timeout_at(deadline, queue.send(chunk)).await {
            return Ok(());
        }
        // If the queue is closed, the call is about to fail, and its error has the reason.
        tokio::time::sleep_until(deadline).await;
        Err(stalled(timeout))
    }
}
