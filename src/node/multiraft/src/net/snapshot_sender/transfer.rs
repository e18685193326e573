//! The transfer of one snapshot to another node.
//!
//! A transfer reads all rows from one view of the store, and sends them in *ranges*. A range is *confirmed* when the
//! receiver has it. After an interruption, the transfer keeps its view and connects again, so only one range is repeated:
//!
//! ```text
//! attempt 1    connect, offer    range 1    range 2    range 3 ✗
//! attempt 2    connect, offer                          range 3    range 4    install
//! ```
//!
//! An *offer* asks the receiver which rows it already has at the start of the next range.
//! The receiver needn't be sent a range that its outdated replica already has: it *keeps* these rows, which also confirms
//! the range. A *position* is a place in the order of all rows of the snapshot. Each range begins where the previous one
//! ends.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::SnapshotSender;
use super::client::{SnapshotClient, TransferError, TransferResult};
use super::range::RangeSender;
use crate::log::reader::Log;
use crate::net::changed_keys::ChangedKeys;
use crate::net::link_backoff::LinkBackoff;
use crate::net::snapshot_copies::{CopyPhase, ReplicaCopy};
use crate::net::snapshot_protocol::{OfferReply, SnapshotRequest};
use crate::net::snapshot_reader::{OpenedSnapshot, SnapshotReader};
use crate::storage::snapshot_ranges::{RowPosition, SnapshotRange, SnapshotSpans, list_digest};
use crate::tuning::{MAX_INTERRUPTION, MAX_RANGE_BYTES, RANGES_PER_SNAPSHOT};
use kvorum_pacing::Backoff;
use kvorum_platform::reached;
use kvorum_protocol::internal::v1;
use kvorum_rows::engine::SharedEngine;
use kvorum_types::{Error, NodeId, Result};

/// The transfer of one snapshot, over any number of connections.
pub(super) struct Transfer<'a> {
    pub sender: &'a SnapshotSender,
    /// The progress that operators see.
    copy: &'a ReplicaCopy,
    /// The header of each call.
    pub head: v1::SnapshotHead,
    engine: SharedEngine,
    spans: SnapshotSpans,
    /// Holds the view of the store. It is dropped when the receiver has all ranges, so `None` means that only the
    /// installation remains; see `is_installing`.
    reader: Option<SnapshotReader>,
    /// Uses the log to show that a range is unchanged since an earlier snapshot, without reading its rows.
    pub changed_keys: ChangedKeys,
    /// The first ranges of the snapshot, which the receiver has synced or kept.
    confirmed: Vec<SnapshotRange>,
    /// The time that these ranges have taken.
    sending_time: Duration,
    /// The time of the first error since the last progress.
    interrupted_at: Option<Instant>,
}

impl<'a> Transfer<'a> {
    pub fn new(
        sender: &'a SnapshotSender,
        copy: &'a ReplicaCopy,
        head: v1::SnapshotHead,
        engine: SharedEngine,
        log: &Arc<Log>,
        snapshot: OpenedSnapshot,
    ) -> Self {
        Self {
            sender,
            copy,
            head,
            engine,
            spans: snapshot.spans,
            reader: Some(snapshot.reader),
            changed_keys: ChangedKeys::new(Arc::clone(log), snapshot.applied),
            confirmed: Vec::new(),
            sending_time: Duration::ZERO,
            interrupted_at: None,
        }
    }

