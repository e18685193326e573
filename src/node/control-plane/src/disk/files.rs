//! The file system of the data directory: its free space, and the reserve file.

use std::path::Path;

use crate::tuning::RESERVE_STEP_BYTES;
use kvorum_disk_policy::DiskUsage;
use kvorum_disk_policy::tuning::START_PROBE_BYTES;
use kvorum_platform::fs::{FileHandle, OpenMode, file_system};
use kvorum_types::{Error, Result};

const RESERVE_FILE: &str = "reserve";
/// A node starts only if it can write this file.
const PROBE_FILE: &str = "probe";

/// Measures the file system of a data directory. Returns `None` if it doesn't report its size. Blocks.
pub fn measure(data_dir: &Path, min_free_bytes: Option<u64>) -> Option<DiskUsage> {
    let stats = match file_system().space(data_dir) {
        Ok(stats) => stats,
        Err(error) => {
            tracing::debug!(%error, "can't determine the free disk space");
            return None;
        }
    };
    if stats.total_bytes == 0 {
        return None;
    }

    let reserve_bytes = file_system().length(&data_dir.join(RESERVE_FILE));
    Some(DiskUsage {
        total_bytes: stats.total_bytes,
        free_bytes: stats.free_bytes,
        reserve_bytes: reserve_bytes.unwrap_or(0),
        unapplied_bytes: 0,
        log_bytes: 0,
        missing_bytes: 0,
        min_free_bytes,
    })
}

/// Sets the size of the reserve: a file that keeps other programs from taking its space. If the file system can't
/// allocate space in advance, one call adds at most [`RESERVE_STEP_BYTES`]. Blocks.
pub fn resize_reserve(data_dir: &Path, size_bytes: u64) -> std::io::Result<()> {
    let file = file_system().open(&data_dir.join(RESERVE_FILE), OpenMode::Create)?;
    let current_bytes = file.length()?;
    if size_bytes > current_bytes {
        if file.allocate(size_bytes)? {
            return Ok(());
        }
        let step_bytes = (size_bytes - current_bytes).min(RESERVE_STEP_BYTES);
        return occupy(&file, current_bytes, step_bytes);
    }
    file.set_len(size_bytes)?;
    // Some file systems reuse the space only after a sync.
    file.sync_all()
}

/// Writes and syncs bytes that a file system can't compress.
fn occupy(file: &FileHandle, offset: u64, size_bytes: u64) -> std::io::Result<()> {
    let mut contents = vec![0_u8; size_bytes as usize];
    rand::fill(contents.as_mut_slice());
    file.write_all_at(&contents, offset)?;
    file.sync_all()
}

/// Checks that the node can write to its directory. Call this before opening the store: some builds of RocksDB abort
/// the process if they can't. Blocks.
///
/// # Errors
///
/// `Unavailable` if a write fails even without the reserve.
pub fn check_writable(data_dir: &Path) -> Result<()> {
    let path = data_dir.join(PROBE_FILE);
    let probe = || {
        let size_bytes = kvorum_platform::tunable("disk_probe_bytes", START_PROBE_BYTES);
        let file = file_system().open(&path, OpenMode::Truncate)?;
        let written = occupy(&file, 0, size_bytes);
        drop(file);
        written.and(file_system().remove_file(&path))
    };

    // A quota can be used up although the disk has free space. The reserve then still exists, so release it and try again.
    let mut probed = probe();
    if probed.is_err() && resize_reserve(data_dir, 0).is_ok() {
        probed = probe();
    }
    probed.map_err(|error| {
        Error::unavailable(format!(
            "can't write {} MiB to the data directory {}: {error}. The node has not started, and its data is \
             unchanged. Check that the disk is writable and has free space, and start the node again",
            START_PROBE_BYTES >> 20,
            data_dir.display()
        ))
    })
}

/// Releases the reserve if the node can't start without it. Call this before the first write to the directory.
pub fn free_space_for_start(data_dir: &Path) {
    let Some(kept_bytes) = measure(data_dir, None).and_then(DiskUsage::reserve_bytes_at_start)
    else {
        return;
    };
    match resize_reserve(data_dir, kept_bytes) {
        Ok(()) => tracing::warn!("the disk is full; starting with the space of the reserve"),
        Err(error) => tracing::warn!(%error, "the disk is full, and the reserve can't be released"),
    }
}
