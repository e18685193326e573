//! The interface between the driver and the system that it writes to.

use async_trait::async_trait;
use bytes::Bytes;

use super::batch::SinkBatch;
use super::foreign_rows::ForeignRows;
use super::info::SinkInfo;
use super::verify::Comparison;
use kvorum_types::{Error, Result};

/// A system that a sink writes to. Implement it with [`async_trait`](macro@async_trait).
///
/// The driver calls [`open`](Self::open), and then [`write`](Self::write) for one batch after another. Each batch
/// has a *checkpoint*: opaque bytes, at most 9 KiB, that identify the position and the writing process.
///
/// - A target with transactions stores the checkpoint together with the rows. Each event then takes effect exactly once.
/// - Any other target returns [`TargetState::Untracked`], and the driver stores the checkpoint in the source cluster
///   after each batch. Each event then arrives at least once, always with the same [id](super::SinkEvent::id).
///
/// # Errors
///
/// | Kind | Meaning | The driver |
/// | --- | --- | --- |
/// | `Unavailable`, `Undetermined`, `Conflict` | a temporary failure | waits, calls `open`, and continues at the stored checkpoint |
/// | `TooOld` | the target has lost data, or has another layout | stops, and tells the user to rebuild the target |
/// | `Denied` | wrong credentials, or a missing permission | stops |
/// | `Invalid`, `Corrupt` | any other permanent failure | stops |
///
/// The driver waits for at least [`Error::retry_after_ms`]. Messages are shown in the console, so they must not contain
/// secrets. The target must set a timeout for each of its requests. The driver may drop any call, and then calls `open` next.
#[async_trait]
pub trait Target: Send {
    /// Returns the target's address for status displays, without secrets.
    fn describe(&self) -> String;

    /// Returns the size of batches, and whether events need previous values.
    fn options(&self) -> TargetOptions {
        TargetOptions::default()
    }

    /// Connects, creates missing tables or streams, and reads the checkpoint. Called when this process becomes the
    /// active one, and after each temporary failure. Locks of a paused process must not block the target forever.
    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState>;

    /// Writes all events of [`SinkBatch::next_events`] in order, and returns when they are durable. A batch may be empty.
    ///
    /// A target with transactions uses a single one: it locks its checkpoint, passes it to [`SinkBatch::check`],
    /// writes the events, and stores [`SinkBatch::checkpoint`]. If it has no checkpoint yet, only one of two concurrent
    /// calls may succeed.
    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()>;

    /// Deletes all rows of this sink, or tells the receivers to do so, before a rebuild sends a new snapshot.
    ///
    /// The batch has no events, and the checkpoint stays as it is. Each transaction must lock the checkpoint and call
    /// [`SinkBatch::check`]. After an interruption, the call is repeated with the same [`SinkBatch::id`]. A target that
    /// others can write to first makes the check [`SinkBatch::foreign_rows`].
    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()>;

    /// Passes the rows that [`clear`](Self::clear) would delete to `rows`, in key order, except those that the sink has
    /// certainly written. With them, the driver refuses a rebuild before it changes anything. May be called without
    /// `open`. Must not write.
    async fn find_foreign_rows(&mut self, _sink: &SinkInfo, _rows: &mut ForeignRows) -> Result<()> {
        Ok(())
    }

    /// Returns up to 256 bytes that describe an untracked target after the last write, such as a sequence number. They
    /// are stored with the checkpoint. With [`SinkInfo::receipt`], `open` can then detect that the target has lost data.
    fn receipt(&self) -> Bytes {
        Bytes::new()
    }

    /// Returns the number of rows that [`clear`](Self::clear) would delete, or `None` if it is unknown. With it, the driver
    /// refuses a rebuild that would lose most rows. Without it, the driver refuses a rebuild unless the source stores the
    /// sink's checkpoint. May be called without `open`. Must not write.
    async fn count_rows(&mut self, _sink: &SinkInfo) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Reads the checkpoint and all rows from one snapshot of the target, and passes them to [`Comparison::start`] and
    /// [`Comparison::row`]. Called without `open`, possibly while another process runs the sink. Must not write.
    async fn verify(&mut self, _sink: &SinkInfo, _comparison: &mut Comparison) -> Result<()> {
        Err(Error::invalid(format!(
            "{} can't be verified, because it has no rows to compare with the source",
            self.describe()
        )))
    }
}

/// The batches that a [`Target`] wants. A transaction of the source is never divided, so it can exceed the sizes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TargetOptions {
    /// The number of rows and transactions at which a batch is full. The default is 4,096.
    pub batch_events: usize,
    /// The size of keys and values, plus 128 bytes for each change, at which a batch is full. The default is 4 MiB.
    pub batch_bytes: usize,
    /// Whether changes contain the previous values of their keys. The default is false.
    pub before_images: bool,
}

impl Default for TargetOptions {
    fn default() -> Self {
        Self {
            batch_events: 4096,
            batch_bytes: 4 * 1024 * 1024,
            before_images: false,
        }
    }
}

/// The result of [`Target::open`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TargetState {
    /// The target has neither a checkpoint nor rows of this sink.
    Empty,
    /// The target has rows, but no checkpoint. Only a rebuild may replace them, unless they are [foreign](ForeignRows).
    Occupied,
    /// The stored checkpoint.
    Checkpoint(Bytes),
    /// The target doesn't store checkpoints.
    Untracked,
}
