//! The identity of a node, stored in `node.json` in its data directory.
//!
//! The file is replaced atomically. It never changes after the node has joined a cluster, because a node
//! keeps its ID forever. It has a checksum and a copy, because the data is useless without it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use kvorum_multiraft::{DiskSegments, SegmentLog};
use kvorum_platform::fs::{OpenMode, file_system};
use kvorum_types::{ClusterId, Error, ErrorKind, NodeId, Result, StoreId};

pub const DATA_FORMAT: u32 = 14;
pub const FILE_NAME: &str = "node.json";
pub const COPY_NAME: &str = "node.copy.json";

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
}

#[derive(Serialize, Deserialize)]
struct IdentityFile {
    format: u32,
    store_id: String,
    cluster_id: Option<String>,
    node_id: Option<u64>,
    written_by: String,
    /// A file of another format may lack this field, and must still be recognised.
    #[serde(default)]
    checksum: String,
}

impl IdentityFile {
    fn expected_checksum(&self) -> String {
        let ids = serde_json::json!([self.store_id, self.cluster_id, self.node_id]).to_string();
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(ids.as_bytes()))
    }
}

/// Reads the identity of a data directory, or creates it in a new directory.
///
/// # Errors
///
/// The errors of [`read`]. `Unavailable` if the directory is not writable.
pub fn open(data_dir: &Path) -> Result<Identity> {
    create_dir_durably(data_dir).map_err(|error| io_error("create the data directory", data_dir, &error))?;
    let identity =
        read(data_dir)?.unwrap_or_else(|| Identity { store_id: StoreId(rand::random()), membership: None });
    if read_file(&data_dir.join(COPY_NAME)) != Ok(Some(identity.clone())) {
        write(data_dir, &identity)?;
    }
    Ok(identity)
}

/// Reads the identity of a data directory without changing anything. Returns `None` if the directory is new.
///
/// # Errors
///
/// `Corrupt` if `node.json` is damaged, outdated or missing, or has an unknown format. `Unavailable` if it can't be read.
pub fn read(data_dir: &Path) -> Result<Option<Identity>> {
    let (path, copy_path) = (data_dir.join(FILE_NAME), data_dir.join(COPY_NAME));
    // A bad copy is replaced at the next start.
    let (original, copy) = (read_file(&path), read_file(&copy_path).ok().flatten());
    let member = copy.as_ref().filter(|copy| copy.membership.is_some());
    let has_data =
        || [store_dir(data_dir), log_dir(data_dir)].iter().any(|part| file_system().contains(part));
    let has_run = || SegmentLog::is_used(&DiskSegments::read_only(&log_dir(data_dir)));
    let damage = match original {
        Ok(None) if copy.is_some() || has_data() => {
            format!("{} has data but no {FILE_NAME}", data_dir.display())
        }
        Ok(Some(identity))
            if member.is_some_and(|copy| *copy != identity)
                || (identity.membership.is_none() && has_run()?) =>
        {
            format!("{} is older than the data beside it, or belongs to another node", path.display())
        }
        Err(error) if error.kind == ErrorKind::Corrupt && copy.is_some() => error.message,
        result => return result,
    };
    Err(Error::corrupt(match copy {
        Some(copy) if copy.membership.is_some() || !has_run()? => {
            format!(
                "{damage}. Its copy is intact: repair it with `cp '{}' '{}'`",
                copy_path.display(),
                path.display()
            )
        }
        _ => format!(
            "{damage}. Nothing was changed: restore this file, or start the node with another directory"
        ),
    }))
}

fn read_file(path: &Path) -> Result<Option<Identity>> {
    read_if_exists(path)?.map(|bytes| parse(&bytes, path)).transpose()
}

pub fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>> {
    match file_system().read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|error| io_error("read", path, &error)),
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
    let stored: IdentityFile = serde_json::from_str(&text).map_err(|error| damaged(error.to_string()))?;
    if stored.format != DATA_FORMAT {
        let advice = if stored.format < DATA_FORMAT {
            "To move the data, create a backup with the version that wrote it, and restore the backup into a new \
             cluster"
        } else {
            "Start the version that wrote it, or a newer one"
        };
        return Err(Error::corrupt(format!(
            "{} has data format {}, but this version ({}) supports only format {DATA_FORMAT}. It was \
             written by version {}. Nothing was changed. {advice}",
            path.display(),
            stored.format,
            env!("CARGO_PKG_VERSION"),
            stored.written_by
        )));
    }
    if stored.checksum != stored.expected_checksum() {
        return Err(damaged("its checksum is wrong".into()));
    }
    let store_id = stored.store_id.parse().map_err(|error: Error| damaged(error.message))?;
    let membership = match (stored.cluster_id, stored.node_id) {
        (None, None) => None,
        (Some(cluster_id), Some(node_id)) if node_id > 0 => {
            let cluster_id = cluster_id.parse().map_err(|error: Error| damaged(error.message))?;
            Some(Membership { cluster_id, node_id: NodeId(node_id) })
        }
        _ => return Err(damaged("it must have both cluster_id and node_id (above 0), or neither".into())),
    };
    Ok(Identity { store_id, membership })
}

