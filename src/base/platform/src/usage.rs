//! The resources that this process uses. All functions return `None` in a simulation.

use std::time::Duration;

use crate::simulator;

/// Returns the user and system time of all threads.
pub fn cpu_time() -> Option<Duration> {
    if simulator().is_some() {
        return None;
    }
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Some(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Returns the resident memory, or `None` on a system without `/proc`.
pub fn resident_bytes() -> Option<u64> {
    if simulator().is_some() {
        return None;
    }
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split(' ').nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}
