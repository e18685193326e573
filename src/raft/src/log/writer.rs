//! The log writer: one thread that writes the logs of all groups of a node.
//!
//! It combines all queued writes into one record with one sync:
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

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use openraft::storage::IOFlushed;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::reader::Log;
use crate::TypeConfig;
use kvorum_platform::thread::{self, DedicatedThread, ThreadInbox, ThreadQueue};
use kvorum_raft_log::entry::counted_bytes;
use kvorum_raft_log::{LogChange, SegmentLog};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, Result};

/// No more writes are added to a record when its payloads have reached this size.
const RECORD_BYTES: u64 = 8 * 1024 * 1024;

pub(crate) enum WriteCompletion {
    /// Marks entries as flushed in the group's cache, then notifies openraft.
    Appended { log: Arc<Log>, sequence: u64, callback: IOFlushed<TypeConfig> },
    /// Sends the result to the caller that waits for the write.
    Reply(oneshot::Sender<Result<()>>),
    /// No caller waits for the write.
    Nothing,
}

struct QueuedWrite {
    changes: Vec<LogChange>,
    sync: bool,
    done: WriteCompletion,
}

enum WriterMessage {
    Write(QueuedWrite),
    Stop,
}

#[derive(Default, Debug)]
pub struct LogWriterStats {
    pub records: AtomicU64,
    pub entries: AtomicU64,
    pub bytes: AtomicU64,
    /// The number of records that were written with a sync.
    pub syncs: AtomicU64,
    /// When the write in progress began.
    writing_since: Mutex<Option<Instant>>,
}

/// The log writer of a node, shared by the log stores of all groups.
pub struct LogWriter {
    segments: Arc<SegmentLog>,
    queue: ThreadQueue<WriterMessage>,
    stats: Arc<LogWriterStats>,
    failure: watch::Sender<Option<Error>>,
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
        let stats = Arc::new(LogWriterStats::default());
        let failure = watch::Sender::new(None);
        let writer = WriterThread {
            segments: segments.clone(),
            queue: receiver,
            stats: stats.clone(),
            failure: failure.clone(),
        };
        let thread = DedicatedThread::spawn("log-writer", writer.run())
            .map_err(|error| Error::unavailable(format!("can't start the log writer thread: {error}")))?;
        Ok(Arc::new(Self { segments, queue, stats, failure, thread: Mutex::new(thread) }))
    }

    pub(crate) fn segments(&self) -> &Arc<SegmentLog> {
        &self.segments
    }

    pub fn stats(&self) -> &LogWriterStats {
        &self.stats
    }

    /// How long the write in progress has taken so far, or `None` if the writer is idle.
    pub(crate) fn current_write_time(&self) -> Option<Duration> {
        self.stats.writing_since.lock().map(|since| since.elapsed())
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Waits until a write fails, and returns its error. Never returns if the writer is stopped without a
    /// failure.
    pub async fn failed(&self) -> Error {
        let mut failure = self.failure.subscribe();
        match failure.wait_for(Option::is_some).await.map(|failed| failed.clone()) {
            Ok(Some(error)) => error,
            _ => std::future::pending().await,
        }
    }

    /// Stops the log after the storage engine has failed to write to the node's disk. The log then accepts no
    /// more writes, and `failed` returns the error.
    pub(crate) fn fail(&self, error: &Error) {
        self.segments.stop(error);
        report(&self.failure, error);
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
        self.push(changes, true, WriteCompletion::Reply(reply));
        replied.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Queues a change and returns immediately. The change is written in order, but not synced: a crash can
    /// lose it until a later write is synced.
    pub(crate) fn write_ordered(&self, change: LogChange) {
        self.push(vec![change], false, WriteCompletion::Nothing);
    }

    pub(crate) fn push(&self, changes: Vec<LogChange>, sync: bool, done: WriteCompletion) {
        let item = QueuedWrite { changes, sync, done };
        if let Err(WriterMessage::Write(item)) = self.queue.send(WriterMessage::Write(item)) {
            item.done.complete(&Err(stopped()));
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
    Error::unavailable("the log writer has stopped: the node is shutting down or its disk has failed")
}

impl WriteCompletion {
    fn complete(self, result: &Result<()>) {
        match self {
            Self::Appended { log, sequence, callback } => {
                if result.is_ok() {
                    log.flushed(sequence);
                }
                callback.io_completed(result.clone().map_err(std::io::Error::other));
            }
            // An error means that the caller no longer waits.
            Self::Reply(reply) => drop(reply.send(result.clone())),
            Self::Nothing => {}
        }
    }
}

struct WriterThread {
    segments: Arc<SegmentLog>,
    queue: ThreadInbox<WriterMessage>,
    stats: Arc<LogWriterStats>,
    failure: watch::Sender<Option<Error>>,
}

impl WriterThread {
    async fn run(mut self) {
        while let Some(message) = self.queue.recv().await {
            let (items, stop) = self.gather(message);
            self.write(items).await;
            if stop {
                return;
            }
        }
    }

    /// Takes queued writes until the queue is empty or the record is full. Also returns whether the writer
    /// must stop.
    fn gather(&mut self, first: WriterMessage) -> (Vec<QueuedWrite>, bool) {
        let mut items = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(message) = next {
            match message {
                WriterMessage::Stop => return (items, true),
                WriterMessage::Write(item) => {
                    bytes += item.changes.iter().map(payload_bytes).sum::<u64>();
                    items.push(item);
                }
            }
            next = if bytes < RECORD_BYTES { self.queue.try_recv() } else { None };
        }
        (items, false)
    }

    async fn write(&mut self, items: Vec<QueuedWrite>) {
        if items.is_empty() {
            return;
        }
        let mut changes = Vec::new();
        let mut sync = false;
        let mut done = Vec::with_capacity(items.len());
        for mut item in items {
            changes.append(&mut item.changes);
            sync |= item.sync;
            done.push(item.done);
        }
        *self.stats.writing_since.lock() = Some(Instant::now());
        thread::disk_delay().await;
        // After a failure, the log rejects all further writes with the same error.
        let result = self.write_record(&changes, sync);
        *self.stats.writing_since.lock() = None;
        if let Err(error) = &result {
            report(&self.failure, error);
        }
        for done in done {
            done.complete(&result);
        }
    }

    fn write_record(&self, changes: &[LogChange], sync: bool) -> Result<()> {
        let sync = sync && !bugs::on(Bug::AcknowledgeBeforeSync);
        let bytes = self.segments.write(changes, sync)?;
        let entries = changes.iter().filter(|change| matches!(change, LogChange::Append { .. })).count();
        self.stats.records.fetch_add(1, Ordering::Relaxed);
        self.stats.entries.fetch_add(entries as u64, Ordering::Relaxed);
        self.stats.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.stats.syncs.fetch_add(u64::from(sync), Ordering::Relaxed);
        Ok(())
    }
}

/// Publishes the first failure.
fn report(failure: &watch::Sender<Option<Error>>, error: &Error) {
    failure.send_if_modified(|first| {
        let is_first = first.is_none();
        if is_first {
            tracing::error!(%error, "a write to the disk failed, so this node accepts no further writes");
            *first = Some(error.clone());
        }
        is_first
    });
}

fn payload_bytes(change: &LogChange) -> u64 {
    match change {
        LogChange::Append { entry, .. } => counted_bytes(entry),
        _ => 0,
    }
}
