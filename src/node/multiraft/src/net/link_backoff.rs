//! Adapts copies to a link that is slow, or that breaks often.
//!
//! An interruption loses the range in flight. If no range ever arrived, the copy would never end. So each interruption halves
//! the ranges, and doubles the timeouts. Both return step by step while ranges arrive quickly.

use std::time::Duration;

/// With this many halvings, the largest range has [`MIN_RANGE_BYTES`].
const MAX_LEVEL: u32 = 13;
const MIN_RANGE_BYTES: u64 = 8 * 1024;
/// One step is undone after this many quick ranges. This limits the share of the ranges that are lost by trying.
const QUICK_RANGES: u32 = 16;
/// The longest time for which either side of a copy waits for the other.
pub(super) const MAX_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct LinkBackoff {
    level: u32,
    quick_ranges: u32,
}

impl LinkBackoff {
    pub fn range_bytes(self, usual_bytes: u64) -> u64 {
        (usual_bytes >> self.level)
            .max(MIN_RANGE_BYTES)
            .min(usual_bytes)
    }

    pub fn timeout(self, usual: Duration) -> Duration {
        usual.saturating_mul(1 << self.level).min(MAX_TIMEOUT)
    }

    pub fn record_interruption(&mut self) {
        *self = Self {
            level: MAX_LEVEL.min(self.level + 1),
            quick_ranges: 0,
        };
    }

    /// A range is quick if one of twice the size would arrive within half the timeout.
    pub fn record_range(&mut self, took: Duration, usual_timeout: Duration) {
        self.quick_ranges += u32::from(took * 4 < self.timeout(usual_timeout));
        if self.quick_ranges == QUICK_RANGES {
            *self = Self {
                level: self.level.saturating_sub(1),
                quick_ranges: 0,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interruptions_shrink_the_ranges_and_only_quick_ranges_restore_them() {
        let second = Duration::from_secs(1);
        let mut link = LinkBackoff::default();
        (0..100).for_each(|_| link.record_interruption());
        (0..100).for_each(|_| link.record_range(MAX_TIMEOUT / 2, second));
        assert_eq!(link.range_bytes(64 << 20), MIN_RANGE_BYTES);
        assert_eq!(link.timeout(second), MAX_TIMEOUT);
        (0..MAX_LEVEL * QUICK_RANGES).for_each(|_| link.record_range(second / 10, second));
        assert_eq!(link, LinkBackoff::default());
    }
}
