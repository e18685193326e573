//! Checks that every Rust file opens with `//!` and is not too long.

use crate::paths::is_test;
use crate::{Source, assert_none, rust_sources};

/// The maximum number of lines of a file before its tests. Files that are only for tests may be longer.
const MAX_LINES: usize = 600;

/// Finds modules that are compiled only for tests and have their own files. Returns the paths of these files
/// without the extension.
pub(crate) fn test_modules(sources: &[Source]) -> Vec<String> {
    let mut found = Vec::new();
    // Parsing is slow, and most files declare no module with its own file.
    let declares_module = |line: &str| line.contains("mod ") && line.contains(';');
    for source in sources.iter().filter(|source| source.text.lines().any(declares_module)) {
        let file = syn::parse_file(&source.text)
            .unwrap_or_else(|error| panic!("{} can't be parsed: {error}", source.path));
        let stem = source.path.trim_end_matches(".rs");
        let directory =
            ["/mod", "/lib", "/main"].iter().find_map(|name| stem.strip_suffix(name)).unwrap_or(stem);
        for item in file.items {
            if let syn::Item::Mod(item) = item
                && item.content.is_none()
                && is_test(&item.attrs)
            {
                found.push(format!("{directory}/{}", item.ident));
            }
        }
    }
    found
}

/// Returns whether a file belongs to one of the test modules or to an integration test.
pub(crate) fn is_for_tests(path: &str, test_modules: &[String]) -> bool {
    let is_inside = |module: &String| {
        path.strip_prefix(module.as_str()).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'))
    };
    path.starts_with("tests/")
        || path.contains("/tests/")
        || path.ends_with("_tests.rs")
        || test_modules.iter().any(is_inside)
}

/// Counts the lines of a formatted file, except for its top-level items with `#[cfg(test)]`.
pub(crate) fn code_lines(text: &str) -> usize {
    let (mut lines, mut count) = (text.lines(), 0);
    while let Some(line) = lines.next() {
        if line == "#[cfg(test)]" {
            lines.find(|line| !line.starts_with(' ') && line.ends_with([';', '}']));
        } else {
            count += 1;
        }
    }
    count
}

fn violations(source: &Source, is_for_tests: bool) -> Vec<String> {
    let mut found = Vec::new();
    if !source.text.starts_with("//!") {
        found.push(format!("{} does not open with //! and a description", source.path));
    }
    let lines = code_lines(&source.text);
    if lines > MAX_LINES && !is_for_tests {
        found.push(format!("{} has {lines} lines before its tests; the limit is {MAX_LINES}", source.path));
    }
    found
}

#[test]
fn files_open_with_a_description_and_are_short() {
    let sources = rust_sources();
    let tests = test_modules(&sources);
    let check = |source: &Source| violations(source, is_for_tests(&source.path, &tests));
    assert_none(&sources.iter().flat_map(check).collect::<Vec<_>>());
}

#[test]
fn files_without_a_description_and_long_files_are_found() {
    let source = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
    let check = |text: &str, is_for_tests| violations(&source("x.rs", text), is_for_tests).join("\n");
    let body = "// line\n".repeat(MAX_LINES);
    assert!(check("use a;", true).contains("does not open"));
    assert!(check(&format!("//! x\n{body}"), false).contains("601 lines"));
    assert_eq!(check(&format!("//! x\n#[cfg(test)]\n{body}"), false), "");
    assert_eq!(check(&format!("//! x\n{body}"), true), "");

    let tests = test_modules(&[source("src/a/src/b/mod.rs", "#[cfg(test)]\nmod fake;\nmod real;")]);
    for (path, expected) in [
        ("fake.rs", true),
        ("fake/part.rs", true),
        ("fakes.rs", false),
        ("real.rs", false),
        ("tests/x.rs", true),
    ] {
        assert_eq!(is_for_tests(&format!("src/a/src/b/{path}"), &tests), expected, "{path}");
    }
}
