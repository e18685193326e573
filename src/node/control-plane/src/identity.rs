//! The identity of a node, stored in `node.json` in its data directory.
//!
//! The file is replaced atomically. After the node has joined a cluster, only its cluster version changes, because a
//! node keeps its ID forever. It has a checksum and a copy, because the data is useless without it.
//!
//! A program reads this file to find out whether it may touch the other files. So later releases may add fields, but
//! must keep the existing ones, and the way in which the checksum is computed.
//!
//! ```text
//! node.json                       what a start does
//! missing, in a new directory     creates both files
//! intact                          uses it, and replaces the copy if that differs
//! damaged, outdated or missing    fails, and says whether the copy can repair it
//! ```
//!
//! The module also has the paths within a data directory, and helpers that write files and directories durably.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use kvorum_multiraft::{DiskSegments, SegmentLog, StoredVersion};
use kvorum_platform::fs::{OpenMode, file_system};
use kvorum_types::{
    ClusterId, ClusterVersion, Error, ErrorKind, NodeId, Result, StoreId, SupportedVersions,
};

/// The value of the field `format` in all releases. Builds from before the first release wrote numbers up to 14. They
/// refuse any other number, so they never open the directory of a release.
const RELEASE_FORMAT: u32 = 100;
pub const FILE_NAME: &str = "node.json";
pub const COPY_NAME: &str = "node.copy.json";

/// The entries that a node creates in its data directory. Further ones add an extension to these names.
const ENTRIES: [&str; 17] = [
    FILE_NAME,
    COPY_NAME,
    "audit.log",
    "audit-denied.log",
    "audit-excess.log",
    "copy.json",
    "damaged",
    "discarded",
    "forked.json",
    "init.json",
    "log",
    "probe",
    "rebuild.json",
    "recovery.unfinished",
    "reserve",
    "security.json",
    "store",
];

/// The cluster of a node, and the node's ID in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Membership {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
}

/// The identity of a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The unique ID of the data directory.
    pub store_id: StoreId,
    /// `None` until the node joins a cluster.
    pub membership: Option<Membership>,
    /// The newest version whose formats the directory may contain.
    pub version: ClusterVersion,
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    /// Missing in the files of development builds.
    cluster_version: Option<ClusterVersion>,
    store_id: String,
    cluster_id: Option<String>,
    node_id: Option<u64>,
    written_by: String,
    /// The file of a development build may lack this field, and must still be recognised.
    #[serde(default)]
    checksum: String,
}

impl IdentityFile {
    fn expected_checksum(&self) -> String {
        let fields = serde_json::json!([
            self.format,
            self.cluster_version,
            self.store_id,
            self.cluster_id,
            self.node_id
        ])
        .to_string();
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(fields.as_bytes()))
    }
}

/// Reads the identity of a data directory, or creates it in a new directory.
///
/// # Errors
///
/// The errors of [`read`]. `Unavailable` if the directory is not writable.
pub fn open(data_dir: &Path, supported: SupportedVersions) -> Result<Identity> {
    create_dir_durably(data_dir)
        .map_err(|error| io_error("create the data directory", data_dir, &error))?;
    let new = || Identity {
        store_id: StoreId(kvorum_platform::random()),
        membership: None,
        version: supported.min,
    };
    let identity = read(data_dir, supported)?.unwrap_or_else(new);

    // This also replaces a bad copy.
    let is_current = |name: &str| read_file(&data_dir.join(name)) == Ok(Some(identity.clone()));
    if !is_current(FILE_NAME) || !is_current(COPY_NAME) {
        write(data_dir, &identity)?;
    }
    Ok(identity)
}

/// Takes all permissions for a data directory from other users. If it also has other files, these stay accessible.
pub fn make_private(data_dir: &Path) {
    kvorum_platform::private::tighten(data_dir, |name| {
        let mut endings = ENTRIES.iter().filter_map(|entry| name.strip_prefix(entry));
        endings.any(|ending| ending.is_empty() || ending.starts_with('.'))
    });
}

