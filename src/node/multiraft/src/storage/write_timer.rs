//! Measures the CPU time that a replica needs to evaluate commands and to apply its log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kvorum_platform::thread::cpu_time;

#[derive(Default)]
pub struct WriteTimer {
    total_ns: AtomicU64,
}

impl WriteTimer {
    /// Calls `work`, and adds the CPU time that the call needs to the total.
    pub fn measure<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = cpu_time();
        let result = work();
        let used_ns = cpu_time().saturating_sub(before).as_nanos() as u64;
        self.total_ns.fetch_add(used_ns, Ordering::Relaxed);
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
        timer.measure(|| std::thread::sleep(Duration::from_millis(200)));
        let idle = timer.total();
        assert!(idle < Duration::from_millis(200), "{idle:?}");
        let sum: u64 = timer.measure(|| (0..1_000_000).map(std::hint::black_box).sum());
        assert_eq!(sum, 499_999_500_000);
        assert!(timer.total() > idle);
    }
}
