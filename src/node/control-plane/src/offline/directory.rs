//! Opens the parts of a stopped node's data directory for reading.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use crate::identity::{self, Identity};
use kvorum_multiraft::{DiskSegments, SegmentLog};
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_types::{Error, ErrorKind, Result, SupportedVersions};

/// Several stores must fit into the usual limit of 1,024 open files.
pub fn store_options() -> RocksOptions {
    RocksOptions {
        block_cache_bytes: 32 << 20,
        max_open_files: 64,
        ..RocksOptions::default()
    }
}

/// A data directory. No other process can start a node on it until this value is dropped.
pub struct OfflineDirectory {
    pub path: PathBuf,
    _lock: Option<File>,
}

impl OfflineDirectory {
    /// # Errors
    ///
    /// `Invalid` if `path` is not a data directory; `Unavailable` if its node is running.
    pub fn lock(path: &Path) -> Result<Self> {
        let store = identity::store_dir(path);
        let shown = path.display();
        if !store.exists()
            && !identity::log_dir(path).exists()
            && (!path.is_dir() || identity::read(path, SupportedVersions::ALL)?.is_none())
        {
            return Err(Error::invalid(format!(
                "{shown} is not a data directory: give the value of `kvorum serve --data`"
            )));
        }
        // A running node has an exclusive lock on this file of RocksDB.
        let lock = match File::open(store.join("LOCK")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            opened => Some(
                opened.map_err(|error| Error::invalid(format!("can't read {shown}: {error}")))?,
            ),
        };
        match lock.as_ref().map_or(Ok(()), |file| {
            fcntl_lock(file, FlockOperation::NonBlockingLockShared)
        }) {
            Ok(()) => Ok(Self {
                path: path.to_owned(),
                _lock: lock,
            }),
            Err(Errno::AGAIN | Errno::ACCESS) => Err(Error::unavailable(format!(
                "a node is running on {shown}. Nothing was done: stop it first"
            ))),
            Err(error) => Err(Error::unavailable(format!("can't lock {shown}: {error}"))),
        }
    }

    pub fn identity(&self) -> Result<Identity> {
        identity::read(&self.path, SupportedVersions::ALL)?
            .ok_or_else(|| Error::corrupt(format!("{} has no node.json", self.path.display())))
    }

    /// Opens the store as far as its manifest is intact. Also returns the damage of the manifest.
    pub fn store(&self) -> Result<(RocksEngine, Option<Error>)> {
        let path = identity::store_dir(&self.path);
        match crate::store::check_files(&path).err() {
            Some(error) if error.kind != ErrorKind::Corrupt => Err(error),
            damage => match RocksEngine::open_read_only(&path, &store_options()) {
                Ok(store) => Ok((store, damage)),
                Err(error) => Err(damage.unwrap_or(error)),
            },
        }
    }

    /// Reads the whole log, and verifies its checksums; see [`SegmentLog::salvage`].
    pub fn log(&self) -> Result<SegmentLog> {
        SegmentLog::salvage(Arc::new(DiskSegments::read_only(&identity::log_dir(
            &self.path,
        ))))
    }
}
