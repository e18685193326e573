//! Tests a data directory that an earlier build of kvorum has written.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kvorum::Embedded;

/// Returns the contents of all files below `root`, by their relative paths.
fn read_files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut files, mut pending) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(relative) = pending.pop() {
        let path = root.join(&relative);
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("readable");
            pending.extend(entries.map(|entry| relative.join(entry.expect("readable").file_name())));
        } else {
            files.insert(relative, fs::read(path).expect("readable"));
        }
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_in_an_earlier_format_is_rejected_and_not_changed() {
    let (files, dir) = (read_files(Path::new("tests/cluster/data/format_6")), tempfile::tempdir());
    let dir = dir.expect("a directory");
    for (relative, contents) in &files {
        let path = dir.path().join(relative);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, contents).expect("written");
    }
    let Err(error) = Embedded::open(dir.path()).await else { panic!("the store was opened") };
    assert!(error.message.contains("data format 6") && error.message.contains("create a backup"), "{error}");
    let after = read_files(dir.path());
    for (relative, contents) in &files {
        assert!(after.get(relative) == Some(contents), "{} was changed", relative.display());
    }
}
