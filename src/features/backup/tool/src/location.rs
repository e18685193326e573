//! Reads and writes the files of backups, in a directory or in object storage. Also reads them from an archive.
//!
//! Several commands may work on the same backup. The first one that creates the file `manifest` decides its fate, with
//! a conditional write. The file either describes the complete backup, or marks it as discarded. Files are deleted only
//! after this decision.
//!
//! No file is ever replaced, and only pruning depends on deletions. Immutable buckets refuse both, credentials often lack
//! the permission to delete, and Google allows only one write per second to the same name.

mod versions;

pub(crate) use versions::{FileListing, FileVersions};

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode};

use crate::directory::BackupDirectory;
use crate::object_storage;
use crate::storage_error::{is_archived_file, is_missing_file, storage_error};
use kvorum_backup_format::archive::ArchiveReader;
use kvorum_backup_format::envelope::{EncryptionKey, damaged, seal, unseal};
use kvorum_backup_format::manifest::{DataFile, DataFileBuilder, MANIFEST, Manifest, Section};
use kvorum_platform::task::run_blocking;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{Error, ErrorKind, Result};

/// The beginning of the names of the files with the manifest of an unfinished backup, which says where to continue. The
/// last name has the most data files.
const PROGRESS: &str = "progress";
/// The content of the manifest of a discarded backup.
const DISCARDED: &[u8] = b"discarded";

/// The content of a file, or the reason why it can't be used. In a `Result<FileContent<T>>`, the outer error is a failure
/// of the storage, and the inner one is a problem of the file itself, such as damage or a wrong key.
pub(crate) type FileContent<T> = Result<T>;

/// Whether the problem of a [`FileContent`] is that the file is archived. Other problems are `Corrupt` or `Denied`.
pub(crate) fn is_archived(problem: &Error) -> bool {
    problem.kind == ErrorKind::Invalid
}

/// What the file [`MANIFEST`] or a progress file says.
pub(crate) enum ManifestFile {
    Missing,
    Discarded,
    Present(Manifest),
}

/// A data file that has been written.
pub(crate) struct WrittenFile {
    pub file: DataFile,
    /// As in [`FileVersions`].
    pub version: Option<String>,
    /// The buffer of its rows, because new memory would cost more CPU time than the rows in it.
    pub buffer: BytesMut,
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
    /// credentials come from the usual environment variables of these services, and a URL can have `?endpoint=`. With `create`, a missing directory is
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

