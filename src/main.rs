//! The `kvorum` command, which is implemented in the crate `kvorum-cli`.

/// Unlike glibc's allocator, it also returns freed pages that lie between used ones. So a node's resident memory falls
/// again after a burst of requests.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// A build without Git's directory can name its commit in `KVORUM_COMMIT`.
const COMMIT: &str = match option_env!("KVORUM_COMMIT") {
    Some(commit) => commit,
    None => git_version::git_version!(
        args = ["--always", "--abbrev=8", "--exclude=*", "--dirty=-modified"],
        fallback = "unknown"
    ),
};

fn main() -> std::process::ExitCode {
    kvorum_cli::main(kvorum_cli::BuildInfo {
        commit: COMMIT,
        has_jemalloc: cfg!(feature = "jemalloc"),
    })
}
