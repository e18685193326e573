//! The named consumer of a sink. It selects the active process with a lease, and stores the status for operators.
//!
//! A sink copies changes from the *source*, a kvorum cluster, to a *target*, such as a database. Its *checkpoint* says how
//! far it has come. A *named consumer* is a record in the source. A *rebuild* starts the copy again from the beginning.
//!
//! The other processes that run the same sink are *standbys*. The active one renews its lease by sending *reports*.
//! Each process runs this loop, in the module `supervisor`. The *driver* is the task that writes to the target.
//!
//! ```text
//! loop:
//!     if `acquire` obtains the lease, until one of these two ends:
//!         `renew`      sends a report in each `interval`, and ends when the lease is lost
//!         the driver   opens the target; for an untracked one, `wait_for_replaced`; continues at the checkpoint
//!                      after each batch: `save`, `set_position`, and for an untracked target, `confirm`
//!     sleep for `interval`
//! after a permanent error: `release`
//! ```
//!
//! For a target with transactions, the lease only keeps processes from interrupting each other: the checkpoint
//! protects the data. An *untracked* target can't store a checkpoint. The consumer then stores it, and the lease keeps the
//! events in order. A rebuild takes the lease at once, but sends nothing to such a target before the replaced lease has
//! expired.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::checkpoint::Position;
use super::info::SinkInfo;
use super::status::{Progress, SinkState, SinkStatus};
use crate::tuning::MAX_SINK_RENEWAL_INTERVAL;
use crate::{Client, Cursor, CursorState};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The number of characters of an error or an address that are reported.
const MAX_TEXT_CHARS: usize = 700;
/// The epoch of a process without the lease. It is also the epoch of the default `OwnRecord`.
const STANDBY_EPOCH: u64 = 0;

pub(super) struct Registration {
    client: Client,
    name: String,
    target: String,
    lease: Duration,
    /// A random id of this process.
    process: u64,
    status: Arc<Mutex<SinkStatus>>,
    record: Mutex<OwnRecord>,
}

/// The parts of the next report that are not in the status.
#[derive(Default)]
struct OwnRecord {
    /// The consumer's epoch, which increases each time it is opened, as of when this process obtained the lease. Zero
    /// while this process is a standby.
    epoch: u64,
    /// The number of the last report in this epoch. The cluster ignores a report that arrives after a later one.
    sequence: u64,
    /// The sink's position in the changelog, from which the nodes compute its lag.
    cursor: Bytes,
    /// The checkpoint of an untracked target. Empty if there is none yet, or if the target stores its own.
    checkpoint: Bytes,
    /// Describes the state of an untracked target at `checkpoint`, such as its sequence number. With it, the target can
    /// detect at the next start that it has lost data.
    receipt: Bytes,
    /// The end of the lease that a rebuild has taken away from another process. That process may not have noticed, and
    /// may send events until this time. `None` if there is no such lease, or if it had ended when this one began.
    replaced_until: Option<Instant>,
}

impl OwnRecord {
    /// Returns the record of a consumer that was just opened, or `None` if another process has its lease.
    fn of(consumer: v1::ConsumerRecord, process: u64) -> Option<Self> {
        let report = consumer.sink?;
        if report.process != process {
            return None;
        }
        // Both timestamps are from the cluster's clock, so only their difference is applied to the local clock.
        let opened_ms = Timestamp(consumer.acknowledged_ts).ms();
        let replaced_until_ms = Timestamp(report.replaced_until_ts).ms();
        let remaining_ms = replaced_until_ms.checked_sub(opened_ms);
        Some(Self {
            epoch: consumer.epoch,
            sequence: 0,
            cursor: consumer.cursor,
            checkpoint: report.checkpoint,
            receipt: report.receipt,
            replaced_until: remaining_ms.map(|ms| Instant::now() + Duration::from_millis(ms)),
        })
    }
}