        let (store, root) = object_storage::open(location).map_err(|error| unusable(&error))?;
        Ok(Self {
            medium: BackupMedium::Store(store),
            root,
            directory: None,
            key,
        })
    }

    /// Returns an empty location in memory, for tests.
    pub fn in_memory() -> Self {
        Self::in_store(Arc::new(object_store::memory::InMemory::new()))
    }

    /// Returns an unencrypted location at the root of `store`, for tests.
    pub fn in_store(store: Arc<dyn ObjectStore>) -> Self {
        Self::new(BackupMedium::Store(store), None)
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

    /// Returns the content of a file, or `None` if it is missing. The message of an inner error lacks the file's name.
    async fn get(&self, id: &str, name: &str) -> Result<FileContent<Option<Bytes>>> {
        let store = match &self.medium {
            BackupMedium::Store(store) => store,
            BackupMedium::Archive(archive) => {
                return archive.get(name).map(Ok).map_err(about(id, name));
            }
        };
        match async { store.get(&self.path(id, name)).await?.bytes().await }.await {
            Ok(content) => Ok(Ok(Some(content))),
            Err(error) if is_missing_file(&error) => Ok(Ok(None)),
            Err(error) if is_archived_file(&error) => Ok(Err(Error::invalid(
                "is archived: restore or rehydrate the files of its backup with the tools of the storage, and repeat the command",
            ))),
            Err(error) => Err(storage_error(&format!("read {id}/{name}"))(error)),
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

    /// Writes a file whose name is random. Returns its ETag, if the storage reports one.
    async fn put(&self, id: &str, name: &str, file: Bytes) -> Result<Option<String>> {
        self.prepare_write(id).await?;
        let (store, path) = (self.store()?, self.path(id, name));
        let error = match store.put(&path, file.into()).await {
            Ok(written) => return Ok(written.e_tag),
            Err(error) => error,
        };

        // If a response is lost, the library sends the file again, and the storage may refuse to replace it.
        let error = storage_error(&format!("write {id}/{name}"))(error);
        if error.kind == ErrorKind::Denied && store.head(&path).await.is_ok() {
            return Ok(None);
        }
        Err(error)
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

    /// Reads the file [`MANIFEST`] of a backup.
    pub(crate) async fn read_manifest(&self, id: &str) -> Result<FileContent<ManifestFile>> {
        self.read_manifest_from(id, MANIFEST).await
    }

    /// Reads the most advanced progress among the files `names` of a backup.
    pub(crate) async fn read_progress(
        &self,
        id: &str,
        names: &BTreeSet<String>,
    ) -> Result<FileContent<ManifestFile>> {
        match names.iter().rfind(|name| name.starts_with(PROGRESS)) {
            Some(name) => self.read_manifest_from(id, name).await,
            None => Ok(Ok(ManifestFile::Missing)),
        }
    }

    async fn read_manifest_from(&self, id: &str, name: &str) -> Result<FileContent<ManifestFile>> {
        let manifest = self.get(id, name).await?.and_then(|file| match file {
            Some(file) => self.unseal_manifest(id, name, file),
            None => Ok(ManifestFile::Missing),
        });
        Ok(manifest.map_err(about(id, name)))
    }

    fn unseal_manifest(&self, id: &str, name: &str, file: Bytes) -> FileContent<ManifestFile> {
        let content = unseal(file, &format!("{id}/{name}"), self.key.as_ref())?;
        if content == DISCARDED {
            return Ok(ManifestFile::Discarded);
        }

        // Only a progress file may describe an unfinished backup.
        let manifest = Manifest::decode(&content)?;
        let is_complete = manifest.resume.is_none();
        if manifest.id() == id && (name != MANIFEST || is_complete) {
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
        let files = manifest.files.len();
        let name = format!(
            "{PROGRESS}-{files:010}-{:016x}",
            kvorum_platform::random::<u64>()
        );
        self.put(&id, &name, self.seal_manifest(&id, &name, manifest)?)
            .await
            .map(drop)
    }

    /// Decides the fate of a backup, unless another command already has. `Some` proposes to complete the backup with this
    /// manifest, and `None` proposes to discard it. Then tries to delete the files that are no longer needed.
    ///
    /// Returns the decision in the same form. It differs from `proposed` if another command has decided otherwise.
    pub(crate) async fn conclude(
        &self,
        id: &str,
        proposed: Option<&Manifest>,
    ) -> Result<Option<Manifest>> {
        // `PutMode::Create` should fail if the file exists, but some stores overwrite it. So check for the file first.
        if matches!(self.get(id, MANIFEST).await?, Ok(None)) {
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
                Err(error) => {
                    // An immutable bucket can answer like this if the file exists.
                    let error = storage_error(&format!("create {id}/{MANIFEST}"))(error);
                    if error.kind != ErrorKind::Denied
                        || matches!(self.get(id, MANIFEST).await?, Ok(None))
                    {
                        return Err(error);
                    }
                }
            }
        }

        // Another command may have created the file first, so read the decision back.
        let decided = match self.read_manifest(id).await?? {
            ManifestFile::Present(manifest) => Some(manifest),
            ManifestFile::Discarded => None,
            ManifestFile::Missing => {
                return Err(Error::unavailable(format!(
                    "another command is finishing or deleting backup {id}: retry"
                )));
            }
        };

        // The decision holds in any case. Files that remain are ignored, and are deleted with their backup.
        let kept = decided.as_ref().map_or(&[][..], |manifest| &manifest.files);
        match self.delete_files_except(id, kept).await {
            Ok(()) => {}
            Err(error) if error.kind == ErrorKind::Denied => {
                tracing::debug!(%error, "the storage keeps the temporary files of a backup");
            }
            Err(error) => {
                tracing::warn!(%error, "temporary files remain until their backup is pruned")
            }
        }
        Ok(decided)
    }

    /// Deletes all files of a backup other than its manifest and `kept`.
    async fn delete_files_except(&self, id: &str, kept: &[DataFile]) -> Result<()> {
        let kept = kept
            .iter()
            .map(DataFile::name)
            .chain([MANIFEST.to_owned()])
            .collect();
        let names = self.file_names(id).await?;
        self.delete(id, names.difference(&kept).map(String::as_str).collect())
            .await
    }

    /// Writes a data file.
    pub(crate) async fn write_rows(
        &self,
        id: &str,
        section: Section,
        rows: DataFileBuilder,
    ) -> Result<WrittenFile> {
        let label = id.to_owned();
        let key = self.key.clone();
        let (file, content) = run_blocking("sealing a file", move || {
            rows.seal(&label, section, key.as_ref())
        })
        .await?;
        let e_tag = self.put(id, &file.name(), content.clone()).await?;
        let version = self
            .written_version(id, file.name(), file.size_bytes, e_tag.as_deref())
            .await?;
        Ok(WrittenFile {
            file,
            version,
            buffer: content.try_into_mut().unwrap_or_default(),
        })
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
            Err(problem) => Err(problem),
            Ok(None) => Err(Error::corrupt("is missing")),
            Ok(Some(content)) => {
                run_blocking("checking a file", move || Ok(open(file, content))).await?
            }
        };
        Ok(opened.map_err(about(id, &name)))
    }

    /// Deletes a complete backup. The manifest goes first: if the storage refuses that, the backup stays intact, and
    /// if the deletion is interrupted later, the backup is incomplete instead of damaged.
    pub(crate) async fn delete_complete(&self, id: &str) -> Result<()> {
        self.delete(id, vec![MANIFEST]).await?;
        self.delete_files_except(id, &[]).await?;
        self.remove_directory(id)
    }

    /// Deletes a discarded backup. Its marker goes last, because it keeps stalled commands from completing the backup.
    pub(crate) async fn delete_discarded(&self, id: &str) -> Result<()> {
        self.delete_files_except(id, &[]).await?;
        self.delete(id, vec![MANIFEST]).await?;
        self.remove_directory(id)
    }

    /// After a crash, a directory can contain temporary files, which object_store doesn't list.
    fn remove_directory(&self, id: &str) -> Result<()> {
        match &self.directory {
            Some(directory) => directory.remove(id),
            None => Ok(()),
        }
    }

    /// Deletes files of a backup, with as few requests as the storage allows. Stops at the first failure.
    async fn delete(&self, id: &str, names: Vec<&str>) -> Result<()> {
        let paths = Vec::from_iter(names.into_iter().map(|name| Ok(self.path(id, name))));
        let mut results = self
            .store()?
            .delete_stream(futures::stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            if let Err(error) = result
                && !is_missing_file(&error)
            {
                return Err(storage_error(&format!("delete the files of {id}"))(error));
            }
        }
        Ok(())
    }
}

/// Returns a location without its query, user and password.
fn without_credentials(location: &str) -> String {
    let location = location.split(['?', '#']).next().unwrap_or_default();
    match (location.split_once("://"), location.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) if scheme != "file" => format!("{scheme}://{rest}"),
        _ => location.to_owned(),
    }
}

/// Puts the name of a file in front of an error message.
fn about(id: &str, name: &str) -> impl FnOnce(Error) -> Error {
    move |error| Error::new(error.kind, format!("the file {id}/{name} {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BackupState;
    use kvorum_backup_format::manifest::ResumePoint;
    use kvorum_types::Timestamp;

    #[test]
    fn errors_show_no_credentials() {
        for url in ["ftp://ada:hunter2@host/path", "ftp://host/path?key=hunter2"] {
            let error = BackupLocation::open(url, None, false).err().unwrap();
            assert!(error.message.contains("ftp://host/path for"), "{error}");
        }
    }

    #[tokio::test]
    async fn the_progress_with_the_most_files_is_read_whatever_release_has_written_it() {
        let location = BackupLocation::in_memory();
        let mut manifest = crate::catalogue::tests::two_chains()[0]
            .manifest()
            .unwrap()
            .clone();
        manifest.resume = Some(ResumePoint::Snapshot(Vec::new()));
        let id = manifest.id();
        let stored = async || crate::list(&location).await.unwrap().remove(0).state;

        // Earlier releases have a single file, whose name has no suffix.
        let first = manifest.clone();
        let file = location.seal_manifest(&id, "progress", &first).unwrap();
        location.put(&id, "progress", file).await.unwrap();
        assert_eq!(stored().await, BackupState::Incomplete(Some(first.clone())));

        for _ in 0..11 {
            let rows = DataFileBuilder::new(BytesMut::new());
            let written = location.write_rows(&id, Section::Keys, rows).await.unwrap();
            manifest.files.push(written.file);
            location.write_progress(&manifest).await.unwrap();
            // A stalled command is further behind.
            location.write_progress(&first).await.unwrap();
            assert_eq!(
                stored().await,
                BackupState::Incomplete(Some(manifest.clone()))
            );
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
                fingerprint: None,
            };
            let id = manifest.id();
            let rows = DataFileBuilder::new(BytesMut::new());
            manifest.files.push(
                location
                    .write_rows(&id, Section::Keys, rows)
                    .await
                    .unwrap()
                    .file,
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
