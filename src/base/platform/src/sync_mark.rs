//! A *sync mark*: a small file beside a directory that says how much of its append-only file was synced.
//!
//! Without it, a damaged or truncated end looks like a write that a crash has interrupted; see
//! [Protocol-Aware Recovery for Consensus-Based Storage] (Alagappan et al., FAST 2018). The paper stores a
//! *persist record* for each entry, while we store one mark. It is written after each sync, and needs no sync
//! itself: it can be outdated or unreadable after a power failure, but it never claims too much.
//!
//! [Protocol-Aware Recovery for Consensus-Based Storage]: https://www.usenix.org/conference/fast18/presentation/alagappan

use std::io;
use std::path::{Path, PathBuf};

use crate::fs::{FileHandle, OpenMode, file_system};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SyncMark {
    /// The number of the newest file.
    pub file: u64,
    pub length_bytes: u64,
    /// A checksum of the last bytes, if the owner needs one.
    pub checksum: u64,
}

impl SyncMark {
    /// Returns the path of the mark for a directory.
    pub fn path(directory: &Path) -> PathBuf {
        directory.with_extension("synced")
    }

    /// Returns `None` if the mark is missing or damaged.
    pub fn read(directory: &Path) -> io::Result<Option<Self>> {
        let bytes = match file_system().read(&Self::path(directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes?,
        };

        let (words, _) = bytes.as_chunks::<8>();
        let [file, length_bytes, checksum, ..] = words else {
            return Ok(None);
        };
        let mark = Self {
            file: u64::from_be_bytes(*file),
            length_bytes: u64::from_be_bytes(*length_bytes),
            checksum: u64::from_be_bytes(*checksum),
        };

        // The mark is intact if the inverses of its numbers follow.
        if !bytes.starts_with(mark.encode().as_flattened()) {
            return Ok(None);
        }
        Ok(Some(mark))
    }

    /// Opens the mark of a directory for [`write`](Self::write).
    pub fn open(directory: &Path) -> io::Result<FileHandle> {
        file_system().open(&Self::path(directory), OpenMode::Create)
    }

    pub fn write(self, file: &FileHandle) -> io::Result<()> {
        file.write_all_at(self.encode().as_flattened(), 0)
    }

    /// The numbers are followed by their inverses.
    fn encode(self) -> [[u8; 8]; 6] {
        let Self {
            file,
            length_bytes,
            checksum,
        } = self;
        [
            file,
            length_bytes,
            checksum,
            !file,
            !length_bytes,
            !checksum,
        ]
        .map(u64::to_be_bytes)
    }
}
