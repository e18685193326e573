//! Checks the table "Where to change what" in `docs/architecture/recipes.md`, which leads newcomers to the right
//! files.

use std::collections::BTreeSet;

use crate::links::relative_links;
use crate::{read, root};

/// The minimum number of rows in the table. Each row describes one kind of change.
const MIN_CHANGES: usize = 10;
/// The maximum number of different files in the whole table. With more files, the table would not help
/// newcomers.
const MAX_FILES: usize = 15;

#[test]
fn the_guide_to_changes_names_few_existing_files() {
    let text = read("docs/architecture/recipes.md");
    let rows = text.lines().skip_while(|line| !line.starts_with("| Change | Files |")).skip(2);
    let rows: Vec<&str> = rows.take_while(|line| line.starts_with('|')).collect();
    assert!(rows.len() >= MIN_CHANGES, "expected at least {MIN_CHANGES} changes, but found {}", rows.len());
    let mut all = BTreeSet::new();
    for row in rows {
        let files = relative_links(row.split('|').nth(2).unwrap_or_default());
        assert!(!files.is_empty(), "no file is linked in the second column of: {row}");
        for file in &files {
            assert!(
                root().join("docs/architecture").join(file).is_file(),
                "{file} does not exist; it is linked in: {row}"
            );
        }
        all.extend(files);
    }
    assert!(all.len() <= MAX_FILES, "{} files are too many, the limit is {MAX_FILES}: {all:?}", all.len());
}
