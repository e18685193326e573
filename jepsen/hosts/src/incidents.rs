//! Operations that replace or damage the data of nodes, give them new addresses, and restore a backup.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};

use super::TestCluster;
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
            let (file, mut byte) = (OpenOptions::new().read(true).write(true).open(&self.file)?, [0]);
            file.read_exact_at(&mut byte, self.position / 8)?;
            file.write_all_at(&[byte[0] ^ (1 << (self.position % 8))], self.position / 8)?;
            file.sync_all()
        };
        flip().context(|| format!("flip a bit in {}", self.file.display()))
    }
}

impl TestCluster {
    /// Copies the data directory of a node while its process is suspended, like a snapshot of its volume.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down, or if the data cannot be copied.
    pub fn copy_data(&self, node: usize, target: &Path) -> Result<()> {
        let data = self.nodes[node].disk.data();
        self.pause(node)?;
        let copy = |()| copy_directory(data, target).context(|| format!("copy {}", data.display()));
        self.nodes[node].wait_suspended().and_then(copy).and(self.resume(node))
    }

    /// Kills a node, replaces its data directory with a [copy](Self::copy_data), and starts it again.
    ///
    /// # Errors
    ///
    /// Returns an error if the data cannot be replaced, or if the node cannot be started.
    pub fn roll_back(&self, node: usize, copy: &Path) -> Result<()> {
        let disk = &self.nodes[node].disk;
        self.kill(node)?;
        self.nodes[node].note("the harness is replacing the node's data with an older copy");
        let replace = |()| copy_directory(copy, disk.data()).context(|| format!("copy {}", copy.display()));
        disk.wipe().and_then(replace).and(self.restart(node))
    }

    /// Flips a bit in the largest table file of a stopped node. `choice` determines the bit. Returns `None` if the node
    /// has no table file.
    ///
    /// # Errors
    ///
    /// Returns an error if the files cannot be read or written.
    pub fn flip_bit(&self, node: usize, choice: u64) -> Result<Option<TableBit>> {
        let store = self.nodes[node].disk.data().join("store");
        let largest = largest_table(&store).context(|| format!("list {}", store.display()))?;
        let Some((size_bytes, file)) = largest else { return Ok(None) };
        // The rows are at the beginning of the file. The index and the metadata follow them.
        let bit = TableBit { file, position: choice % (8 * size_bytes / 4).max(1) };
        self.nodes[node].note(&format!(
            "the harness is flipping bit {} of {}",
            bit.position,
            bit.file.display()
        ));
        bit.flip().map(|()| Some(bit))
    }

    /// Kills all nodes, and starts them on new gRPC ports, with the new addresses in `--join`.
    ///
    /// # Errors
    ///
    /// Returns an error if there are not enough free ports, or if a node cannot be started.
    pub fn restart_at_new_addresses(&self) -> Result<()> {
        self.while_all_are_down(|| {
            let addresses = self.network.lock().change_ports()?;
            for (node, address) in self.nodes.iter().zip(&addresses) {
                node.set_option("--listen", address);
                node.set_option("--advertise", address);
                node.set_option("--join", &addresses.join(","));
            }
            Ok(())
        })
    }

    /// Kills all nodes, deletes their data, and starts them again. They then wait to be bootstrapped.
    ///
    /// # Errors
    ///
    /// Returns an error if the data cannot be deleted, or if a node cannot be started.
    pub fn wipe_all(&self) -> Result<()> {
        self.while_all_are_down(|| {
            self.leaving.lock().clear();
            self.nodes.iter().try_for_each(|node| {
                node.note("the harness is deleting the data of all nodes");
                node.disk.wipe()
            })
        })
    }

    fn while_all_are_down(&self, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let done = (0..self.len()).try_for_each(|node| self.kill(node)).and_then(|()| act());
        done.and((0..self.len()).try_for_each(|node| self.restart(node)))
    }

    /// Waits until clients may send requests. A client keeps the guard until its request has ended.
    pub async fn admit_request(&self) -> RwLockReadGuard<'_, ()> {
        self.requests.read().await
    }

    /// Waits until all requests have ended, and admits no others until the guard is dropped.
    pub async fn hold_requests(&self) -> RwLockWriteGuard<'_, ()> {
        self.requests.write().await
    }
}

/// Copies the contents of a directory, and syncs the copy, so that it survives a power cut.
fn copy_directory(source: &Path, target: &Path) -> io::Result<()> {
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
fn largest_table(store: &Path) -> io::Result<Option<(u64, PathBuf)>> {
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
