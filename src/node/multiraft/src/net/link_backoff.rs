//! Adapts copies to a link that is slow, or that breaks often.
//!
//! An interruption loses the range in flight. If no range ever arrived, the copy would never end. So each interruption halves
//! the ranges, and doubles the timeouts. Both return step by step while ranges arrive quickly.
//!
//! A *copy* is the transfer of a snapshot, which is sent in *ranges* of rows. The *level* counts the halvings.

use std::time::Duration;

use crate::tuning::{MAX_COPY_TIMEOUT, MAX_RANGE_HALVINGS, MIN_RANGE_BYTES, QUICK_RANGES};

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct LinkBackoff {
    /// How often the ranges are halved, and the timeouts doubled.
    level: u32,
    /// The number of quick ranges at this level.
    quick_ranges: u32,
}

impl LinkBackoff {
    pub fn range_bytes(self, usual_bytes: u64) -> u64 {
        (usual_bytes >> self.level)
            .max(MIN_RANGE_BYTES)
            .min(usual_bytes)
    }

    pub fn timeout(self, usual: Duration) -> Duration {
        usual.saturating_mul(1 << self.level).min(MAX_COPY_TIMEOUT)
    }

    pub fn record_interruption(&mut self) {
        *self = Self {
            level: MAX_RANGE_HALVINGS.min(self.level + 1),
            quick_ranges: 0,
        };
    }

    /// Records a range that has arrived. It is quick if a range of the next lower level, which has twice the size, would
    /// need less than half of that level's timeout.
    pub fn record_range(&mut self, took: Duration, usual_timeout: Duration) {
        let lower = Self {
            level: self.level.saturating_sub(1),
            quick_ranges: 0,
        };
        let time_at_lower_level = took * 2;
        if time_at_lower_level < lower.timeout(usual_timeout) / 2 {
            self.quick_ranges += 1;
        }
        if self.quick_ranges == QUICK_RANGES {
            *self = lower;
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
        (0..100).for_each(|_| link.record_range(MAX_COPY_TIMEOUT / 2, second));
        assert_eq!(link.range_bytes(64 << 20), MIN_RANGE_BYTES);
        assert_eq!(link.timeout(second), MAX_COPY_TIMEOUT);
        (0..MAX_RANGE_HALVINGS * QUICK_RANGES).for_each(|_| link.record_range(second / 10, second));
        assert_eq!(link, LinkBackoff::default());
    }

    #[test]
    fn on_a_steady_link_ranges_grow_only_while_they_need_less_than_half_of_the_timeout() {
        let usual_timeout = Duration::from_secs(2);
        for bytes_per_s in (10..30).flat_map(|shift| [2_u64 << shift, 3 << shift]) {
            let mut link = LinkBackoff::default();
            (0..MAX_RANGE_HALVINGS).for_each(|_| link.record_interruption());
            for _ in 0..=MAX_RANGE_HALVINGS * QUICK_RANGES {
                let took = Duration::from_millis(1000 * link.range_bytes(64 << 20) / bytes_per_s);
                assert!(
                    took <= link.timeout(usual_timeout) / 2,
                    "{link:?} at {bytes_per_s} bytes/s"
                );
                link.record_range(took, usual_timeout);
            }
        }
    }
}
