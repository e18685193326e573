//! The named consumer of a sink. It selects the active process with a lease, and stores the status for operators.
//!
//! For a target with transactions, the lease only keeps processes from interrupting each other: the checkpoint
//! protects the data. For an untracked target, the consumer also stores the checkpoint, and the lease keeps the events in
//! order. A rebuild takes the lease at once, but sends nothing to such a target before the replaced lease has expired.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::checkpoint::Position;
use super::driver::Driver;
use super::{SinkInfo, SinkState, SinkStatus};
use crate::{Client, Cursor, CursorState};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The maximum interval of renewals, and of a standby's attempts to take over.
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// The number of characters of an error or an address that are reported.
const MAX_TEXT_CHARS: usize = 700;

pub(super) struct Registration {
    client: Client,
    name: String,
    target: String,
    lease: Duration,
    process: u64,
    status: Arc<Mutex<SinkStatus>>,
    record: Mutex<OwnRecord>,
}

/// The parts of the next report that are not in the status.
#[derive(Default)]
struct OwnRecord {
    /// Zero while this process is a standby.
    epoch: u64,
    sequence: u64,
    cursor: Bytes,
    checkpoint: Bytes,
    receipt: Bytes,
    /// Until then, a process that a rebuild has replaced may still be sending events.
    replaced_until: Option<Instant>,
}

impl Registration {
    pub(super) fn new(driver: &Driver, target: &str, lease: Duration) -> Self {
        Self {
            client: driver.client.clone(),
            name: driver.sink.name.clone(),
            target: shortened(target),
            lease,
            process: rand::random(),
            status: Arc::clone(&driver.progress.status),
            record: Mutex::default(),
        }
    }

    /// Runs the driver whenever this process has the lease, until there is a permanent error.
    pub(super) async fn supervise(&self, driver: &mut Driver) -> Result<Infallible> {
        let mut reset = driver.sink.rebuild;
        if reset {
            self.check_rebuild(driver).await?;
        }
        loop {
            let expiry = Instant::now() + self.lease;
            match self.acquire(&driver.sink, reset).await {
                Ok(true) => {
                    reset = false;
                    tokio::select! {
                        // After a pause of the process, the expiry is noticed before the driver continues.
                        biased;
                        lost = self.renew(expiry) => lost?,
                        failed = driver.run() => return failed,
                    }
                    tracing::warn!(
                        sink = self.name,
                        "the lease has ended; waiting to take over again"
                    );
                    self.status.lock().state = SinkState::Standby;
                }
                Ok(false) => {}
                Err(error) if is_transient(&error) => self.status.lock().retry_error = Some(error),
                Err(error) => return Err(error),
            }
            sleep(self.interval()).await;
        }
    }

    /// Runs before the takeover, so that a refused rebuild changes nothing, and doesn't disturb the active process.
    async fn check_rebuild(&self, driver: &mut Driver) -> Result<()> {
        loop {
            match driver.check_source_can_replace_target().await {
                Err(error) if is_transient(&error) => {
                    tracing::warn!(sink = self.name, %error, "can't count the rows before the rebuild; retrying");
                    self.status.lock().retry_error = Some(error);
                }
                checked => return checked,
            }
            sleep(driver.options.backoff.next_delay()).await;
        }
    }

    fn interval(&self) -> Duration {
        (self.lease / 5).min(MAX_INTERVAL)
    }

