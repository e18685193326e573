//! The directories of a location in the file system. Only their owner can read the backups.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::Once;

use crate::storage_error::storage_error;
use kvorum_backup_format::manifest::parse_id;
use kvorum_platform::private;
use kvorum_types::{Error, Result};

pub(crate) struct BackupDirectory {
    path: PathBuf,
    /// Only commands that write change the modes of earlier backups.
    tightened: Once,
}

impl BackupDirectory {
    pub fn new(path: PathBuf) -> Self {
        Self {
            path,
            tightened: Once::new(),
        }
    }

    /// Creates the directory of a backup durably, unless it exists.
    pub fn prepare(&self, id: &str) -> Result<()> {
        self.tightened
            .call_once(|| private::tighten(&self.path, |name| parse_id(name).is_some()));
        let created = private::create_dir_for_library(&self.path.join(id))
            .and_then(|()| File::open(&self.path)?.sync_all());
        created.map_err(|error| {
            storage_error(&format!("create {id}"))(object_store::Error::Generic {
                store: "LocalFileSystem",
                source: Box::new(error),
            })
        })
    }

    /// Deletes the directory of a backup, if it exists.
    pub fn remove(&self, id: &str) -> Result<()> {
        match fs::remove_dir_all(self.path.join(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::unavailable(
                format!("can't delete the directory of {id}: {error}"),
            )),
            _ => Ok(()),
        }
    }
}
