//! Copies the rows of a scan out of the store's memory.

use bytes::{Bytes, BytesMut};

use kvorum_rows::engine::ReadTier;

const MAX_CHUNK_BYTES: usize = 4096;
const MAX_SHARED_BYTES: usize = MAX_CHUNK_BYTES / 4;

/// Copies the keys, or the values, of one scan.
///
/// For a short scan, allocations cost as much as finding the rows, so its copies share chunks. A copy keeps its whole chunk
/// alive. So long scans, whose callers may keep one row of many, allocate each copy.
pub(super) struct RowCopier {
    shares_chunks: bool,
    /// The unused rest of the current chunk.
    chunk: BytesMut,
    copied_bytes: usize,
}

impl RowCopier {
    pub fn new(tier: ReadTier) -> Self {
        Self {
            shares_chunks: tier == ReadTier::Memory,
            chunk: BytesMut::new(),
            copied_bytes: 0,
        }
    }

    pub fn copy(&mut self, bytes: &[u8]) -> Bytes {
        // Many scans need only their first row.
        let is_first = self.copied_bytes == 0;
        self.copied_bytes += bytes.len();
        if !self.shares_chunks || is_first || bytes.len() > MAX_SHARED_BYTES {
            return Bytes::copy_from_slice(bytes);
        }

        if self.chunk.capacity() < bytes.len() {
            self.chunk = BytesMut::with_capacity(MAX_CHUNK_BYTES.min(4 * self.copied_bytes));
        }
        self.chunk.extend_from_slice(bytes);
        self.chunk.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_small_copies_of_short_scans_share_memory() {
        let rows: Vec<Vec<u8>> = (0..2000).map(|size| vec![size as u8; size]).collect();
        for tier in [ReadTier::Memory, ReadTier::Disk, ReadTier::Bulk] {
            let mut copier = RowCopier::new(tier);
            let copies: Vec<Bytes> = rows.iter().map(|row| copier.copy(row)).collect();
            assert_eq!(copies, rows);
            assert_eq!(copies[100].is_unique(), tier != ReadTier::Memory);
            assert!(copies[MAX_SHARED_BYTES + 1].is_unique());
        }
    }
}
