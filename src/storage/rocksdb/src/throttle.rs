//! Slows large writes down while compactions lag behind, so that RocksDB's own limits are rarely reached.
//!
//! At these limits, RocksDB delays small writes as much as large ones, and every sync waits until a compaction has
//! ended. With much data, this can take a minute or more.
//!
//! ```text
//! files in level 0     16         20    24    32    48
//! MiB per second       no limit   42    10    2.6   0.65, and RocksDB's limits begin
//! ```

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::tuning::{MIN_THROTTLE_PAUSE, THROTTLE_PAUSE_PER_MIB, UNTHROTTLED_FILES};

/// With this many files in level 0 of a table, RocksDB itself delays writes and syncs.
pub(super) const SLOWDOWN_FILES: u8 = 48;

#[derive(Default)]
pub(super) struct WriteThrottle {
    excess_files: AtomicU32,
    /// Held during a pause, so that the rate applies to all shards together.
    wait_queue: Mutex<()>,
}

impl WriteThrottle {
    /// Records the largest number of files that a table has in level 0.
    pub fn set_files(&self, files: u64) {
        let files = files.min(SLOWDOWN_FILES.into()) as u32;
        self.excess_files
            .store(files.saturating_sub(UNTHROTTLED_FILES), Ordering::Relaxed);
    }

    pub fn is_active(&self) -> bool {
        self.excess_files.load(Ordering::Relaxed) > 0
    }

    /// Returns the pause before a write, or `None` if it needs none.
    pub fn pause_for(&self, size_bytes: usize) -> Option<Duration> {
        let excess_files = self.excess_files.load(Ordering::Relaxed);
        let size_mib = size_bytes as f64 / f64::from(1 << 20);
        let pause = (THROTTLE_PAUSE_PER_MIB * excess_files.pow(2)).mul_f64(size_mib);
        if pause < MIN_THROTTLE_PAUSE {
            return None;
        }
        Some(pause)
    }

    /// Blocks until a write may begin. Calls `count_files` first, because a compaction may have ended since the last count.
    pub fn wait(&self, size_bytes: usize, count_files: impl FnOnce() -> u64) {
        if self.pause_for(size_bytes).is_none() {
            return;
        }
        let queue_guard = self.wait_queue.lock();
        self.set_files(count_files());
        if let Some(pause) = self.pause_for(size_bytes) {
            std::thread::sleep(pause);
        }
        MutexGuard::unlock_fair(queue_guard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_grows_with_the_files_up_to_a_limit_and_spares_small_writes() {
        let throttle = WriteThrottle::default();
        let pause_ms = |files, size_bytes| {
            throttle.set_files(files);
            throttle
                .pause_for(size_bytes)
                .map(|pause| pause.as_millis())
        };
        assert_eq!(pause_ms(16, 1 << 30), None);
        assert_eq!(
            [20, 32, 48, u64::MAX].map(|files| pause_ms(files, 1 << 20)),
            [24, 384, 1536, 1536].map(Some)
        );
        assert_eq!(pause_ms(48, 1024), None);
    }

    #[test]
    fn a_small_write_does_not_wait_for_a_large_one() {
        let throttle = WriteThrottle::default();
        throttle.set_files(48);
        let _large = throttle.wait_queue.lock();
        throttle.wait(1024, || unreachable!("a small write counts no files"));
    }
}
