//! Chooses the files that a restore needs, and their order: keys, changes, and sagas.
//!
//! The progress record only counts files, so a command that continues a restore must get the same order. The files with
//! keys are interleaved, so that those of a step come from different key ranges:
//!
//! ```text
//! files in key order   0 1 2 | 3 4 5 | 6      three ranges
//! steps                0 3 6 | 1 4 2 | 5
//! ```

use super::plan::RestorePlan;
use kvorum_backup_format::manifest::{DataFile, Manifest, Section};
use kvorum_types::{Error, Result};

/// A data file, and the backup that it belongs to.
#[derive(Clone, Copy)]
pub(super) struct NeededFile<'a> {
    pub backup: &'a Manifest,
    pub file: &'a DataFile,
}

/// Returns the files to restore, in order. The system records are read separately.
pub(super) fn needed_files<'a>(plan: &RestorePlan<'a>) -> Result<Vec<NeededFile<'a>>> {
    let options = &plan.state.options;
    let key_files = files_of(&plan.chain, Section::Keys);
    let mut files = interleave(&key_files, plan.state.ranges);
    files.extend(files_of(&plan.chain, Section::Changes));
    if options.prefix.is_none() && !options.without_sagas {
        check_sagas_are_known(plan)?;
        files.extend(files_of(&[plan.last], Section::Sagas));
    }
    Ok(files)
}

/// Divides files into the steps in which they are written. Files with changes must be written in their order, so each
/// has its own step. The other files of a section have different keys.
pub(super) fn steps<'f, 'a>(
    files: &'f [NeededFile<'a>],
    files_per_step: usize,
) -> Vec<&'f [NeededFile<'a>]> {
    let mut steps = Vec::new();
    for section in files.chunk_by(|a, b| a.file.section == b.file.section) {
        if section[0].file.section == Section::Changes {
            steps.extend(section.chunks(1));
        } else {
            steps.extend(section.chunks(files_per_step));
        }
    }
    steps
}

pub(super) fn files_of<'a>(backups: &[&'a Manifest], section: Section) -> Vec<NeededFile<'a>> {
    let mut files = Vec::new();
    for &backup in backups {
        files.extend(
            backup
                .files_of(section)
                .map(|file| NeededFile { backup, file }),
        );
    }
    files
}

/// Sagas have no changelog, so their state is known only at the timestamps of backups. Between two backups without
/// sagas, there are none to restore.
fn check_sagas_are_known(plan: &RestorePlan<'_>) -> Result<()> {
    let last_two = &plan.chain[plan.chain.len().saturating_sub(2)..];
    let has_sagas = !files_of(last_two, Section::Sagas).is_empty();
    if !has_sagas || plan.at == plan.last.ts {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "sagas and workflows can be restored only to the timestamp of a backup, such as {} or {}. Nothing was written: use one \
         of these timestamps, or add --without-sagas to omit both",
        plan.last.first_ts(),
        plan.last.ts
    )))
}

/// Divides `items` into at most `runs` runs, and returns the first item of each run, then the second one, and so on.
fn interleave<T: Copy>(items: &[T], runs: usize) -> Vec<T> {
    let run_length = items.len().div_ceil(runs.max(1));
    let mut interleaved = Vec::new();
    for offset in 0..run_length {
        interleaved.extend(items[offset..].iter().step_by(run_length));
    }
    interleaved
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaving_keeps_each_file_once() {
        assert_eq!(interleave(&[0, 1, 2, 3, 4, 5, 6], 3), [0, 3, 6, 1, 4, 2, 5]);
        for (count, runs) in itertools::iproduct!(0..20, 0..8) {
            let files = Vec::from_iter(0..count);
            let mut interleaved = interleave(&files, runs);
            interleaved.sort_unstable();
            assert_eq!(interleaved, files);
        }
    }
}
