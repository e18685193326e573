//! The file system, as the current process sees it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{DISK_BYTES, DiskInode, MachineDisk};
use crate::world;
use kvorum_jepsen_hosts::power::FileContents;
use kvorum_platform::fs::{FileHandle, FileOperations, FileSystem, FileSystemSpace, OpenMode};

pub struct SimulatedFileSystem;

fn find(path: &Path) -> io::Result<DiskInode> {
    world::with(|world| world.current().disk.get(path))
}

fn change<T>(
    event: &str,
    path: &Path,
    act: impl FnOnce(&mut MachineDisk) -> io::Result<T>,
) -> io::Result<T> {
    world::with(|world| act(world.disk_effect(event, path.as_os_str().as_encoded_bytes(), 0)?))
}

impl FileSystem for SimulatedFileSystem {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<FileHandle> {
        let inode = match mode {
            OpenMode::Read | OpenMode::Write => find(path)?,
            OpenMode::Create | OpenMode::Truncate => change("create", path, |disk| {
                disk.get_or_create(path, DiskInode::File(Arc::default()))
            })?,
        };
        let DiskInode::File(contents) = inode else {
            return Err(io::ErrorKind::IsADirectory.into());
        };
        if mode == OpenMode::Truncate {
            contents.lock().set_length(0);
        }
        Ok(Box::new(SimulatedFile(contents)))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.length(path)? as usize];
        self.open(path, OpenMode::Read)?
            .read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn length(&self, path: &Path) -> io::Result<u64> {
        Ok(find(path)?.length())
    }

    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        find(directory)?;
        world::with(|world| {
            let paths = world.current().disk.inodes.keys();
            Ok(paths
                .filter(|path| path.parent() == Some(directory))
                .cloned()
                .collect())
        })
    }

    fn canonicalize(&self, path: &Path) -> io::Result<PathBuf> {
        find(path).map(|_| path.to_owned())
    }

    fn create_dir_all(&self, directory: &Path) -> io::Result<()> {
        let Some(parent) = directory.parent() else {
            return Ok(());
        };
        if self.contains(directory) {
            return Ok(());
        }

        self.create_dir_all(parent)?;
        change("create", directory, |disk| {
            disk.get_or_create(directory, DiskInode::Directory)
                .map(drop)
        })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        find(from)?;
        change("rename", from, |disk| {
            let inodes = disk.change(to);
            for (path, inode) in inodes.clone() {
                if let Ok(rest) = path.strip_prefix(from) {
                    inodes.remove(&path);
                    inodes.insert(to.iter().chain(rest).collect(), inode);
                }
            }
            Ok(())
        })
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        find(path)?;
        change("remove", path, |disk| {
            disk.change(path).remove(path);
            Ok(())
        })
    }

    fn remove_dir_all(&self, directory: &Path) -> io::Result<()> {
        self.list(directory)?
            .iter()
            .try_for_each(|path| self.remove_dir_all(path))?;
        self.remove_file(directory)
    }

    fn sync_dir(&self, directory: &Path) -> io::Result<()> {
        change("sync", directory, |disk| {
            disk.get(directory).map(|_| disk.sync_dir(directory))
        })
    }

    fn space(&self, path: &Path) -> io::Result<FileSystemSpace> {
        find(path)?;
        let free_bytes = world::with(|world| world.current().disk.free_bytes());
        Ok(FileSystemSpace {
            total_bytes: DISK_BYTES,
            free_bytes,
        })
    }
}

struct SimulatedFile(Arc<Mutex<FileContents>>);

impl SimulatedFile {
    /// Checks a change after which the file has at least `length` bytes.
    fn begin(&self, event: &str, bytes: &[u8], length: u64) -> io::Result<()> {
        let added_bytes = length.saturating_sub(self.length()?);
        world::with(|world| world.disk_effect(event, bytes, added_bytes).map(drop))
    }
}

impl FileOperations for SimulatedFile {
    fn length(&self) -> io::Result<u64> {
        Ok(self.0.lock().length())
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.lock().read(bytes, offset as usize)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.begin("write", bytes, offset + bytes.len() as u64)
            .map(|()| self.0.lock().write(bytes, offset as usize))
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.begin("resize", &length.to_le_bytes(), length)
            .map(|()| self.0.lock().set_length(length as usize))
    }

    fn allocate(&self, length: u64) -> io::Result<bool> {
        self.set_len(length).map(|()| true)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.begin("sync", &[], 0).map(|()| self.0.lock().sync())
    }
}
