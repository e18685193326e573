//! An in-memory volume that loses unsynced data when its power is cut.
//!
//! The volume guarantees only what POSIX guarantees: `fsync` of a file persists its contents, and only
//! `fsync` of a directory persists the names in it.
//!
//! ```text
//! write "abc", fsync, write "abcdef", power cut
//!
//! Afterwards, the file contains one of:
//!   abc       the second write is lost
//!   abcdef    the second write had already reached the disk
//! ```
//!
//! A seed determines whether all unsynced writes are lost, or whether some of their sectors have reached the
//! disk.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::file_contents::{AppendOrder, FileContents};

/// The inode number of a file or directory.
pub type Ino = u64;
pub const ROOT: Ino = 1;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("no such file or directory")]
    NotFound,
    #[error("the name already exists")]
    Exists,
    #[error("the directory is not empty")]
    NotEmpty,
    #[error("not a directory")]
    NotADirectory,
    #[error("a directory")]
    IsADirectory,
    #[error("the volume is full")]
    Full,
    #[error("the power is off")]
    Off,
}

type Result<T> = std::result::Result<T, VolumeError>;
type DirectoryEntries = BTreeMap<OsString, Ino>;

#[derive(Clone, Debug)]
enum Inode {
    File(VolumeFile),
    Directory {
        live: DirectoryEntries,
        durable: DirectoryEntries,
    },
}

#[derive(Clone, Debug)]
struct VolumeFile {
    contents: FileContents,
    /// The number of open handles. A file without a name exists until all its handles are closed.
    opens: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Attributes {
    pub ino: Ino,
    /// The size of a file; 0 for directories.
    pub size_bytes: u64,
    pub is_directory: bool,
    /// The number of names (hard links).
    pub links: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
}

#[derive(Debug)]
pub struct Volume {
    inodes: BTreeMap<Ino, Inode>,
    next: Ino,
    on: bool,
    capacity_bytes: u64,
    used_bytes: u64,
    syncs: u64,
}

impl Volume {
    pub fn new(capacity_bytes: u64) -> Self {
        let root = Inode::Directory {
            live: DirectoryEntries::new(),
            durable: DirectoryEntries::new(),
        };
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            next: ROOT + 1,
            on: true,
            capacity_bytes,
            used_bytes: 0,
            syncs: 0,
        }
    }

    /// Cuts the power. All operations fail from now on, so that no write is acknowledged.
    pub fn power_off(&mut self) {
        self.on = false;
    }

