//! The thread that holds the view of a snapshot while it is sent. A view can't move between threads.

use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::replica::snapshot::SnapshotSource;
use crate::replica::snapshot_ranges::{RangeHasher, RowChunk, RowPosition, SnapshotRange, SnapshotSpans};
use crate::{AppliedRecord, LeaderId};
use kvorum_platform::{thread, tunable};
use kvorum_types::{Error, NodeId, Result};

/// The approximate size of the chunks in which rows are sent.
const CHUNK_BYTES: u64 = 256 * 1024;

struct ChunkRequest {
    start: RowPosition,
    end: RowPosition,
    max_bytes: u64,
    reply: oneshot::Sender<Result<RowChunk>>,
}

/// Dropping all clones of the reader releases the view.
#[derive(Clone)]
pub(super) struct SnapshotReader(mpsc::Sender<ChunkRequest>);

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
        let (requests, mut waiting) = mpsc::channel::<ChunkRequest>(1);
        let (announce, opened) = oneshot::channel::<Result<(AppliedRecord, SnapshotSpans)>>();
        // A result can't be delivered if the transfer has been cancelled.
        thread::spawn_blocking_future(move || async move {
            let _permit = permit;
            let snapshot = source.check_includes(to).and_then(|()| source.open(Some(under)));
            let head = snapshot.as_ref().map(|snapshot| (snapshot.applied.clone(), snapshot.spans.clone()));
            let _ = announce.send(head.map_err(Error::clone));
            let Ok(snapshot) = snapshot else { return };
            while let Some(ChunkRequest { start, end, max_bytes, reply }) = waiting.recv().await {
                let _ = reply.send(snapshot.spans.read(&*snapshot.view, &start, &end, max_bytes));
            }
        });
        let (applied, spans) = opened.await.map_err(|_| ended())??;
        Ok((Self(requests), applied, spans))
    }

    /// Reads one chunk; see [`SnapshotSpans::read`].
    pub async fn read(&self, start: RowPosition, end: RowPosition, max_bytes: u64) -> Result<RowChunk> {
        let max_bytes = max_bytes.min(tunable("snapshot_chunk_bytes", CHUNK_BYTES));
        let (reply, chunk) = oneshot::channel();
        self.0.send(ChunkRequest { start, end, max_bytes, reply }).await.map_err(|_| ended())?;
        chunk.await.map_err(|_| ended())?
    }

    /// Returns whether a range of another snapshot has the same rows in this one.
    pub async fn matches(&self, range: &SnapshotRange) -> Result<bool> {
        let (mut next, mut hasher) = (range.start.clone(), RangeHasher::default());
        while next < range.end && hasher.size_bytes <= range.size_bytes {
            let chunk = self.read(next, range.end.clone(), CHUNK_BYTES).await?;
            hasher.add(&chunk.rows);
            next = chunk.next;
        }
        Ok(hasher.finish(range.start.clone(), next) == *range)
    }
}
