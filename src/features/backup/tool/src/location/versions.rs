//! Lists the files of many backups at once, each with a *version*, which changes whenever the file is written.

use std::collections::BTreeMap;

use futures::TryStreamExt;

use super::BackupLocation;
use crate::storage_error::storage_error;
use kvorum_backup_format::manifest::{BackupKind, backup_id, parse_id};
use kvorum_platform::task::run_blocking;
use kvorum_types::{Result, Timestamp};

/// The versions of a backup's files, by name. `None` if the storage reports no version.
pub(crate) type FileVersions = BTreeMap<String, Option<String>>;

/// The files of backups, oldest backup first.
pub(crate) type FileListing = BTreeMap<(Timestamp, BackupKind), FileVersions>;

impl BackupLocation {
    /// Lists the files of the backups at `since` and later. Object storage returns about a thousand for each request.
    pub(crate) async fn list_files(&self, since: Timestamp) -> Result<FileListing> {
        if let Some(directory) = self.directory.clone() {
            let ids = self.directories().await?;
            return run_blocking("listing files", move || {
                let mut listing = FileListing::new();
                for id in ids {
                    if let Some(backup) = parse_id(&id).filter(|(ts, _)| *ts >= since) {
                        listing.insert(backup, directory.versions(&id)?);
                    }
                }
                Ok(listing)
            })
            .await;
        }

        // Of the two ids with one timestamp, that of the full backup is first in the storage's order.
        let offset = self.root.clone().join(backup_id(since, BackupKind::Full));
        let mut files = self.store()?.list_with_offset(Some(&self.root), &offset);
        let mut listing = FileListing::new();
        let failed = |error| storage_error("list the files of the backups")(error);
        while let Some(file) = files.try_next().await.map_err(failed)? {
            let parts =
                Vec::from_iter(file.location.prefix_match(&self.root).into_iter().flatten());
            if let [id, name] = &parts[..]
                && let Some(backup) = parse_id(id.as_ref())
            {
                let version = object_version(file.size, file.e_tag.as_deref());
                let versions = listing.entry(backup).or_default();
                versions.insert(name.as_ref().to_owned(), version);
            }
        }
        Ok(listing)
    }

    /// Returns the version of a file that has just been written. `e_tag` is from the storage's response.
    pub(super) async fn written_version(
        &self,
        id: &str,
        name: String,
        size_bytes: u64,
        e_tag: Option<&str>,
    ) -> Result<Option<String>> {
        let Some(directory) = self.directory.clone() else {
            return Ok(object_version(size_bytes, e_tag));
        };
        let id = id.to_owned();
        run_blocking("inspecting a file", move || directory.version(&id, &name)).await
    }
}

fn object_version(size_bytes: u64, e_tag: Option<&str>) -> Option<String> {
    // Azure quotes an ETag in the response to a write, but not in a listing.
    let e_tag = e_tag?.trim_matches('"');
    (!e_tag.is_empty()).then(|| format!("{size_bytes}-{e_tag}"))
}