    /// Makes attempts until one succeeds, or waiting is pointless. Returns the reply to the installation.
    pub async fn run(mut self) -> Result<Bytes> {
        let mut backoff = Backoff::from_millis(50, 400);
        loop {
            let began = Instant::now();
            match self.attempt().await {
                Ok(reply) => return Ok(reply),
                Err(TransferError::Busy(error)) => self.handle_busy(error)?,
                Err(TransferError::Interrupted(error)) => self.handle_interruption(error, began)?,
                Err(TransferError::BaseChanged(error) | TransferError::Failed(error)) => {
                    return Err(error);
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Prepares another attempt while the receiver works on an earlier call. Returns `error` if the transfer gives up.
    fn handle_busy(&mut self, error: Error) -> Result<()> {
        // If all ranges were sent, the receiver is busy with the installation that an earlier attempt has begun. That may
        // take any time, so the time limit starts again.
        if self.is_installing() {
            self.interrupted_at = None;
        }

        let interrupted_at = *self.interrupted_at.get_or_insert_with(Instant::now);
        if interrupted_at.elapsed() >= MAX_INTERRUPTION {
            return Err(error);
        }
        self.publish(CopyPhase::Waiting);
        Ok(())
    }

    /// Prepares another attempt after a connection has broken. Returns `error` if the transfer gives up.
    fn handle_interruption(&mut self, error: Error, attempt_began: Instant) -> Result<()> {
        // A transfer without a confirmed range has nothing to lose.
        if self.confirmed.is_empty() {
            return Err(error);
        }

        // An attempt that lasted longer than the timeout for a reply (`stall`) was connected, and was waiting for the
        // installation. That counts as progress, so the time limit starts again.
        let stall = self.sender.stall;
        if self.is_installing() && attempt_began.elapsed() > stall {
            self.interrupted_at = None;
        }
        if self.interrupted_at.is_none() {
            tracing::info!(shard = self.head.group, to = self.head.to_node, %error, "a snapshot was interrupted");
        }

        // Wait about as long as a new transfer would need to reach the same point.
        let max_wait = self.sending_time.max(stall).min(MAX_INTERRUPTION);
        let interrupted_at = *self.interrupted_at.get_or_insert_with(Instant::now);
        if interrupted_at.elapsed() >= max_wait {
            return Err(error);
        }
        self.publish(CopyPhase::Interrupted);
        Ok(())
    }

    /// Whether the receiver has all ranges, so that only the call `Install` remains.
    fn is_installing(&self) -> bool {
        self.reader.is_none()
    }

    /// Sends the remaining ranges over one new connection, and has the receiver install the snapshot.
    async fn attempt(&mut self) -> TransferResult<Bytes> {
        let transport = &self.sender.transport;
        let ping_timeout = self.with_link(|link| link.timeout(transport.ping_timeout()));
        let connected = transport
            .connect_dedicated(NodeId(self.head.to_node), ping_timeout)
            .await;
        let channel = connected.map_err(TransferError::Interrupted)?;
        let client = SnapshotClient::new(channel, self.head.clone());

        if let Some(reader) = self.reader.clone() {
            self.send_ranges(&client, &reader).await?;
            // The installation can take long, and doesn't need the view.
            self.reader = None;
        }

        // This call has no timeout, because its duration depends on the size. Pings detect a dead receiver.
        self.publish(CopyPhase::Installing);
        let digest = list_digest(&self.confirmed);
        let (_, chunks) = client.open_stream(&SnapshotRequest::Install { digest });
        client.call(chunks).await
    }

    /// Sends ranges until the receiver has all of them.
    async fn send_ranges(
        &mut self,
        client: &SnapshotClient,
        reader: &SnapshotReader,
    ) -> TransferResult<()> {
        let mut offer = self.offer(client).await?;
        if offer.earlier_digest != list_digest(&self.confirmed) {
            // The digest covers the ranges that the receiver has before this position. It differs from that of the confirmed
            // ranges, so the receiver has lost one of them. Start from the beginning to find it. The ranges that the receiver
            // still has are only compared, and are not sent again.
            self.confirmed.clear();
            self.sending_time = Duration::ZERO;
            offer = self.offer(client).await?;
        }
        if !self.confirmed.is_empty() {
            reached("snapshot_resumed");
        }

        while self.position() < RowPosition::end() {
            self.publish(CopyPhase::Sending);
            let began = Instant::now();
            // An offer describes the receiver's rows only up to its limit.
            if self.position() >= offer.limit {
                offer = self.offer(client).await?;
            }

            let mut range_sender = RangeSender {
                transfer: self,
                client,
                reader,
            };
            let result = range_sender.send(&offer).await;
            if matches!(result, Err(TransferError::Interrupted(_))) {
                self.with_link(LinkBackoff::record_interruption);
            }
            self.confirmed.push(result?);

            let usual_timeout = self.sender.transport.ping_timeout();
            self.with_link(|link| link.record_range(began.elapsed(), usual_timeout));
            self.sending_time += began.elapsed();
            self.interrupted_at = None;
        }
        Ok(())
    }

    /// Asks which rows the receiver has at the current position.
    async fn offer(&self, client: &SnapshotClient) -> TransferResult<OfferReply> {
        let request = SnapshotRequest::Offer {
            start: self.position(),
            remaining_bytes: self.remaining_bytes(),
        };
        let reply: OfferReply = client.ask(request, self.sender.stall).await?;
        if reply.limit <= self.position() {
            let error = Error::corrupt("the receiver of a snapshot has asked for an empty range");
            return Err(TransferError::Failed(error));
        }
        Ok(reply)
    }

    /// Returns the start of the next range.
    pub fn position(&self) -> RowPosition {
        RowPosition::after(&self.confirmed)
    }

    /// Estimates the disk space that the receiver still needs: for the unsent ranges, and for installing one range.
    pub fn remaining_bytes(&self) -> u64 {
        let unsent_bytes = self.disk_bytes(&self.position(), &RowPosition::end());
        unsent_bytes + self.range_bytes()
    }

    fn disk_bytes(&self, start: &RowPosition, end: &RowPosition) -> u64 {
        self.spans.disk_bytes(&*self.engine, start, end)
    }

    /// Returns the intended size of the next range.
    pub fn range_bytes(&self) -> u64 {
        let share_bytes = self.copy.state.lock().size_bytes / RANGES_PER_SNAPSHOT;
        let usual_bytes = share_bytes.max(self.sender.transport.timing.snapshot_range_bytes);
        self.with_link(|link| link.range_bytes(usual_bytes.clamp(1, MAX_RANGE_BYTES)))
    }

    /// Calls `act` with the state that adapts range sizes and timeouts to the link to the receiver.
    pub fn with_link<T>(&self, act: impl FnOnce(&mut LinkBackoff) -> T) -> T {
        let mut links = self.sender.links.lock();
        act(links.entry(NodeId(self.head.to_node)).or_default())
    }

    /// Updates the progress that operators see.
    fn publish(&self, phase: CopyPhase) {
        let position = self.position();
        let copied_bytes = self.disk_bytes(&RowPosition::start(), &position);
        let remaining_bytes = self.disk_bytes(&position, &RowPosition::end());

        // Extrapolate the remaining time from the speed so far.
        let mut remaining_ms = None;
        if phase == CopyPhase::Sending && remaining_bytes > 0 {
            let sending_ms = self.sending_time.as_millis() as u64;
            remaining_ms = sending_ms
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