/// Writes the identity durably.
pub fn write(data_dir: &Path, identity: &Identity) -> Result<()> {
    let stored = IdentityFile {
        format: DATA_FORMAT,
        store_id: identity.store_id.to_string(),
        cluster_id: identity.membership.map(|membership| membership.cluster_id.to_string()),
        node_id: identity.membership.map(|membership| membership.node_id.0),
        written_by: env!("CARGO_PKG_VERSION").to_string(),
        checksum: String::new(),
    };
    let stored = IdentityFile { checksum: stored.expected_checksum(), ..stored };
    [FILE_NAME, COPY_NAME].into_iter().try_for_each(|name| write_atomically(data_dir, name, &stored))
}

/// Replaces a JSON file atomically and durably.
pub fn write_atomically<T: Serialize>(directory: &Path, name: &str, content: &T) -> Result<()> {
    let path = directory.join(name);
    let temporary = directory.join(format!("{name}.new"));
    let written = || -> std::io::Result<()> {
        let file = file_system().open(&temporary, OpenMode::Truncate)?;
        file.write_all_at((serde_json::to_string_pretty(content)? + "\n").as_bytes(), 0)?;
        file.sync_all()?;
        file_system().rename(&temporary, &path)?;
        file_system().sync_dir(directory)
    };
    written().map_err(|error| io_error("write", &path, &error))
}

/// Creates a directory if it does not exist, and then syncs its parents. Without the sync, a power failure
/// could delete the new directory with everything in it.
pub fn create_dir_durably(directory: &Path) -> std::io::Result<()> {
    let created = directory
        .ancestors()
        .take_while(|part| !part.as_os_str().is_empty() && !file_system().contains(part))
        .count();
    file_system().create_dir_all(directory)?;
    file_system()
        .canonicalize(directory)?
        .ancestors()
        .skip(1)
        .take(created)
        .try_for_each(|parent| file_system().sync_dir(parent))
}

fn io_error(what: &str, path: &Path, error: &std::io::Error) -> Error {
    Error::unavailable(format!("can't {what} {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn member() -> Membership {
        Membership { cluster_id: ClusterId(7), node_id: NodeId(3) }
    }

    #[test]
    fn an_identity_is_created_once_and_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let first = open(directory.path()).expect("created");
        assert_eq!(first.membership, None);
        assert_eq!(open(directory.path()).expect("read"), first);
        let joined = Identity { membership: Some(member()), ..first };
        write(directory.path(), &joined).expect("written");
        fs::create_dir(store_dir(directory.path())).expect("a store");
        assert_eq!(open(directory.path()).expect("read"), joined);
    }

    #[test]
    fn damaged_incomplete_and_newer_directories_are_rejected() {
        let directory = tempfile::tempdir().expect("a directory");
        let identity = open(directory.path()).expect("created");
        write(directory.path(), &Identity { membership: Some(member()), ..identity }).expect("written");
        let intact = fs::read(directory.path().join(FILE_NAME)).expect("read");
        for bit in 0..8 * intact.len() {
            let mut flipped = intact.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let parsed = parse(&flipped, directory.path()).ok();
            assert!(
                parsed.is_none_or(|it| (it.store_id, it.membership) == (identity.store_id, Some(member())))
            );
        }

        let path = directory.path().join(FILE_NAME);
        let newer = fs::read_to_string(&path).expect("read").replacen("\"format\": ", "\"format\": 99", 1);
        fs::write(&path, newer).expect("written");
        let error = open(directory.path()).expect_err("newer");
        assert!(error.message.contains("data format 99"), "{error}");

        fs::write(&path, "{").expect("written");
        assert!(open(directory.path()).is_err());

        fs::remove_file(&path).expect("removed");
        fs::create_dir(store_dir(directory.path())).expect("a store");
        let error = open(directory.path()).expect_err("node.json is missing");
        assert!(error.message.contains("no node.json"), "{error}");
    }

    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<super::IdentityFile>("identity-file");
    }
}
