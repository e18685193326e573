//! Checks that a *chain* is intact before another backup builds on it. A chain is a backup and all backups that it needs.
//!
//! The plain way reads every file of the chain, and so costs as much as a full backup. To avoid this, each manifest has a
//! [`ChainFingerprint`]: a hash of the names and versions of the chain's files, at a time when all were known to be intact.
//!
//! ```text
//! 10-full          manifest  a.data  b.data  ┐
//! 20-incremental   manifest  c.data          ├ the fingerprint in 30-incremental/manifest
//! 30-incremental             d.data          ┘
//! ```
//!
//! If a listing still gives the same hash, none of these files was deleted or written since then. So the check needs only
//! the listing and the newest manifest. In every other case, it takes the plain way.
//!
//! A file is *known to be intact* with a version if this command has written that version, or has read the file after
//! listing it, or if a matching fingerprint includes it. Only [`verify`](crate::verify) finds a file that the storage
//! has damaged without changing its version.

use futures::{StreamExt, TryStreamExt};

use crate::DEFAULT_PARALLELISM;
use crate::injected_bugs::TRUSTS_DATA_FILES;
use crate::location::{BackupLocation, FileContent, FileListing, FileVersions, ManifestFile};
use crate::progress::{ReportProgress, file_counter};
use kvorum_backup_format::envelope::checksum;
use kvorum_backup_format::manifest::{
    BackupKind, ChainFingerprint, DataFile, MANIFEST, Manifest, parse_id,
};
use kvorum_types::{Error, Result, Timestamp, bugs};

/// A chain whose files were all intact.
pub(crate) struct IntactChain {
    /// The timestamp of its full backup.
    full_ts: Timestamp,
    /// The [`chain_digest`] of the intact files. `None` if the storage has not listed a version for each of them.
    digest: Option<String>,
}

/// A chain that can't be restored.
pub(crate) struct BrokenChain {
    /// Names a file that is missing, damaged or archived.
    pub problem: Error,
    /// The moments after this timestamp need that file.
    pub after: Timestamp,
}

/// The outer error of a `Result<ChainResult<T>>` is a failure of the storage or of the cluster.
pub(crate) type ChainResult<T> = std::result::Result<T, BrokenChain>;

#[derive(Clone, Copy)]
pub(crate) struct IntegrityCheck<'a> {
    pub location: &'a BackupLocation,
    pub progress: ReportProgress<'a>,
}

impl IntegrityCheck<'_> {
    /// Checks the chain that ends with the backup `last`. Its full backup must not be older than `since`.
    pub async fn chain(self, last: &str, since: Timestamp) -> Result<ChainResult<IntactChain>> {
        let listing = self.location.list_files(since).await?;
        let intact = |full_ts, is_listed: bool| IntactChain {
            full_ts,
            digest: chain_digest(&listing, full_ts, last).filter(|_| is_listed),
        };

        // Newest first. This ends, because each previous backup has a lower timestamp.
        let mut chain = Vec::<Manifest>::new();
        let mut next = Some(last.to_owned());
        while let Some(id) = next {
            let manifest = match self.manifest(&id).await? {
                Ok(manifest) => manifest,
                Err(problem) => {
                    let after = presumed_first_ts(&listing, &id);
                    return Ok(Err(BrokenChain { problem, after }));
                }
            };
            if chain.is_empty()
                && let Some(stored) = &manifest.fingerprint
                && fingerprint(&listing, stored.full_ts, &manifest).as_ref() == Some(stored)
            {
                return Ok(Ok(intact(stored.full_ts, true)));
            }
            next = manifest.previous.clone();
            chain.push(manifest);
        }

        for manifest in chain.iter().rev() {
            let files = Vec::from_iter(&manifest.files);
            if !bugs::on(TRUSTS_DATA_FILES)
                && let Err(problem) = self.read(&manifest.id(), files).await?
            {
                let after = manifest.first_ts();
                return Ok(Err(BrokenChain { problem, after }));
            }
        }
        let full_ts = chain.last().map_or(since, |full| full.ts);
        let is_listed = chain.iter().all(|manifest| {
            let is_listed = |file: &DataFile| version(&listing, manifest, &file.name()).is_some();
            version(&listing, manifest, MANIFEST).is_some() && manifest.files.iter().all(is_listed)
        });
        Ok(Ok(intact(full_ts, is_listed)))
    }

    /// Reads the data files of an interrupted backup, and returns their versions.
    pub async fn interrupted(self, partial: &Manifest) -> Result<FileContent<FileVersions>> {
        let mut listing = self.location.list_files(partial.ts).await?;
        let versions = listing.remove(&(partial.ts, partial.kind()));
        let files = Vec::from_iter(&partial.files);
        let read = self.read(&partial.id(), files).await?;
        Ok(read.map(|()| versions.unwrap_or_default()))
    }

    /// Checks a backup that is about to be completed, and returns its fingerprint. Reads only what has changed since
    /// `base`, the chain that it continues, and `known`, the versions of its own files, were found to be intact.
    pub async fn copied(
        self,
        manifest: &Manifest,
        base: Option<&IntactChain>,
        known: &FileVersions,
    ) -> Result<FileContent<Option<ChainFingerprint>>> {
        let full_ts = base.map_or(manifest.ts, |base| base.full_ts);
        let listing = self.location.list_files(full_ts).await?;

        let has_changed = |file: &&DataFile| {
            let name = file.name();
            let known = known.get(&name).and_then(Option::as_deref);
            known.is_none() || known != version(&listing, manifest, &name)
        };
        let changed = Vec::from_iter(manifest.files.iter().filter(has_changed));
        if let Err(problem) = self.read(&manifest.id(), changed).await? {
            return Ok(Err(problem));
        }

        if let (Some(base), Some(previous)) = (base, &manifest.previous) {
            let listed = chain_digest(&listing, full_ts, previous);
            if listed.is_none() || listed != base.digest {
                match self.chain(previous, full_ts).await? {
                    Err(broken) => return Ok(Err(broken.problem)),
                    Ok(checked) if checked.digest != listed => return Ok(Ok(None)),
                    Ok(_) => {}
                }
            }
        }
        Ok(Ok(fingerprint(&listing, full_ts, manifest)))
    }

    async fn manifest(self, id: &str) -> Result<FileContent<Manifest>> {
        let file = self.location.read_manifest(id).await?;
        Ok(file.and_then(|file| match file {
            ManifestFile::Present(manifest) => Ok(manifest),
            ManifestFile::Missing | ManifestFile::Discarded => Err(Error::corrupt(format!(
                "the file {id}/{MANIFEST} is missing"
            ))),
        }))
    }

    /// Reads data files of the backup `id`, up to the first one that has a problem.
    async fn read(self, id: &str, files: Vec<&DataFile>) -> Result<FileContent<()>> {
        let mut count = file_counter(self.progress, "verifying", files.clone(), 0);
        let reads = Vec::from_iter(files.iter().map(|file| self.location.check_file(id, file)));
        let mut reads = futures::stream::iter(reads).buffered(DEFAULT_PARALLELISM);
        for file in &files {
            if let Some(Err(problem)) = reads.try_next().await? {
                return Ok(Err(problem));
            }
            count(file);
        }
        Ok(Ok(()))
    }
}