/// Returns the cluster version of a member, which stores each new version in `data_dir`. A directory with an older
/// version than the oldest supported one is raised to that version.
pub fn stored_version(data_dir: &Path, supported: SupportedVersions) -> Result<StoredVersion> {
    let identity = open(data_dir, supported)?;
    let data_dir = data_dir.to_owned();
    let stored = identity.version;
    let store = move |version| {
        let raised = Identity {
            version,
            ..identity.clone()
        };
        write(&data_dir, &raised)
    };
    let version = StoredVersion::new(stored, supported, store);
    version.raise(supported.min)?;
    Ok(version)
}

/// Fails with `Denied` if the directory belongs to an unsupported version. Call this before anything in the directory is
/// changed. [`open`] reports all other problems.
pub fn check_version(data_dir: &Path, supported: SupportedVersions) -> Result<()> {
    if declared_version(data_dir, supported)? == Some(ClusterVersion::FIRST) {
        #[cfg(feature = "rocksdb")]
        crate::prerelease::refuse_directory(data_dir)?;
    }
    Ok(())
}

/// Returns the newest version that an intact identity file has. Fails with `Denied` if it is not supported.
pub(crate) fn declared_version(
    data_dir: &Path,
    supported: SupportedVersions,
) -> Result<Option<ClusterVersion>> {
    let mut newest = None;
    for name in [FILE_NAME, COPY_NAME] {
        match read_file(&data_dir.join(name)) {
            Ok(Some(identity)) => {
                let directory = format!("the data directory {}", data_dir.display());
                supported.check_stored("this program", &directory, identity.version)?;
                newest = newest.max(Some(identity.version));
            }
            Err(error) if error.kind == ErrorKind::Denied => return Err(error),
            _ => {}
        }
    }
    Ok(newest)
}

/// Reads the identity of a data directory without changing anything. Returns `None` if the directory is new.
///
/// # Errors
///
/// `Denied` if its version is not supported. `Corrupt` if `node.json` is damaged, outdated or missing. `Unavailable` if it
/// can't be read.
pub fn read(data_dir: &Path, supported: SupportedVersions) -> Result<Option<Identity>> {
    declared_version(data_dir, supported)?;
    let path = data_dir.join(FILE_NAME);
    let original = read_file(&path);
    // A bad copy is replaced at the next start.
    let copy = read_file(&data_dir.join(COPY_NAME)).ok().flatten();

    let mut identity = match original {
        Ok(Some(identity)) => identity,
        Ok(None) => {
            let is_new_directory = copy.is_none() && !has_data(data_dir);
            if is_new_directory {
                return Ok(None);
            }
            let damage = format!("{} has data but no {FILE_NAME}", data_dir.display());
            return Err(damage_error(data_dir, &damage, copy.as_ref()));
        }
        Err(error) if error.kind == ErrorKind::Corrupt && copy.is_some() => {
            return Err(damage_error(data_dir, &error.message, copy.as_ref()));
        }
        Err(error) => return Err(error),
    };

    // `node.json` is intact, but may be outdated. It is written before its copy, so a crash while the node joins can leave
    // a copy without the membership. Only a copy that has a membership can therefore contradict `node.json`.
    let members_copy = copy.as_ref().filter(|copy| copy.membership.is_some());
    if is_outdated(data_dir, &identity, members_copy)? {
        let damage = format!(
            "{} is older than the data beside it, or belongs to another node",
            path.display()
        );
        return Err(damage_error(data_dir, &damage, copy.as_ref()));
    }

    // The versions differ after a crash between the two writes, or if one file was replaced with an older one.
    if let Some(copy) = members_copy {
        identity.version = identity.version.max(copy.version);
    }
    Ok(Some(identity))
}

/// Returns the error for a bad `node.json`: `damage`, followed by advice. Choosing the advice may read the Raft log. If
/// that fails, its error is returned instead.
fn damage_error(data_dir: &Path, damage: &str, copy: Option<&Identity>) -> Error {
    match repair_advice(data_dir, copy) {
        Ok(advice) => Error::corrupt(format!("{damage}. {advice}")),
        Err(error) => error,
    }
}

fn has_data(data_dir: &Path) -> bool {
    file_system().contains(&store_dir(data_dir)) || file_system().contains(&log_dir(data_dir))
}

/// Whether a member of a cluster has ever been started in this directory.
fn has_run(data_dir: &Path) -> Result<bool> {
    SegmentLog::is_used(&DiskSegments::read_only(&log_dir(data_dir)))
}

