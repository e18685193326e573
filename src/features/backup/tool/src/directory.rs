//! The directories of a location in the file system. Only their owner can read the backups.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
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
        created.map_err(|error| io_error(&format!("create {id}"), error))
    }

    /// Returns a text that changes whenever a file is written or replaced, or `None` if the file is missing. It includes
    /// the time of the last status change, which programs can't set back.
    pub fn version(&self, id: &str, name: &str) -> Result<Option<String>> {
        match fs::metadata(self.path.join(id).join(name)) {
            Ok(file) => Ok(Some(format!(
                "{}-{}.{}-{}.{}",
                file.size(),
                file.mtime(),
                file.mtime_nsec(),
                file.ctime(),
                file.ctime_nsec()
            ))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(&format!("inspect {id}/{name}"), error)),
        }
    }

    /// Returns the [`version`](Self::version) of each file of a backup, by name.
    pub fn versions(&self, id: &str) -> Result<BTreeMap<String, Option<String>>> {
        let failed = |error| io_error(&format!("list the files of {id}"), error);
        let mut versions = BTreeMap::new();
        let files = match fs::read_dir(self.path.join(id)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(versions),
            files => files.map_err(failed)?,
        };
        for file in files {
            if let Ok(name) = file.map_err(failed)?.file_name().into_string() {
                let version = self.version(id, &name)?;
                versions.insert(name, version);
            }
        }
        Ok(versions)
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

fn io_error(action: &str, error: io::Error) -> Error {
    storage_error(action)(object_store::Error::Generic {
        store: "LocalFileSystem",
        source: Box::new(error),
    })
}