/// Returns a timestamp that is not after the full backup of the chain that ends with `last`.
pub(crate) fn chain_lower_bound(last: &Manifest) -> Timestamp {
    match (&last.fingerprint, last.kind()) {
        (Some(fingerprint), _) => fingerprint.full_ts,
        (None, BackupKind::Full) => last.ts,
        (None, BackupKind::Incremental) => Timestamp::ZERO,
    }
}

fn version<'a>(listing: &'a FileListing, backup: &Manifest, name: &str) -> Option<&'a str> {
    let versions = listing.get(&(backup.ts, backup.kind()))?;
    versions.get(name)?.as_deref()
}

/// Returns [`Manifest::first_ts`] for a backup without a manifest, assuming that it continues the backup before it.
fn presumed_first_ts(listing: &FileListing, id: &str) -> Timestamp {
    let (ts, kind) = parse_id(id).unwrap_or((Timestamp::ZERO, BackupKind::Full));
    match listing.range(..(ts, kind)).next_back() {
        Some(((before, _), _)) if kind == BackupKind::Incremental => *before,
        _ => ts,
    }
}

/// Hashes the data files of `manifest`, and the chain that it continues. `None` if a file has no version.
fn fingerprint(
    listing: &FileListing,
    full_ts: Timestamp,
    manifest: &Manifest,
) -> Option<ChainFingerprint> {
    let mut text = match &manifest.previous {
        Some(previous) => chain_digest(listing, full_ts, previous)?,
        None => String::new(),
    };
    for name in manifest.files.iter().map(DataFile::name) {
        text += &format!("\n{name} {}", version(listing, manifest, &name)?);
    }
    let digest = checksum(text.as_bytes());
    Some(ChainFingerprint { full_ts, digest })
}

/// Hashes the files of all backups that can belong to the chain from the full backup at `full_ts` to `last`: that full
/// backup, and the incremental ones with a manifest. `None` if a file has no version.
fn chain_digest(listing: &FileListing, full_ts: Timestamp, last: &str) -> Option<String> {
    let (first, last) = ((full_ts, BackupKind::Full), parse_id(last)?);
    let mut text = String::new();
    for (backup, versions) in listing.range(first..).take_while(|(id, _)| **id <= last) {
        let (ts, kind) = *backup;
        if (*backup != first && kind == BackupKind::Full) || !versions.contains_key(MANIFEST) {
            continue;
        }
        for (name, version) in versions {
            if name == MANIFEST || DataFile::is_name(name) {
                text += &format!("{} {name} {}\n", ts.0, version.as_ref()?);
            }
        }
    }
    (!text.is_empty()).then(|| checksum(text.as_bytes()))
}