/// Whether the other files contradict `identity`. `members_copy` is the copy, if it shows a membership.
fn is_outdated(
    data_dir: &Path,
    identity: &Identity,
    members_copy: Option<&Identity>,
) -> Result<bool> {
    if let Some(copy) = members_copy
        && (copy.store_id != identity.store_id || copy.membership != identity.membership)
    {
        return Ok(true);
    }
    Ok(identity.membership.is_none() && has_run(data_dir)?)
}

/// Says what to do about a bad `node.json`. The copy helps only if it isn't outdated itself.
fn repair_advice(data_dir: &Path, copy: Option<&Identity>) -> Result<String> {
    if let Some(copy) = copy
        && !is_outdated(data_dir, copy, None)?
    {
        return Ok(format!(
            "Its copy is intact: repair it with `cp '{}' '{}'`",
            data_dir.join(COPY_NAME).display(),
            data_dir.join(FILE_NAME).display()
        ));
    }
    Ok("Nothing was changed: restore this file, or start the node with another directory".into())
}

fn read_file(path: &Path) -> Result<Option<Identity>> {
    let Some(bytes) = read_if_exists(path)? else {
        return Ok(None);
    };
    parse(&bytes, path).map(Some)
}

pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    match file_system().read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path, &error)),
    }
}

/// Returns the path of the store in a data directory.
pub fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("store")
}

/// Returns the path of the Raft log in a data directory.
pub fn log_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("log")
}

fn parse(bytes: &[u8], path: &Path) -> Result<Identity> {
    let text = String::from_utf8_lossy(bytes);
    let damaged = |why: String| Error::corrupt(format!("{} is damaged: {why}", path.display()));
    let stored: IdentityFile =
        serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;

    let version = match stored.cluster_version {
        Some(version) => version,
        None if stored.format == RELEASE_FORMAT => {
            return Err(damaged("it has no cluster_version".into()));
        }
        None => {
            return Err(Error::denied(format!(
                "{} was written by a development build from before the first release (data format {}). Nothing was \
                 changed: copy the keys to a new cluster, with `kvorum export` of that build and `kvorum import`",
                path.display(),
                stored.format
            )));
        }
    };
    if stored.checksum != stored.expected_checksum() {
        return Err(damaged("its checksum is wrong".into()));
    }

    let store_id = stored
        .store_id
        .parse()
        .map_err(|error: Error| damaged(error.message))?;
    let membership = match (stored.cluster_id, stored.node_id) {
        (None, None) => None,
        (Some(cluster_id), Some(node_id)) if node_id > 0 => {
            let cluster_id = cluster_id
                .parse()
                .map_err(|error: Error| damaged(error.message))?;
            Some(Membership {
                cluster_id,
                node_id: NodeId(node_id),
            })
        }
        _ => {
            return Err(damaged(
                "it must have both cluster_id and node_id (above 0), or neither".into(),
            ));
        }
    };
    Ok(Identity {
        store_id,
        membership,
        version,
    })
}

/// Writes the identity durably.
pub fn write(data_dir: &Path, identity: &Identity) -> Result<()> {
    let mut stored = IdentityFile {
        format: RELEASE_FORMAT,
        cluster_version: Some(identity.version),
        store_id: identity.store_id.to_string(),
        cluster_id: identity
            .membership
            .map(|membership| membership.cluster_id.to_string()),
        node_id: identity.membership.map(|membership| membership.node_id.0),
        written_by: env!("CARGO_PKG_VERSION").to_string(),
        checksum: String::new(),
    };
    stored.checksum = stored.expected_checksum();

    write_atomically(data_dir, FILE_NAME, &stored)?;
    write_atomically(data_dir, COPY_NAME, &stored)
}

/// Replaces a JSON file atomically and durably.
pub fn write_atomically<T: Serialize>(directory: &Path, name: &str, content: &T) -> Result<()> {
    let path = directory.join(name);
    let temporary = directory.join(format!("{name}.new"));
    let written = || -> std::io::Result<()> {
        let file = file_system().open(&temporary, OpenMode::Truncate)?;
        let json = serde_json::to_string_pretty(content)? + "\n";
        file.write_all_at(json.as_bytes(), 0)?;
        file.sync_all()?;
        file_system().rename(&temporary, &path)?;
        file_system().sync_dir(directory)
    };
    written().map_err(|error| io_error("write", &path, &error))
}

