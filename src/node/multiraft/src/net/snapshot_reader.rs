//! The thread that holds the view of a snapshot while it is sent. A view can't move between threads.

use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::storage::snapshot::{SnapshotSource, SnapshotView};
use crate::storage::snapshot_delta::{RangeBounds, RangeSummary};
use crate::storage::snapshot_ranges::{RowChunk, RowPosition, SnapshotSpans};
use crate::{AppliedRecord, LeaderId};
use kvorum_platform::{thread, tunable};
use kvorum_types::{Error, NodeId, Result};

/// The approximate size of the chunks in which rows are sent.
const CHUNK_BYTES: u64 = 256 * 1024;

type ReadJob = Box<dyn FnOnce(&SnapshotView<'_>) + Send>;

/// Dropping all clones of the reader releases the view.
#[derive(Clone)]
pub(super) struct SnapshotReader(mpsc::Sender<ReadJob>);

fn ended() -> Error {
    Error::unavailable("the thread that reads the snapshot has ended")
}

impl SnapshotReader {
    /// Opens the snapshot that the leader `under` sends to a node. `permit` is held for as long as the view.
    pub async fn open(
        source: SnapshotSource,
        under: LeaderId,
        to: NodeId,
        permit: OwnedSemaphorePermit,
    ) -> Result<(Self, AppliedRecord, SnapshotSpans)> {
        let (requests, mut waiting) = mpsc::channel::<ReadJob>(1);
        let (announce, opened) = oneshot::channel::<Result<(AppliedRecord, SnapshotSpans)>>();
        // A result can't be delivered if the transfer has been cancelled.
        thread::spawn_blocking_future(move || async move {
            let _permit = permit;
            let snapshot = source
                .check_includes(to)
                .and_then(|()| source.open(Some(under)));
            let head = snapshot
                .as_ref()
                .map(|snapshot| (snapshot.applied.clone(), snapshot.spans.clone()));
            let _ = announce.send(head.map_err(Error::clone));
            let Ok(snapshot) = snapshot else { return };
            while let Some(job) = waiting.recv().await {
                job(&snapshot);
            }
        });
        let (applied, spans) = opened.await.map_err(|_| ended())??;
        Ok((Self(requests), applied, spans))
    }

    /// Reads one chunk; see [`SnapshotSpans::read`].
    pub async fn read(
        &self,
        start: RowPosition,
        end: RowPosition,
        max_bytes: u64,
    ) -> Result<RowChunk> {
        let max_bytes = max_bytes.min(tunable("snapshot_chunk_bytes", CHUNK_BYTES));
        self.run(move |snapshot| {
            snapshot
                .spans
                .read(&*snapshot.view, &start, &end, max_bytes)
        })
        .await
    }

    pub async fn summarize(&self, bounds: RangeBounds) -> Result<RangeSummary> {
        self.run(move |snapshot| RangeSummary::read(&snapshot.spans, &*snapshot.view, bounds))
            .await
    }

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
