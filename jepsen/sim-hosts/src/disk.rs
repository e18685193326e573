//! The disk of a machine.
//!
//! Changes of names become durable in order, as in a file system with a journal: syncing a directory also syncs the
//! earlier changes of other directories. Syncing a file syncs neither its name nor any other file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::stored_rows::NumberedRows;
use kvorum_jepsen_hosts::power::{AppendOrder, FileContents};

pub const DISK_BYTES: u64 = 16 << 30;

#[derive(Clone, Copy, Debug)]
pub struct DiskBehavior {
    /// The longest time that a write of the log or other blocking work takes.
    pub max_latency: Duration,
    /// Blocking work doesn't complete, except for writes to the Raft log.
    pub is_store_stalled: bool,
    pub is_log_stalled: bool,
    /// The share of writes and syncs that fail.
    pub error_ratio: f64,
    /// Another program has taken the space that was free.
    pub is_full: bool,
    /// The size of the engine's write buffer.
    pub write_back_bytes: usize,
    /// Multiplies the approximate sizes of key ranges, so that shards with few rows are split.
    pub size_factor: u64,
}

impl Default for DiskBehavior {
    fn default() -> Self {
        Self {
            max_latency: Duration::from_millis(2),
            is_store_stalled: false,
            is_log_stalled: false,
            error_ratio: 0.0,
            is_full: false,
            write_back_bytes: 64 * 1024,
            size_factor: 1,
        }
    }
}

#[derive(Clone)]
pub enum DiskInode {
    Directory,
    File(Arc<Mutex<FileContents>>),
    Store(Arc<Mutex<NumberedRows>>),
}

impl DiskInode {
    pub fn length(&self) -> u64 {
        match self {
            Self::Directory => 0,
            Self::File(file) => file.lock().length(),
            Self::Store(rows) => rows.lock().size_bytes,
        }
    }

    fn synced_copy(&self) -> Self {
        match self {
            Self::Directory => Self::Directory,
            Self::File(file) => {
                let mut copy = file.lock().clone();
                copy.sync();
                Self::File(Arc::new(Mutex::new(copy)))
            }
            Self::Store(rows) => Self::Store(Arc::new(Mutex::new(rows.lock().clone()))),
        }
    }
}

pub type InodesByPath = BTreeMap<PathBuf, DiskInode>;

/// A copy of all files of a disk.
#[derive(Clone, Default)]
pub struct DiskImage(InodesByPath);

fn copy(inodes: &InodesByPath) -> InodesByPath {
    inodes
        .iter()
        .map(|(path, inode)| (path.clone(), inode.synced_copy()))
        .collect()
}

#[derive(Default)]
pub struct MachineDisk {
    pub behavior: DiskBehavior,
    pub inodes: InodesByPath,
    /// For each unsynced change: the changed path, and all names before the change.
    unsynced: Vec<(PathBuf, InodesByPath)>,
    /// The space that another program has taken.
    foreign_bytes: u64,
}

impl MachineDisk {
    pub fn set_behavior(&mut self, behavior: DiskBehavior) {
        if behavior.is_full != self.behavior.is_full {
            self.foreign_bytes = if behavior.is_full {
                self.free_bytes()
            } else {
                0
            };
        }
        self.behavior = behavior;
    }

    pub fn used_bytes(&self) -> u64 {
        self.inodes.values().map(DiskInode::length).sum()
    }

    pub fn free_bytes(&self) -> u64 {
        DISK_BYTES.saturating_sub(self.foreign_bytes + self.used_bytes())
    }

    /// Decides whether a write that needs `added_bytes` of space succeeds.
    pub fn check_write(&self, added_bytes: u64) -> io::Result<()> {
        if self.behavior.is_full && added_bytes > self.free_bytes() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        if self.behavior.error_ratio > 0.0 && rand::random_bool(self.behavior.error_ratio) {
            return Err(rustix::io::Errno::IO.into());
        }
        Ok(())
    }

    pub fn get(&self, path: &Path) -> io::Result<DiskInode> {
        let root = path.parent().is_none().then_some(DiskInode::Directory);
        root.or_else(|| self.inodes.get(path).cloned())
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    pub fn get_or_create(&mut self, path: &Path, new: DiskInode) -> io::Result<DiskInode> {
        if let (Err(_), Some(parent)) = (self.get(path), path.parent()) {
            self.get(parent)?;
            self.change(path).insert(path.to_owned(), new);
        }
        self.get(path)
    }

    /// Returns the names, for a change of `path` that a power cut may undo.
    pub fn change(&mut self, path: &Path) -> &mut InodesByPath {
        self.unsynced.push((path.to_owned(), self.inodes.clone()));
        &mut self.inodes
    }

    pub fn sync_dir(&mut self, directory: &Path) {
        if let Some(last) = self
            .unsynced
            .iter()
            .rposition(|(path, _)| path.parent() == Some(directory))
        {
            self.unsynced.drain(..=last);
        }
    }

    pub fn cut_power(&mut self) {
        let kept = rand::random_range(0..=self.unsynced.len());
        if let Some((_, inodes)) = std::mem::take(&mut self.unsynced).into_iter().nth(kept) {
            self.inodes = inodes;
        }
        for inode in self.inodes.values() {
            if let DiskInode::File(file) = inode {
                let loss_ratio = [1.0, 1.0, 0.5, 0.1][rand::random_range(0..4)];
                file.lock()
                    .cut_power(loss_ratio, AppendOrder::Any, &mut rand::rng());
            }
        }
    }

    pub fn image(&self) -> DiskImage {
        DiskImage(copy(&self.inodes))
    }

    pub fn restore(&mut self, image: &DiskImage) {
        self.inodes = copy(&image.0);
        self.unsynced.clear();
    }
}
