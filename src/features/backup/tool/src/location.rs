//! Reads and writes the files of backups, in a directory or in object storage. Also reads them from an archive.
//!
//! Several commands may work on the same backup. The first one that creates the file `manifest` decides its fate, with
//! a conditional write. The file either describes the complete backup, or marks it as discarded. Files are deleted only
//! after this decision.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode};
use url::Url;

use crate::directory::BackupDirectory;
use crate::storage_error::{is_missing_file, storage_error};
use kvorum_backup_format::archive::ArchiveReader;
use kvorum_backup_format::envelope::{EncryptionKey, damaged, seal, unseal};
use kvorum_backup_format::manifest::{DataFile, DataFileBuilder, MANIFEST, Manifest, Section};
use kvorum_platform::task::run_blocking;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Error, Result};

/// The name of the file with the manifest of an unfinished backup, which says where to continue.
pub(crate) const PROGRESS: &str = "progress";
/// The content of the manifest of a discarded backup.
const DISCARDED: &[u8] = b"discarded";

/// The content of a file, or the reason why it can't be used. In a `Result<FileContent<T>>`, the outer error is a failure
/// of the storage, and the inner one is a problem of the file itself, such as damage or a wrong key.
pub(crate) type FileContent<T> = Result<T>;

/// What the file [`MANIFEST`] or [`PROGRESS`] says.
pub(crate) enum ManifestFile {
    Missing,
    Discarded,
    Present(Manifest),
}

enum BackupMedium {
    Store(Arc<dyn ObjectStore>),
    Archive(ArchiveReader),
}

/// The place where the backups of a cluster are stored, and the key with which they are encrypted.
pub struct BackupLocation {
    medium: BackupMedium,
    root: Path,
    /// Set if the location is a directory.
    directory: Option<Arc<BackupDirectory>>,
    key: Option<EncryptionKey>,
}

impl BackupLocation {
    /// Opens a directory, or a URL such as `s3://bucket/path`, `gs://bucket/path` or `az://container/path`. The
    /// credentials come from the usual environment variables of these services. With `create`, a missing directory is
    /// created, and only its owner can read it. Without `create`, the location can also be a file from
    /// `etcdctl snapshot save`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the location can't be used. `Corrupt` if it is a damaged file.
    pub fn open(location: &str, key: Option<EncryptionKey>, create: bool) -> Result<Self> {
        let shown = without_credentials(location);
        let unusable = |error: &dyn std::fmt::Display| {
            Error::invalid(format!("can't use {shown} for backups: {error}"))
        };

        let directory = location.strip_prefix("file://").unwrap_or(location);
        if !create && std::path::Path::new(directory).is_file() {
            let archive = ArchiveReader::open(directory.as_ref())
                .map_err(|error| Error::new(error.kind, format!("the file {directory} {error}")))?;
            return Ok(Self::new(BackupMedium::Archive(archive), key));
        }

        let is_url = directory.contains("://");
        if !is_url {
            let exists = if create {
                kvorum_platform::private::create_dir_all(directory.as_ref())
            } else {
                std::fs::read_dir(directory).map(drop)
            };
            exists.map_err(|error| unusable(&error))?;
            let store =
                LocalFileSystem::new_with_prefix(directory).map_err(|error| unusable(&error))?;
            let medium = BackupMedium::Store(Arc::new(store.with_fsync(true)));
            return Ok(Self {
                directory: Some(Arc::new(BackupDirectory::new(directory.into()))),
                ..Self::new(medium, key)
            });
        }

        let url = Url::parse(location).map_err(|error| unusable(&error))?;
        if !["s3", "gs", "az"].contains(&url.scheme()) {
            return Err(unusable(
                &"expected a directory, or a URL that begins with s3://, gs:// or az://",
            ));
        }
        // The HTTP client needs a default crypto provider for TLS. Installing one fails only if the process already has one.
        let _ = Arc::unwrap_or_clone(kvorum_tls::provider()).install_default();
        let (store, root) = object_store::parse_url_opts(&url, storage_options())
            .map_err(|error| unusable(&error))?;
        Ok(Self {
            medium: BackupMedium::Store(store.into()),
            root,
            directory: None,
            key,
        })
    }

