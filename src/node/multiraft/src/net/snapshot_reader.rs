//! Reads the rows of a snapshot while it is sent.
//!
//! All rows must come from one view of the store, and a view can't move between threads. So a thread holds the view, and
//! runs the reads that the transfer sends to it.

use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::storage::snapshot::{SnapshotSource, SnapshotView};
use crate::storage::snapshot_delta::{RangeBounds, RangeSummary};
use crate::storage::snapshot_ranges::{RowChunk, RowPosition, SnapshotSpans};
use crate::tuning::SNAPSHOT_CHUNK_BYTES;
use crate::{AppliedRecord, LeaderId};
use kvorum_platform::{thread, tunable};
use kvorum_types::{Error, NodeId, Result};

type ReadJob = Box<dyn FnOnce(&SnapshotView<'_>) + Send>;

/// Dropping all clones of the reader releases the view.
#[derive(Clone)]
pub(super) struct SnapshotReader(mpsc::Sender<ReadJob>);

/// A reader, and the description of the snapshot in its view.
pub(super) struct OpenedSnapshot {
    pub reader: SnapshotReader,
    pub applied: AppliedRecord,
    pub spans: SnapshotSpans,
}

fn ended() -> Error {
    Error::unavailable("the thread that reads the snapshot has ended")
}

impl SnapshotReader {
    /// Opens the snapshot that `leader` sends to the node `to`. `permit` is held for as long as the view.
    pub async fn open(
        source: SnapshotSource,
        leader: LeaderId,
        to: NodeId,
        permit: OwnedSemaphorePermit,
    ) -> Result<OpenedSnapshot> {
        let (jobs, mut waiting_jobs) = mpsc::channel::<ReadJob>(1);
        let (reply, opened) = oneshot::channel();
        thread::spawn_blocking_future(move || async move {
            let _permit = permit;
            let view = source
                .check_includes(to)
                .and_then(|()| source.open(Some(leader)));

            // Sending fails only if the transfer has been cancelled.
            let snapshot = match view {
                Ok(snapshot) => snapshot,
                Err(error) => {
                    reply.send(Err(error)).ok();
                    return;
                }
            };
            let description = OpenedSnapshot {
                reader: Self(jobs),
                applied: snapshot.applied.clone(),
                spans: snapshot.spans.clone(),
            };
            reply.send(Ok(description)).ok();

            while let Some(job) = waiting_jobs.recv().await {
                job(&snapshot);
            }
        });
        opened.await.map_err(|_| ended())?
    }

    /// Reads one chunk; see [`SnapshotSpans::read`].
    pub async fn read(
        &self,
        start: RowPosition,
        end: RowPosition,
        max_bytes: u64,
    ) -> Result<RowChunk> {
        let max_bytes = max_bytes.min(tunable("snapshot_chunk_bytes", SNAPSHOT_CHUNK_BYTES));
        self.run(move |snapshot| {
            snapshot
                .spans
                .read(&*snapshot.view, &start, &end, max_bytes)
        })
        .await
    }

    /// Computes the digest of a range, and the hashes of its blocks.
    pub async fn summarize(&self, bounds: RangeBounds) -> Result<RangeSummary> {
        self.run(move |snapshot| RangeSummary::read(&snapshot.spans, &*snapshot.view, bounds))
            .await
    }

    /// Runs `read` on the thread of the view.
    async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce(&SnapshotView<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = oneshot::channel();
        // The result can't be delivered if the transfer has been cancelled.
        let job: ReadJob = Box::new(move |snapshot| drop(reply.send(read(snapshot))));
        self.0.send(job).await.map_err(|_| ended())?;
        result.await.map_err(|_| ended())?
    }
}
