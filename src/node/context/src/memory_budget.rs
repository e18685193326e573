//! Divides the memory limit of a node, and finds its default.
//!
//! | Part | At 512 MiB | Of each further MiB |
//! | --- | --- | --- |
//! | calls and connections of all ports | 256 MiB | 1/2 |
//! | block cache | 32 MiB | 3/16 |
//! | write buffers | 64 MiB | 1/8, up to 512 MiB in total |
//! | log caches of all replicas | 16 MiB | 1/32 |
//! | index of the log entries that other nodes lack | 32 MiB | 1/16 |
//! | index of the recent log entries | 16 MiB | 1/32 |
//! | the rest: the program, replication, compactions, the allocator's reserve | 96 MiB | the rest |
//!
//! Below 512 MiB, only the calls, the log caches and the log index get less.

use std::fs;
use std::path::Path;

use kvorum_gateway::CONNECTION_BYTES;
use kvorum_types::{Error, Result};

const MIB: usize = 1024 * 1024;
const MIN_MEMORY_MIB: u64 = 384;
/// With less memory, a user's share is not enough for the largest transaction. So the default is lower only if the
/// machine or the cgroup is too small.
const MIN_DEFAULT_MIB: u64 = 512;
/// No machine has more. The limit keeps all computations from overflowing.
const MAX_MEMORY_MIB: u64 = 1 << 30;
const MAX_WRITE_BUFFER_BYTES: usize = 512 * MIB;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryBudget {
    pub limit_bytes: usize,
    pub calls_bytes: usize,
    pub block_cache_bytes: usize,
    /// Includes the buffers that are being flushed, or that a long read keeps.
    pub write_buffer_bytes: usize,
    pub log_caches_bytes: usize,
    /// For the entries that other nodes lack.
    pub log_index_bytes: usize,
    pub recent_log_index_bytes: usize,
}

impl MemoryBudget {
    pub fn new(memory_mib: u64) -> Self {
        let mib = memory_mib.clamp(MIN_MEMORY_MIB, MAX_MEMORY_MIB);
        let limit_bytes = usize::try_from(mib << 20).unwrap_or(usize::MAX / 2);
        Self {
            limit_bytes,
            calls_bytes: (limit_bytes / 2).min(limit_bytes - 256 * MIB),
            block_cache_bytes: (limit_bytes / 16 * 3 - 64 * MIB).max(32 * MIB),
            write_buffer_bytes: (limit_bytes / 8).clamp(64 * MIB, MAX_WRITE_BUFFER_BYTES),
            log_caches_bytes: limit_bytes / 32,
            log_index_bytes: limit_bytes / 16,
            recent_log_index_bytes: limit_bytes / 32,
        }
    }

    /// Connections may use a quarter of the memory for calls.
    pub fn max_connections(&self) -> usize {
        self.calls_bytes / 4 / CONNECTION_BYTES
    }

    /// Returns the name and the size of each part.
    pub fn parts(&self) -> [(&'static str, usize); 6] {
        let log_index_bytes = self.log_index_bytes + self.recent_log_index_bytes;
        let named_bytes = self.calls_bytes
            + self.block_cache_bytes
            + self.write_buffer_bytes
            + self.log_caches_bytes
            + log_index_bytes;
        [
            ("calls", self.calls_bytes),
            ("block_cache", self.block_cache_bytes),
            ("write_buffers", self.write_buffer_bytes),
            ("log_caches", self.log_caches_bytes),
            ("log_index", log_index_bytes),
            ("other", self.limit_bytes - named_bytes),
        ]
    }
}

/// Checks the value of [`NodeConfig::memory_mib`](crate::config::NodeConfig::memory_mib).
///
/// # Errors
///
/// `Invalid` if it is below the minimum.
pub fn check_memory_mib(memory_mib: u64) -> Result<()> {
    if memory_mib >= MIN_MEMORY_MIB {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "--memory-mib is {memory_mib}, but the minimum is {MIN_MEMORY_MIB}"
    )))
}