    /// Returns an empty location in memory, for tests.
    pub fn in_memory() -> Self {
        Self::new(
            BackupMedium::Store(Arc::new(object_store::memory::InMemory::new())),
            None,
        )
    }

    fn new(medium: BackupMedium, key: Option<EncryptionKey>) -> Self {
        Self {
            medium,
            root: Path::default(),
            directory: None,
            key,
        }
    }

    fn store(&self) -> Result<&Arc<dyn ObjectStore>> {
        match &self.medium {
            BackupMedium::Store(store) => Ok(store),
            BackupMedium::Archive(_) => Err(Error::invalid(
                "a snapshot file can't be changed: use a directory",
            )),
        }
    }

    fn path(&self, id: &str, name: &str) -> Path {
        self.root.clone().join(id).join(name)
    }

    /// Returns the names of all directories in the location.
    pub(crate) async fn directories(&self) -> Result<Vec<String>> {
        if let BackupMedium::Archive(archive) = &self.medium {
            return Ok(vec![archive.id.clone()]);
        }
        let listed = self
            .store()?
            .list_with_delimiter(Some(&self.root))
            .await
            .map_err(storage_error("list the backups"))?;
        Ok(listed
            .common_prefixes
            .iter()
            .filter_map(|path| path.filename().map(str::to_owned))
            .collect())
    }

    async fn get(&self, id: &str, name: &str) -> Result<Option<Bytes>> {
        let store = match &self.medium {
            BackupMedium::Store(store) => store,
            BackupMedium::Archive(archive) => return archive.get(name).map_err(about(id, name)),
        };
        match async { store.get(&self.path(id, name)).await?.bytes().await }.await {
            Err(error) if is_missing_file(&error) => Ok(None),
            read => read
                .map(Some)
                .map_err(storage_error(&format!("read {id}/{name}"))),
        }
    }

    /// Must precede each write of a backup's file.
    async fn prepare_write(&self, id: &str) -> Result<()> {
        let Some(directory) = self.directory.clone() else {
            return Ok(());
        };
        let id = id.to_owned();
        run_blocking("creating a directory", move || directory.prepare(&id)).await
    }

    async fn put(&self, id: &str, name: &str, file: Bytes) -> Result<()> {
        self.prepare_write(id).await?;
        let written = self.store()?.put(&self.path(id, name), file.into()).await;
        written
            .map(drop)
            .map_err(storage_error(&format!("write {id}/{name}")))
    }

    /// Returns the names of a backup's files.
    pub(crate) async fn file_names(&self, id: &str) -> Result<BTreeSet<String>> {
        let listed = self
            .store()?
            .list_with_delimiter(Some(&self.root.clone().join(id)))
            .await;
        let files = listed
            .map_err(storage_error(&format!("list the files of {id}")))?
            .objects;
        // Some stores also list an object for the directory itself.
        Ok(files
            .iter()
            .filter_map(|file| file.location.filename())
            .filter(|name| *name != id)
            .map(str::to_owned)
            .collect())
    }

    /// Reads the file [`MANIFEST`] or [`PROGRESS`] of a backup.
    pub(crate) async fn read_manifest(
        &self,
        id: &str,
        name: &str,
    ) -> Result<FileContent<ManifestFile>> {
        let Some(file) = self.get(id, name).await? else {
            return Ok(Ok(ManifestFile::Missing));
        };
        Ok(self
            .unseal_manifest(id, name, file)
            .map_err(about(id, name)))
    }

    fn unseal_manifest(&self, id: &str, name: &str, file: Bytes) -> FileContent<ManifestFile> {
        let content = unseal(file, &format!("{id}/{name}"), self.key.as_ref())?;
        if content == DISCARDED {
            return Ok(ManifestFile::Discarded);
        }

        // Only the file `PROGRESS` may describe an unfinished backup.
        let manifest = Manifest::decode(&content)?;
        let is_complete = manifest.resume.is_none();
        if manifest.id() == id && (name == PROGRESS || is_complete) {
            Ok(ManifestFile::Present(manifest))
        } else {
            Err(damaged("it describes another backup, or an unfinished one"))
        }
    }

