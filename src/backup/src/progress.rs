//! Reports the progress of long operations.

/// Receives the name of the current phase, the number of bytes processed in it, and their total if it is known.
pub type ReportProgress<'a> = &'a (dyn Fn(&'static str, u64, Option<u64>) + Sync);
