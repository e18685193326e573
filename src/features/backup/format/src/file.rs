//! Reads parts of a file whose offsets and sizes can't be trusted.
//!
//! The readers of etcd's snapshots and of archives follow offsets and sizes that are stored in the file itself. In a damaged
//! file, these can have any value, so each read is checked before memory is allocated for it. Error messages continue a
//! sentence that begins with the file's name.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;

use crate::envelope::damaged;
use kvorum_types::{Error, Result};

/// A snapshot consists of blocks of this size, and a checksum. `etcdctl snapshot save` rejects other sizes.
pub const BLOCK_BYTES: u64 = 512;
pub const CHECKSUM_BYTES: u64 = 32;
pub const MAX_PART_BYTES: u64 = 256 * 1024 * 1024;

/// The position of some bytes in a file.
#[derive(Clone, Copy)]
pub struct FilePart {
    pub offset: u64,
    pub size_bytes: u64,
}

pub struct UntrustedFile {
    file: File,
    size_bytes: u64,
}

impl UntrustedFile {
    pub fn open(path: &Path) -> Result<Self> {
        let metadata = path.metadata().map_err(unreadable)?;
        if !metadata.is_file() {
            return Err(Error::invalid("is not a regular file"));
        }
        Ok(Self {
            file: File::open(path).map_err(unreadable)?,
            size_bytes: metadata.len(),
        })
    }

    /// Returns the size of the file without the checksum at its end.
    pub fn content_bytes(&self) -> Result<u64> {
        if self.size_bytes < BLOCK_BYTES || self.size_bytes % BLOCK_BYTES != CHECKSUM_BYTES {
            return Err(Error::corrupt(
                "doesn't end with a checksum: it is truncated, or was not created by `etcdctl snapshot save`",
            ));
        }
        Ok(self.size_bytes - CHECKSUM_BYTES)
    }

    pub fn read(&self, offset: u64, size_bytes: u64) -> Result<Bytes> {
        if size_bytes > MAX_PART_BYTES || offset.saturating_add(size_bytes) > self.size_bytes {
            return Err(damaged(format!(
                "it can't have a part of {size_bytes} bytes at offset {offset}"
            )));
        }
        let mut part = vec![0; size_bytes as usize];
        self.file
            .read_exact_at(&mut part, offset)
            .map_err(unreadable)?;
        Ok(part.into())
    }
}

fn unreadable(error: std::io::Error) -> Error {
    Error::invalid(format!("can't be read: {error}"))
}

/// Reads consecutive little-endian numbers, starting at the offset `at`. `sizes` has the size of each number in bytes.
/// For example, the sizes `[2, 1]` read the bytes `01 02 03` as `[0x0201, 0x03]`.
pub fn numbers<const N: usize>(bytes: &[u8], mut at: usize, sizes: [usize; N]) -> Result<[u64; N]> {
    let mut numbers = [0; N];
    for (number, size) in numbers.iter_mut().zip(sizes) {
        let field = bytes
            .get(at..at + size)
            .ok_or_else(|| damaged("a page is too short"))?;
        *number = field
            .iter()
            .rfold(0, |number, byte| (number << 8) | u64::from(*byte));
        at += size;
    }
    Ok(numbers)
}

/// The inverse of [`numbers`].
pub fn encode_numbers<const N: usize>(numbers: [u64; N], sizes: [usize; N]) -> Vec<u8> {
    numbers
        .into_iter()
        .zip(sizes)
        .flat_map(|(number, size)| number.to_le_bytes().into_iter().take(size))
        .collect()
}