/// What the source stores for an untracked target.
pub(super) struct SavedProgress {
    pub checkpoint: Bytes,
    pub receipt: Bytes,
}

impl Registration {
    pub(super) fn new(
        client: &Client,
        sink: &SinkInfo,
        progress: &Progress,
        target: &str,
        lease: Duration,
    ) -> Self {
        Self {
            client: client.clone(),
            name: sink.name.clone(),
            target: shortened(target),
            lease,
            process: kvorum_platform::random(),
            status: Arc::clone(&progress.status),
            record: Mutex::default(),
        }
    }

    pub(super) fn lease(&self) -> Duration {
        self.lease
    }

    /// Returns the interval of renewals, and of a standby's attempts to take over.
    pub(super) fn interval(&self) -> Duration {
        (self.lease / 5).min(MAX_SINK_RENEWAL_INTERVAL)
    }

    /// Tries to obtain the lease, and returns whether this process has it. `reset` is for a rebuild: it takes the lease
    /// even if another process holds it.
    pub(super) async fn acquire(&self, sink: &SinkInfo, reset: bool) -> Result<bool> {
        let report = v1::SinkReport {
            state: SinkState::Starting.name().to_owned(),
            ..self.identity()
        };
        let open = v1::OpenConsumer {
            name: self.name.clone(),
            ranges: sink
                .ranges
                .iter()
                .cloned()
                .map(convert::range_to_proto)
                .collect(),
            reset,
            start: Bytes::new(),
            opening: Bytes::copy_from_slice(&kvorum_platform::random::<u128>().to_be_bytes()),
            sink: Some(report),
        };
        let consumer = self.client.change_consumer(What::Open(open)).await?;
        let own = OwnRecord::of(consumer, self.process);
        let is_active = own.is_some();
        *self.record.lock() = own.unwrap_or_default();

        let mut status = self.status.lock();
        status.state = if is_active {
            SinkState::Starting
        } else {
            SinkState::Standby
        };
        status.retry_error = None;
        Ok(is_active)
    }

