//! Reads and writes the files of backups, in a directory or in object storage.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use prost::Message;
use url::Url;

use crate::envelope::{EncryptionKey, checksum, damaged, seal, unseal};
use crate::manifest::{DataFile, Manifest, Section};
use kvorum_rpc::v1::{BackupRow, BackupRows};
use kvorum_types::{Error, Result};

pub(crate) const MANIFEST: &str = "manifest";
pub(crate) const PROGRESS: &str = "progress";

/// The place where the backups of a cluster are stored, and the key with which they are encrypted.
pub struct BackupLocation {
    store: Arc<dyn ObjectStore>,
    root: Path,
    /// Set if the location is a directory.
    directory: Option<std::path::PathBuf>,
    key: Option<EncryptionKey>,
}

impl BackupLocation {
    /// Opens a directory, or a URL such as `s3://bucket/path`, `gs://bucket/path` or `az://container/path`. The
    /// credentials come from the usual environment variables of these services. With `create`, a missing directory is
    /// created, and only its owner can read it.
    ///
    /// # Errors
    ///
    /// `Invalid` if the location can't be used.
    pub fn open(location: &str, key: Option<EncryptionKey>, create: bool) -> Result<Self> {
        // Omit the location's query, which may contain credentials.
        let shown = location.split('?').next().unwrap_or_default();
        let unusable =
            |error: &dyn std::fmt::Display| Error::invalid(format!("can't use {shown} for backups: {error}"));
        let directory = location.strip_prefix("file://").unwrap_or(location);
        if !directory.contains("://") {
            let exists = if create {
                DirBuilder::new().recursive(true).mode(0o700).create(directory)
            } else {
                std::fs::read_dir(directory).map(drop)
            };
            exists.map_err(|error| unusable(&error))?;
            let store = LocalFileSystem::new_with_prefix(directory).map_err(|error| unusable(&error))?;
            let store = store.with_fsync(true);
            return Ok(Self {
                store: Arc::new(store),
                root: Path::default(),
                directory: Some(directory.into()),
                key,
            });
        }
        let url = Url::parse(location).map_err(|error| unusable(&error))?;
        if !["s3", "gs", "az"].contains(&url.scheme()) {
            return Err(unusable(&"expected a directory, or a URL that begins with s3://, gs:// or az://"));
        }
        // This fails only if the process already has a provider, which the HTTP client then uses.
        let _ = Arc::unwrap_or_clone(kvorum_tls::provider()).install_default();
        let (store, root) =
            object_store::parse_url_opts(&url, storage_options()).map_err(|error| unusable(&error))?;
        Ok(Self { store: store.into(), root, directory: None, key })
    }

    fn path(&self, id: &str, name: &str) -> Path {
        self.root.clone().join(id).join(name)
    }

    /// Returns the names of all directories in the location.
    pub(crate) async fn directories(&self) -> Result<Vec<String>> {
        let listed = self
            .store
            .list_with_delimiter(Some(&self.root))
            .await
            .map_err(storage_error("list the backups"))?;
        Ok(listed.common_prefixes.iter().filter_map(|path| path.filename().map(str::to_owned)).collect())
    }

