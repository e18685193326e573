//! Keeps replication from filling the disk. Refusing the writes of clients is not enough: a follower that is behind
//! still receives the writes that were accepted earlier.
//!
//! An entry is written twice: to the log, and to the store. So is a snapshot: it is staged, and then copied.

use parking_lot::Mutex;

use super::Host;
use super::entry::{LogEntry, counted_bytes};
use kvorum_types::{Error, Result};

/// Smaller appends are always accepted, so that elections, leases and administration work on a full disk.
const SMALL_APPEND_BYTES: u64 = 64 * 1024;

/// The disk space that entries and snapshots from other nodes may use.
#[derive(Default)]
pub(super) struct DiskRoom(Mutex<RoomState>);

#[derive(Default)]
struct RoomState {
    /// The last measurement, less what has been accepted since. `None` if the space is unknown.
    left_bytes: Option<u64>,
    /// The size of the snapshots that have yet to be copied.
    staged_bytes: u64,
}

impl DiskRoom {
    /// Takes the space for entries from a leader.
    ///
    /// # Errors
    ///
    /// `Unavailable` if they don't fit. The leader then sends them again.
    pub fn admit(&self, entries: &[LogEntry]) -> Result<()> {
        let size_bytes: u64 = entries.iter().map(counted_bytes).sum();
        if size_bytes < SMALL_APPEND_BYTES { Ok(()) } else { self.take(2 * size_bytes) }
    }

    pub fn for_snapshot(&self) -> SnapshotRoom<'_> {
        SnapshotRoom { room: self, size_bytes: 0 }
    }

    fn take(&self, size_bytes: u64) -> Result<()> {
        let mut state = self.0.lock();
        let Some(left_bytes) = state.left_bytes else { return Ok(()) };
        let needed_bytes = size_bytes + state.staged_bytes;
        if needed_bytes > left_bytes {
            return Err(Error::unavailable(format!(
                "replication needs {needed_bytes} bytes on the receiver's disk, but may use only {left_bytes}: \
                 free or add disk space"
            )));
        }
        state.left_bytes = Some(left_bytes - size_bytes);
        Ok(())
    }
}

/// Holds the space for the copy of a snapshot until it is dropped.
pub(super) struct SnapshotRoom<'a> {
    room: &'a DiskRoom,
    size_bytes: u64,
}

impl SnapshotRoom<'_> {
    /// Takes the space for the next chunk.
    ///
    /// # Errors
    ///
    /// `Unavailable` if it doesn't fit. The snapshot must then be discarded.
    pub fn grow(&mut self, chunk_bytes: u64) -> Result<()> {
        self.size_bytes += chunk_bytes;
        self.room.0.lock().staged_bytes += chunk_bytes;
        self.room.take(chunk_bytes)
    }
}

impl Drop for SnapshotRoom<'_> {
    fn drop(&mut self) {
        self.room.0.lock().staged_bytes -= self.size_bytes;
    }
}

impl Host {
    /// Sets the disk space that entries and snapshots from other nodes may use from now on. `None` removes the limit.
    pub fn set_disk_room(&self, room_bytes: Option<u64>) {
        self.env.disk_room.0.lock().left_bytes = room_bytes;
    }

    /// The size of the entries that are in the log, but have yet to be written to the store.
    pub fn unapplied_bytes(&self) -> u64 {
        self.active_groups().iter().map(|group| group.core().log.bytes_after(group.applied_index())).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_for_the_copy_of_a_snapshot_is_held_until_it_is_dropped() {
        let room = DiskRoom::default();
        room.0.lock().left_bytes = Some(100);
        let mut first = room.for_snapshot();
        first.grow(40).expect("80 bytes fit");
        room.for_snapshot().grow(11).expect_err("102 bytes don't fit");
        drop(first);
        room.for_snapshot().grow(30).expect("60 bytes are left");
    }
}
