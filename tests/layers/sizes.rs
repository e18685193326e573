//! Checks the number of lines of each crate, and the number of Rust files in each folder.

use std::collections::BTreeMap;

use crate::{Source, assert_none, files, rust_sources};

/// Without tests and generated code, but with comments and empty lines.
const MAX_CRATE_LINES: usize = 12_000;
/// Without the files in subfolders.
const MAX_FOLDER_FILES: usize = 20;

/// Adds up the amounts of each name, and describes the sums that exceed `limit`.
fn excesses<'a>(amounts: impl Iterator<Item = (&'a str, usize)>, limit: usize, unit: &str) -> Vec<String> {
    let mut sums: BTreeMap<&str, usize> = BTreeMap::new();
    for (name, amount) in amounts {
        *sums.entry(name).or_default() += amount;
    }
    sums.retain(|_, sum| *sum > limit);
    sums.iter().map(|(name, sum)| format!("{name} has {sum} {unit}; the limit is {limit}")).collect()
}

fn large_crates(sources: &[Source]) -> Vec<String> {
    let tests = files::test_modules(sources);
    let code = sources.iter().filter(|source| !files::is_for_tests(&source.path, &tests));
    let lines =
        code.filter_map(|source| Some((source.path.split_once("/src/")?.0, files::code_lines(&source.text))));
    excesses(lines, MAX_CRATE_LINES, "lines without tests")
}

fn large_folders(sources: &[Source]) -> Vec<String> {
    let folders = sources.iter().filter_map(|source| Some((source.path.rsplit_once('/')?.0, 1)));
    excesses(folders, MAX_FOLDER_FILES, "Rust files")
}

#[test]
fn crates_are_small() {
    assert_none(&large_crates(&rust_sources()));
}

#[test]
fn folders_have_few_files() {
    assert_none(&large_folders(&rust_sources()));
}

#[test]
fn large_crates_and_folders_are_found() {
    let text =
        format!("#[cfg(test)]\nmod fake;\n{}#[cfg(test)]\nmod tests {{\n}}\n", "// line\n".repeat(600));
    let files = |folder: &str, count| -> Vec<Source> {
        (0..count)
            .map(|number| Source { path: format!("{folder}/f{number}.rs"), text: text.clone() })
            .collect()
    };
    assert_eq!(large_crates(&files("a/src", 21)), ["a has 12600 lines without tests; the limit is 12000"]);
    assert_eq!(large_folders(&files("a/src", 21)), ["a/src has 21 Rust files; the limit is 20"]);
    assert_none(&large_crates(&files("a/src", 20)));
    assert_none(&large_folders(&files("a/src", 20)));
    assert_none(&large_crates(&files("a/src/tests", 21)));
}
