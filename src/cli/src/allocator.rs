//! Configures the C library's allocator, which RocksDB uses, so that a node's resident memory follows the memory in use.
//!
//! By default, glibc keeps freed blocks of up to 32 MiB in up to eight arenas for each core, and each arena stays at its
//! own peak. It reads its settings when the process starts, so a node starts its program once more.

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Blocks of at least this size are returned to the operating system when they are freed.
const MMAP_THRESHOLD_BYTES: usize = 512 * 1024;
/// An arena keeps up to this much free memory at its end.
const TRIM_THRESHOLD_BYTES: usize = 4 * 1024 * 1024;

/// Replaces the process with the same command and the allocator's settings. Returns if the environment already has
/// such settings, or if that fails. Must be called before any thread is started or any input is read.
pub fn restart_with_settings() {
    const MARKER: &str = "MALLOC_MMAP_THRESHOLD_";
    if !cfg!(all(target_os = "linux", target_env = "gnu")) || std::env::var_os(MARKER).is_some() {
        return;
    }
    let (Ok(program), mut arguments) = (std::env::current_exe(), std::env::args_os()) else { return };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let error = Command::new(program)
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .env(MARKER, MMAP_THRESHOLD_BYTES.to_string())
        .env("MALLOC_TRIM_THRESHOLD_", TRIM_THRESHOLD_BYTES.to_string())
        .env(
            "MALLOC_ARENA_MAX",
            std::env::var("MALLOC_ARENA_MAX").unwrap_or_else(|_| (cores + 2).to_string()),
        )
        .exec();
    eprintln!(
        "warning: can't configure the allocator ({error}); the node may use more memory than --memory-mib"
    );
}
