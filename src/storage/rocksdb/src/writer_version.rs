//! Refuses a database that a newer major version of RocksDB has written.
//!
//! An old table format doesn't make such a downgrade safe. RocksDB 7.8 can report an intact database of 11.8 as corrupt,
//! or return an overwritten value. RocksDB records its version in a new `OPTIONS` file each time it opens a database.

use std::fs;
use std::path::Path;

use kvorum_types::{Error, Result};

/// The major version of the linked library. A test compares it with the version that the library records.
pub(crate) const LINKED_MAJOR: &str = match option_env!("KVORUM_SYSTEM_ROCKSDB_MAJOR") {
    Some(major) => major,
    None => "11",
};

/// # Errors
///
/// `Invalid` if a newer major version has opened the database in `directory`.
pub(super) fn check(directory: &Path) -> Result<()> {
    let linked: u32 = LINKED_MAJOR
        .parse()
        .expect("the build script passes a number");
    match newest_writer(directory) {
        Some(writer) if writer > linked => Err(Error::invalid(format!(
            "the store in {} was written with RocksDB {writer}, but this program uses RocksDB {linked}, which could \
             misread it. The store was not changed: use a release of kvorum, or a build with RocksDB {writer} or later",
            directory.display()
        ))),
        _ => Ok(()),
    }
}

/// Returns the highest major version in the readable `OPTIONS` files. A database doesn't need these files otherwise, so
/// their loss is not an error.
fn newest_writer(directory: &Path) -> Option<u32> {
    let files = fs::read_dir(directory).ok()?.flatten();
    let options = files.filter(|file| file.file_name().to_string_lossy().starts_with("OPTIONS-"));
    options.filter_map(|file| major_in(&file.path())).max()
}

fn major_in(options_file: &Path) -> Option<u32> {
    let bytes = fs::read(options_file).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let version = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("rocksdb_version="))?;
    version.split('.').next()?.parse().ok()
}
