//! The log writer: one thread that writes the logs of all groups of a node.
//!
//! This is *group commit*, as in TiKV's [Raft Engine]. There, the first caller in the queue writes for the
//! others. Here, a dedicated thread combines all queued writes into one record with one sync:
//!
//! ```text
//! group 1: append 5..7 ──┐
//! group 2: save vote   ──┼──▶ one record ──▶ one sync ──▶ callbacks in queue order
//! group 1: purge to 3  ──┘
//! ```
//!
//! Appends, votes, truncations and purges share one queue, so they reach the disk in the order in which Raft
//! decided them. If an entry reached the disk before an earlier vote, a crash in between could lose committed
//! entries. Without the vote, the node would let an old leader overwrite them.
//!
//! The writer stops permanently at the first failed write, because the contents of a disk are unknown after a
//! failed sync. They are known again only after the log has been reopened, so the node must shut down when
//! [`failed`](LogWriter::failed) returns.
//!
//! [Raft Engine]: https://github.com/tikv/raft-engine

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{SetOnce, oneshot};
use tokio::time::Instant;

use super::congestion::DiskCongestion;
use super::reader::Log;
use crate::TypeConfig;
use crate::tuning::LOG_RECORD_BYTES;
use kvorum_platform::thread::{self, DedicatedThread, DelayCause, ThreadInbox, ThreadQueue};
use kvorum_raft_log::entry::counted_bytes;
use kvorum_raft_log::{LogChange, SegmentLog};
use kvorum_rows::pending_operations::DiskOperation;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, Result};

/// What happens when a write is on disk, or has failed.
pub(crate) enum WriteCompletion {
    /// Marks entries as flushed in the group's cache, then notifies openraft.
    Appended {
        log: Arc<Log>,
        sequence: u64,
        callback: IOFlushed<TypeConfig>,
    },
    /// Sends the result to the caller that waits for the write.
    Reply(oneshot::Sender<Result<()>>),
}

enum WriterMessage {
    /// The changes are synced if a caller waits for their completion.
    Write(Vec<LogChange>, Option<WriteCompletion>),
    Stop,
}

/// The log writer of a node, shared by the log stores of all groups.
pub struct LogWriter {
    pub(crate) segments: Arc<SegmentLog>,
    queue: ThreadQueue<WriterMessage>,
    pub(crate) status: Arc<LogWriterStatus>,
    thread: Mutex<DedicatedThread>,
}

impl LogWriter {
    /// Starts the writer thread.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the thread can't be created.
    pub fn start(segments: Arc<SegmentLog>) -> Result<Arc<Self>> {
        let (queue, receiver) = thread::queue();
        let status = Arc::new(LogWriterStatus::default());
        let writing = run(receiver, segments.clone(), status.clone());
        let thread = DedicatedThread::spawn("log-writer", writing).map_err(|error| {
            Error::unavailable(format!("can't start the log writer thread: {error}"))
        })?;
        Ok(Arc::new(Self {
            segments,
            queue,
            status,
            thread: Mutex::new(thread),
        }))
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.status.failure.initialized()
    }

    /// Waits until a write fails, and returns its error. Never returns if the writer is stopped without a
    /// failure.
    pub async fn failed(&self) -> Error {
        self.status.failure.wait().await.clone()
    }

    /// Stops the log after the storage engine has failed to write to the node's disk. The log then accepts no
    /// more writes, and `failed` returns the error.
    pub(crate) fn fail(&self, error: &Error) {
        self.segments.stop(error);
        self.status.report(error);
    }

    /// Returns when all queued changes are on disk.
    ///
    /// # Errors
    ///
    /// The error of the disk, or `Unavailable` if the writer has stopped.
    pub async fn sync(&self) -> Result<()> {
        self.write_synced(Vec::new()).await
    }

