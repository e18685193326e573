//! Finds out which process has opened a connection.

use std::fs;

/// Returns whether a process has a TCP socket with this local port. A process that has exited has none.
pub fn owns_port(pid: u32, port: u16) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    let Ok(table) = fs::read_to_string(format!("/proc/{pid}/net/tcp")) else {
        return false;
    };
    let files: Vec<_> = descriptors
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect();
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local_addr, _, _, _, _, _, _, _, inode, ..] = fields[..] else {
            return false;
        };
        local_addr.ends_with(&format!(":{port:04X}"))
            && files.contains(&format!("socket:[{inode}]").into())
    })
}