    /// Restores the power. Unsynced data is lost or, depending on the seed, partially kept.
    pub fn power_on(&mut self, seed: u64) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let keeps_some = rng.random_bool(0.5);
        for inode in self.inodes.values_mut() {
            match inode {
                Inode::File(file) => {
                    let loss_ratio = if keeps_some {
                        [0.0, 0.01, 0.1, 0.5][rng.random_range(0..4)]
                    } else {
                        1.0
                    };
                    file.contents
                        .cut_power(loss_ratio, AppendOrder::DataFirst, &mut rng);
                    file.opens = 0;
                }
                Inode::Directory { live, durable } => live.clone_from(durable),
            }
        }
        self.drop_unnamed();
        self.on = true;
    }

    pub fn syncs(&self) -> u64 {
        self.syncs
    }

    /// Changes the capacity. Existing data is kept, even if it exceeds the new capacity.
    pub fn set_capacity(&mut self, capacity_bytes: u64) {
        self.capacity_bytes = capacity_bytes;
    }

    pub fn usage(&self) -> Usage {
        Usage {
            capacity_bytes: self.capacity_bytes,
            used_bytes: self.used_bytes,
        }
    }

    pub fn lookup(&self, parent: Ino, name: &OsStr) -> Result<Attributes> {
        let ino = *self.names(parent)?.get(name).ok_or(VolumeError::NotFound)?;
        self.attributes(ino)
    }

    pub fn attributes(&self, ino: Ino) -> Result<Attributes> {
        self.check_on()?;
        let (size_bytes, is_directory) = match self.inode(ino)? {
            Inode::File(file) => (file.contents.length(), false),
            Inode::Directory { .. } => (0, true),
        };
        let links = if is_directory {
            2
        } else {
            self.count_names(ino)
        };
        Ok(Attributes {
            ino,
            size_bytes,
            is_directory,
            links,
        })
    }

    /// Returns the entries of a directory in the order of their names.
    pub fn list(&self, ino: Ino) -> Result<Vec<(OsString, Attributes)>> {
        let names = self.names(ino)?;
        names
            .iter()
            .map(|(name, ino)| Ok((name.clone(), self.attributes(*ino)?)))
            .collect()
    }

    /// Creates and opens a file.
    pub fn create(&mut self, parent: Ino, name: &OsStr) -> Result<Attributes> {
        let file = VolumeFile {
            contents: FileContents::default(),
            opens: 1,
        };
        let ino = self.add(parent, name, Inode::File(file))?;
        self.attributes(ino)
    }

    pub fn make_directory(&mut self, parent: Ino, name: &OsStr) -> Result<Attributes> {
        let ino = self.add(
            parent,
            name,
            Inode::Directory {
                live: DirectoryEntries::new(),
                durable: DirectoryEntries::new(),
            },
        )?;
        self.attributes(ino)
    }

    /// Adds a name to a file.
    pub fn link(&mut self, ino: Ino, parent: Ino, name: &OsStr) -> Result<Attributes> {
        self.file(ino)?;
        let names = self.names_mut(parent)?;
        if names.contains_key(name) {
            return Err(VolumeError::Exists);
        }
        names.insert(name.to_owned(), ino);
        self.attributes(ino)
    }

    /// Removes a name of a file.
    pub fn unlink(&mut self, parent: Ino, name: &OsStr) -> Result<()> {
        if self.lookup(parent, name)?.is_directory {
            return Err(VolumeError::IsADirectory);
        }
        self.names_mut(parent)?.remove(name);
        self.drop_unnamed();
        Ok(())
    }

    pub fn remove_directory(&mut self, parent: Ino, name: &OsStr) -> Result<()> {
        let found = self.lookup(parent, name)?;
        if !self.names(found.ino)?.is_empty() {
            return Err(VolumeError::NotEmpty);
        }
        self.names_mut(parent)?.remove(name);
        self.drop_unnamed();
        Ok(())
    }

    /// Renames a file or directory. An existing target is replaced.
    pub fn rename(&mut self, from: (Ino, &OsStr), to: (Ino, &OsStr)) -> Result<()> {
        let moved = self.lookup(from.0, from.1)?;
        if let Ok(replaced) = self.lookup(to.0, to.1) {
            match (moved.is_directory, replaced.is_directory) {
                (false, true) => return Err(VolumeError::IsADirectory),
                (true, false) => return Err(VolumeError::NotADirectory),
                (true, true) if !self.names(replaced.ino)?.is_empty() => {
                    return Err(VolumeError::NotEmpty);
                }
                _ => {}
            }
        }
        // Check that both directories exist before changing one of them.
        self.names(to.0)?;
        self.names_mut(from.0)?.remove(from.1);
        self.names_mut(to.0)?.insert(to.1.to_owned(), moved.ino);
        self.drop_unnamed();
        Ok(())
    }

    pub fn open(&mut self, ino: Ino) -> Result<()> {
        self.file_mut(ino)?.opens += 1;
        Ok(())
    }

    /// Closes a file. This also works while the power is off, because the kernel closes the files of killed
    /// processes.
    pub fn close(&mut self, ino: Ino) {
        if let Some(Inode::File(file)) = self.inodes.get_mut(&ino) {
            file.opens = file.opens.saturating_sub(1);
        }
        self.drop_unnamed();
    }

    /// Reads up to `size` bytes from `offset`.
    pub fn read(&self, ino: Ino, offset: u64, size: usize) -> Result<Vec<u8>> {
        let contents = &self.file(ino)?.contents;
        let from = offset.min(contents.length());
        let mut bytes = vec![0; size.min((contents.length() - from) as usize)];
        contents
            .read(&mut bytes, from as usize)
            .expect("the range is within the file");
        Ok(bytes)
    }

    /// Writes bytes at `offset`. A gap after the current end is filled with zeros.
    pub fn write(&mut self, ino: Ino, offset: u64, bytes: &[u8]) -> Result<()> {
        let from = usize::try_from(offset).map_err(|_| VolumeError::Full)?;
        let until = from.checked_add(bytes.len()).ok_or(VolumeError::Full)?;
        self.reserve(ino, until)?;
        self.file_mut(ino)?.contents.write(bytes, from);
        Ok(())
    }

    pub fn truncate(&mut self, ino: Ino, size_bytes: u64) -> Result<()> {
        let size = usize::try_from(size_bytes).map_err(|_| VolumeError::Full)?;
        self.reserve(ino, size)?;
        let contents = &mut self.file_mut(ino)?.contents;
        let freed_bytes = contents.length().saturating_sub(size_bytes);
        contents.set_length(size);
        self.used_bytes -= freed_bytes;
        Ok(())
    }

    /// Persists the contents of a file.
    pub fn sync_file(&mut self, ino: Ino) -> Result<()> {
        self.file_mut(ino)?.contents.sync();
        self.syncs += 1;
        Ok(())
    }

    /// Persists the names in a directory.
    pub fn sync_directory(&mut self, ino: Ino) -> Result<()> {
        self.check_on()?;
        match self.inode_mut(ino)? {
            Inode::Directory { live, durable } => durable.clone_from(live),
            Inode::File(_) => return Err(VolumeError::NotADirectory),
        }
        self.syncs += 1;
        self.drop_unnamed();
        Ok(())
    }

    fn check_on(&self) -> Result<()> {
        if self.on {
            Ok(())
        } else {
            Err(VolumeError::Off)
        }
    }

    fn inode(&self, ino: Ino) -> Result<&Inode> {
        self.inodes.get(&ino).ok_or(VolumeError::NotFound)
    }

    fn inode_mut(&mut self, ino: Ino) -> Result<&mut Inode> {
        self.inodes.get_mut(&ino).ok_or(VolumeError::NotFound)
    }

    fn names(&self, ino: Ino) -> Result<&DirectoryEntries> {
        self.check_on()?;
        match self.inode(ino)? {
            Inode::Directory { live, .. } => Ok(live),
            Inode::File(_) => Err(VolumeError::NotADirectory),
        }
    }

    fn names_mut(&mut self, ino: Ino) -> Result<&mut DirectoryEntries> {
        self.check_on()?;
        match self.inode_mut(ino)? {
            Inode::Directory { live, .. } => Ok(live),
            Inode::File(_) => Err(VolumeError::NotADirectory),
        }
    }

    fn file(&self, ino: Ino) -> Result<&VolumeFile> {
        self.check_on()?;
        match self.inode(ino)? {
            Inode::File(file) => Ok(file),
            Inode::Directory { .. } => Err(VolumeError::IsADirectory),
        }
    }

    fn file_mut(&mut self, ino: Ino) -> Result<&mut VolumeFile> {
        self.check_on()?;
        match self.inode_mut(ino)? {
            Inode::File(file) => Ok(file),
            Inode::Directory { .. } => Err(VolumeError::IsADirectory),
        }
    }

    fn add(&mut self, parent: Ino, name: &OsStr, inode: Inode) -> Result<Ino> {
        let ino = self.next;
        let names = self.names_mut(parent)?;
        if names.contains_key(name) {
            return Err(VolumeError::Exists);
        }
        names.insert(name.to_owned(), ino);
        self.inodes.insert(ino, inode);
        self.next += 1;
        Ok(ino)
    }

    /// Takes the space that a file needs to grow to `size` bytes.
    fn reserve(&mut self, ino: Ino, size: usize) -> Result<()> {
        let free = self.capacity_bytes.saturating_sub(self.used_bytes);
        let more = (size as u64).saturating_sub(self.file(ino)?.contents.length());
        if more > free {
            return Err(VolumeError::Full);
        }
        self.used_bytes += more;
        Ok(())
    }

    fn count_names(&self, ino: Ino) -> u32 {
        let in_directory = |inode: &Inode| match inode {
            Inode::Directory { live, .. } => live.values().filter(|named| **named == ino).count(),
            Inode::File(_) => 0,
        };
        self.inodes.values().map(in_directory).sum::<usize>() as u32
    }

    /// Removes files and directories that have neither a current nor a synced name. Open files are kept.
    fn drop_unnamed(&mut self) {
        let mut kept = BTreeSet::from([ROOT]);
        for inode in self.inodes.values() {
            if let Inode::Directory { live, durable } = inode {
                kept.extend(live.values().chain(durable.values()));
            }
        }
        self.inodes.retain(|ino, inode| {
            kept.contains(ino) || matches!(inode, Inode::File(file) if file.opens > 0)
        });
        let size = |inode: &Inode| match inode {
            Inode::File(file) => file.contents.length(),
            Inode::Directory { .. } => 0,
        };
        self.used_bytes = self.inodes.values().map(size).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::power::file_contents::SECTOR_BYTES;

    fn name(name: &str) -> &OsStr {
        OsStr::new(name)
    }

    fn create(volume: &mut Volume, file: &str) -> Ino {
        volume.create(ROOT, name(file)).expect("a new file").ino
    }

    /// Cuts and restores the power with a seed for which all unsynced data is lost.
    fn lose_unsynced(volume: &mut Volume) {
        let seed = (0..)
            .find(|seed| !SmallRng::seed_from_u64(*seed).random_bool(0.5))
            .expect("half of all seeds qualify");
        volume.power_off();
        volume.power_on(seed);
    }

    fn content(volume: &Volume, file: &str) -> Option<Vec<u8>> {
        let found = volume.lookup(ROOT, name(file)).ok()?;
        Some(volume.read(found.ino, 0, usize::MAX).expect("a file"))
    }

    #[test]
    fn unsynced_writes_are_lost() {
        let mut volume = Volume::new(1 << 20);
        let ino = create(&mut volume, "a");
        volume.write(ino, 0, b"kept").expect("the write succeeds");
        volume.sync_file(ino).expect("the sync succeeds");
        volume.sync_directory(ROOT).expect("the sync succeeds");
        volume.write(ino, 2, b"lost").expect("the write succeeds");
        assert_eq!(content(&volume, "a").as_deref(), Some(&b"kelost"[..]));
        lose_unsynced(&mut volume);
        assert_eq!(content(&volume, "a").as_deref(), Some(&b"kept"[..]));
    }

    #[test]
    fn names_survive_only_if_their_directory_was_synced() {
        let mut volume = Volume::new(1 << 20);
        let ino = create(&mut volume, "a");
        volume.write(ino, 0, b"bytes").expect("the write succeeds");
        volume.sync_file(ino).expect("the sync succeeds");
        lose_unsynced(&mut volume);
        assert_eq!(content(&volume, "a"), None);
        let ino = create(&mut volume, "b");
        volume.sync_directory(ROOT).expect("the sync succeeds");
        volume.write(ino, 0, b"bytes").expect("the write succeeds");
        lose_unsynced(&mut volume);
        assert_eq!(content(&volume, "b").as_deref(), Some(&b""[..]));
        // Unsynced renames and deletions are undone.
        volume
            .rename((ROOT, name("b")), (ROOT, name("c")))
            .expect("the rename succeeds");
        assert_eq!(content(&volume, "b"), None);
        lose_unsynced(&mut volume);
        assert_eq!(
            (content(&volume, "b"), content(&volume, "c")),
            (Some(Vec::new()), None)
        );
        volume.unlink(ROOT, name("b")).expect("the file is deleted");
        lose_unsynced(&mut volume);
        assert!(content(&volume, "b").is_some());
    }

    #[test]
    fn a_truncated_file_is_extended_with_zeros() {
        let mut volume = Volume::new(1 << 20);
        let ino = create(&mut volume, "a");
        volume.write(ino, 0, b"abcdef").expect("the write succeeds");
        volume.sync_file(ino).expect("the sync succeeds");
        volume.truncate(ino, 2).expect("the file can be truncated");
        volume.truncate(ino, 4).expect("the file can be extended");
        volume.write(ino, 5, b"x").expect("the write succeeds");
        volume.sync_file(ino).expect("the sync succeeds");
        volume.sync_directory(ROOT).expect("the sync succeeds");
        lose_unsynced(&mut volume);
        assert_eq!(content(&volume, "a").as_deref(), Some(&b"ab\0\0\0x"[..]));
    }

    #[test]
    fn some_power_cuts_keep_a_part_of_unsynced_writes() {
        let whole = vec![7_u8; 64 * SECTOR_BYTES];
        let mut lengths = BTreeSet::new();
        for seed in 0..256 {
            let mut volume = Volume::new(1 << 20);
            let ino = create(&mut volume, "a");
            volume.sync_directory(ROOT).expect("the sync succeeds");
            volume.write(ino, 0, &whole).expect("the write succeeds");
            volume.power_off();
            volume.power_on(seed);
            let left = content(&volume, "a").expect("the file exists");
            assert!(whole.starts_with(&left));
            lengths.insert(left.len());
        }
        assert!(
            lengths.contains(&0) && lengths.contains(&whole.len()) && lengths.len() > 4,
            "{lengths:?}"
        );
    }

    #[test]
    fn operations_fail_without_power() {
        let mut volume = Volume::new(1 << 20);
        let ino = create(&mut volume, "a");
        volume.power_off();
        assert_eq!(volume.write(ino, 0, b"x"), Err(VolumeError::Off));
        assert_eq!(volume.sync_file(ino), Err(VolumeError::Off));
        assert_eq!(volume.sync_directory(ROOT), Err(VolumeError::Off));
        assert_eq!(volume.lookup(ROOT, name("a")), Err(VolumeError::Off));
    }

    #[test]
    fn a_full_volume_rejects_writes_until_space_is_freed() {
        let mut volume = Volume::new(10);
        let ino = create(&mut volume, "a");
        volume.write(ino, 0, b"0123456789").expect("the data fits");
        assert_eq!(volume.write(ino, 10, b"x"), Err(VolumeError::Full));
        volume
            .write(ino, 0, b"9")
            .expect("overwriting needs no space");
        volume.unlink(ROOT, name("a")).expect("the file is deleted");
        assert_eq!(volume.usage().used_bytes, 10, "the file is still open");
        volume.close(ino);
        assert_eq!(volume.usage().used_bytes, 0);
    }

    #[test]
    fn directory_operations_follow_posix() {
        let mut volume = Volume::new(1 << 20);
        let directory = volume
            .make_directory(ROOT, name("d"))
            .expect("a new directory")
            .ino;
        let file = volume.create(directory, name("f")).expect("a new file").ino;
        assert_eq!(
            volume.remove_directory(ROOT, name("d")),
            Err(VolumeError::NotEmpty)
        );
        assert_eq!(
            volume.unlink(ROOT, name("d")),
            Err(VolumeError::IsADirectory)
        );
        assert_eq!(
            volume.create(directory, name("f")),
            Err(VolumeError::Exists)
        );
        assert_eq!(
            volume.rename((directory, name("f")), (ROOT, name("d"))),
            Err(VolumeError::IsADirectory)
        );
        assert_eq!(volume.list(file), Err(VolumeError::NotADirectory));
        volume
            .link(file, ROOT, name("g"))
            .expect("the link is created");
        assert_eq!(volume.attributes(file).expect("the file exists").links, 2);
        volume
            .unlink(directory, name("f"))
            .expect("the file is deleted");
        volume
            .remove_directory(ROOT, name("d"))
            .expect("the directory is empty");
        assert_eq!(
            volume.lookup(ROOT, name("g")).expect("the file exists").ino,
            file
        );
    }
}
