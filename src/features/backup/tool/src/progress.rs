//! Reports the progress of long operations.

use kvorum_backup_format::manifest::DataFile;

/// Receives the name of the current phase, the number of bytes processed in it, and their total if it is known.
/// Both include the work before an interruption. The total of a backup is an estimate, and changes.
pub type ReportProgress<'a> = &'a (dyn Fn(&'static str, u64, Option<u64>) + Sync);

/// Returns a function that reports that one more of `files` has been processed. An earlier command has processed the
/// first `files_done`.
pub(crate) fn file_counter<'a>(
    progress: ReportProgress<'a>,
    phase: &'static str,
    files: Vec<&DataFile>,
    files_done: usize,
) -> impl FnMut(&DataFile) + use<'a> {
    let size_of_first = |count| {
        files
            .iter()
            .take(count)
            .fold(0_u64, |sum, file| sum.saturating_add(file.size_bytes))
    };
    let total_bytes = size_of_first(files.len());
    let mut done_bytes = size_of_first(files_done);
    move |file| {
        done_bytes = done_bytes.saturating_add(file.size_bytes);
        progress(phase, done_bytes, Some(total_bytes));
    }
}
