//! Answers the call `Range`: *stages* one range of a snapshot's rows, which means storing it next to the store.
//!
//! The sender omits the blocks of rows that this node already has, staged or in its outdated replica (the *base*). These
//! *reused* rows are merged with the received ones:
//!
//! ```text
//! received                  c D   x y
//! reused from the base  a b     e
//! staged                a b c D e x y
//! ```

use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::{SnapshotCall, aborted, next_chunk};
use crate::storage::snapshot_delta::{ReusedBlocks, ReusedRows};
use crate::storage::snapshot_ranges::{SnapshotRange, SnapshotSpans};
use crate::storage::staged_ranges::{self, RangeReceiver};
use crate::tuning::CHUNKS_WAITING;
use kvorum_disk_policy::snapshots;
use kvorum_platform::{reached, thread};
use kvorum_protocol::internal::v1;
use kvorum_types::{Error, ErrorKind, Result, codec};

/// How far the reused rows are staged.
#[derive(Clone, Copy)]
enum StageUntil<'r> {
    /// Up to the place of this received row in the order of rows.
    Received(&'r v1::SnapshotRow),
    EndOfRange,
}

impl SnapshotCall {
    /// Passes the chunks of a range to a thread that stages them.
    ///
    /// `remaining_bytes` is the sender's estimate of the disk space for this range, all later ones, and the installation.
    /// `reused` lists the blocks that the sender omits, and is `None` if it sends all rows.
    pub(super) async fn receive_range(
        self,
        mut chunks: Streaming<v1::SnapshotChunk>,
        remaining_bytes: u64,
        reused: Option<ReusedBlocks>,
    ) -> Result<(), Status> {
        let reuses_rows = reused.is_some();
        let group = Arc::clone(&self.group);
        let (queue, waiting) = mpsc::channel(CHUNKS_WAITING);
        let staging =
            thread::spawn_blocking_future(move || self.stage(waiting, remaining_bytes, reused));
        while let Some(chunk) = next_chunk(&group, &mut chunks).await? {
            // If staging has failed, its error is returned below.
            if queue.send(chunk).await.is_err() {
                break;
            }
        }

        // Closing the channel lets the thread finish.
        drop(queue);
        match staging.await {
            Ok(Ok(())) => Ok(()),
            // The base has changed since the comparison, for example through garbage collection. `DATA_LOSS` makes the
            // sender repeat the range with all rows.
            Ok(Err(error)) if reuses_rows && error.kind == ErrorKind::Corrupt => {
                Err(Status::data_loss(error.message))
            }
            Ok(Err(error)) => Err(aborted(error)),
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
        // By how much would the rest of the snapshot exceed the available space? `remaining_bytes` includes this range, so
        // compute this before the range takes any space. `take_space` uses the result only if the space runs out.
        let missing_bytes = self.group.env.disk_budget.excess_bytes(remaining_bytes);
        let mut receiver = RangeReceiver::begin(&**self.group.engine(), &self.snapshot.state)?;
        let mut reused = match reused {
            Some(blocks) => Some(self.open_base(blocks, missing_bytes)?),
            None => None,
        };

        // The received rows and the reused ones are both sorted, and must be staged in one order.
        while let Some(chunk) = chunks.recv().await {
            self.take_space(chunk.encoded_len() as u64, missing_bytes)?;
            for row in chunk.rows {
                self.stage_reused(
                    &mut receiver,
                    &mut reused,
                    StageUntil::Received(&row),
                    missing_bytes,
                )?;
                receiver.rows(&[row])?;
            }

            // Only the last chunk describes the whole range.
            let is_last_chunk = chunk.range.is_some();
            if is_last_chunk {
                self.stage_reused(
                    &mut receiver,
                    &mut reused,
                    StageUntil::EndOfRange,
                    missing_bytes,
                )?;
            }
            reached("snapshot_chunk_staged");
            if let Some(encoded_range) = chunk.range {
                return self.finish_range(receiver, &encoded_range);
            }
        }

        let shard = self.group.id();
        Err(Error::unavailable(format!(
            "the snapshot of shard {shard} is incomplete: the stream ended early"
        )))
    }

    /// Stages the reused rows up to `until`. Does nothing if the sender sends all rows, so that none are reused.
    fn stage_reused(
        &self,
        receiver: &mut RangeReceiver<'_>,
        reused: &mut Option<ReusedRows<'_>>,
        until: StageUntil<'_>,
        missing_bytes: u64,
    ) -> Result<()> {
        let Some(reused) = reused else {
            return Ok(());
        };
        let received = match until {
            StageUntil::Received(row) => Some(row),
            StageUntil::EndOfRange => None,
        };
        while let Some(row) = reused.next_before(received)? {
            self.take_space(row.encoded_len() as u64, missing_bytes)?;
            receiver.rows(&[row])?;
        }
        Ok(())
    }

    /// Verifies the staged rows against the sender's description of the range, and syncs them.
    fn finish_range(&self, receiver: RangeReceiver<'_>, encoded_range: &[u8]) -> Result<()> {
        let range: SnapshotRange = codec::decode_message(encoded_range, "a range of a snapshot")?;
        receiver.finish(range.clone())?;

        let mut incoming = self.group.incoming_copy.lock();
        incoming.received.record_staged(&range, &self.snapshot);
        Ok(())
    }

    /// Opens the rows that the sender omits: from a staged range if there is one at their start, or else from the replica.
    fn open_base(&self, blocks: ReusedBlocks, missing_bytes: u64) -> Result<ReusedRows<'_>> {
        let engine = &**self.group.engine();
        let take_space = |size_bytes| self.take_space(size_bytes, missing_bytes);
        let staged = staged_ranges::view_at(engine, self.group.id(), &blocks.start, take_space)?;
        let base = staged.unwrap_or_else(|| engine.view());
        let spans = SnapshotSpans::new(&*base, &self.snapshot.state)?;
        reached("snapshot_base_opened");
        Ok(ReusedRows::new(base, spans, blocks))
    }

    /// Takes disk space for rows, or refuses the snapshot. `missing_bytes` is the space that is missing if all remaining
    /// ranges must be staged. This estimate is often too high, so it is used only after the space has really run out.
    fn take_space(&self, size_bytes: u64, missing_bytes: u64) -> Result<()> {
        let Err(error) = self.group.env.disk_budget.admit_chunk(size_bytes) else {
            return Ok(());
        };
        self.group
            .space_backoff
            .lock()
            .record_failure(Instant::now());

        // Setting `crowded_at` asks the placement driver to remove the replica.
        let is_crowded =
            self.group.has_data() && snapshots::is_crowded(missing_bytes, || self.replica_bytes());
        if !is_crowded {
            *self.group.crowded_at.lock() = None;
            return Err(self.refuse(error));
        }

        *self.group.crowded_at.lock() = Some(self.group.applied_index());
        let reason = Error::unavailable(format!(
            "the snapshot needs {missing_bytes} more bytes next to the outdated replica: wait until the placement \
             driver has replaced the replica, or free disk space"
        ));
        Err(self.refuse(reason))
    }
}