/// Creates a directory if it does not exist, and then syncs its parents. Without the sync, a power failure
/// could delete the new directory with everything in it.
pub fn create_dir_durably(directory: &Path) -> std::io::Result<()> {
    let is_missing = |part: &&Path| !part.as_os_str().is_empty() && !file_system().contains(part);
    let new_directories = directory.ancestors().take_while(is_missing).count();
    file_system().create_dir_all(directory)?;

    // Sync the parent of each new directory.
    let absolute = file_system().canonicalize(directory)?;
    for parent in absolute.ancestors().skip(1).take(new_directories) {
        file_system().sync_dir(parent)?;
    }
    Ok(())
}

fn io_error(what: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::unavailable(format!("can't {what} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn member() -> Membership {
        Membership {
            cluster_id: ClusterId(7),
            node_id: NodeId(3),
        }
    }

    #[test]
    fn an_identity_is_created_once_and_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let first = open(directory.path(), SupportedVersions::ALL).expect("created");
        assert_eq!(first.membership, None);
        assert_eq!(
            open(directory.path(), SupportedVersions::ALL).expect("read"),
            first
        );
        let joined = Identity {
            membership: Some(member()),
            ..first
        };
        write(directory.path(), &joined).expect("written");
        fs::create_dir(store_dir(directory.path())).expect("a store");
        assert_eq!(
            open(directory.path(), SupportedVersions::ALL).expect("read"),
            joined
        );
    }

    #[test]
    fn damaged_and_incomplete_directories_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let identity = open(directory.path(), SupportedVersions::ALL).expect("created");
        write(
            directory.path(),
            &Identity {
                membership: Some(member()),
                ..identity
            },
        )
        .expect("written");
        let intact = fs::read(directory.path().join(FILE_NAME)).expect("read");
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            match parse(&flipped, directory.path()) {
                Ok(parsed) => assert_eq!(
                    parsed,
                    Identity {
                        membership: Some(member()),
                        ..identity
                    }
                ),
                Err(error) => assert_eq!(error.kind, ErrorKind::Corrupt, "{error}"),
            }
        }

        let path = directory.path().join(FILE_NAME);
        fs::write(&path, "{").expect("written");
        assert!(open(directory.path(), SupportedVersions::ALL).is_err());

        fs::remove_file(&path).expect("removed");
        fs::create_dir(store_dir(directory.path())).expect("a store");
        let error =
            open(directory.path(), SupportedVersions::ALL).expect_err("node.json is missing");
        assert!(error.message.contains("no node.json"), "{error}");
    }

    #[test]
    fn the_version_only_rises_and_excludes_programs_that_are_too_old() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path();
        let versions = |min, max| SupportedVersions {
            min: ClusterVersion(min),
            max: ClusterVersion(max),
        };
        let identity = open(path, versions(1, 3)).expect("created");
        write(
            path,
            &Identity {
                membership: Some(member()),
                ..identity
            },
        )
        .expect("written");
        let first = fs::read(path.join(FILE_NAME)).expect("read");
        let stored = stored_version(path, versions(1, 3)).expect("opened");
        stored.raise(ClusterVersion(4)).expect_err("not supported");
        open(path, versions(1, 1)).expect("a downgrade is still possible");
        stored.raise(ClusterVersion(3)).expect("raised");
        stored.raise(ClusterVersion(2)).expect("ignored");

        for outdated in [FILE_NAME, COPY_NAME] {
            fs::write(path.join(outdated), &first).expect("written");
            let error = open(path, versions(1, 2)).expect_err("too old");
            assert!(error.message.contains(
                "has version 3, but this program supports only cluster versions up to 2"
            ));
            assert_eq!(
                open(path, versions(1, 5)).expect("opened").version,
                ClusterVersion(3)
            );
        }

        let stored = stored_version(path, versions(4, 5)).expect("older data opens");
        assert_eq!(stored.get(), ClusterVersion(4));
        open(path, versions(1, 3))
            .expect_err("the directory has the oldest version of its last node");
    }

    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<super::IdentityFile>("identity-file");
    }
}