    /// Returns the content of the file `name`, with a manifest.
    fn seal_manifest(&self, id: &str, name: &str, manifest: &Manifest) -> Result<Bytes> {
        seal(
            &manifest.encode()?,
            &format!("{id}/{name}"),
            self.key.as_ref(),
        )
    }

    /// Returns the content of the file [`MANIFEST`] for a discarded backup.
    fn seal_discarded(&self, id: &str) -> Result<Bytes> {
        seal(DISCARDED, &format!("{id}/{MANIFEST}"), self.key.as_ref())
    }

    pub(crate) async fn write_progress(&self, manifest: &Manifest) -> Result<()> {
        let id = manifest.id();
        self.put(&id, PROGRESS, self.seal_manifest(&id, PROGRESS, manifest)?)
            .await
    }

    /// Decides the fate of a backup, unless another command already has. `Some` proposes to complete the backup with this
    /// manifest, and `None` proposes to discard it. Then deletes the files that are no longer needed.
    ///
    /// Returns the decision in the same form. It differs from `proposed` if another command has decided otherwise.
    pub(crate) async fn conclude(
        &self,
        id: &str,
        proposed: Option<&Manifest>,
    ) -> Result<Option<Manifest>> {
        // `PutMode::Create` should fail if the file exists, but some stores overwrite it. So check for the file first.
        if self.get(id, MANIFEST).await?.is_none() {
            let file = match proposed {
                Some(manifest) => self.seal_manifest(id, MANIFEST, manifest)?,
                None => self.seal_discarded(id)?,
            };
            self.prepare_write(id).await?;
            match self
                .store()?
                .put_opts(
                    &self.path(id, MANIFEST),
                    file.into(),
                    PutMode::Create.into(),
                )
                .await
            {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => {}
                Err(error) => return Err(storage_error(&format!("create {id}/{MANIFEST}"))(error)),
            }
        }

        // Another command may have created the file first, so read the decision back.
        let decided = match self.read_manifest(id, MANIFEST).await?? {
            ManifestFile::Present(manifest) => Some(manifest),
            ManifestFile::Discarded => None,
            ManifestFile::Missing => {
                return Err(Error::unavailable(format!(
                    "another command is finishing or deleting backup {id}: retry"
                )));
            }
        };
        self.delete_files_except(id, decided.as_ref().map_or(&[], |manifest| &manifest.files))
            .await?;
        Ok(decided)
    }

    /// Deletes all files of a backup other than its manifest and `kept`.
    async fn delete_files_except(&self, id: &str, kept: &[DataFile]) -> Result<()> {
        let kept = kept
            .iter()
            .map(DataFile::name)
            .chain([MANIFEST.to_owned()])
            .collect();
        for name in self.file_names(id).await?.difference(&kept) {
            self.delete(&self.path(id, name)).await?;
        }
        Ok(())
    }

    /// Writes a data file. Also returns its buffer, because new memory would cost more CPU time than the rows in it.
    pub(crate) async fn write_rows(
        &self,
        id: &str,
        section: Section,
        rows: DataFileBuilder,
    ) -> Result<(DataFile, BytesMut)> {
        let label = id.to_owned();
        let key = self.key.clone();
        let (file, content) = run_blocking("sealing a file", move || {
            rows.seal(&label, section, key.as_ref())
        })
        .await?;
        self.put(id, &file.name(), content.clone()).await?;
        Ok((file, content.try_into_mut().unwrap_or_default()))
    }

    /// Reads a data file, and checks it against its description.
    pub(crate) async fn read_rows(
        &self,
        id: &str,
        file: &DataFile,
    ) -> Result<FileContent<Vec<BackupRow>>> {
        let label = id.to_owned();
        let key = self.key.clone();
        self.read_data(id, file, move |file, content| {
            file.open(content, &label, key.as_ref())
        })
        .await
    }

