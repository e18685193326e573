//! Measures the CPU time that a replica needs to evaluate commands and to apply its log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::tuning::SHORT_CALLS_PER_SAMPLE;
use kvorum_platform::thread::cpu_time;
use kvorum_rows::engine::ReadTier;

#[derive(Default)]
pub struct WriteTimer {
    total_ns: AtomicU64,
    short_calls: AtomicU64,
}

impl WriteTimer {
    /// Calls `work`, and adds the CPU time that the call needs to the total. Work in [`ReadTier::Memory`] is short,
    /// and its time is estimated.
    pub fn measure<T>(&self, tier: ReadTier, work: impl FnOnce() -> T) -> T {
        let mut weight = 1;
        if tier == ReadTier::Memory {
            let earlier_calls = self.short_calls.fetch_add(1, Ordering::Relaxed);
            if !(earlier_calls + 1).is_multiple_of(SHORT_CALLS_PER_SAMPLE) {
                return work();
            }
            weight = SHORT_CALLS_PER_SAMPLE;
        }

        let before = cpu_time();
        let result = work();
        let used_ns = cpu_time().saturating_sub(before).as_nanos() as u64;
        self.total_ns.fetch_add(weight * used_ns, Ordering::Relaxed);
        result
    }

    pub fn total(&self) -> Duration {
        Duration::from_nanos(self.total_ns.load(Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cpu_time_is_counted() {
        let timer = WriteTimer::default();
        timer.measure(ReadTier::Disk, || {
            std::thread::sleep(Duration::from_millis(200))
        });
        let idle = timer.total();
        assert!(idle < Duration::from_millis(200), "{idle:?}");
        let sum: u64 = timer.measure(ReadTier::Disk, || {
            (0..1_000_000).map(std::hint::black_box).sum()
        });
        assert_eq!(sum, 499_999_500_000);
        assert!(timer.total() > idle);
    }

    #[test]
    fn one_short_call_represents_the_earlier_ones() {
        let timer = WriteTimer::default();
        let compute = || {
            let until = cpu_time() + Duration::from_millis(1);
            while cpu_time() < until {}
        };
        for _ in 0..SHORT_CALLS_PER_SAMPLE {
            assert_eq!(timer.total(), Duration::ZERO);
            timer.measure(ReadTier::Memory, compute);
        }
        assert!(timer.total() >= Duration::from_millis(SHORT_CALLS_PER_SAMPLE));
    }
}