    /// Writes changes after all queued changes, and returns when they are on disk.
    ///
    /// # Errors
    ///
    /// The same as for [`sync`](Self::sync).
    pub(crate) async fn write_synced(&self, changes: Vec<LogChange>) -> Result<()> {
        let (reply, replied) = oneshot::channel();
        self.push(changes, Some(WriteCompletion::Reply(reply)));
        replied.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Queues a change and returns immediately. The change is written in order, but not synced: a crash can
    /// lose it until a later write is synced.
    pub(crate) fn write_ordered(&self, change: LogChange) {
        self.push(vec![change], None);
    }

    /// Queues changes. With `done`, they are synced.
    pub(crate) fn push(&self, changes: Vec<LogChange>, done: Option<WriteCompletion>) {
        let queued = self.queue.send(WriterMessage::Write(changes, done));
        // A stopped writer returns the message.
        if let Err(WriterMessage::Write(_, Some(done))) = queued {
            done.complete(&Err(stopped()));
        }
    }

    /// Writes all queued changes, then ends the thread. Later writes are rejected. Blocks until the thread
    /// has ended.
    pub fn stop(&self) {
        // An error means that the thread has already ended.
        let _ = self.queue.send(WriterMessage::Stop);
        if self.thread.lock().join().is_err() {
            tracing::error!("the log writer thread panicked");
        }
    }
}

/// Waits until the writer's thread has ended, so that the log can be opened again after the drop. Doesn't
/// wait if that thread itself drops the writer.
impl Drop for LogWriter {
    fn drop(&mut self) {
        self.stop();
    }
}

fn stopped() -> Error {
    Error::unavailable(
        "the log writer has stopped: the node is shutting down or its disk has failed",
    )
}

impl WriteCompletion {
    fn complete(self, result: &Result<()>) {
        match self {
            Self::Appended {
                log,
                sequence,
                callback,
            } => {
                if result.is_ok() {
                    log.flushed(sequence);
                }
                callback.io_completed(result.clone().map_err(std::io::Error::other));
            }
            // An error means that the caller no longer waits.
            Self::Reply(reply) => drop(reply.send(result.clone())),
        }
    }
}

/// The loop of the writer's thread.
async fn run(
    mut queue: ThreadInbox<WriterMessage>,
    segments: Arc<SegmentLog>,
    status: Arc<LogWriterStatus>,
) {
    while let Some(WriterMessage::Write(changes, done)) = queue.recv().await {
        let mut record = PendingRecord::default();
        record.add(changes, done);

        // Take further writes until the queue is empty or the record is full.
        let mut is_stopping = false;
        while record.size_bytes < LOG_RECORD_BYTES && !is_stopping {
            match queue.try_recv() {
                Some(WriterMessage::Write(changes, done)) => record.add(changes, done),
                Some(WriterMessage::Stop) => is_stopping = true,
                None => break,
            }
        }

        record.write(&segments, &status).await;
        if is_stopping {
            return;
        }
    }
}

/// The queued writes that share the next record.
#[derive(Default)]
struct PendingRecord {
    changes: Vec<LogChange>,
    completions: Vec<WriteCompletion>,
    /// The size of the entries among the changes.
    size_bytes: u64,
}

impl PendingRecord {
    fn add(&mut self, changes: Vec<LogChange>, done: Option<WriteCompletion>) {
        self.size_bytes += changes.iter().map(payload_bytes).sum::<u64>();
        self.changes.extend(changes);
        if let Some(done) = done {
            self.completions.push(done);
        }
    }

    /// Writes the record, syncs it if a caller waits for it, and notifies these callers.
    async fn write(self, segments: &SegmentLog, status: &LogWriterStatus) {
        let sync = !self.completions.is_empty() && !bugs::on(Bug::AcknowledgeBeforeSync);
        let began = Instant::now();
        let pending = segments
            .pending
            .begin_large(DiskOperation::LogWrite, self.size_bytes);
        thread::simulator_delay(DelayCause::Log).await;
        // After a failure, the log rejects all further writes with the same error.
        let result = segments
            .write(&self.changes, sync)
            .map(|bytes| status.count_record(&self.changes, bytes, sync));
        drop(pending);
        if sync {
            let ended = Instant::now();
            metrics::histogram!("kvorum_log_sync_duration_seconds").record(ended - began);
            status.congestion.record_write(began, ended);
        }

        if let Err(error) = &result {
            status.report(error);
        }
        for done in self.completions {
            done.complete(&result);
        }
    }
}

fn payload_bytes(change: &LogChange) -> u64 {
    match change {
        LogChange::Append { entry, .. } => counted_bytes(entry),
        _ => 0,
    }
}

/// The totals and the delays of all writes, and the error that has stopped the writer.
#[derive(Default, Debug)]
pub(crate) struct LogWriterStatus {
    pub records: AtomicU64,
    pub entries: AtomicU64,
    pub bytes: AtomicU64,
    /// The number of records that were written with a sync.
    pub syncs: AtomicU64,
    pub congestion: DiskCongestion,
    failure: SetOnce<Error>,
}

impl LogWriterStatus {
    /// Publishes the first failure.
    fn report(&self, error: &Error) {
        if self.failure.set(error.clone()).is_ok() {
            tracing::error!(%error, "a write to the disk failed, so this node accepts no further writes");
        }
    }

    fn count_record(&self, changes: &[LogChange], size_bytes: u64, sync: bool) {
        let entries = changes
            .iter()
            .filter(|change| matches!(change, LogChange::Append { .. }))
            .count();
        self.records.fetch_add(1, Ordering::Relaxed);
        self.entries.fetch_add(entries as u64, Ordering::Relaxed);
        self.bytes.fetch_add(size_bytes, Ordering::Relaxed);
        self.syncs.fetch_add(u64::from(sync), Ordering::Relaxed);
        metrics::counter!("kvorum_log_syncs_total").increment(u64::from(sync));
        kvorum_platform::count_work("entries", entries as u64);
        kvorum_platform::count_work("log_bytes", size_bytes);
        kvorum_platform::count_work("syncs", u64::from(sync));
    }
}
