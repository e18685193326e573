//! Configures the allocators, so that a node's resident memory follows the memory that it uses. The Rust code uses
//! jemalloc, and RocksDB uses the C library's allocator.
//!
//! By default, jemalloc keeps freed pages for ten seconds. glibc keeps freed blocks of up to 32 MiB in up to eight arenas
//! for each core. Both read their settings when the process starts, so a node starts its program once more.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::tuning;

/// Replaces the process with the same command and the allocators' settings. A variable that is already set keeps its
/// value. Returns if all of them are set, or if the restart fails. Must be called before any thread is started or any
/// input is read.
pub fn restart_with_settings(memory_mib: Option<u64>) {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let is_ample = memory_mib.is_some_and(|mib| mib >= tuning::AMPLE_MEMORY_MIB);
    let (decay_ms, mmap_threshold_bytes, trim_threshold_bytes) = if is_ample {
        (
            tuning::AMPLE_DECAY_MS,
            tuning::AMPLE_MMAP_THRESHOLD_BYTES,
            tuning::AMPLE_TRIM_THRESHOLD_BYTES / cores,
        )
    } else {
        (
            tuning::DECAY_MS,
            tuning::MMAP_THRESHOLD_BYTES,
            tuning::TRIM_THRESHOLD_BYTES,
        )
    };

    let huge_pages = if is_ample { ",thp:always" } else { "" };
    let mut settings = vec![
        (
            "_RJEM_MALLOC_CONF",
            format!("dirty_decay_ms:{decay_ms},narenas:{cores}{huge_pages}"),
        ),
        ("MALLOC_MMAP_THRESHOLD_", mmap_threshold_bytes.to_string()),
        ("MALLOC_TRIM_THRESHOLD_", trim_threshold_bytes.to_string()),
        ("MALLOC_ARENA_MAX", cores.to_string()),
    ];
    if is_ample {
        settings.push(("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1".to_owned()));
    }

    settings.retain(|(name, _)| std::env::var_os(name).is_none());
    if !cfg!(all(target_os = "linux", target_env = "gnu")) || settings.is_empty() {
        return;
    }
    let error = restart(&settings);
    kvorum_command::output::note(format!(
        "warning: can't configure the allocators ({error}); the node may use more memory than --memory-mib"
    ));
}

/// Replaces the process with the same command and additional variables. Returns only if this fails.
pub fn restart(variables: &[(&str, String)]) -> std::io::Error {
    let mut command = match std::env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return error,
    };
    let mut arguments = std::env::args_os();
    command
        .arg0(arguments.next().unwrap_or_default())
        .args(arguments)
        .envs(variables.iter().cloned())
        .exec()
}
