//! The description of a backup, stored as JSON.

use bytes::{Bytes, BytesMut};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::envelope::{self, EncryptionKey, damaged};
use crate::prerelease;
use kvorum_definitions::records::{backed_up_records, descriptive_records};
use kvorum_protocol::v1::{BackupRow, BackupRows};
use kvorum_types::codec::keyspace;
use kvorum_types::{ClusterVersion, Error, KeyRange, Result, SupportedVersions, Timestamp};

/// The name of the file with the manifest.
pub const MANIFEST: &str = "manifest";

kvorum_types::named_enum! {
    /// Whether a backup depends on an earlier one. The name is part of the id of a backup.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum BackupKind {
        /// The changes since the previous backup.
        Incremental = "incremental",
        /// All keys.
        Full = "full",
    }
}

impl BackupKind {
    /// Returns the ranges that a backup of this version reads at its timestamp, in key order.
    pub fn sections(self, version: ClusterVersion) -> Vec<(Section, KeyRange)> {
        let system = system_ranges()
            .into_iter()
            .chain(descriptive_ranges(version));
        let mut ranges: Vec<_> = system.map(|range| (Section::System, range)).collect();
        ranges.sort_by(|(_, a), (_, b)| a.start.cmp(&b.start));
        if self == Self::Full {
            ranges.push((Section::Keys, keyspace::user_range(&KeyRange::all())));
        }
        ranges.push((Section::Sagas, keyspace::partitioned_range()));
        ranges
    }
}

/// Returns the ranges of the section [`Section::System`] whose changes are not in backups: the consumers, and the use of TLS.
pub fn descriptive_ranges(version: ClusterVersion) -> Vec<KeyRange> {
    if version < ClusterVersion::DESCRIPTIVE_BACKUPS {
        return Vec::new();
    }
    descriptive_records().into()
}

/// Returns the other ranges of the section [`Section::System`], in key order.
pub fn system_ranges() -> Vec<KeyRange> {
    let mut ranges = Vec::from(backed_up_records());
    ranges.push(KeyRange::prefix(keyspace::RESTORE_PROGRESS));
    ranges.sort_by(|a, b| a.start.cmp(&b.start));
    ranges
}

/// Returns the id of a backup, such as `0000000000012345-full`. It is also the name of the backup's directory.
pub fn backup_id(ts: Timestamp, kind: BackupKind) -> String {
    format!("{:016}-{}", ts.0, kind.name())
}

/// Parses the id of a backup. Returns `None` for any other text.
pub fn parse_id(id: &str) -> Option<(Timestamp, BackupKind)> {
    let (digits, name) = id.split_once('-')?;
    let ts = Timestamp(digits.parse().ok().filter(|ts| *ts <= Timestamp::MAX.0)?);
    let kind = BackupKind::from_name(name)?;
    (backup_id(ts, kind) == id).then_some((ts, kind))
}

/// What a data file contains.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Section {
    /// Users, roles, leases, the definitions of indexes and sagas, and the records of unfinished restores. Since version 5,
    /// also the consumers, and whether the cluster uses TLS.
    System,
    /// User keys at the backup's timestamp.
    Keys,
    /// Changes of user keys, in commit order.
    Changes,
    Sagas,
    /// Changes of the rows of [`System`](Self::System). Those of each row are in commit order.
    SystemChanges,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DataFile {
    pub section: Section,
    /// The index of the [`SnapshotPart`] whose rows the file contains, in the list of [`ResumePoint::Snapshot`]. In a
    /// complete backup, the files are sorted by it, and thus by key.
    pub part: u32,
    pub rows: u64,
    pub size_bytes: u64,
    /// A random number, from which the file has its name.
    pub id: u64,
    /// The checksum with which the file ends, in hexadecimal.
    pub checksum: String,
}

impl DataFile {
    /// Returns the description and the content of a file of the backup `id`.
    pub fn seal(
        id: &str,
        section: Section,
        rows: Vec<BackupRow>,
        key: Option<&EncryptionKey>,
    ) -> Result<(Self, Bytes)> {
        let mut builder = DataFileBuilder::new(BytesMut::new());
        builder.extend(rows);
        builder.seal(id, section, key)
    }

    pub fn name(&self) -> String {
        format!("{:016x}.data", self.id)
    }

    /// Whether a file with this name is a data file.
    pub fn is_name(name: &str) -> bool {
        name.ends_with(".data")
    }

