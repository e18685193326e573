//! Measures CPU time more precisely than the ticks of /proc/PID/stat, which are too coarse for the smaller trials.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use crate::Result;
use crate::servers::Servers;

/// The largest error of a difference in /proc/PID/stat, which rounds the user and the system time to 10 ms each.
pub const TICK_ERROR: Duration = Duration::from_millis(20);

/// The CPU time of all nodes at one moment.
pub struct CpuClock {
    total: Duration,
    threads_ns: BTreeMap<PathBuf, u64>,
}

impl CpuClock {
    pub fn read(servers: &Servers) -> Result<Self> {
        let total = servers.cpu_time()?;
        let mut threads_ns = BTreeMap::new();
        for pid in servers.pids() {
            for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                let path = thread?.path().join("schedstat");
                // The thread may have just exited, and some kernels lack the file.
                let text = fs::read_to_string(&path).unwrap_or_default();
                if let Some(Ok(ns)) = text.split(' ').next().map(str::parse) {
                    threads_ns.insert(path, ns);
                }
            }
        }
        Ok(Self { total, threads_ns })
    }

    /// Returns the time of the running threads, or that of the processes if exited threads have used much of it.
    pub fn since(&self, before: &Self) -> Duration {
        let threads = self.threads_ns.iter();
        let ns =
            threads.map(|(path, ns)| ns.saturating_sub(*before.threads_ns.get(path).unwrap_or(&0)));
        let total = self.total.saturating_sub(before.total + TICK_ERROR);
        Duration::from_nanos(ns.sum()).max(total)
    }
}