/// Returns the default memory limit of `kvorum serve` in MiB: a quarter of the machine's memory or, if the process's
/// cgroup has a lower limit than the machine, three quarters of that limit. Without `/proc`, returns 1024.
#[allow(clippy::disallowed_methods)] // Simulated nodes have a fixed memory limit.
pub fn default_memory_mib() -> u64 {
    default_mib(|path| fs::read_to_string(path).ok())
}

/// `read` returns the contents of a file.
fn default_mib(read: impl Fn(&Path) -> Option<String>) -> u64 {
    let Some(machine_mib) = machine_mib(&read) else {
        return 1024;
    };
    let default_mib = match cgroup_mib(&read) {
        Some(cgroup_mib) if cgroup_mib < machine_mib => cgroup_mib / 4 * 3,
        _ => (machine_mib / 4)
            .max(MIN_DEFAULT_MIB)
            .min(machine_mib / 4 * 3),
    };
    default_mib.max(MIN_MEMORY_MIB)
}

fn machine_mib(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let info = read(Path::new("/proc/meminfo"))?;
    let total = info
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.trim_end_matches("kB").trim().parse().ok()?;
    Some(kib >> 10)
}

/// Returns the lowest memory limit of the process's cgroups.
fn cgroup_mib(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut limits_mib = Vec::new();
    for line in read(Path::new("/proc/self/cgroup"))?.lines() {
        // A line has the form `ID:CONTROLLER:GROUP`. Version 2 of cgroups names no controller.
        let fields: Vec<_> = line.splitn(3, ':').collect();
        let (root, files, group): (_, &[&str], _) = match fields[..] {
            // Above `memory.high`, which is systemd's `MemoryHigh`, the kernel throttles the process.
            [_, "", group] => ("/sys/fs/cgroup", &["memory.max", "memory.high"], group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"], group),
            _ => continue,
        };

        // The limits of all ancestors apply, too.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            for file in files {
                if let Some(text) = read(&Path::new(root).join(group).join(file))
                    && let Ok(limit_bytes) = text.trim().parse::<u64>()
                {
                    limits_mib.push(limit_bytes >> 20);
                }
            }
        }
    }
    limits_mib.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_add_up_to_the_limit() {
        let parts_mib = |mib| {
            MemoryBudget::new(mib)
                .parts()
                .map(|(_, size_bytes)| size_bytes / MIB)
        };
        assert_eq!(parts_mib(384), [128, 32, 64, 12, 36, 112]);
        assert_eq!(parts_mib(512), [256, 32, 64, 16, 48, 96]);
        assert_eq!(parts_mib(4096), [2048, 704, 512, 128, 384, 320]);
    }

    #[test]
    fn the_default_depends_on_the_machine_and_the_cgroup() {
        let default = |files: &[(&str, &str)]| {
            let files = [files, &[("/proc/meminfo", "MemTotal:  16777216 kB\n")]].concat();
            default_mib(|path| {
                files
                    .iter()
                    .find(|file| Path::new(file.0) == path)
                    .map(|file| file.1.into())
            })
        };
        assert_eq!(default(&[]), 4096);
        let v2 = ("/proc/self/cgroup", "0::/a/b\n");
        let unlimited = ("/sys/fs/cgroup/a/b/memory.max", "max\n");
        assert_eq!(default(&[v2, unlimited]), 4096);
        assert_eq!(
            default(&[
                v2,
                unlimited,
                ("/sys/fs/cgroup/a/memory.max", "4294967296\n")
            ]),
            3072
        );
        let v1 = [
            ("/proc/self/cgroup", "4:memory:/a\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1000"),
        ];
        assert_eq!(default(&v1), MIN_MEMORY_MIB);

        let high = ("/sys/fs/cgroup/a/memory.high", "1073741824\n");
        let max = |limit_bytes| ("/sys/fs/cgroup/a/b/memory.max", limit_bytes);
        assert_eq!(default(&[v2, high, unlimited]), 768);
        assert_eq!(default(&[v2, high, max("2147483648\n")]), 768);
        assert_eq!(default(&[v2, high, max("536870912\n")]), 384);

        let machine = |total| default(&[("/proc/meminfo", total)]);
        assert_eq!(machine("MemTotal: 1048576 kB\n"), MIN_DEFAULT_MIB);
        assert_eq!(machine("MemTotal: 524288 kB\n"), 384);
    }
}