    /// Like [`read_rows`](Self::read_rows), but doesn't decode an unencrypted file.
    pub(crate) async fn check_file(&self, id: &str, file: &DataFile) -> Result<FileContent<()>> {
        if self.key.is_some() {
            // An attacker can change a file without changing its checksum. Only decryption detects that.
            return Ok(self.read_rows(id, file).await?.map(drop));
        }
        self.read_data(id, file, |file, content| file.check(&content))
            .await
    }

    async fn read_data<T: Send + 'static>(
        &self,
        id: &str,
        file: &DataFile,
        open: impl FnOnce(DataFile, Bytes) -> Result<T> + Send + 'static,
    ) -> Result<FileContent<T>> {
        let name = file.name();
        let file = file.clone();
        let opened = match self.get(id, &name).await? {
            None => Err(Error::corrupt("is missing")),
            Some(content) => {
                run_blocking("checking a file", move || Ok(open(file, content))).await?
            }
        };
        Ok(opened.map_err(about(id, &name)))
    }

    /// Deletes a backup, even a complete one. It is first marked as discarded, so that it seems neither complete nor
    /// damaged if the deletion is interrupted.
    pub(crate) async fn delete_backup(&self, id: &str) -> Result<()> {
        self.put(id, MANIFEST, self.seal_discarded(id)?).await?;
        self.delete_files_except(id, &[]).await?;
        self.delete(&self.path(id, MANIFEST)).await?;

        // After a crash, a directory can contain temporary files, which object_store doesn't list.
        match &self.directory {
            Some(directory) => directory.remove(id),
            None => Ok(()),
        }
    }

    async fn delete(&self, path: &Path) -> Result<()> {
        match self.store()?.delete(path).await {
            Err(error) if is_missing_file(&error) => Ok(()),
            deleted => deleted.map_err(storage_error(&format!("delete {path}"))),
        }
    }
}

/// Returns a location without its query, user and password.
fn without_credentials(location: &str) -> String {
    let location = location.split('?').next().unwrap_or_default();
    match (location.split_once("://"), location.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) if scheme != "file" => format!("{scheme}://{rest}"),
        _ => location.to_owned(),
    }
}

/// Returns the environment variables that configure object storage.
fn storage_options() -> impl Iterator<Item = (String, String)> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    variables
        .filter(|(name, _)| {
            ["AWS_", "GOOGLE_", "AZURE_"]
                .iter()
                .any(|prefix| name.starts_with(prefix))
        })
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
}

/// Puts the name of a file in front of an error message.
fn about(id: &str, name: &str) -> impl FnOnce(Error) -> Error {
    move |error| Error::new(error.kind, format!("the file {id}/{name} {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::Timestamp;

    #[test]
    fn errors_show_no_credentials() {
        for url in ["ftp://ada:hunter2@host/path", "ftp://host/path?key=hunter2"] {
            let error = BackupLocation::open(url, None, false).err().unwrap();
            assert!(error.message.contains("ftp://host/path for"), "{error}");
        }
    }

    #[tokio::test]
    async fn commands_that_complete_and_discard_a_backup_at_once_agree() {
        let dir = tempfile::tempdir().unwrap();
        let location = BackupLocation::open(dir.path().to_str().unwrap(), None, false).unwrap();
        for ts in (1..=40).map(Timestamp) {
            let mut manifest = Manifest {
                cluster_version: kvorum_types::ClusterVersion::NEWEST,
                cluster_id: String::new(),
                ts,
                previous: None,
                files: Vec::new(),
                resume: None,
                mark: None,
                series: 0,
                lacks_keys: false,
            };
            let id = manifest.id();
            let rows = DataFileBuilder::new(BytesMut::new());
            manifest.files.push(
                location
                    .write_rows(&id, Section::Keys, rows)
                    .await
                    .unwrap()
                    .0,
            );
            let (completed, discarded) = tokio::try_join!(
                location.conclude(&id, Some(&manifest)),
                location.conclude(&id, None)
            )
            .unwrap();
            assert_eq!(completed, discarded);
            assert_eq!(
                location
                    .read_rows(&id, &manifest.files[0])
                    .await
                    .unwrap()
                    .is_ok(),
                completed.is_some()
            );
        }
    }
}
