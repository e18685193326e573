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

/// A store that is open for reading.
pub struct OfflineStore {
    pub engine: RocksEngine,
    /// Set if the manifest is damaged. The store may then lack rows.
    pub damage: Option<Error>,
}

fn is_data_directory(path: &Path) -> Result<bool> {
    if identity::store_dir(path).exists() || identity::log_dir(path).exists() {
        return Ok(true);
    }
    Ok(path.is_dir() && identity::read(path, SupportedVersions::ALL)?.is_some())
}

/// Allows a stopped node to start without TLS, until its next start with TLS.
///
/// # Errors
///
/// `Invalid` if `path` is not a data directory; `Unavailable` if its node is running, or if it is not writable.
pub fn disable_tls(path: &Path) -> Result<()> {
    let directory = OfflineDirectory::lock(path)?;
    crate::secured::set_requires_tls(&directory.path, false)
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
        let shown = path.display();
        if !is_data_directory(path)? {
            return Err(Error::invalid(format!(
                "{shown} is not a data directory: give the value of `kvorum serve --data`"
            )));
        }

        identity::check_version(path, SupportedVersions::ALL)?;

        // A running node has an exclusive lock on this file of RocksDB.
        let lock = match File::open(identity::store_dir(path).join("LOCK")) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            Err(error) => return Err(Error::invalid(format!("can't read {shown}: {error}"))),
        };
        if let Some(file) = &lock {
            fcntl_lock(file, FlockOperation::NonBlockingLockShared).map_err(
                |error| match error {
                    Errno::AGAIN | Errno::ACCESS => Error::unavailable(format!(
                        "a node is running on {shown}. Nothing was done: stop it first"
                    )),
                    _ => Error::unavailable(format!("can't lock {shown}: {error}")),
                },
            )?;
        }
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    pub fn identity(&self) -> Result<Identity> {
        identity::read(&self.path, SupportedVersions::ALL)?
            .ok_or_else(|| Error::corrupt(format!("{} has no node.json", self.path.display())))
    }

    /// Opens the store as far as its manifest is intact.
    pub fn store(&self) -> Result<OfflineStore> {
        let path = identity::store_dir(&self.path);
        let damage = match crate::store::check_files(&path) {
            Ok(()) => None,
            Err(error) if error.kind == ErrorKind::Corrupt => Some(error),
            Err(error) => return Err(error),
        };
        match RocksEngine::open_read_only(&path, &store_options()) {
            Ok(engine) => Ok(OfflineStore { engine, damage }),
            // The damage explains the failure better than RocksDB does.
            Err(error) => Err(damage.unwrap_or(error)),
        }
    }

    /// Reads the whole log, and verifies its checksums; see [`SegmentLog::salvage`].
    pub fn log(&self) -> Result<SegmentLog> {
        let segments = DiskSegments::read_only(&identity::log_dir(&self.path));
        SegmentLog::salvage(Arc::new(segments))
    }
}