    async fn get(&self, id: &str, name: &str) -> Result<Option<Bytes>> {
        match async { self.store.get(&self.path(id, name)).await?.bytes().await }.await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(storage_error(&format!("read {id}/{name}"))),
        }
    }

    async fn put(&self, id: &str, name: &str, file: Vec<u8>) -> Result<()> {
        let written = self.store.put(&self.path(id, name), file.into()).await;
        written.map(drop).map_err(storage_error(&format!("write {id}/{name}")))
    }

    /// Reads the file [`MANIFEST`] or [`PROGRESS`] of a backup. Returns `None` if it doesn't exist.
    pub(crate) async fn read_manifest(&self, id: &str, name: &str) -> Result<Option<Manifest>> {
        let Some(file) = self.get(id, name).await? else { return Ok(None) };
        let manifest = unseal(&file, &format!("{id}/{name}"), self.key.as_ref())
            .and_then(|json| Manifest::decode(&json));
        let manifest = manifest.and_then(|manifest| {
            match manifest.id() == id && (name == PROGRESS || manifest.resume.is_none()) {
                true => Ok(Some(manifest)),
                false => Err(damaged("it describes another backup, or an unfinished one")),
            }
        });
        manifest.map_err(about(id, name))
    }

    /// Stores the progress of a backup, or its manifest if the backup is complete.
    pub(crate) async fn write_manifest(&self, manifest: &Manifest) -> Result<()> {
        let (id, name) = (manifest.id(), if manifest.resume.is_some() { PROGRESS } else { MANIFEST });
        let json = serde_json::to_vec(manifest)
            .map_err(|error| Error::corrupt(format!("can't encode a manifest: {error}")))?;
        self.put(&id, name, seal(&json, &format!("{id}/{name}"), self.key.as_ref())?).await?;
        if name == MANIFEST {
            self.delete(&self.path(&id, PROGRESS)).await?;
        }
        Ok(())
    }

    pub(crate) async fn write_rows(
        &self,
        id: &str,
        section: Section,
        rows: Vec<BackupRow>,
    ) -> Result<DataFile> {
        let count = rows.len() as u64;
        let content = seal(&BackupRows { rows }.encode_to_vec(), id, self.key.as_ref())?;
        let file =
            DataFile { section, rows: count, size_bytes: content.len() as u64, sha256: checksum(&content) };
        self.put(id, &file.name(), content).await?;
        Ok(file)
    }

    /// Reads a data file, and checks it against its description.
    pub(crate) async fn read_rows(&self, id: &str, file: &DataFile) -> Result<Vec<BackupRow>> {
        let name = file.name();
        let rows = match self.get(id, &name).await? {
            None => Err(Error::corrupt("is missing")),
            Some(content) if content.len() as u64 != file.size_bytes => {
                Err(damaged(format!("it has {} bytes instead of {}", content.len(), file.size_bytes)))
            }
            Some(content) if checksum(&content) != file.sha256 => Err(damaged("its checksum is wrong")),
            Some(content) => unseal(&content, id, self.key.as_ref())
                .and_then(|content| BackupRows::decode(Bytes::from(content)).map_err(damaged)),
        };
        rows.map(|decoded| decoded.rows).map_err(about(id, &name))
    }

    /// Deletes a backup. The manifest goes first, so that the backup never seems complete without its files.
    pub(crate) async fn delete_backup(&self, id: &str) -> Result<()> {
        self.delete(&self.path(id, MANIFEST)).await?;
        self.delete(&self.path(id, PROGRESS)).await?;
        let files: Result<Vec<_>, _> = self.store.list(Some(&self.root.clone().join(id))).try_collect().await;
        for file in files.map_err(storage_error(&format!("list the files of {id}")))? {
            self.delete(&file.location).await?;
        }
        // After a crash, a directory can contain temporary files, which object_store doesn't list.
        match self.directory.as_ref().map(|directory| std::fs::remove_dir_all(directory.join(id))) {
            Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(Error::unavailable(format!("can't delete the directory of {id}: {error}")))
            }
            _ => Ok(()),
        }
    }

    async fn delete(&self, path: &Path) -> Result<()> {
        match self.store.delete(path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(storage_error(&format!("delete {path}"))),
        }
    }
}

/// Returns the environment variables that configure object storage.
fn storage_options() -> impl Iterator<Item = (String, String)> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    variables
        .filter(|(name, _)| ["AWS_", "GOOGLE_", "AZURE_"].iter().any(|prefix| name.starts_with(prefix)))
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
}

/// Puts the name of a file in front of an error message.
fn about(id: &str, name: &str) -> impl FnOnce(Error) -> Error {
    move |error| Error::new(error.kind, format!("the file {id}/{name} {error}"))
}

fn storage_error(action: &str) -> impl FnOnce(object_store::Error) -> Error {
    move |error| Error::unavailable(format!("can't {action}: {error}"))
}