    /// Returns whether this process has obtained the lease.
    async fn acquire(&self, sink: &SinkInfo, reset: bool) -> Result<bool> {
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
            opening: Bytes::copy_from_slice(&rand::random::<u128>().to_be_bytes()),
            sink: Some(report),
        };
        let v1::ConsumerRecord {
            epoch,
            cursor,
            sink,
            acknowledged_ts,
            ..
        } = self.client.change_consumer(What::Open(open)).await?;
        let own = sink.filter(|sink| sink.process == self.process);
        let is_active = own.is_some();
        let remaining_ms = |ts| {
            Timestamp(ts)
                .ms()
                .checked_sub(Timestamp(acknowledged_ts).ms())
        };
        *self.record.lock() = own.map_or_else(OwnRecord::default, |own| OwnRecord {
            epoch,
            sequence: 0,
            cursor,
            checkpoint: own.checkpoint,
            receipt: own.receipt,
            replaced_until: remaining_ms(own.replaced_until_ts)
                .map(|ms| Instant::now() + Duration::from_millis(ms)),
        });
        let mut status = self.status.lock();
        status.state = if is_active {
            SinkState::Starting
        } else {
            SinkState::Standby
        };
        status.retry_error = None;
        Ok(is_active)
    }

    /// Renews the lease. Returns `Ok` when it has expired, or another process has taken over.
    async fn renew(&self, mut expiry: Instant) -> Result<()> {
        loop {
            sleep_until(expiry.min(Instant::now() + self.interval())).await;
            let sent = Instant::now();
            if sent >= expiry {
                return Ok(());
            }
            match timeout_at(expiry, self.report(None)).await {
                Ok(Ok(())) if Instant::now() < sent + self.lease => expiry = sent + self.lease,
                Ok(Err(error)) if is_transient(&error) => {
                    tracing::debug!(%error, "can't renew the lease; retrying")
                }
                Ok(Err(error)) if error.kind != ErrorKind::Denied => return Err(error),
                _ => return Ok(()),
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

    /// Stores the record now. If another process has taken over, fails temporarily, until `renew` notices it too.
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
        if self.record.lock().epoch == 0 {
            return;
        }
        if let Err(error) = self.report(Some(state)).await {
            tracing::warn!(sink = self.name, %error, "can't report the end of the sink");
        }
        self.record.lock().epoch = 0;
    }

    async fn report(&self, final_state: Option<SinkState>) -> Result<()> {
        let status = self.status.lock().clone();
        let error = status.ended.as_ref().or(status.retry_error.as_ref());
        let identity = self.identity();
        let acknowledge = {
            let mut record = self.record.lock();
            record.sequence += 1;
            let report = v1::SinkReport {
                state: final_state
                    .unwrap_or(status.shown_state())
                    .name()
                    .to_owned(),
                error: error
                    .map(|error| shortened(&error.message))
                    .unwrap_or_default(),
                error_kind: error
                    .map(|error| error.kind.name().to_owned())
                    .unwrap_or_default(),
                snapshot_rows: status.snapshot_rows,
                dead_letters: status.dead_letters,
                lease_ms: if final_state.is_some() {
                    0
                } else {
                    identity.lease_ms
                },
                sequence: record.sequence,
                checkpoint: record.checkpoint.clone(),
                receipt: record.receipt.clone(),
                ..identity
            };
            let name = self.name.clone();
            let cursor = record.cursor.clone();
            v1::Acknowledge {
                name,
                epoch: record.epoch,
                cursor,
                sink: Some(report),
            }
        };
        self.client
            .change_consumer(What::Acknowledge(acknowledge))
            .await
            .map(drop)
    }

    fn identity(&self) -> v1::SinkReport {
        let lease_ms = u32::try_from(self.lease.as_millis()).unwrap_or(u32::MAX);
        v1::SinkReport {
            target: self.target.clone(),
            process: self.process,
            lease_ms,
            ..Default::default()
        }
    }

    /// Returns the checkpoint and the receipt of an untracked target.
    pub(super) fn saved(&self) -> (Option<Bytes>, Bytes) {
        let record = self.record.lock();
        (
            Some(record.checkpoint.clone()).filter(|checkpoint| !checkpoint.is_empty()),
            record.receipt.clone(),
        )
    }

    /// Sets the checkpoint and the receipt for the next report, or `None` if the target stores its own checkpoint.
    pub(super) fn save(&self, untracked: Option<(Bytes, Bytes)>) {
        let record = &mut *self.record.lock();
        (record.checkpoint, record.receipt) = untracked.unwrap_or_default();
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