    /// Checks that `content` is this file, and is intact.
    pub fn check(&self, content: &[u8]) -> Result<()> {
        self.check_identity(content)?;
        envelope::check(content)
    }

    /// Like [`check`](Self::check), but also returns the rows. `id` is the file's backup.
    pub fn open(
        &self,
        content: Bytes,
        id: &str,
        key: Option<&EncryptionKey>,
    ) -> Result<Vec<BackupRow>> {
        self.check_identity(&content)?;
        let content = envelope::unseal(content, id, key)?;
        let mut rows = BackupRows::decode(content).map_err(damaged)?.rows;
        if prerelease::describes(self) {
            prerelease::convert_rows(&mut rows)?;
        }
        Ok(rows)
    }

    fn check_identity(&self, content: &[u8]) -> Result<()> {
        if content.len() as u64 != self.size_bytes {
            return Err(damaged(format!(
                "it has {} bytes instead of {}",
                content.len(),
                self.size_bytes
            )));
        }
        let checksum = if prerelease::describes(self) {
            envelope::checksum(content)
        } else {
            envelope::stored_checksum(content)
        };
        if checksum != self.checksum {
            return Err(damaged("its checksum is wrong"));
        }
        Ok(())
    }
}

/// Encodes the rows of a data file as they arrive.
pub struct DataFileBuilder {
    file: BytesMut,
    rows: u64,
}

impl DataFileBuilder {
    /// Reuses the memory of `buffer`.
    pub fn new(mut buffer: BytesMut) -> Self {
        envelope::begin(&mut buffer);
        Self {
            file: buffer,
            rows: 0,
        }
    }

    pub fn extend(&mut self, rows: Vec<BackupRow>) {
        self.rows += rows.len() as u64;
        // Concatenated lists are decoded as one list.
        BackupRows { rows }
            .encode(&mut self.file)
            .expect("the buffer grows");
    }

    pub fn is_empty(&self) -> bool {
        self.rows == 0
    }

    /// The size before compression.
    pub fn size_bytes(&self) -> usize {
        self.file.len()
    }

    /// Returns the description and the content of a file of the backup `id`.
    pub fn seal(
        self,
        id: &str,
        section: Section,
        key: Option<&EncryptionKey>,
    ) -> Result<(DataFile, Bytes)> {
        let content = envelope::finish(self.file, id, key)?;
        let file = DataFile {
            section,
            part: 0,
            rows: self.rows,
            size_bytes: content.len() as u64,
            id: kvorum_platform::random(),
            checksum: envelope::stored_checksum(&content),
        };
        Ok((file, content))
    }
}

/// A range of the snapshot that is copied independently of the others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotPart {
    pub section: Section,
    /// The internal keys that are not in a file yet.
    pub rest: KeyRange,
    /// The estimated size of the files for these keys.
    pub rest_bytes: u64,
}

/// The position at which an unfinished backup continues. Changes are copied before the snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResumePoint {
    ChangesAfter(Timestamp),
    /// The parts in key order. Empty until the snapshot has been divided.
    Snapshot(Vec<SnapshotPart>),
}

/// The description of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// The newest version whose formats the backup may contain.
    pub cluster_version: ClusterVersion,
    /// The cluster whose data the backup contains.
    pub cluster_id: String,
    /// The backup contains all transactions up to this timestamp.
    pub ts: Timestamp,
    /// The id of the backup that this one continues. `None` for a full backup.
    pub previous: Option<String>,
    pub files: Vec<DataFile>,
    /// `None` if the backup is complete.
    pub resume: Option<ResumePoint>,
    /// A random number that the backup has stored in the cluster. A cluster that is put back to an earlier state loses it,
    /// together with writes that the backup may contain. So only a cluster that still has it can continue the backup.
    pub mark: Option<u64>,
    /// A random number that the backups of a location share. It identifies their protected timestamps.
    pub series: u64,
    /// Whether an import, or the restore of a prefix, was unfinished at `ts`.
    pub lacks_keys: bool,
    /// `None` if the backup is incomplete or from an earlier release, or if its storage reports no versions of files.
    #[serde(default)]
    pub fingerprint: Option<ChainFingerprint>,
}

/// Identifies the state in which the storage held the files of a backup, and of those that it needs, when all were intact.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChainFingerprint {
    /// The timestamp of the full backup among them.
    pub full_ts: Timestamp,
    /// A hash of the names and versions of the files, in hexadecimal.
    pub digest: String,
}

/// The part of a manifest that all releases can read.
#[derive(Deserialize)]
struct ManifestVersion {
    cluster_version: ClusterVersion,
}

