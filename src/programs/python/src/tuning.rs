//! The tuning constants of this crate.

use std::time::Duration;

/// An interpreter executes Python code on one core at a time, so it needs few threads.
pub(crate) const RUNTIME_THREADS: usize = 2;
pub(crate) const THREAD_STACK_BYTES: usize = 8 << 20;
/// How long a fork waits for each thread of the runtime to pause.
pub(crate) const FORK_PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A full queue drops its oldest warning.
pub(crate) const MAX_WARNINGS: usize = 100;
