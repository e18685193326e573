//! Measures how much a node is held up by its disk, so that nodes can compare themselves.
//!
//! The *stall time* is a leaky bucket. It grows while any operation on the disk is overdue, and otherwise shrinks at
//! half this speed. So a disk that crawls reaches the limit, too, only later than one that hangs.

use std::time::Duration;

use crate::tuning::HEALTHIER_FACTOR;
use kvorum_rows::pending_operations::OverdueOperation;

#[derive(Clone, Copy, Default)]
pub(crate) struct DiskStall {
    pub time: Duration,
    /// The last operation that was overdue.
    pub cause: Option<OverdueOperation>,
}

impl DiskStall {
    /// Updates the stall time after `passed` has elapsed. `limit` is the stall time at which a leader hands its groups
    /// over to other nodes.
    pub fn observe(
        &mut self,
        passed: Duration,
        overdue: Option<OverdueOperation>,
        limit: Duration,
    ) {
        if overdue.is_some() {
            // The bucket has a maximum, so that it empties soon after the disk has recovered.
            let max_time = limit * HEALTHIER_FACTOR;
            self.time = (self.time + passed).min(max_time);
            self.cause = overdue;
        } else {
            self.time = self.time.saturating_sub(passed / 2);
        }
    }

    pub fn is_much_longer_than(self, other: Duration) -> bool {
        other * HEALTHIER_FACTOR < self.time
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_rows::pending_operations::DiskOperation;

    const TICK: Duration = Duration::from_millis(250);
    const LIMIT: Duration = Duration::from_secs(1);

    /// Returns the tick at which the limit is reached, if `overdue_ticks` of every eight ticks find an overdue operation.
    fn tick_of_limit(overdue_ticks: usize) -> Option<usize> {
        let operation = OverdueOperation {
            kind: DiskOperation::StoreRead,
            delay: Duration::ZERO,
        };
        let mut stall = DiskStall::default();
        (0..1000).find(|tick| {
            stall.observe(TICK, (tick % 8 < overdue_ticks).then_some(operation), LIMIT);
            stall.time >= LIMIT
        })
    }

    #[test]
    fn a_disk_that_hangs_or_crawls_reaches_the_limit_but_occasional_delays_do_not() {
        assert_eq!([8, 3, 2].map(tick_of_limit), [Some(3), Some(18), None]);
    }
}