    /// Keeps renewing the lease, which currently ends at `expiry`. Returns only when this process must stop writing:
    /// `Ok` if the lease has expired or another process has taken over, and otherwise a permanent error.
    pub(super) async fn renew(&self, mut expiry: Instant) -> Result<()> {
        loop {
            sleep_until(expiry.min(Instant::now() + self.interval())).await;
            let sent = Instant::now();
            if sent >= expiry {
                return Ok(());
            }
            let Ok(result) = timeout_at(expiry, self.report(None)).await else {
                return Ok(());
            };
            match result {
                Ok(()) if Instant::now() < sent + self.lease => expiry = sent + self.lease,
                // The reply came so late that even the renewed lease has expired.
                Ok(()) => return Ok(()),
                Err(error) if is_transient(&error) => {
                    tracing::debug!(%error, "can't renew the lease; retrying")
                }
                // Another process has taken over.
                Err(error) if error.kind == ErrorKind::Denied => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Waits until the processes that a rebuild has replaced have stopped, even if they can't reach the cluster.
    pub(super) async fn wait_for_replaced(&self) {
        let replaced_until = self.record.lock().replaced_until;
        if let Some(until) = replaced_until.filter(|until| *until > Instant::now()) {
            let remaining = until - Instant::now();
            tracing::info!(
                sink = self.name,
                "waiting {remaining:.1?} until the lease of the replaced process has expired"
            );
            sleep_until(until).await;
        }
    }

    /// Sends a report now. Its success proves that this process still has the lease, and that the saved progress is
    /// stored.
    ///
    /// If another process has taken over, the cluster replies with `Denied`. The driver would treat that as permanent
    /// and end the sink, although this process should become a standby. So the error is changed to `Conflict`, and the
    /// driver keeps retrying until [`renew`](Self::renew) notices the takeover too.
    pub(super) async fn confirm(&self) -> Result<()> {
        self.report(None).await.map_err(|error| match error.kind {
            ErrorKind::Denied => Error {
                kind: ErrorKind::Conflict,
                ..error
            },
            _ => error,
        })
    }

    /// Reports the final state, and lets a standby take over at once.
    pub(super) async fn release(&self, state: SinkState) {
        let is_standby = self.record.lock().epoch == STANDBY_EPOCH;
        if is_standby {
            return;
        }
        if let Err(error) = self.report(Some(state)).await {
            tracing::warn!(sink = self.name, %error, "can't report the end of the sink");
        }
        self.record.lock().epoch = STANDBY_EPOCH;
    }

    /// Sends the status and the progress to the consumer. Without `final_state`, this renews the lease. With it, this is
    /// the last report of the process, and releases the lease.
    async fn report(&self, final_state: Option<SinkState>) -> Result<()> {
        let acknowledge = self.next_report(final_state);
        self.client
            .change_consumer(What::Acknowledge(acknowledge))
            .await?;
        Ok(())
    }

    fn next_report(&self, final_state: Option<SinkState>) -> v1::Acknowledge {
        let status = self.status.lock().clone();
        let mut report = self.identity();
        report.state = final_state
            .unwrap_or(status.shown_state())
            .name()
            .to_owned();
        report.snapshot_rows = status.snapshot_rows;
        report.dead_letters = status.dead_letters;
        if let Some(error) = status.ended.or(status.retry_error) {
            report.error = shortened(&error.message);
            report.error_kind = error.kind.name().to_owned();
        }
        if final_state.is_some() {
            // This releases the lease.
            report.lease_ms = 0;
        }

        let mut record = self.record.lock();
        record.sequence += 1;
        report.sequence = record.sequence;
        report.checkpoint = record.checkpoint.clone();
        report.receipt = record.receipt.clone();
        v1::Acknowledge {
            name: self.name.clone(),
            epoch: record.epoch,
            cursor: record.cursor.clone(),
            sink: Some(report),
        }
    }

    /// Returns a report with only the fields that never change: the target, the process and the length of the lease.
    fn identity(&self) -> v1::SinkReport {
        let lease_ms = u32::try_from(self.lease.as_millis()).unwrap_or(u32::MAX);
        v1::SinkReport {
            target: self.target.clone(),
            process: self.process,
            lease_ms,
            ..Default::default()
        }
    }

    /// Returns `None` if the sink is new, or if its target stores the checkpoint.
    pub(super) fn saved(&self) -> Option<SavedProgress> {
        let record = self.record.lock();
        if record.checkpoint.is_empty() {
            return None;
        }
        Some(SavedProgress {
            checkpoint: record.checkpoint.clone(),
            receipt: record.receipt.clone(),
        })
    }

    /// Sets the progress for the next report, or `None` if the target stores its own checkpoint.
    pub(super) fn save(&self, progress: Option<SavedProgress>) {
        let mut record = self.record.lock();
        if let Some(progress) = progress {
            record.checkpoint = progress.checkpoint;
            record.receipt = progress.receipt;
        } else {
            record.checkpoint.clear();
            record.receipt.clear();
        }
    }

    /// Sets the cursor for the next report, from which the nodes compute the lag.
    pub(super) fn set_position(&self, sink: &SinkInfo, position: &Position) {
        let cursor = |after| {
            Cursor::new(sink.cluster, &sink.ranges, CursorState::Streaming { after }).encode()
        };
        self.record.lock().cursor = position.watermark().map(cursor).unwrap_or_default();
    }
}

/// Removes the middle of a long text. The end of an error says what to do.
fn shortened(text: &str) -> String {
    match text.chars().count() {
        0..=MAX_TEXT_CHARS => text.to_owned(),
        count => {
            let head = text.chars().take(MAX_TEXT_CHARS / 2);
            let tail = text.chars().skip(count - MAX_TEXT_CHARS / 2);
            head.chain(" ... ".chars()).chain(tail).collect()
        }
    }
}
