//! Checks RocksDB's *manifest*, its list of table files, before RocksDB may write to the directory.
//!
//! RocksDB deletes each table file that the manifest doesn't list. It also accepts a shortened manifest, and creates an
//! empty one if the file `CURRENT` is missing. So a [`SyncMark`] records the end of the manifest after each flush,
//! unless RocksDB is changing the file at that moment.
//!
//! This *mark* is stored in a file of its own. It contains the number of the manifest, its length, and a checksum of its
//! last bytes. With a mark for 900 bytes of `MANIFEST-000007`, the next start decides as follows:
//!
//! ```text
//! CURRENT names
//! MANIFEST-000007, with 900 bytes or more   intact, if the checksum of the bytes before offset 900 matches
//! MANIFEST-000007, with fewer bytes         damaged: it has lost its end
//! MANIFEST-000009                           intact: RocksDB has replaced the marked manifest
//! MANIFEST-000005                           outdated
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use kvorum_platform::sync_mark::SyncMark;
use kvorum_types::{Error, Result};

const PREFIX: &str = "MANIFEST-";
/// A mark has a checksum of this many bytes at the end of the manifest: two of its blocks. RocksDB itself doesn't notice
/// all damage in the last block, because it takes a wrong length there for an interrupted write.
const CHECKED_BYTES: u64 = 64 * 1024;

fn name(number: u64) -> String {
    format!("{PREFIX}{number:06}")
}

/// Returns the number of the manifest that `CURRENT` names, or `None` if this file is missing or malformed.
fn current(directory: &Path) -> io::Result<Option<u64>> {
    let bytes = match fs::read(directory.join("CURRENT")) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.strip_suffix('\n').and_then(number_of))
}

fn number_of(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns the mark for the first `max_bytes` of an open manifest.
fn measure(file: &File, number: u64, max_bytes: u64) -> io::Result<SyncMark> {
    let length_bytes = file.metadata()?.len().min(max_bytes);
    let mut end = vec![0; length_bytes.min(CHECKED_BYTES) as usize];
    file.read_exact_at(&mut end, length_bytes.saturating_sub(CHECKED_BYTES))?;
    Ok(SyncMark {
        file: number,
        length_bytes,
        checksum: xxhash_rust::xxh3::xxh3_64(&end),
    })
}

/// Opens the current manifest, and returns it with the mark for its whole length. Returns `None` if `CURRENT` names no
/// manifest, or if RocksDB is changing the manifest at this moment.
fn measure_current(directory: &Path) -> io::Result<Option<(File, SyncMark)>> {
    let Some(number) = current(directory)? else {
        return Ok(None);
    };
    let file = match File::open(directory.join(name(number))) {
        Ok(file) => file,
        // RocksDB has just replaced its manifest.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    match measure(&file, number, u64::MAX) {
        Ok(mark) => Ok(Some((file, mark))),
        // Some file systems report the replacement only when the open file is read.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // RocksDB is appending. FUSE can report the new size before the bytes are readable.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(error),
    }
}

/// Updates the mark of an open database. `last` is the mark that this process has written before.
pub(super) fn update_mark(directory: &Path, last: &mut SyncMark) -> io::Result<()> {
    let Some((file, mark)) = measure_current(directory)? else {
        // An old mark is always safe, and the next flush updates it.
        return Ok(());
    };
    if mark == *last {
        return Ok(());
    }

    // The mark must not be on disk before the bytes that it describes. A compaction may have appended to the manifest
    // without having synced it yet, so sync it here. A new manifest also needs its entry in the directory.
    file.sync_data()?;
    if mark.file != last.file {
        File::open(directory)?.sync_all()?;
    }
    mark.write(&SyncMark::open(directory)?)?;
    *last = mark;
    Ok(())
}

fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::unavailable(format!("can't read {}: {error}", path.display()))
}

fn is_table_file(name: &str) -> bool {
    name.ends_with(".sst")
}

/// Returns the names of the table files and manifests in a directory, which may be missing. Fails unless all of them are
/// readable.
fn readable_files(directory: &Path) -> Result<Vec<String>> {
    let is_missing = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(directory) {
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        entries => entries.map_err(unreadable(directory))?,
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(unreadable(directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // Other files are skipped. In particular, closing `LOCK` would release this process's lock on it.
        if is_table_file(&name) || name.starts_with(PREFIX) {
            names.push(name);
        }
    }

    for name in &names {
        let path = directory.join(name);
        if let Err(error) = File::open(&path)
            && !is_missing(&error)
        {
            return Err(unreadable(&path)(error));
        }
    }
    Ok(names)
}

/// Whether the manifest with this `number` has everything that `mark` has recorded.
fn is_intact(directory: &Path, number: u64, mark: Option<SyncMark>) -> io::Result<bool> {
    // Without a mark, there is nothing to check against.
    let Some(mark) = mark else {
        return Ok(true);
    };

    // From time to time, RocksDB replaces its manifest with a new one, which has a higher number and the complete list
    // of files. So a later manifest supersedes the marked one, and an earlier one is outdated.
    if number != mark.file {
        return Ok(number > mark.file);
    }

    // The marked manifest may have grown since, but its marked part must have the same length and checksum.
    let file = File::open(directory.join(name(number)))?;
    Ok(measure(&file, number, mark.length_bytes)? == mark)
}

/// Checks that opening the database in `directory` can't delete needed files. Returns whether the database exists.
///
/// # Errors
///
/// `Corrupt` if `CURRENT` or the manifest is damaged, outdated or missing; `Unavailable` if a file can't be read;
/// `Invalid` if a newer major version of RocksDB has written the database.
pub fn check_manifest(directory: &Path) -> Result<bool> {
    super::writer_version::check(directory)?;
    let mark = SyncMark::read(directory).map_err(unreadable(&SyncMark::path(directory)))?;
    let names = readable_files(directory)?;
    let pointer = directory.join("CURRENT");
    let current = current(directory).map_err(unreadable(&pointer))?;

    // Only a directory without any trace of a database is new.
    let has_tables = names.iter().any(|name| is_table_file(name));
    if current.is_none() && mark.is_none() && !has_tables {
        return Ok(false);
    }

    // `CURRENT` must name a manifest that has everything that the mark has recorded.
    let mut intact = Vec::new();
    for number in names.iter().filter_map(|name| number_of(name)) {
        if is_intact(directory, number, mark).map_err(unreadable(directory))? {
            intact.push(number);
        }
    }
    if current.is_some_and(|current| intact.contains(&current)) {
        return Ok(true);
    }

    // If only one manifest can be the right one, an operator can repair `CURRENT`.
    if let [only] = intact[..]
        && mark.is_none_or(|mark| mark.file == only)
    {
        let pointer = pointer.display();
        return Err(Error::corrupt(format!(
            "{pointer} is missing or damaged: repair it with `echo {} > '{pointer}'`",
            name(only)
        )));
    }
    Err(Error::corrupt(format!(
        "the list of table files (MANIFEST) in {} is missing, damaged, or older than the last flush",
        directory.display()
    )))
}
