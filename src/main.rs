//! The `kvorum` command, which is implemented in the crate `kvorum-cli`.

/// Unlike glibc's allocator, it also returns freed pages that lie between used ones. So a node's resident memory falls
/// again after a burst of requests.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    kvorum_cli::main()
}