impl Manifest {
    pub fn encode(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(self)
            .map_err(|error| Error::corrupt(format!("can't encode a manifest: {error}")))
    }

    /// Parses and checks a manifest.
    ///
    /// # Errors
    ///
    /// `Corrupt` if it is malformed; `Denied` if its version is not supported. The message
    /// continues a sentence that begins with the file's name.
    pub fn decode(json: &[u8]) -> Result<Self> {
        let ManifestVersion { cluster_version } = serde_json::from_slice(json).map_err(damaged)?;
        SupportedVersions::ALL.check_stored(
            "this program",
            "can't be used: the backup",
            cluster_version,
        )?;
        let manifest: serde_json::Result<Self> = match prerelease::convert_manifest(json) {
            Some(converted) => serde_json::from_value(converted),
            None => serde_json::from_slice(json),
        };
        let manifest = manifest.map_err(damaged)?;
        if manifest.previous.is_some()
            && manifest
                .previous_ts()
                .is_none_or(|previous| previous >= manifest.ts)
        {
            return Err(damaged("it doesn't continue an earlier backup"));
        }
        Ok(manifest)
    }

    /// Whether the backup is full or incremental.
    pub fn kind(&self) -> BackupKind {
        if self.previous.is_some() {
            BackupKind::Incremental
        } else {
            BackupKind::Full
        }
    }

    /// The name of the backup's directory.
    pub fn id(&self) -> String {
        backup_id(self.ts, self.kind())
    }

    /// The timestamp of the previous backup. `None` for a full backup.
    pub fn previous_ts(&self) -> Option<Timestamp> {
        parse_id(self.previous.as_ref()?).map(|(ts, _)| ts)
    }

    /// The oldest timestamp whose history is needed to create this backup: that of the previous backup if this one is
    /// incremental, and otherwise its own.
    pub fn first_ts(&self) -> Timestamp {
        self.previous_ts().unwrap_or(self.ts)
    }

    /// The total size of the data files.
    pub fn size_bytes(&self) -> u64 {
        self.files
            .iter()
            .fold(0, |sum, file| sum.saturating_add(file.size_bytes))
    }

    /// The number of user keys in a full backup, or of their changes in an incremental backup.
    pub fn rows(&self) -> u64 {
        let files = self
            .files
            .iter()
            .filter(|file| matches!(file.section, Section::Keys | Section::Changes));
        files.fold(0, |sum, file| sum.saturating_add(file.rows))
    }

    /// Whether the backup has the changes of system records, if it is incremental, and the records of unfinished
    /// restores. Backups of version 1 have neither.
    pub fn has_system_history(&self) -> bool {
        self.cluster_version > ClusterVersion::FIRST
    }

    /// Whether the backup shows which consumers existed, and whether the cluster used TLS.
    pub fn has_descriptive_records(&self) -> bool {
        self.cluster_version >= ClusterVersion::DESCRIPTIVE_BACKUPS
    }

    /// Returns the files of a section, in the order of their rows.
    pub fn files_of(&self, section: Section) -> impl DoubleEndedIterator<Item = &DataFile> {
        self.files
            .iter()
            .filter(move |file| file.section == section)
    }

    /// Whether keys can be restored to `ts` with this backup as the last one.
    pub fn covers(&self, ts: Timestamp) -> bool {
        ts == self.ts
            || self
                .previous_ts()
                .is_some_and(|previous| previous < ts && ts < self.ts)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_unsupported_version_is_reported_whatever_the_other_fields_are() {
        for version in [0, 99] {
            let json = format!(r#"{{"files": 7, "cluster_version": {version}}}"#);
            let error = super::Manifest::decode(json.as_bytes()).unwrap_err();
            assert!(
                error
                    .message
                    .contains(&format!("the backup has version {version}, but")),
                "{error}"
            );
        }
    }

    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<super::Manifest>("manifest-file");
    }

    #[test]
    fn the_format_of_data_files_is_unchanged() {
        let key = "key".into();
        let value = Some("value".into());
        let row = super::BackupRow {
            key,
            value,
            commit_ts: 1,
            lease: 2,
            original_ts: 3,
            create_ts: 4,
            version: 5,
            expires_unix_ms: 6,
        };
        let (_, content) =
            super::DataFile::seal("id", super::Section::Keys, vec![row], None).expect("sealed");
        kvorum_test_support::formats::check_samples(
            "backup-rows",
            &[("one row", content.to_vec())],
        );
    }
}
