//! Reuses the memory of write buffers. The allocator would return it to the operating system, and each page would then
//! cause a page fault again.

use std::collections::VecDeque;

use bytes::BytesMut;
use parking_lot::Mutex;

const CHUNK_BYTES: usize = 1024 * 1024;

/// Hands out parts of chunks. A chunk is used again once all its parts have been dropped.
pub(super) struct ChunkRing {
    /// The unused rest of each chunk, oldest first.
    chunks: Mutex<VecDeque<BytesMut>>,
    max_chunks: usize,
}

impl ChunkRing {
    /// Creates a ring that keeps about `kept_bytes` at most.
    pub fn new(kept_bytes: usize) -> Self {
        Self { chunks: Mutex::default(), max_chunks: kept_bytes.div_ceil(CHUNK_BYTES) }
    }

    /// Returns an empty buffer with this capacity.
    pub fn take(&self, size_bytes: usize) -> BytesMut {
        if size_bytes == 0 {
            return BytesMut::new();
        }
        let mut chunks = self.chunks.lock();
        if size_bytes > CHUNK_BYTES / 8 {
            // Large parts take the place of chunks, so that both together stay within the size of the buffers.
            let replaced = size_bytes.div_ceil(CHUNK_BYTES).min(chunks.len().saturating_sub(1));
            chunks.drain(..replaced);
            return BytesMut::with_capacity(size_bytes);
        }
        let is_large_enough = chunks.back().is_some_and(|newest| newest.capacity() >= size_bytes);
        let chunk = if is_large_enough { chunks.pop_back() } else { self.reclaim_oldest(&mut chunks) };
        let mut part = chunk.unwrap_or_else(|| BytesMut::with_capacity(CHUNK_BYTES));
        chunks.push_back(part.split_off(size_bytes));
        part
    }

    fn reclaim_oldest(&self, chunks: &mut VecDeque<BytesMut>) -> Option<BytesMut> {
        let is_free = chunks.front_mut()?.try_reclaim(CHUNK_BYTES);
        if !is_free && chunks.len() < self.max_chunks {
            return None;
        }
        chunks.pop_front().filter(|_| is_free)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_free_chunks_are_reused_and_their_number_is_limited() {
        let ring = ChunkRing::new(3 * CHUNK_BYTES);
        let take = |count| (0..count).map(|_| ring.take(CHUNK_BYTES / 10)).collect::<Vec<_>>();
        for _ in 0..5 {
            drop(take(20));
            assert_eq!(ring.chunks.lock().len(), 2);
        }
        let parts = take(100);
        assert!(parts.iter().all(|part| part.capacity() == CHUNK_BYTES / 10));
        assert_eq!(ring.chunks.lock().len(), 3);
    }
}
