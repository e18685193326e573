//! Copies and damages the files of a node.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::tools::{IoContext, Result};

/// A bit in a table file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TableBit {
    pub file: PathBuf,
    /// The number of bits before this one.
    pub position: u64,
}

impl TableBit {
    /// Inverts the bit, and syncs the file.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be read or written.
    pub fn flip(&self) -> Result<()> {
        let flip = || {
            let file = OpenOptions::new().read(true).write(true).open(&self.file)?;
            let mut byte = [0];
            file.read_exact_at(&mut byte, self.position / 8)?;
            file.write_all_at(&[byte[0] ^ (1 << (self.position % 8))], self.position / 8)?;
            file.sync_all()
        };
        flip().context(|| format!("flip a bit in {}", self.file.display()))
    }
}

/// Copies the contents of a directory, and syncs the copy, so that it survives a power cut.
pub fn copy_directory(source: &Path, target: &Path) -> io::Result<()> {
    fs::create_dir_all(target)?;
    for entry in fs::read_dir(source)? {
        let entry = entry?;
        let copy = target.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &copy)?;
        } else if entry.file_name() != "reserve" {
            // The reserve is large and has no contents. The node creates it again.
            let mut file = File::create(copy)?;
            io::copy(&mut File::open(entry.path())?, &mut file)?;
            file.sync_all()?;
        }
    }
    File::open(target)?.sync_all()
}

/// Returns the size and the path of the largest table file.
pub fn largest_table(store: &Path) -> io::Result<Option<(u64, PathBuf)>> {
    let mut largest = None;
    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "sst") {
            largest = largest.max(Some((fs::metadata(&path)?.len(), path)));
        }
    }
    Ok(largest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_bit_of_the_largest_table_is_flipped() {
        let store = tempfile::tempdir().unwrap();
        for (name, size_bytes) in [("1.sst", 3), ("2.sst", 2), ("LOG", 9)] {
            fs::write(store.path().join(name), vec![0; size_bytes]).unwrap();
        }
        let (_, file) = largest_table(store.path()).unwrap().unwrap();
        TableBit { file, position: 10 }.flip().unwrap();
        assert_eq!(fs::read(store.path().join("1.sst")).unwrap(), [0, 4, 0]);
    }
}
