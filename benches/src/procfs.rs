//! The CPU time and the memory usage of processes, from `/proc`.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use crate::Result;

/// Positions in /proc/PID/stat, counted from the field after the process name. The fields `utime` and `stime`
/// contain the CPU time of the process. The next two fields, `cutime` and `cstime`, contain the CPU time of
/// its exited child processes.
const UTIME: usize = 11;
const CUTIME: usize = 13;

/// Returns the CPU time of a process, without its children. Fails if it has exited.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    read_times(&pid.to_string(), UTIME..CUTIME)
}

/// Returns the CPU time of this process and of its exited child processes, such as `kvorum import`.
pub fn own_cpu_time() -> Result<Duration> {
    read_times("self", UTIME..CUTIME + 2)
}

/// Returns the CPU time of a process and of its children, including those that have exited.
pub fn cpu_time_with_children(pid: u32) -> Result<Duration> {
    let mut total = read_times(&pid.to_string(), UTIME..CUTIME + 2)?;
    for entry in fs::read_dir("/proc")? {
        let Ok(other) = entry?.file_name().to_string_lossy().parse::<u32>() else {
            continue;
        };
        // A process can exit at any moment. Its parent then counts its time.
        if read_status(other, "PPid:").is_ok_and(|parent| parent == u64::from(pid)) {
            total += cpu_time(other).unwrap_or_default();
        }
    }
    Ok(total)
}

fn read_times(pid: &str, fields: Range<usize>) -> Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))
        .map_err(|error| format!("process {pid} has exited: {error}"))?;
    // The second field is the name in parentheses, which may contain spaces.
    let after_name = stat.rsplit_once(')').ok_or("/proc/PID/stat has no name")?.1;
    if after_name.starts_with(" Z") {
        return Err(format!("process {pid} has exited").into());
    }
    let times: Vec<&str> = after_name
        .split_whitespace()
        .skip(fields.start)
        .take(fields.len())
        .collect();
    let ticks = times
        .iter()
        .map(|ticks| ticks.parse::<u64>())
        .sum::<Result<u64, _>>()?;
    Ok(Duration::from_secs_f64(
        ticks as f64 / rustix::param::clock_ticks_per_second() as f64,
    ))
}

/// Returns a number from /proc/PID/status. Amounts of memory are in KiB.
pub fn read_status(pid: u32, name: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let line = line.ok_or_else(|| format!("/proc/{pid}/status has no line {name}"))?;
    Ok(line.trim().trim_end_matches("kB").trim().parse()?)
}
