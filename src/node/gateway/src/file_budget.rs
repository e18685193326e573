//! Divides the process's limit on open files.
//!
//! Connections and the files of the store share this limit. If connections used it up, the node could no longer write.
//! So a part of it is reserved for the store.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::tuning::{MAX_STORE_FILES, TARGET_FILES};

/// The maximum number of connections. The actual limit is lower if the process can open only a few files, or has little
/// memory.
const MAX_CONNECTIONS: usize = 16 * 1024;

/// How the process's limit on open files is divided between the store and connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileBudget {
    /// The maximum number of open files of the store.
    pub store_files: u32,
    /// The maximum number of connections from clients and other nodes.
    pub connections: usize,
}

impl FileBudget {
    /// Raises the process's limit on open files to `TARGET_FILES`, or to the maximum that the system
    /// allows. Then divides this number between the store and connections.
    pub fn raise_limit() -> Self {
        let limit = getrlimit(Resource::Nofile);

        // `None` means unlimited.
        let target = limit.maximum.unwrap_or(u64::MAX).min(TARGET_FILES);
        if limit.current.is_some_and(|files| files < target) {
            let raised = Rlimit {
                current: Some(target),
                maximum: limit.maximum,
            };
            if let Err(error) = setrlimit(Resource::Nofile, raised) {
                tracing::warn!(%error, ?limit, "can't raise the limit of open files");
            }
        }
        Self::current()
    }

    /// Divides the process's current limit on open files between the store and connections. Does not raise
    /// the limit, because the store may be embedded in another program.
    pub fn current() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(TARGET_FILES);
        Self::distribute(usize::try_from(files).unwrap_or(usize::MAX))
    }

    /// Divides `files`: up to one half for the store, up to one eighth for logs, outgoing connections and
    /// HTTP, and the rest for incoming connections.
    fn distribute(files: usize) -> Self {
        let store = MAX_STORE_FILES.min(files / 2);
        let other = 1024.min(files / 8);
        Self {
            store_files: u32::try_from(store).unwrap_or(u32::MAX),
            connections: MAX_CONNECTIONS.min(files.saturating_sub(store + other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_distributed_between_store_and_connections() {
        let distribute = |files| {
            let budget = FileBudget::distribute(files);
            assert!(
                budget.store_files as usize + budget.connections < files,
                "{files}"
            );
            (budget.store_files, budget.connections)
        };
        assert_eq!(distribute(1024), (512, 384));
        assert_eq!(distribute(20_000), (1024, MAX_CONNECTIONS));
        assert_eq!(distribute(1 << 20), (1024, MAX_CONNECTIONS));
    }
}
